"""`monitor.Sockets` for the relay data plane, in which the relay also serves virtual IPs.

Tasks have no namespace in which to count new connections, so the relay and the router count them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from skep.domain.base import ServiceId, TaskId
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.netproxy.core.holding import HOLDER_HOST, HolderPorts, LocalTask
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.router.adapters.server import RouterServer
from skep.netproxy.sleep.adapters.listeners import PortListeners
from skep.netproxy.sleep.adapters.samples import take_sample
from skep.netproxy.sleep.adapters.streams import Streams
from skep.netproxy.sleep.core.idle import Sample
from skep.netproxy.sleep.gate import Gate, declared_ports


class RelaySockets:
    """Holds and measures connections without privileges."""

    def __init__(self, streams: Streams, relay: Relay, router: RouterServer | None) -> None:
        self._listeners = PortListeners(streams, lambda task: task.address, HOLDER_HOST)
        self._relay = relay
        self._router = router

    async def listen(self, gate: Gate, snapshot: ClusterSnapshot) -> HolderPorts:
        return HolderPorts(self._listeners.listen(gate, declared_ports(gate.service)))

    def release(self, gate: Gate) -> None:
        self._listeners.release(gate)

    async def set_tasks(
        self, tasks: Mapping[TaskId, LocalTask], gates: Mapping[ServiceId, Gate]
    ) -> Mapping[ServiceId, str]:
        return {}

    async def sample_task(self, task: Endpoint) -> Sample | None:
        return await take_sample(None, task.address) if task.address else None

    async def count_entries(self, services: Sequence[ServiceEndpoints]) -> Mapping[ServiceId, int]:
        relayed: dict[str, int] = defaultdict(int)
        for (name, _), totals in self._relay.totals.services.items():
            relayed[name] += totals.connections
        counts = {service.service_id: relayed[service.name] for service in services}
        # Only nodes with a router receive labels.
        routed = {
            s.service_id: counts.pop(s.service_id) for s in services if s.routed and s.router_labels
        }
        if routed and self._router is not None:
            for item in (await self._router.counters.read_live(routed)).services:
                counts[item.service_id] = routed[item.service_id] + item.requests
        return counts
