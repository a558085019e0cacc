"""Read all objects of a Swarm through a manager's API, without changing anything."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from skep.errors import ErrorKind, OperationError
from skep.swarmimport.engine import Engine, EngineError

Row = dict[str, Any]
"""An object as returned by the Docker API."""


@dataclass(frozen=True, kw_only=True)
class Swarm:
    """The objects of a Swarm. `node_id` is the ID of the manager that was queried."""

    node_id: str = ""
    nodes: list[Row] = field(default_factory=list)
    services: list[Row] = field(default_factory=list)
    tasks: list[Row] = field(default_factory=list)
    networks: list[Row] = field(default_factory=list)
    configs: list[Row] = field(default_factory=list)
    secrets: list[Row] = field(default_factory=list)

    def hostname(self, node_id: str) -> str:
        """Return a node's name in Skep: its hostname without the domain, or "" if it is gone."""
        hostnames = (
            node["Description"]["Hostname"] for node in self.nodes if node["ID"] == node_id
        )
        return str(next(hostnames, "")).partition(".")[0]

    def running_tasks(self, service_id: str) -> Iterator[Row]:
        """Yield the running tasks of a service."""
        for task in self.tasks:
            if task.get("ServiceID") == service_id and task["Status"]["State"] == "running":
                yield task


def read_swarm(engine: Engine) -> Swarm:
    """Read the Swarm's objects. Raise OperationError if the engine is not a Swarm manager."""
    try:
        node_id = _require_manager(engine)
        services, tasks = _list(engine, "services"), _list(engine, "tasks")
        return Swarm(
            node_id=node_id,
            nodes=_list(engine, "nodes"),
            services=services,
            tasks=tasks,
            networks=[*_networks(engine, services)],
            configs=_list(engine, "configs"),
            secrets=_list(engine, "secrets"),
        )
    except EngineError as error:
        raise OperationError(
            f"cannot read the Swarm at {engine.host}: {error}", ErrorKind.REFUSED
        ) from None


def _require_manager(engine: Engine) -> str:
    """Return the engine's node ID. Raise OperationError if it is not a Swarm manager."""
    if (engine.version().get("Platform") or {}).get("Name") == "Skep":
        raise OperationError(
            f"{engine.host} is a Skep cluster; use --host to specify a Swarm manager",
            ErrorKind.REFUSED,
        )
    swarm = engine.info().get("Swarm") or {}
    state = swarm.get("LocalNodeState") or "inactive"
    if state != "active":
        reasons = {
            "inactive": "is not part of a Swarm",
            "locked": "is locked: run 'docker swarm unlock'",
        }
        raise OperationError(
            f"the engine at {engine.host} "
            f"{reasons.get(state, f'has a Swarm in state {state!r}')}; use --host to specify "
            "another engine",
            ErrorKind.REFUSED,
        )
    if not swarm.get("ControlAvailable"):
        managers = [str(manager["Addr"]) for manager in swarm.get("RemoteManagers") or ()]
        hosts = ", ".join(address.rpartition(":")[0] for address in managers) or "another machine"
        raise OperationError(
            f"the engine at {engine.host} is a Swarm worker, not a manager; run this command on a "
            f"manager ({hosts}), or specify one with --host ssh://USER@HOST",
            ErrorKind.REFUSED,
        )
    return str(swarm["NodeID"])


def _list(engine: Engine, kind: str) -> list[Row]:
    return engine.list(kind) or []


def _networks(engine: Engine, services: Iterable[Row]) -> Iterator[Row]:
    """Yield the Swarm's networks.

    Node-local networks such as "host" are inspected separately, because the list does not include
    them under the IDs that services use.
    """
    listed = [row for row in _list(engine, "networks") if row["Scope"] == "swarm"]
    yield from listed
    listed_ids = {row["Id"] for row in listed}
    used = {use["Target"] for row in services for use in networks_of(row["Spec"])}
    for network_id in sorted(used - listed_ids):
        yield engine.network(network_id)


def networks_of(spec: Row) -> list[Row]:
    """Return the networks in a service spec. Older specs list them outside the task template."""
    return spec["TaskTemplate"].get("Networks") or spec.get("Networks") or []
