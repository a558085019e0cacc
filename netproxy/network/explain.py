"""Diagnoses name resolution and endpoint reachability for a task."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping

from skep.domain.base import NetworkId, TaskId
from skep.domain.messages.endpoints import Endpoint, NameResolution, Probe, ServiceEndpoints
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.zones import NetworkZone, Record
from skep.netproxy.network.core.attachments import Attached, zones_of
from skep.netproxy.network.core.names import lookup, network_of, owners
from skep.runtime.env import Env

# Probe only a sample of the endpoints, with a short timeout, because a user is waiting.
PROBE_LIMIT = 20
PROBE_S = 1.0


class NameDiagnoser:
    """Diagnoses name resolution against the current snapshot."""

    def __init__(
        self,
        env: Env,
        plane: Dataplane,
        snapshot: ClusterSnapshot,
        zones: Mapping[NetworkId, NetworkZone],
    ) -> None:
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
        is_starting = any(endpoint.is_starting for endpoint, _, _ in targets)
        notes = (
            "" if targets else "the service has no healthy task",
            "the name leads to a task that is still starting" if is_starting else "",
            "inside this task, its own service's name resolves to the task itself"
            if any(record.name in zone.records for zone in own)
            else "",
            f"the task's own stack takes precedence over {shadowed}, which also has this name"
            if shadowed
            else "",
            "multiple services share this name; use a full service name to select one"
            if services[1:]
            else "",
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
        starting = () if is_vip else (task for task in service.others if task.is_starting)
        for endpoint in dict.fromkeys((*service.reachable, *starting)):
            address = self._plane.addressing.task(endpoint, network_id)
            # The name may refer to a single task.
            if is_vip or address in record.addresses:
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
                latency_ns = await self._plane.probe(task_id, address, port, PROBE_S)
            except TimeoutError:
                error = f"timed out after {PROBE_S:g} s on port {port}"
            except OSError as failure:
                error = f"{failure.strerror or failure} on port {port}"
        return Probe(
            task_id=endpoint.task_id,
            node_id=endpoint.node_id,
            address=address,
            latency_ns=latency_ns,
            error=error,
        )
