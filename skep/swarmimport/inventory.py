"""Reads everything that a Swarm has, by the API of one of its managers. Nothing is changed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from skep.errors import ErrorKind, OperationError
from skep.swarmimport.engine import Engine, RefusedError

Row = dict[str, Any]
"""An object as Docker's API shows it."""


@dataclass(frozen=True, kw_only=True)
class Swarm:
    """The objects of a Swarm. `node_id` is the manager that was asked."""

    node_id: str = ""
    nodes: list[Row] = field(default_factory=list)
    services: list[Row] = field(default_factory=list)
    tasks: list[Row] = field(default_factory=list)
    networks: list[Row] = field(default_factory=list)
    configs: list[Row] = field(default_factory=list)
    secrets: list[Row] = field(default_factory=list)

    def hostname(self, node_id: str) -> str:
        """A node's name in Skep, which is its hostname without the domain; "" for one that is
        gone."""
        found = (node["Description"]["Hostname"] for node in self.nodes if node["ID"] == node_id)
        return str(next(found, "")).partition(".")[0]

    def running(self, service_id: str) -> Iterator[Row]:
        """The running tasks of a service."""
        for task in self.tasks:
            if task.get("ServiceID") == service_id and task["Status"]["State"] == "running":
                yield task


def survey(engine: Engine) -> Swarm:
    """Read the Swarm. Raises OperationError if the engine is no manager of one."""
    try:
        node_id = _manager(engine)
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
    except RefusedError as error:
        raise OperationError(
            f"the Swarm at {engine.host} can't be read: {error}", ErrorKind.REFUSED
        ) from None


def _manager(engine: Engine) -> str:
    """The id of the engine's node, which is a manager. Raises OperationError for others."""
    if (engine.version().get("Platform") or {}).get("Name") == "Skep":
        raise OperationError(
            f"{engine.host} is a cluster of Skep's; name the engine of a Swarm's manager by --host",
            ErrorKind.REFUSED,
        )
    swarm = engine.info().get("Swarm") or {}
    state = swarm.get("LocalNodeState") or "inactive"
    if state != "active":
        why = {"inactive": "is in no Swarm", "locked": "is locked: run 'docker swarm unlock'"}
        raise OperationError(
            f"the engine at {engine.host} {why.get(state, f'has a Swarm in state {state!r}')}; "
            "--host names another one",
            ErrorKind.REFUSED,
        )
    if not swarm.get("ControlAvailable"):
        managers = [str(each["Addr"]) for each in swarm.get("RemoteManagers") or ()]
        hosts = ", ".join(address.rpartition(":")[0] for address in managers) or "another machine"
        raise OperationError(
            f"the engine at {engine.host} is a worker of its Swarm, and only managers can be asked;"
            f" run this on one of them ({hosts}), or name it: --host ssh://USER@HOST",
            ErrorKind.REFUSED,
        )
    return str(swarm["NodeID"])


def _list(engine: Engine, kind: str) -> list[Row]:
    return engine.list(kind) or []


def _networks(engine: Engine, services: Iterable[Row]) -> Iterator[Row]:
    """The Swarm's networks. Lists lack a node's own ones, such as "host", under the ids by which
    services refer to them."""
    listed = [row for row in _list(engine, "networks") if row["Scope"] == "swarm"]
    yield from listed
    known = {row["Id"] for row in listed}
    used = {use["Target"] for row in services for use in networks_of(row["Spec"])}
    for network_id in sorted(used - known):
        yield engine.network(network_id)


def networks_of(spec: Row) -> list[Row]:
    """The networks of a service's spec. Old ones have them outside of the tasks' template."""
    return spec["TaskTemplate"].get("Networks") or spec.get("Networks") or []
