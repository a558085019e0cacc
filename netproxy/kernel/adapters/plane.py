"""The kernel's data plane of one node: see `skep.netproxy.core.dataplane.Dataplane`.

What it has set up in the kernel stays when this process ends, however that happens. The next
process compares it with what is wanted, and touches only differences.

A task's namespace is attached first, and gets the routes for published ports a moment later: they
take two waits for the kernel, of 16 ms each, and are needed only once the task is healthy.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import logging
import os
import socket
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeVar

from skep.domain.base import NodeId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.wire_text import ALL_PORTS
from skep.errors import Rejected, Retryable
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.dataplane import AttachResult
from skep.netproxy.core.snapshot import ClusterSnapshot, check_encryption, reaches_world
from skep.netproxy.core.stats import Stats
from skep.netproxy.kernel.adapters.connections import TaskConnections
from skep.netproxy.kernel.adapters.connectivity import Connectivity, of_networks
from skep.netproxy.kernel.adapters.counters import Counters, Owners
from skep.netproxy.kernel.adapters.links import UNTRIED, Links
from skep.netproxy.kernel.core.attached import AttachedTask, egress_addresses, ingress_links
from skep.netproxy.kernel.core.plan import ANY_HOST, KernelPlan, Planner
from skep.netproxy.kernel.core.subnets import check_apart, have_grown, task_links
from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress, IngressWanted, differences
from skep.netproxy.kernel.ingress.core.notrack import LOOK_PERIOD_S
from skep.netproxy.kernel.ingress.core.table import Egress, IngressPort
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.kernel.links.core.overlays import TaskLink
from skep.netproxy.kernel.vips.adapters import modes
from skep.netproxy.kernel.vips.adapters.modes import ModeSwitch, VipMode
from skep.netproxy.kernel.vips.core.scopes import TaskScope
from skep.netproxy.kernel.wireguard.adapters.device import Encryption
from skep.netproxy.linux.connections import is_busy, time_connection
from skep.netproxy.linux.netns import run_inside
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.relay.core.protocol import Key
from skep.runtime.env import Env

log = logging.getLogger(__name__)
# It exists where the kernel has IPv6.
IPV6 = "/proc/net/if_inet6"
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Parts:
    """The resources that `open` has opened; `lock` is a descriptor."""

    lock: int
    links: Links
    connectivity: Connectivity
    ingress: Ingress
    vips: VipMode
    switch: ModeSwitch
    counters: Counters


class KernelPlane:
    """Made by `open`. The relay serves what only user space can; see `core.plan`."""

    name = "kernel"

    def __init__(
        self,
        env: Env,
        config: NodeConfig,
        node_id: NodeId,
        relay: Relay,
        encryption: Encryption = UNTRIED,
    ) -> None:
        self._env = env
        self._config = config
        self._relay = relay
        self._encryption = encryption
        self._planner = Planner(node_id, has_ipv6=os.path.exists(IPV6), key=encryption.public_key)
        self._plan = KernelPlan()
        self._tasks: dict[TaskId, AttachedTask] = {}
        # The networks whose subnets all of these tasks can reach.
        self._widened: tuple[NetworkEntry, ...] | None = None
        # All tasks of this node. After a start, some of them aren't attached yet.
        self._expected: frozenset[TaskId] = frozenset()
        # Published ports that other programs of this node have, by the last attempt to listen. They
        # stay as they are until the first attempt.
        self._taken: frozenset[Key] = frozenset()
        self._addressing = KernelAddressing()
        self._rules = concurrent.futures.ThreadPoolExecutor(1, "kernel-rules")
        self._change = asyncio.Lock()
        self._opened: _Parts | None = None
        self._looking: asyncio.Task[None] | None = None
        self.means: tuple[str, ...] = ()  # how virtual addresses and published ports work, in words
        # Until the first `apply`, nothing in the kernel may be taken for a leftover.
        self._is_applied = False
        self.connections = TaskConnections(env, lambda: (self._plan, self._links()))

    async def open(
        self, vip_mode: str, ports_mode: str = modes.NFT, *, counts_traffic: bool = False
    ) -> None:
        """Take over what is in the kernel, or begin. Raises OSError, and Rejected with what is
        missing."""
        node = self._config.node
        has_shortcut, ports_means = await self._blocking(mode.choose, ports_mode)
        # It finds out whether nftables are missing, before anything is made.
        sandbox = self._config.sandbox
        ingress = Ingress(node, None, HOST_INGRESS, has_shortcut=has_shortcut, sandbox=sandbox)
        lock = self._config.lock()
        links = await Links.open(self._config, self._encryption)
        choose = functools.partial(modes.choose, counts_traffic=counts_traffic)
        vips = await self._blocking(choose, node, vip_mode)
        self._opened = _Parts(
            lock=lock,
            links=links,
            connectivity=Connectivity(links, self._relay),
            ingress=ingress,
            vips=vips,
            switch=ModeSwitch(node, vips.name),
            counters=Counters(ingress, vips),
        )
        self.means = (modes.described(vips), ports_means)
        if has_shortcut:
            self._looking = self._env.spawn("untracked", self._look_regularly(ingress))
        log.info("plane=kernel node=%s means=%r", node, self.means)

    @property
    def addressing(self) -> KernelAddressing:
        return self._addressing

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[str, ...]:
        async with self._change:
            plan = self._plan = self._planner.plan(snapshot)
            self._expected = snapshot.tasks
            problems = (*plan.problems, *await self._parts.connectivity.connect(plan))
            problems += await self._widen(snapshot)
            self._relay.set_services(snapshot)
            # Before the rules: a port that something else on this node has is not taken from it.
            problems += await self._parts.connectivity.serve(plan)
            self._taken = frozenset(key for key in _keys(plan) if not self._relay.is_open(key))
            failures, hindrances = await self._blocking(self._put_rules, plan, dict(self._tasks))
            self._is_applied = True
            if failures:
                # New connections may reach tasks that they shouldn't.
                raise Retryable("; ".join(failures))
            return problems + hindrances

    async def attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachResult:
        async with self._change:
            there = {network.network_id for network in self._plan.networks}
            if not {each.network_id for each in request.attachments} <= there:
                self._plan = self._planner.plan(snapshot)
                for problem in await self._parts.connectivity.connect(self._plan):
                    log.warning("networks=incomplete why=%r", problem)
            self._expected = snapshot.tasks
            task = await self._attach(request, snapshot)
            if self._parts.vips.name == modes.BPF:
                self._parts.vips.attach(task.scope, self._plan.vips)
            else:
                await self._blocking(self._parts.vips.attach, task.scope, self._plan.vips)
            self._tasks[request.task_id] = task
        if self._is_applied:
            self._env.spawn("attached", self._complete())
        return AttachResult(namespace=task.scope.path, cgroup=self._parts.vips.cgroup)

    async def detach(self, task_ids: Iterable[TaskId]) -> None:
        async with self._change:
            for task_id in task_ids:
                task = self._tasks.pop(task_id, None)
                if task is not None:
                    self._parts.vips.detach(task.scope)
                try:
                    await self._parts.links.detach(task_id)
                except (OSError, Rejected) as error:
                    self._parts.connectivity.invalidate()
                    raise Retryable(f"task {task_id} can't be detached: {error}") from error

    async def attached(self) -> frozenset[TaskId]:
        try:
            return frozenset(TaskId(each.task_id) for each in await self._parts.links.attached())
        except OSError as error:
            raise Retryable(f"namespaces of tasks can't be read: {error}") from error

    async def is_busy(self, task_id: TaskId, address: str) -> bool:
        """See `Dataplane.is_busy`: all that is in a task's namespace is its own."""
        return await is_busy(str(self._config.task(task_id)))

    async def probe(
        self, task_id: TaskId | None, address: str, port: int, deadline_s: float
    ) -> int:
        if task_id is None:
            return await time_connection(address, port, deadline_s)
        task = self._tasks.get(task_id)
        if task is None:
            raise OSError(f"task {task_id} has no namespace here")

        def connect() -> int:
            began_ns = time.monotonic_ns()
            socket.create_connection((address, port), timeout=deadline_s).close()
            return time.monotonic_ns() - began_ns

        def inside() -> int:
            return run_inside(task.scope.path, connect)

        return await asyncio.get_running_loop().run_in_executor(None, inside)

    async def differences(self) -> tuple[str, ...]:
        async with self._change:
            plan, tasks = self._plan, dict(self._tasks)
            links: dict[str, tuple[TaskLink, ...]] = {i: tasks[i].links for i in tasks}
            try:
                found = of_networks(plan, await self._parts.links.differences(plan, links))
                found += await self._blocking(self._rule_differences, plan, tasks)
            except (OSError, Rejected, Retryable) as error:
                found = (f"{ALL_PORTS}: the kernel can't be read: {error}",)
            if found:
                # The caches are wrong: the next `apply` reads the kernel again.
                self._parts.connectivity.forget()
                self._parts.ingress.forget()
                self._parts.vips.forget()
            return found

    def facts(self) -> tuple[str, ...]:
        plan, why = self._plan, self._parts.ingress.why_tracked
        return (
            *self.means,
            *([f"nft chooses the task of each connection: {why}"] if why else ()),
            f"{len(plan.networks)} networks with {sum(map(len, plan.peers.values()))} peers here",
            f"{len(plan.vips)} virtual addresses, {len(plan.ports)} published ports",
            f"encryption: {self._encryption.note}",
        )

    def stats(self) -> Stats:
        """The kernel's counters. From any thread; blocks for some ms."""
        plan = self._plan
        port_names = {f"{port.published}/{port.protocol}": port.service_name for port in plan.ports}
        return self._parts.counters.read(Owners(plan.vip_names, port_names))

    async def close(self, drain_s: float) -> None:
        """See `Dataplane.close`: what the kernel does goes on."""
        async with self._change:
            self._is_applied = False  # so that no task is completed any more
        await self._relay.close(drain_s)
        if self._looking is not None:
            self._looking.cancel()
        if self._opened is not None:
            await asyncio.get_running_loop().run_in_executor(None, self._opened.counters.close)
            await self._opened.links.close()
            self._opened.vips.close()
            await self._blocking(self._opened.ingress.close)
            os.close(self._opened.lock)
        self._rules.shutdown(wait=False)

    @property
    def _parts(self) -> _Parts:
        assert self._opened is not None, "it is not open"
        return self._opened

    async def _look_regularly(self, ingress: Ingress) -> None:
        """After a failure, BPF's permit runs out, and the rules choose all tasks."""
        logged = ""
        while True:
            await self._env.clock.sleep(self._env.until_tick(LOOK_PERIOD_S))
            try:
                await self._blocking(ingress.look)
            except OSError as error:
                if logged != (logged := str(error)):
                    log.warning("connections=untracked why=%r", logged)

    async def _widen(self, snapshot: ClusterSnapshot) -> tuple[str, ...]:
        """Lead the tasks here to the subnets that their networks have got since. Returns what
        failed, which the next call repeats; those tasks keep what they have."""
        if self._plan.networks == self._widened:
            return ()
        problems = []
        for task_id, task in self._tasks.items():
            try:
                if have_grown(task.links, task.request.attachments, snapshot.networks):
                    wider = await self._attach(task.request, snapshot)
                    self._parts.vips.attach(wider.scope, self._plan.vips)
                    self._tasks[task_id] = wider
            except (Retryable, ValueError) as error:
                problems.append(f"{task.request.service_name}: {error}")
        self._widened = None if problems else self._plan.networks
        return tuple(problems)

    async def _attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachedTask:
        links = task_links(request.attachments, snapshot.networks)
        own = [snapshot.networks[each.network_id] for each in request.attachments]
        pairs = zip(links, own, strict=True)
        ingress = next((link for link, network in pairs if network.is_ingress), None)
        check_apart(own, self._parts.links.gateway.subnet, self._config.address)
        if self._encryption.driver is None:
            check_encryption(own, self._encryption.hindrance)
        has_egress = reaches_world(network for network in own if not network.is_ingress)
        try:
            made = await self._parts.links.attach(
                request.task_id,
                links,
                has_egress=has_egress,
                # The ingress keeps clients' addresses: their way in isn't the kernel's way out.
                takes_any_source=ingress is not None,
            )
        except (OSError, Rejected) as error:
            # The links read the kernel again when they are next asked.
            self._parts.connectivity.invalidate()
            raise Retryable(f"task {request.task_id} can't be attached: {error}") from error
        networks = tuple((each.vni, subnet) for each in own for subnet in each.subnets)
        scope = TaskScope(made.path, made.cookie, networks)
        return AttachedTask(request, links, scope, ingress, has_egress)

    async def _complete(self) -> None:
        """Rules for a task that has just been attached; `apply` repeats what fails."""
        async with self._change:
            if not self._is_applied:
                return
            failures, _ = await self._blocking(self._put_rules, self._plan, dict(self._tasks))
            for failure in failures:
                log.warning("attached=incomplete why=%r", failure)

    # ------------------------------------------------------------------ on the thread of rules

    def _put_rules(
        self, plan: KernelPlan, tasks: Mapping[TaskId, AttachedTask]
    ) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Writes the rules. Returns failures, and rules of other programs that are in the way."""
        is_all = self._expected <= tasks.keys()
        ingress, vips = self._parts.ingress, self._parts.vips
        failures = vips.apply(plan.vips, _scopes(tasks), is_all=is_all)
        try:
            problems = ingress.apply(self._ingress_wanted(plan, tasks))
        except Rejected as error:
            return (*failures, f"{ALL_PORTS}: {error}"), ()
        hindrances = ingress.in_the_way
        failures += tuple(p for p in problems if p not in hindrances)
        if is_all and not failures:
            hindrances += self._parts.switch.apply(plan.vips, _scopes(tasks))
        return failures, hindrances

    def _ingress_wanted(
        self, plan: KernelPlan, tasks: Mapping[TaskId, AttachedTask]
    ) -> IngressWanted:
        gateways = (self._parts.links.gateway.subnet, *egress_addresses(tasks.values()))
        return IngressWanted(
            ports=self._open_ports(plan),
            egress=Egress(
                gateways=gateways,
                # The node itself is on no other network. Others' subnets may be anywhere, also
                # where tasks have servers outside of the cluster.
                overlays=tuple(
                    sorted(i for each in plan.networks if each.is_ingress for i in each.subnets)
                ),
                untracked=self._config.carriers(is_encrypting=plan.tunnel is not None),
            ),
            nodes=plan.sources,
            tasks=ingress_links(tasks.values(), plan.ingress_address),
        )

    def _links(self) -> dict[str, tuple[TaskLink, ...]]:
        """Those of each task, by its namespace."""
        return {task.scope.path: task.links for task in self._tasks.values()}

    def _open_ports(self, plan: KernelPlan) -> tuple[IngressPort, ...]:
        """Those that no other program of this node listens on."""
        keys = zip(plan.ports, _keys(plan), strict=True)
        return tuple(port for port, key in keys if key not in self._taken)

    def _rule_differences(
        self, plan: KernelPlan, tasks: Mapping[TaskId, AttachedTask]
    ) -> tuple[str, ...]:
        found = self._parts.vips.differences(plan.vips, _scopes(tasks))
        wanted = self._ingress_wanted(plan, tasks)
        seen = self._parts.ingress.observe(wanted.tasks)
        return (*found, *differences(wanted, seen))

    async def _blocking(self, work: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._rules, work, *arguments)


def _keys(plan: KernelPlan) -> tuple[Key, ...]:
    return tuple(Key(ANY_HOST, port.published, port.protocol) for port in plan.ports)


def _scopes(tasks: Mapping[TaskId, AttachedTask]) -> dict[str, TaskScope]:
    return {task_id: task.scope for task_id, task in tasks.items()}
