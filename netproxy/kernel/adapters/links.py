"""The link layer of a node: overlay networks, task namespaces, and ingress and egress links.

All operations run sequentially on one worker thread, so they never block the caller's event loop.
That thread stays in the node's network namespace. Operations in other namespaces use a short-lived
thread.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

from skep.domain.messages.netproxy_errors import NetproxyError, ingress_network_error, node_error
from skep.netproxy.kernel.core.plan import KernelPlan
from skep.netproxy.kernel.links.adapters.egress import Egress, ensure_ingress
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox
from skep.netproxy.kernel.links.adapters.tasks import TaskNamespace, Tasks
from skep.netproxy.kernel.links.core.gateway import Gateway
from skep.netproxy.kernel.links.core.names import EGRESS, HOST_INGRESS, interface_name
from skep.netproxy.kernel.links.core.observed import ObservedLinks
from skep.netproxy.kernel.links.core.overlay_plan import OverlayError, Underlay, desired_overlays
from skep.netproxy.kernel.links.core.overlays import Port, TaskLink, diff, reason
from skep.netproxy.kernel.wireguard.adapters.device import Encryption, WireGuard
from skep.netproxy.kernel.wireguard.core import Tunnel

T = TypeVar("T")

UNTRIED = Encryption()


class Links:
    """A handle to the link layer of one node. Create it with `open`.

    Kernel state is unaffected when the handle is closed or the process dies.
    """

    def __init__(self, config: NodeConfig, encryption: Encryption) -> None:
        self._config = config
        self._encryption = encryption
        # Only this thread uses the netlink sockets.
        self._executor = concurrent.futures.ThreadPoolExecutor(1, "kernel-links")
        self._opened: tuple[Sandbox, Egress, Tasks] | None = None
        self._wireguard: WireGuard | None = None
        self._leaving: set[str] = set()

    @classmethod
    async def open(cls, config: NodeConfig, encryption: Encryption = UNTRIED) -> Links:
        """Open the node's sandbox, creating it if needed. Raises Rejected or OSError."""
        links = cls(config, encryption)
        try:
            await links._run(links._open)
        except BaseException:
            links._executor.shutdown(wait=False)
            raise
        return links

    async def close(self) -> None:
        """Close the handle once pending operations have finished. Idempotent."""
        opened, self._opened = self._opened, None
        if opened is not None:
            await self._run(opened[0].close)
        self._executor.shutdown(wait=False)

    @property
    def gateway(self) -> Gateway:
        """The node's gateway on the egress network."""
        return self._parts[1].gateway

    @property
    def underlay_mtu(self) -> int:
        """The MTU of the interface that has the node's address, as of the last drift check."""
        return self._parts[0].underlay.mtu

    def find_port_conflict(self) -> str:
        """Return why WireGuard cannot have its UDP port, or "" if it can."""
        return "" if self._wireguard is None else self._wireguard.port.find_conflict()

    async def apply(self, plan: KernelPlan) -> tuple[NetproxyError, ...]:
        """Reconcile networks, peers and the tunnel with the plan, and return any error messages.

        Applying the same plan again retries the steps that failed.
        """
        return await self._run(self._apply, plan)

    async def ensure_ingress(self, link: TaskLink) -> None:
        """Attach the node to a network with the given address, replacing any previous attachment.

        Raises Retryable, Rejected or OSError.
        """
        await self._run(lambda: ensure_ingress(self._parts[0], link))

    async def reset_peers(self, keys: Collection[bytes]) -> None:
        """Restart the handshakes with WireGuard peers. Raises OSError."""
        if self._wireguard is not None:
            await self._run(self._wireguard.reset_peers, keys)

    async def suspend_tunnel(self, is_suspended: bool) -> None:
        """Remove all WireGuard peers regardless of the plan, or restore them. Raises OSError."""
        if self._wireguard is not None:
            await self._run(self._wireguard.suspend, is_suspended)

    async def repair_egress(self) -> None:
        """Repair the egress network, if it has been set up.

        Raises OSError or Rejected on failure.
        """
        await self._run(lambda: self._parts[1].repair())

    async def attach(
        self,
        task_id: str,
        links: Sequence[TaskLink],
        *,
        has_egress: bool,
        allow_any_source: bool = False,
        is_controlled: bool = False,
    ) -> TaskNamespace:
        """Set up a task's namespace and links; see `Tasks.attach`.

        The task's networks must already have been applied.
        """
        self._leaving = set()  # later detach calls must run after this attach
        return await self._run(
            lambda: self._parts[2].attach(
                task_id,
                links,
                has_egress=has_egress,
                allow_any_source=allow_any_source,
                is_controlled=is_controlled,
            )
        )

    async def detach(self, task_id: str) -> None:
        """Remove a task's namespace and links, if they exist.

        Concurrent calls are batched, and a batch takes about as long as a single removal. Raises
        Rejected or OSError.
        """
        self._config.task(task_id)
        self._leaving.add(task_id)
        await self._run(self._detach, self._leaving)

    async def cut_egress(self, task_ids: Collection[str]) -> None:
        """Delete the tasks' links to the egress network. Raises OSError."""
        await self._run(self._parts[0].remove, [interface_name(EGRESS, i) for i in task_ids])

    async def attached(self) -> tuple[TaskNamespace, ...]:
        """Return all task namespaces, including incomplete ones, sorted by task ID.

        Raises OSError on failure.
        """
        return await self._run(self._parts[2].attached)

    async def observe(self) -> ObservedLinks:
        """Refresh the cached sandbox state from the kernel. Raises OSError on failure."""
        return await self._run(self._parts[0].read)

    async def differences(
        self,
        plan: KernelPlan,
        tasks: Mapping[str, Sequence[TaskLink]],
        controlled: Collection[str] = (),
    ) -> tuple[NetproxyError, ...]:
        """Reread the kernel state and describe how it differs from the plan and the tasks' links.

        The tasks in `controlled` may have deleted their links. Raises OSError.
        """
        return await self._run(self._differences, plan, tasks, controlled)

    # ----------------------------------------------------------------------- on the worker thread

    @property
    def _parts(self) -> tuple[Sandbox, Egress, Tasks]:
        assert self._opened is not None, "links are closed"
        return self._opened

    async def _run(self, work: Callable[..., T], *args: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, work, *args)

    def _open(self) -> None:
        self._config.enter()
        sandbox = Sandbox(self._config)
        try:
            egress = Egress(sandbox)
        except BaseException:
            sandbox.close()
            raise
        self._opened = sandbox, egress, Tasks(sandbox, egress)
        if self._encryption.driver is not None:
            self._wireguard = WireGuard(sandbox, self._encryption)

    def _apply(self, plan: KernelPlan) -> tuple[NetproxyError, ...]:
        sandbox = self._parts[0]
        if plan.ingress is not None and plan.ingress.mesh_mtu:
            sandbox.set_mesh_mtu(plan.ingress.mesh_mtu)
        try:
            sandbox.ensure_read()
        except OSError as error:
            return (node_error(f"failed to read the sandbox of node {self._config.node}: {error}"),)
        underlay = self._underlay(plan.tunnel)
        if underlay.tunnel:
            assert self._wireguard is not None
            assert plan.tunnel is not None
            try:
                self._wireguard.ensure(plan.tunnel)
            except (OSError, ValueError) as error:
                underlay = replace(underlay, tunnel="", no_tunnel_reason=str(error))
        desired, invalid = desired_overlays(plan.networks, plan.peers, underlay, sandbox.overlays)
        failed = sandbox.execute(diff(desired, sandbox.overlays))
        problems = _network_errors(plan, (*invalid, *failed))
        if self._wireguard is not None and not any(
            network.is_encrypted for network in plan.networks
        ):
            try:
                self._wireguard.remove()
            except OSError as error:
                problems.append(node_error(f"WireGuard: {error}"))
        return tuple(problems)

    def _underlay(self, tunnel: Tunnel | None) -> Underlay:
        """Return the underlay network, including the tunnel if one is available."""
        underlay = self._parts[0].underlay
        if self._wireguard is None:
            return replace(underlay, no_tunnel_reason=self._encryption.unavailable_reason)
        if tunnel is None:
            return replace(
                underlay, no_tunnel_reason="the node has no address on the ingress network yet"
            )
        return replace(underlay, tunnel=tunnel.address)

    def _detach(self, leaving: set[str]) -> None:
        """Detach all pending tasks. After a failure, the next call retries them."""
        batch = sorted(leaving)
        self._parts[2].detach(batch)
        leaving.difference_update(batch)

    def _differences(
        self, plan: KernelPlan, tasks: Mapping[str, Sequence[TaskLink]], controlled: Collection[str]
    ) -> tuple[NetproxyError, ...]:
        sandbox, egress, namespaces = self._parts
        observed = sandbox.read()
        underlay = self._underlay(plan.tunnel)
        desired, invalid = desired_overlays(plan.networks, plan.peers, underlay, observed.overlays)
        problems = _network_errors(plan, invalid)
        host_interfaces = (HOST_INGRESS,) if plan.ingress_address else ()
        problems += [
            ingress_network_error(f"networks: interface {name} is missing on this node")
            for name in egress.missing(host_interfaces)
        ]
        if self._wireguard is not None and plan.tunnel is not None:
            problems.extend(map(node_error, self._wireguard.differences(plan.tunnel)))
        problems += [
            node_error(f"networks: the source guard of {name} was missing or modified")
            for name in sorted(sandbox.restored_guards)
        ]
        sandbox.restored_guards.clear()
        steps = diff(desired, observed.overlays)
        problems += _network_errors(
            plan, (OverlayError(step.network_id, reason(step)) for step in steps)
        )
        ports = observed.ports.values()
        problems += map(
            node_error, _task_differences(tasks, ports, namespaces.attached(), controlled)
        )
        return tuple(problems)


