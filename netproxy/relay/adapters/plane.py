"""The relay data plane; see `skep.netproxy.core.dataplane.Dataplane`.

Tasks share the node's network namespace. Attaching a task to a network only lets it resolve that
network's names.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from functools import partial

from skep.domain.address import relay_dns, relay_vip
from skep.domain.base import NodeId, TaskId
from skep.domain.messages.attach import AttachRequest, CheckBusyResponse
from skep.domain.messages.netproxy_errors import NetproxyError, all_ports_error
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.addressing import RelayAddressing
from skep.netproxy.core.dataplane import AttachResult, NoConnections
from skep.netproxy.core.peers import Callers
from skep.netproxy.core.snapshot import ClusterSnapshot, LostNode, check_encryption
from skep.netproxy.linux.connections import BusyRules, check_busy, time_connection
from skep.netproxy.linux.owners import except_from_tasks, only_from_routers
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.relay.core.listeners import ListenerTable, close_limited

# The DNS server's port, with and without permission to bind privileged ports.
DNS_PORT, HIGH_DNS_PORT = 53, 5300
# Each node of a local cluster has a block of virtual IPs; see `relay_vip`.
_NODE_NUMBERS = 32


class _Connections:
    """No-op `Connections`: all nodes share this machine, so connections close with their tasks."""

    async def is_reachable(self, node: LostNode, deadline_s: float) -> bool:
        return True

    async def reset(self, node: LostNode, silent_s: float) -> None:
        """Do nothing, because the local kernel closes the connections of exited tasks."""

    async def finish(self, node_id: NodeId) -> None:
        """Do nothing, because no connections were reset."""

    async def find_open(self, addresses: Set[Attachment]) -> NoConnections:
        return NoConnections()


class RelayPlane:
    """A data plane that relays all traffic in user space.

    `block` and `node_number` select the node's loopback address ranges.
    """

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
        """Return the DNS server address for the zone set with the given index."""
        return relay_dns(self._block, self._node_number, set_number), self._dns_port

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        listeners, problems = self._listeners.build(snapshot)
        listeners, closed = close_limited(listeners, snapshot)
        self._relay.set_services(snapshot)
        errors = await self._relay.serve(listeners)
        return (*problems, *closed, *errors)

    async def attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachResult:
        """Reject encrypted networks. The relay needs no per-task setup."""
        networks = [snapshot.networks[a.network_id] for a in request.attachments]
        check_encryption(networks, "the data plane runs in user space")
        return AttachResult()

    async def detach(self, task_ids: Iterable[TaskId]) -> None:
        """Do nothing, because tasks have no network resources in this data plane."""

    async def attached(self) -> frozenset[TaskId]:
        return frozenset()

    async def check_busy(
        self, task_id: TaskId, address: str, callers: Callers
    ) -> CheckBusyResponse:
        """Return the state of the client connections of the task at `address`."""
        vips = {
            relay_vip(self._block, number, vip.index)
            for vip in callers.peers.exclusive_vips
            for number in range(1, _NODE_NUMBERS)
        }
        rules = BusyRules(
            select=partial(except_from_tasks, callers.peers.task_ids, vips),
            routed_ports=callers.routed_ports,
            select_routed=only_from_routers,
        )
        return await check_busy(None, address, rules) if address else CheckBusyResponse()

    async def probe(
        self, task_id: TaskId | None, address: str, port: int, deadline_s: float
    ) -> int:
        """Time a direct connection to the endpoint, which is always on this machine."""
        return await time_connection(address, port, deadline_s)

    async def differences(self) -> tuple[NetproxyError, ...]:
        """Report missing relay workers, the only possible drift in this data plane."""
        missing = self._relay.worker_count - len(self._relay.worker_pids)
        return (all_ports_error(f"{missing} relay workers are not running"),) if missing else ()

    def facts(self) -> tuple[str, ...]:
        relay = self._relay
        return (
            f"{len(relay.listeners)} listeners, {relay.totals.connections} connections",
            f"{len(relay.worker_pids)} relay workers, {relay.restarts} restarts",
        )

    async def close(self, drain_s: float) -> None:
        await self._relay.close(drain_s)
