"""The kernel implementation of `skep.netproxy.core.dataplane.Dataplane`.

Kernel state persists after this process exits or crashes. The next process compares it with the
desired state and changes only what differs.

A task's namespace is attached first, and the routes for published ports are added shortly
afterward. Adding them blocks in the kernel twice for 16 ms, and they are not needed until the task
is healthy.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import logging
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

from skep.domain.base import NodeId, TaskId
from skep.domain.messages.attach import AttachRequest, CheckBusyResponse
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
    all_ports_error,
    node_error,
    service_error,
)
from skep.errors import Rejected, Retryable
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.dataplane import AttachResult
from skep.netproxy.core.holding import HOLDER_ID
from skep.netproxy.core.peers import Callers
from skep.netproxy.core.snapshot import ClusterSnapshot, check_encryption, has_external_access
from skep.netproxy.core.stats import Stats
from skep.netproxy.kernel.adapters.connections import TaskConnections
from skep.netproxy.kernel.adapters.connectivity import Connectivity
from skep.netproxy.kernel.adapters.controlled import ControlledNamespaces
from skep.netproxy.kernel.adapters.counters import Counters, Owners
from skep.netproxy.kernel.adapters.dns_port import redirect_dns_port
from skep.netproxy.kernel.adapters.links import UNTRIED, Links
from skep.netproxy.kernel.adapters.upgrade import detach_http_programs
from skep.netproxy.kernel.core.attached import AttachedTask, egress_addresses, ingress_links
from skep.netproxy.kernel.core.plan import ANY_HOST, KernelPlan, Planner
from skep.netproxy.kernel.core.subnets import check_no_overlap, has_new_subnets, task_links
from skep.netproxy.kernel.host.adapters.host import Host
from skep.netproxy.kernel.ingress.adapters import mode
from skep.netproxy.kernel.ingress.adapters.ingress import DesiredIngress, Ingress, differences
from skep.netproxy.kernel.ingress.core.table import Egress, IngressPort
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.kernel.links.core.overlays import TaskLink
from skep.netproxy.kernel.vips.adapters import modes
from skep.netproxy.kernel.vips.adapters.modes import ModeSwitch, VipMode
from skep.netproxy.kernel.vips.core.scopes import TaskScope
from skep.netproxy.kernel.wireguard.adapters.device import Encryption
from skep.netproxy.kernel.wireguard.mesh import MeshPath, describe_paths
from skep.netproxy.linux.connections import (
    BusyRules,
    check_busy,
    except_from,
    only_from,
    time_connection,
)
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.relay.core.protocol import Key
from skep.runtime.env import Env

log = logging.getLogger(__name__)
# This file exists only if the kernel supports IPv6.
IPV6 = "/proc/net/if_inet6"
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Parts:
    """The resources acquired by `open`. `lock` is a file descriptor."""

    lock: int
    links: Links
    connectivity: Connectivity
    ingress: Ingress
    vips: VipMode
    switch: ModeSwitch
    counters: Counters
    host: Host


class KernelPlane:
    """The kernel data plane of one node. Call `open` before use.

    The relay handles the traffic that requires user space; see `core.plan`.
    """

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
        # Networks whose subnet routes have all been added to the attached tasks.
        self._widened: tuple[NetworkEntry, ...] | None = None
        # All tasks on this node. Right after startup, some may not be attached yet.
        self._expected: frozenset[TaskId] = frozenset()
        # Published ports that were bound by other processes when the relay last tried to listen.
        # Existing rules are left unchanged until the first attempt.
        self._ports_in_use: frozenset[Key] = frozenset()
        self._addressing = KernelAddressing()
        self._rules = concurrent.futures.ThreadPoolExecutor(1, "kernel-rules")
        self._lock = asyncio.Lock()
        self._opened: _Parts | None = None
        self._background: list[asyncio.Task[None]] = []
        self.mode_descriptions: tuple[str, ...] = ()  # the modes of virtual IPs and published ports
        # Kernel state must not be garbage collected before the first `apply`.
        self._is_applied = False
        self.controlled = ControlledNamespaces(env, lambda: self._tasks, self._restore)
        self.connections = TaskConnections(env, lambda: (self._plan, self._links()))

    async def open(
        self, vip_mode: str, ports_mode: str = modes.NFT, *, count_traffic: bool = False
    ) -> None:
        """Adopt the existing kernel state, or initialize it.

        Raises:
            Rejected: The host does not meet a requirement of the selected modes.
            OSError: A system call failed.
        """
        node = self._config.node
        use_fastpath, ports_description = await self._blocking(mode.choose, ports_mode)
        # This fails if nftables is unavailable, before anything has been created.
        ingress = Ingress(
            node,
            None,
            HOST_INGRESS,
            use_fastpath=use_fastpath,
            sandbox=self._config.sandbox,
            mesh_port=self._config.wireguard_port if self._config.mesh_mtu else 0,
        )
        lock = self._config.lock()
        await self._blocking(detach_http_programs, self._config)
        links = await Links.open(self._config, self._encryption)
        choose = functools.partial(modes.choose, count_traffic=count_traffic)
        vips = await self._blocking(choose, node, vip_mode)
        host = await self._blocking(
            partial(Host, self._env, self._config, self._rules, use_fastpath=use_fastpath)
        )
        self._opened = _Parts(
            lock=lock,
            links=links,
            connectivity=Connectivity(links, self._relay),
            ingress=ingress,
            vips=vips,
            switch=ModeSwitch(node, vips.name),
            counters=Counters(ingress, vips),
            host=host,
        )
        self.mode_descriptions = (modes.describe(vips), ports_description)
        self._background.append(self._env.spawn("host", host.watch()))
        self._background.append(self._env.spawn("controlled", self.controlled.watch()))
        log.info("plane=kernel node=%s means=%r", node, self.mode_descriptions)

    @property
    def host(self) -> Host:
        """The VXLAN filter and the host settings."""
        return self._parts.host

    @property
    def addressing(self) -> KernelAddressing:
        return self._addressing

    @property
    def links(self) -> Links:
        """The node's link layer."""
        return self._parts.links

    @property
    def mesh_paths(self) -> Mapping[NodeId, MeshPath]:
        """In a mesh, the path to every other node."""
        return self._plan.mesh_paths

    @property
    def underlay_mtu(self) -> int:
        """The MTU of the interface that carries overlay traffic."""
        return self._parts.links.underlay_mtu

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        async with self._lock:
            plan = self._plan = self._planner.plan(snapshot)
            self._expected = snapshot.tasks
            problems = (*plan.problems, *await self._connect(snapshot))
            problems += await self._route_new_subnets(snapshot)
            # A port is limited before it opens, and stays closed if that fails.
            if errors := await self.host.limit_ports(plan, keep_old=True):
                plan = self._plan = replace(plan, ports=(), listeners=())
                problems += tuple(all_ports_error(f"closed, because of {text}") for text in errors)
            self._relay.set_services(snapshot)
            # Listen before writing rules, so that a port bound by another process is not hijacked.
            problems += await self._parts.connectivity.serve(plan)
            self._ports_in_use = frozenset(
                key for key in _keys(plan) if not self._relay.is_open(key)
            )
            failures, conflicts = await self._blocking(self._write_rules, plan, dict(self._tasks))
            if not errors:
                unused = (item.key for item in plan.listeners if not self._relay.is_open(item.key))
                failures += await self.host.limit_ports(
                    plan, unused=unused, keep_old=bool(failures)
                )
            problems += await self.host.repair()
            self._is_applied = True
            if failures:
                # New connections may be routed to the wrong tasks.
                raise Retryable("; ".join(failures))
            return problems + conflicts

    async def attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachResult:
        async with self._lock:
            network_ids = {network.network_id for network in self._plan.networks}
            if not {attachment.network_id for attachment in request.attachments} <= network_ids:
                self._plan = self._planner.plan(snapshot)
                for problem in await self._connect(snapshot):
                    log.warning("networks=incomplete why=%r", problem)
            self._expected = snapshot.tasks
            task = await self._attach(request, snapshot)
            if self._parts.vips.name == modes.BPF:
                self._parts.vips.attach(task.scope, self._plan.vips)
            else:
                await self._blocking(self._parts.vips.attach, task.scope, self._plan.vips)
            self._tasks[request.task_id] = task
            self.controlled.on_attached(task)
        if self._is_applied:
            self._env.spawn("attached", self._complete())
        return AttachResult(namespace=task.scope.path, cgroup=self._parts.vips.cgroup)

    async def detach(self, task_ids: Iterable[TaskId]) -> None:
        async with self._lock:
            for task_id in task_ids:
                task = self._tasks.pop(task_id, None)
                if task is not None:
                    self._parts.vips.detach(task.scope)
                try:
                    await self._parts.links.detach(task_id)
                except (OSError, Rejected) as error:
                    self._parts.connectivity.invalidate()
                    raise Retryable(f"failed to detach task {task_id}: {error}") from error

    async def attached(self) -> frozenset[TaskId]:
        try:
            task_ids = {TaskId(item.task_id) for item in await self._parts.links.attached()}
            # The holder's namespace is an orphan only if an earlier process has left it behind.
            return frozenset(task_ids - ({HOLDER_ID} & self._tasks.keys()))
        except OSError as error:
            raise Retryable(f"failed to read task namespaces: {error}") from error

    async def check_busy(
        self, task_id: TaskId, address: str, callers: Callers
    ) -> CheckBusyResponse:
        """Return the state of the client connections in the task's namespace."""
        rules = BusyRules(
            select=partial(except_from, callers.peers.addresses),
            routed_ports=callers.routed_ports,
            select_routed=partial(only_from, callers.router_addresses),
        )
        return await check_busy(str(self._config.task(task_id)), "", rules)

    async def probe(
        self, task_id: TaskId | None, address: str, port: int, deadline_s: float
    ) -> int:
        if task_id is None:
            return await time_connection(address, port, deadline_s)
        task = self._tasks.get(task_id)
        if task is None:
            raise OSError(f"task {task_id} has no network namespace on this node")
        return await time_connection(address, port, deadline_s, task.scope.path)

    async def differences(self) -> tuple[NetproxyError, ...]:
        await self.controlled.check()
        async with self._lock:
            plan, tasks = self._plan, dict(self._tasks)
            links: dict[str, tuple[TaskLink, ...]] = {i: tasks[i].links for i in tasks}
            controlled = {task_id for task_id, task in tasks.items() if task.is_controlled}
            try:
                problems = await self._parts.links.differences(plan, links, controlled)
                problems += await self.host.differences() if self._is_applied else ()
                problems += await self._blocking(self._rule_differences, plan, tasks)
            except (OSError, Rejected, Retryable) as error:
                problems = (all_ports_error(f"failed to read kernel state: {error}"),)
            if problems:
                # The caches are stale, so make the next `apply` reread the kernel state.
                self._parts.connectivity.forget()
                self._parts.ingress.forget()
                self._parts.vips.forget()
                self.host.forget()
            return problems

    def find_port_conflict(self) -> str:
        """Return why WireGuard cannot have its UDP port, or "" if it can."""
        return self._parts.links.find_port_conflict()

    def facts(self) -> tuple[str, ...]:
        plan = self._plan
        return (
            *self.mode_descriptions,
            f"{len(plan.networks)} networks with {sum(map(len, plan.peers.values()))} peers on "
            "this node",
            f"{len(plan.vips)} virtual IPs, {len(plan.ports)} published ports",
            *self.host.facts(),
            f"encryption: {self.find_port_conflict() or self._encryption.note}",
            *describe_paths(plan.mesh_paths, is_relay=bool(plan.tunnel and plan.tunnel.is_relay)),
        )

    def stats(self) -> Stats:
        """Return the kernel's counters. Thread-safe; blocks for a few milliseconds."""
        plan = self._plan
        port_names = {f"{port.published}/{port.protocol}": port.service_name for port in plan.ports}
        return self._parts.counters.read(Owners(plan.vip_names, port_names))

    async def close(self, drain_s: float) -> None:
        """Drain the relay and release resources. The kernel keeps forwarding traffic."""
        async with self._lock:
            self._is_applied = False  # disables pending `_complete` calls
            if exposed := await self.controlled.list_exposed_at_shutdown():
                log.info(
                    "tasks=%s egress=cut why='the machine is shutting down'", ",".join(exposed)
                )
                await self._parts.links.cut_egress(exposed)
        await self._relay.close(drain_s)
        for task in self._background:
            task.cancel()
        if self._opened is not None:
            await asyncio.get_running_loop().run_in_executor(None, self._opened.counters.close)
            await self._opened.links.close()
            self._opened.vips.close()
            await self._blocking(self._opened.ingress.close)
            os.close(self._opened.lock)
        self._rules.shutdown(wait=False)

    @property
    def _parts(self) -> _Parts:
        assert self._opened is not None, "the data plane is not open"
        return self._opened

    async def _connect(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        """Set up the plan's networks. They are filtered first, so that they are never exposed."""
        problems = await self.host.protect(self._plan, snapshot.nodes)
        return (*map(node_error, problems), *await self._parts.connectivity.connect(self._plan))

    async def _route_new_subnets(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        """Add routes to attached tasks for any subnets that were added to their networks.

        Returns any error messages. The affected tasks keep their existing routes, and the next call
        retries them.
        """
        if self._plan.networks == self._widened:
            return ()
        problems = []
        for task_id, task in self._tasks.items():
            try:
                if has_new_subnets(task.links, task.request.attachments, snapshot.networks):
                    updated = await self._attach(task.request, snapshot)
                    self._parts.vips.attach(updated.scope, self._plan.vips)
                    self._tasks[task_id] = updated
            except (Retryable, ValueError) as error:
                problems.append(service_error(task.request.service_name, str(error)))
        self._widened = None if problems else self._plan.networks
        return tuple(problems)

    async def _attach(self, request: AttachRequest, snapshot: ClusterSnapshot) -> AttachedTask:
        links = task_links(request.attachments, snapshot.networks)
        task_networks = [snapshot.networks[entry.network_id] for entry in request.attachments]
        pairs = zip(links, task_networks, strict=True)
        ingress = next((link for link, network in pairs if network.is_ingress), None)
        if request.is_network_admin:
            # All stacks share the ingress network and the gateway, so those links stay guarded.
            links = tuple(replace(link, is_guarded=link is ingress) for link in links)
        address = "" if self._config.mesh_mtu else self._config.address
        check_no_overlap(task_networks, self._parts.links.gateway.subnet, address)
        if self._encryption.driver is None:
            check_encryption(task_networks, self._encryption.unavailable_reason)
        has_egress = has_external_access(
            network for network in task_networks if not network.is_ingress
        )
        try:
            namespace = await self._parts.links.attach(
                request.task_id,
                links,
                has_egress=has_egress,
                # Ingress preserves client addresses, so the inbound path differs from the route to
                # the source.
                allow_any_source=ingress is not None,
                is_controlled=request.is_network_admin,
            )
            if request.needs_dns_port:
                await self._blocking(redirect_dns_port, namespace.path)
        except (OSError, Rejected) as error:
            # Invalidate the cached link state so that the next call rereads it.
            self._parts.connectivity.invalidate()
            raise Retryable(f"failed to attach task {request.task_id}: {error}") from error
        networks = tuple((entry.vni, subnet) for entry in task_networks for subnet in entry.subnets)
        scope = TaskScope(namespace.path, namespace.cookie, networks)
        return AttachedTask(request, links, scope, ingress, has_egress)

    async def _complete(self) -> None:
        """Write the rules for a newly attached task. The next `apply` retries any failures."""
        async with self._lock:
            if not self._is_applied:
                return
            failures, _ = await self._blocking(self._write_rules, self._plan, dict(self._tasks))
            for failure in failures:
                log.warning("attached=incomplete why=%r", failure)

    async def _restore(self, task_id: TaskId) -> None:
        """Reread and rewrite Skep's own tables and routing rules in a controlled namespace."""
        async with self._lock:
            if (task := self._tasks.get(task_id)) is None:
                return
            await self._blocking(redirect_dns_port, task.scope.path)
            if not self._is_applied:
                raise Retryable("no snapshot has been applied yet")
            await self._blocking(self._parts.ingress.forget_task, task.scope.path)
            if self._parts.vips.name == modes.NFT:
                await self._blocking(self._parts.vips.detach, task.scope)
            failures, _ = await self._blocking(self._write_rules, self._plan, dict(self._tasks))
            if failures:
                raise Retryable("; ".join(failures))

    # ---------------------------------------------------------------------- on the rules thread

    def _write_rules(
        self, plan: KernelPlan, tasks: Mapping[TaskId, AttachedTask]
    ) -> tuple[tuple[str, ...], tuple[NetproxyError, ...]]:
        """Write the rules, and return the failures and any conflicts with third-party rules."""
        is_all = self._expected <= tasks.keys()
        ingress, vips = self._parts.ingress, self._parts.vips
        failures = vips.apply(plan.vips, _scopes(tasks), is_all=is_all)
        try:
            problems = ingress.apply(self._desired_ingress(plan, tasks))
        except Rejected as error:
            return (*failures, str(error)), ()
        failures += tuple(p for p in problems if p not in ingress.conflicts)
        conflicts = tuple(map(all_ports_error, ingress.conflicts))
        if is_all and not failures:
            conflicts += tuple(map(node_error, self._parts.switch.apply(plan.vips, _scopes(tasks))))
        return failures, conflicts

    def _desired_ingress(
        self, plan: KernelPlan, tasks: Mapping[TaskId, AttachedTask]
    ) -> DesiredIngress:
        gateways = (self._parts.links.gateway.subnet, *egress_addresses(tasks.values()))
        return DesiredIngress(
            ports=self._open_ports(plan),
            egress=Egress(
                gateways=gateways,
                # The node is attached only to the ingress network. Subnets of other networks can be
                # anywhere, and may overlap external servers that tasks connect to.
                overlays=tuple(
                    sorted(
                        subnet
                        for network in plan.networks
                        if network.is_ingress
                        for subnet in network.subnets
                    )
                ),
                untracked=self._config.overlay_ports(encrypted=plan.tunnel is not None),
            ),
            nodes=plan.sources,
            mtus=plan.narrow_mtus,
            tasks=ingress_links(
                tasks.values(), plan.ingress_address, plan.ingress.subnets if plan.ingress else ()
            ),
        )

    def _links(self) -> dict[str, tuple[TaskLink, ...]]:
        """Return the links of each task, keyed by namespace path."""
        return {task.scope.path: task.links for task in self._tasks.values()}

    def _open_ports(self, plan: KernelPlan) -> tuple[IngressPort, ...]:
        """Return the published ports that are not bound by another process on this node."""
        keys = zip(plan.ports, _keys(plan), strict=True)
        return tuple(
            port
            for port, key in keys
            if key not in self._ports_in_use and self.host.may_forward(plan, key)
        )

    def _rule_differences(
        self, plan: KernelPlan, tasks: Mapping[TaskId, AttachedTask]
    ) -> tuple[NetproxyError, ...]:
        vip_differences = self._parts.vips.differences(plan.vips, _scopes(tasks))
        desired = self._desired_ingress(plan, tasks)
        observed = self._parts.ingress.observe(desired.tasks)
        return (*map(node_error, vip_differences), *differences(desired, observed))

    async def _blocking(self, work: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._rules, work, *arguments)


def _keys(plan: KernelPlan) -> tuple[Key, ...]:
    return tuple(Key(ANY_HOST, port.published, port.protocol) for port in plan.ports)


def _scopes(tasks: Mapping[TaskId, AttachedTask]) -> dict[str, TaskScope]:
    return {task_id: task.scope for task_id, task in tasks.items()}