def _network_errors(plan: KernelPlan, errors: Iterable[OverlayError]) -> list[NetproxyError]:
    ingress_id = None if plan.ingress is None else plan.ingress.network_id
    return [
        ingress_network_error(message) if network_id == ingress_id else node_error(message)
        for network_id, message in errors
    ]


def _task_differences(
    desired: Mapping[str, Sequence[TaskLink]],
    ports: Iterable[Port],
    namespaces: Sequence[TaskNamespace],
    controlled: Collection[str],
) -> Iterator[str]:
    by_task = {namespace.task_id: namespace for namespace in namespaces}
    linked = {(port.task_id, port.network_id): port for port in ports if port.task_id}
    for task_id, links in sorted(desired.items()):
        if task_id not in by_task or not by_task[task_id].cookie:
            yield f"task {task_id}: network namespace is missing"
        for link in links:
            port = linked.pop((task_id, link.network_id), None)
            if task_id not in controlled and (port is None or port.address != link.address):
                yield f"task {task_id}: {link.address} is not attached to network {link.network_id}"
    for task_id, network_id in sorted(linked):
        yield f"task {task_id}: unexpected attachment to network {network_id}"
    for task_id in sorted(by_task.keys() - desired.keys()):
        yield f"task {task_id}: unexpected network namespace on this node"
