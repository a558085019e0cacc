"""The relay as a node's whole data plane: see `skep.netproxy.core.dataplane.Dataplane`.

Tasks share the node's network namespace. Being attached to a network only means that a task can
resolve its names.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.address import relay_dns
from skep.domain.base import NodeId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.wire_text import ALL_PORTS
from skep.netproxy.core.addressing import RelayAddressing
from skep.netproxy.core.dataplane import AttachResult, of_all_ports
from skep.netproxy.core.snapshot import ClusterSnapshot, LostNode, check_encryption
from skep.netproxy.linux.connections import is_busy, time_connection
from skep.netproxy.relay.adapters.pool import WORKER, Relay
from skep.netproxy.relay.core.listeners import ListenerTable

# The port of the DNS server: as root, and otherwise.
DNS_PORT, HIGH_DNS_PORT = 53, 5300


class _Connections:
    """Those with tasks of other nodes, which are on this machine: they end with the tasks."""

    async def answers(self, node: LostNode, deadline_s: float) -> bool:
        return True

    async def reset(self, node: LostNode, silent_s: float) -> None:
        """See `Connections.reset`."""

    async def finish(self, node_id: NodeId) -> None:
        """See `Connections.finish`."""


class RelayPlane:
    """`block` and `node_number` are those of the loopback plan."""

    name = "relay"

    def __init__(self, relay: Relay, block: int, node_number: int, dns_port: int) -> None:
        self._relay = relay
        self._block = block
        self._node_number = node_number
        self._dns_port = dns_port
        self.connections = _Connections()
        self.addressing = RelayAddressing(block, node_number)
        config = relay.config
        self._listeners = ListenerTable(config.node_id, config.host, self.addressing.vip)

    def dns_address(self, set_number: int) -> tuple[str, int]:
        """The address of the DNS server for a set of networks, by its number."""
        return relay_dns(self._block, self._node_number, set_number), self._dns_port

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[str, ...]:
        listeners, problems = self._listeners.build(snapshot)
        self._relay.set_services(snapshot)
        errors = await self._relay.serve(listeners)
        return of_all_ports((*problems, *errors), WORKER)

    async def attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachResult:
        """See `Dataplane.attach`. Only refuses encrypted networks."""
        own = [snapshot.networks[each.network_id] for each in request.attachments]
        check_encryption(own, "it is in user space")
        return AttachResult()

    async def detach(self, task_ids: Iterable[TaskId]) -> None:
        """See `Dataplane.detach`."""

    async def attached(self) -> frozenset[TaskId]:
        return frozenset()

    async def is_busy(self, task_id: TaskId, address: str) -> bool:
        """See `Dataplane.is_busy`. Tasks are identified by their addresses."""
        return bool(address) and await is_busy(None, address)

    async def probe(
        self, task_id: TaskId | None, address: str, port: int, deadline_s: float
    ) -> int:
        """See `Dataplane.probe`. Tasks on other nodes of a local cluster are on this machine."""
        return await time_connection(address, port, deadline_s)

    async def differences(self) -> tuple[str, ...]:
        """See `Dataplane.differences`. Only a missing worker makes one."""
        missing = self._relay.worker_count - len(self._relay.worker_pids)
        return (f"{ALL_PORTS}: {missing} relay workers don't run",) if missing else ()

    def facts(self) -> tuple[str, ...]:
        relay = self._relay
        return (
            f"{len(relay.listeners)} listeners, {relay.totals.connections} connections",
            f"{len(relay.worker_pids)} relay workers, {relay.restarts} restarts",
        )

    async def close(self, drain_s: float) -> None:
        await self._relay.close(drain_s)
