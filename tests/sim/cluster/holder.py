"""The simulated sockets of the connection holder. Its monitor and gates are production code."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from skep.domain.base import ServiceId, TaskId
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.netproxy.core.holding import HOLDER_HOST, HolderPorts, LocalTask
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.sleep.core.idle import Sample
from skep.netproxy.sleep.gate import Gate, declared_ports


class FakeSockets:
    """One machine's connections. Implements `sleep.monitor.Sockets`."""

    def __init__(self) -> None:
        self.gates: dict[ServiceId, Gate] = {}
        self.opened: Counter[TaskId] = Counter()
        self.connections: dict[TaskId, set[int]] = defaultdict(set)
        self.can_measure = True

    async def listen(self, gate: Gate, snapshot: ClusterSnapshot) -> HolderPorts:
        self.gates[gate.service.service_id] = gate
        ports = {port: port for port in declared_ports(gate.service)}
        return HolderPorts(ports, ports, HOLDER_HOST)

    def release(self, gate: Gate) -> None:
        self.gates.pop(gate.service.service_id, None)

    async def set_tasks(
        self, tasks: Mapping[TaskId, LocalTask], gates: Mapping[ServiceId, Gate]
    ) -> Mapping[ServiceId, str]:
        return {}

    async def sample_task(self, task: Endpoint) -> Sample | None:
        connections = frozenset(self.connections[task.task_id])
        return Sample(self.opened[task.task_id], connections) if self.can_measure else None

    async def count_entries(self, services: Sequence[ServiceEndpoints]) -> Mapping[ServiceId, int]:
        return {service.service_id: 0 for service in services}
