"""Diagnoses name resolution and endpoint reachability for a task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping

from skep.domain.base import NetworkId, NodeId, TaskId
from skep.domain.messages.endpoints import (
    LEADER_PREFIX,
    Endpoint,
    NameResolution,
    Probe,
    ServiceEndpoints,
)
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.zones import NetworkZone, Record
from skep.netproxy.network.checks import PROBE_TIMEOUT_S
from skep.netproxy.network.core.attachments import Attached, zones_of
from skep.netproxy.network.core.name_owners import owners
from skep.netproxy.network.core.names import lookup, network_of
from skep.runtime.env import Env

# Probe only a sample of the endpoints, because a user is waiting.
PROBE_LIMIT = 20


class NameDiagnoser:
    """Diagnoses name resolution against the current snapshot.

    `explain_path` describes what is wrong with the path to a node, if anything.
    """

    def __init__(
        self,
        env: Env,
        plane: Dataplane,
        snapshot: ClusterSnapshot,
        zones: Mapping[NetworkId, NetworkZone],
        explain_path: Callable[[NodeId], str],
    ) -> None:
        self._explain_path = explain_path
        self._env = env
        self._plane = plane
        self._snapshot = snapshot
        self._zones = zones

    async def explain(
        self, name: str, task_id: TaskId, attached: Attached | None, own: Iterable[NetworkZone] = ()
    ) -> NameResolution:
        """Resolve a name on behalf of a task, and probe the resulting endpoints.

        `own` holds the task's private zones.
        """
        if attached is None:
            reason = "the task has no networks, or has not been attached by its netproxy"
            return NameResolution(name=name, kind="unknown", reason=reason)
        match = lookup(self._zones, zones_of(attached.request), name)
        if match is None:
            # This node has no information about other networks.
            reason = "no service with this name exists on the task's networks"
            return NameResolution(name=name, kind="unknown", reason=reason)
        zone_id, record = match
        network_id, stack = network_of(zone_id)
        services = owners(self._snapshot, network_id, record.name, stack)
        if not services:
            reason = f"the services of stack {stack} are being removed"
            return NameResolution(name=name, kind="unknown", reason=reason)
        targets = [
            target for owner in services for target in self._targets(owner, network_id, record)
        ]
        probes = [
            self._env.spawn("probe", self._probe(task_id, *target))
            for target in targets[:PROBE_LIMIT]
        ]
        if probes:
            await asyncio.wait(probes)
        shadowed = self._shadowed_services(record.name, attached.network_ids, stack)
        notes = (
            _describe_targets(record, [s for s, _ in services], [e for e, _, _ in targets]),
            "inside this task, its own service's name resolves to the task itself"
            if any(record.name in zone.records for zone in own)
            else "",
            f"the task's own stack takes precedence over {shadowed}, which also has this name"
            if shadowed
            else "",
            "multiple services share this name; use a full service name to select one"
            if services[1:]
            else "",
            *dict.fromkeys(self._explain_path(e.node_id) for e, _, _ in targets[:PROBE_LIMIT]),
        )
        return NameResolution(
            name=name,
            kind="vip" if services[0][1] else "tasks",
            network=self._snapshot.networks[network_id].name,
            service=services[0][0].name,
            addresses=record.addresses,
            probes=tuple(probe.result() for probe in probes),
            reason="; ".join(filter(None, notes)),
            sharing=tuple(service.name for service, _ in services[1:]),
        )

    def _targets(
        self, owner: tuple[ServiceEndpoints, bool], network_id: NetworkId, record: Record
    ) -> Iterator[tuple[Endpoint, str, int | None]]:
        """Yield each endpoint that a name resolves to, with its address and a port to probe."""
        service, is_vip = owner
        ports = [p.target for p in service.exposed] + [p.target for p in service.ports]
        others = sorted(service.inactive_endpoints, key=lambda task: task.name_rank)
        remaining = set(record.addresses)
        for endpoint in service.reachable if is_vip else (*service.endpoints, *others):
            address = self._plane.addressing.task(endpoint, network_id)
            # The name may refer to a single task, and the tasks of a slot may share an address.
            if is_vip or address in remaining:
                remaining.discard(address)
                yield endpoint, address, ports[0] if ports else None

    def _shadowed_services(self, name: str, networks: Iterable[NetworkId], stack: str) -> str:
        """Return the services in other stacks that `stack` shadows for this name."""
        services = (s for n in networks for s, _ in owners(self._snapshot, n, name))
        return ", ".join(sorted({s.name for s in services if stack and s.stack != stack}))

    async def _probe(
        self, task_id: TaskId, endpoint: Endpoint, address: str, port: int | None
    ) -> Probe:
        latency_ns, error = None, ""
        if port is not None:
            try:
                latency_ns = await self._plane.probe(task_id, address, port, PROBE_TIMEOUT_S)
            except TimeoutError:
                error = f"timed out after {PROBE_TIMEOUT_S:g} s on port {port}"
            except OSError as failure:
                error = f"{failure.strerror or failure} on port {port}"
        return Probe(
            task_id=endpoint.task_id,
            node_id=endpoint.node_id,
            address=address,
            latency_ns=latency_ns,
            error=error,
        )


def _describe_targets(
    record: Record, services: list[ServiceEndpoints], targets: list[Endpoint]
) -> str:
    """Return a note if a name leads to no task, or to one that does not accept traffic."""
    if not targets and record.is_fallback:
        if not record.name.startswith(LEADER_PREFIX):
            return "the service has no running task"
        if any(service.leader_id for service in services) and services[1:]:
            return "the leader is ambiguous"
        return "the service has no leader"
    if not targets:
        return "the service has no healthy task"
    if any(task.is_starting for task in targets):
        return "the name leads to a task that is still starting"
    if any(task.is_dormant for task in targets):
        return "the name leads to a task that is waiting to start or is on a lost node"
    if any(task.name_rank for task in targets):
        return "the name leads to a task that is starting, stopping, unhealthy or not ready"
    return ""
