"""A machine's simulated kernel network state, and a fake data plane that updates it.

The kernel state and the DNS process survive a netproxy restart, but not a power loss. The data
plane has latency and sometimes fails. The plans that it applies come from the production planner.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random

from skep.domain.base import NetworkId, NodeId, TaskId
from skep.domain.messages.attach import AttachRequest, CheckBusyResponse
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
    node_error,
)
from skep.errors import Retryable
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.dataplane import AttachResult, Connections
from skep.netproxy.core.peers import Callers
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.protocol import Listen, ScopeError
from skep.netproxy.dns.core.zones import NetworkZone
from skep.netproxy.kernel.core import subnets
from skep.netproxy.kernel.core.plan import KernelPlan, Planner
from skep.netproxy.kernel.links.core.overlays import TaskLink
from skep.netproxy.relay.core.listeners import ListenerTable
from skep.netproxy.relay.core.protocol import Listener
from skep.runtime.env import Env

# Mean time to update the DNS process, and the time to restart it after a crash.
MEAN_DNS_UPDATE_S = 0.001
DNS_RESTART_S = 0.5
VIP_HOST = "vip"


@dataclass
class PlaneBehavior:
    """A data plane's mean latency, and the probability that an operation fails."""

    mean_apply_s: float = 0.005
    error: float = 0.0

    def is_calm(self) -> bool:
        """Return whether changes are applied without an injected delay."""
        return self.mean_apply_s < 0.1


@dataclass
class Kernel:
    """One machine's kernel network state."""

    attached: dict[TaskId, AttachRequest] = field(default_factory=dict)
    links: dict[TaskId, tuple[TaskLink, ...]] = field(default_factory=dict)
    """Links in each task's network namespace."""
    plan: KernelPlan = field(default_factory=KernelPlan)
    before: KernelPlan = field(default_factory=KernelPlan)
    """The previous plan, which may still be in effect while `plan` is being applied."""
    zones: dict[NetworkId, NetworkZone] = field(default_factory=dict)
    listens: dict[str, Listen] = field(default_factory=dict)
    on_attach: Callable[[AttachRequest], None] = lambda request: None
    is_busy: Callable[[TaskId], bool] = lambda task_id: False

    def power_lost(self) -> None:
        """Clear all state."""
        self.attached, self.links = {}, {}
        self.plan = self.before = KernelPlan()
        self.names_lost()

    def names_lost(self) -> None:
        """Clear the DNS state, as after a crash of the DNS process."""
        self.zones, self.listens = {}, {}


class FakePlane:
    """One netproxy process's data plane. Implements `core.dataplane.Dataplane`.

    The listeners belong to the process's relay, and are lost when it exits.
    """

    name = "kernel"
    connections: Connections

    def __init__(
        self, kernel: Kernel, node_id: NodeId, behavior: PlaneBehavior, rng: Random
    ) -> None:
        self.listeners: tuple[Listener, ...] = ()
        self.before: tuple[Listener, ...] = ()
        self.addressing = KernelAddressing()
        self._kernel = kernel
        self._behavior = behavior
        self._rng = rng
        self._planner = Planner(node_id)
        self._table = ListenerTable(node_id, "node", lambda vip: VIP_HOST)

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        kernel, plan = self._kernel, self._planner.plan(snapshot)
        listeners, _ = self._table.build(snapshot)
        # Until this method returns, connections may still follow the previous plan.
        self.before, self.listeners = self.listeners, listeners
        kernel.before, kernel.plan = kernel.plan, plan
        for task_id, links in kernel.links.items():
            attachments = kernel.attached[task_id].attachments
            if subnets.has_new_subnets(links, attachments, snapshot.networks):
                kernel.links[task_id] = subnets.task_links(attachments, snapshot.networks)
        await self._take_time()
        fails = self._rng.random() < self._behavior.error
        if fails and self._rng.random() < 0.5:
            raise Retryable("the rules can't be written")
        self.before, kernel.before = listeners, plan
        return (node_error("a port is taken"),) if fails else ()

    async def attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachResult:
        await self._take_time()
        if self._rng.random() < self._behavior.error:
            raise Retryable("no link can be made")
        kernel = self._kernel
        links = subnets.task_links(request.attachments, snapshot.networks)
        if request.task_id not in kernel.attached:
            kernel.on_attach(request)
        kernel.attached[request.task_id], kernel.links[request.task_id] = request, links
        network_ids = {attachment.network_id for attachment in request.attachments}
        if not network_ids <= {network.network_id for network in kernel.plan.networks}:
            kernel.plan = self._planner.plan(snapshot)
        return AttachResult(f"/run/{request.task_id}", "/tasks")

    async def detach(self, task_ids: Iterable[TaskId]) -> None:
        for task_id in task_ids:
            if self._rng.random() < self._behavior.error:
                raise Retryable(f"the namespace of {task_id} is busy")
            self._kernel.attached.pop(task_id, None)
            self._kernel.links.pop(task_id, None)

    async def attached(self) -> frozenset[TaskId]:
        return frozenset(self._kernel.attached)

    async def check_busy(
        self, task_id: TaskId, address: str, callers: Callers
    ) -> CheckBusyResponse:
        return CheckBusyResponse(connections=int(self._kernel.is_busy(task_id)))

    async def probe(
        self, task_id: TaskId | None, address: str, port: int, deadline_s: float
    ) -> int:
        return 1

    async def differences(self) -> tuple[NetproxyError, ...]:
        return ()

    def facts(self) -> tuple[str, ...]:
        return ()

    async def close(self, drain_s: float) -> None:
        """Do nothing, because the fake has no open resources."""

    async def _take_time(self) -> None:
        await asyncio.sleep(self._rng.expovariate(1.0 / self._behavior.mean_apply_s))


class FakeNameServer:
    """One netproxy process's DNS client. Implements `network.node.NameServer`.

    Like the real client, it restarts a crashed DNS process and resends the desired state.
    """

    def __init__(self, env: Env, kernel: Kernel, behavior: PlaneBehavior, rng: Random) -> None:
        self._env = env
        self._kernel = kernel
        self._behavior = behavior
        self._rng = rng
        self._wanted: tuple[dict[NetworkId, NetworkZone], tuple[Listen, ...]] = ({}, ())
        self._keeper: asyncio.Task[None] | None = None

    async def apply(
        self, zones: Iterable[NetworkZone], scopes: Iterable[Listen]
    ) -> tuple[ScopeError, ...]:
        self._wanted = {NetworkId(zone.network_id): zone for zone in zones}, tuple(scopes)
        await asyncio.sleep(self._rng.expovariate(1.0 / MEAN_DNS_UPDATE_S))
        if self._rng.random() < self._behavior.error:
            if self._rng.random() < 0.5:
                self._kernel.names_lost()
            if self._keeper is None or self._keeper.done():
                self._keeper = self._env.spawn("names", self._keep())
            raise Retryable("the process is gone, or says nothing")
        self._tell()
        return ()

    async def _keep(self) -> None:
        await self._env.clock.sleep(DNS_RESTART_S)
        self._tell()

    def _tell(self) -> None:
        zones, listens = self._wanted
        self._kernel.zones = zones
        self._kernel.listens = {listen.scope.scope_id: listen for listen in listens}


def targets(listeners: Iterable[Listener]) -> set[TaskId]:
    """Return all tasks that published ports route to."""
    return {
        candidate.task_id
        for listener in listeners
        if listener.host != VIP_HOST
        for candidate in listener.candidates
    }
