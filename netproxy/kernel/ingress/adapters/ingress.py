"""Applies a node's published ports using nftables; see `core.table` and `core.return_routes`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from skep.domain.messages.netproxy_errors import (
    NetproxyError,
    all_ports_error,
    node_error,
    service_error,
)
from skep.netproxy.core.stats import PortStats
from skep.netproxy.kernel.ingress.adapters import bridge_redirect, fastpath, routes
from skep.netproxy.kernel.ingress.adapters.return_path import ReturnPathPrograms
from skep.netproxy.kernel.ingress.adapters.uplinks import read_uplinks
from skep.netproxy.kernel.ingress.core import reader, return_routes, table
from skep.netproxy.kernel.ingress.core.return_routes import IngressLink, SourceRoute
from skep.netproxy.kernel.ingress.core.table import (
    Egress,
    IngressPort,
    IngressTable,
    PortKey,
)
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY
from skep.netproxy.kernel.nft.adapters import conntrack
from skep.netproxy.kernel.nft.adapters.cache import NamespaceCache, attempt
from skep.netproxy.kernel.nft.adapters.conntrack import FlowTarget
from skep.netproxy.kernel.nft.adapters.map_type import map_type
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.nft.core.writer import TCP, UDP
from skep.netproxy.linux.netns import reuse_ports, run_each, run_inside, sysctl


@dataclass(frozen=True)
class DesiredIngress:
    """The desired ingress state of a node."""

    ports: tuple[IngressPort, ...] = ()
    egress: Egress = field(default_factory=Egress)
    nodes: tuple[SourceRoute, ...] = ()
    """The ingress nodes, through which clients can connect."""
    tasks: Mapping[str, IngressLink] = field(default_factory=dict)
    """The ingress link of each local task that serves published ports, by namespace path."""
    mtus: Mapping[str, int] = field(default_factory=dict)
    """See `KernelPlan.narrow_mtus`."""


@dataclass(frozen=True, slots=True)
class _DesiredTask:
    """The desired state of one task's namespace."""

    link: IngressLink
    nodes: frozenset[SourceRoute]
    udp_ports: frozenset[int]
    mtus: Mapping[str, int]


@dataclass(frozen=True)
class ObservedIngress:
    """The ingress state read from the kernel. None means that no table from this release exists."""

    ports: tuple[IngressPort, ...] | None
    gateways: tuple[str, ...] | None
    """The gateway subnets."""
    tasks: Mapping[str, tuple[SourceRoute, ...] | None]
    """The ingress nodes for which each task has a return route, by namespace path."""
    conflicts: tuple[str, ...] = ()
    """Descriptions of third-party rules that drop connections."""
    has_stale_uplinks: bool = False
    """Whether the bridges that the table opens to tasks differ from the host's uplinks."""


class Ingress:
    """Reconciler for the ingress state of one node.

    The last applied state is cached. It is reread after startup or a failure, and only differences
    are written. Methods block, some for 16 ms or more, and must not be called concurrently.

    Args:
        node: ID of the node.
        namespace: Path of the node's network namespace, or None for that of this process.
        interface: The node's link to the ingress network.
        use_fastpath: Send established connections through `core.fastpath`.
        sandbox: Path of the node's sandbox namespace, where the fast path bypasses the bridge.
        mesh_port: The WireGuard port in a mesh, or else 0.

    Raises:
        Rejected: libnftables is not installed.
    """

    def __init__(  # noqa: PLR0913 - the options are keyword-only
        self,
        node: str,
        namespace: str | None,
        interface: str,
        *,
        use_fastpath: bool = False,
        sandbox: Path | None = None,
        mesh_port: int = 0,
    ) -> None:
        self._nft = Nft()
        self._use_fastpath = use_fastpath
        self._sandbox = sandbox
        self._node = node
        self._namespace = namespace
        self._interface = interface
        self._forwarded = (interface, HOST_GATEWAY)
        self._table = table.table_of(node)
        self._body = table.body_of(interface, map_type(), mesh_port)
        self._current: IngressTable | None = None
        self._applied_node: tuple[tuple[IngressPort, ...], Egress] | None = None
        self._applied: DesiredIngress | None = None
        self._uplinks: frozenset[str] = frozenset()
        self._unsettled: set[PortKey] = set()
        self._conflicts: tuple[str, ...] = ()
        self._tasks: NamespaceCache[_DesiredTask] = NamespaceCache()
        self._return_path = ReturnPathPrograms()

    def close(self) -> None:
        """Close file descriptors. The kernel keeps forwarding traffic. Idempotent."""
        self._return_path.close()

    def apply(self, desired: DesiredIngress) -> tuple[str, ...]:
        """Apply the desired state, and return any errors and rule conflicts.

        Raises:
            Rejected: A port or node is invalid. Nothing is changed.
        """
        if self._is_applied(desired):
            return self._conflicts
        self._applied = None
        nodes = return_routes.check_routes(desired.nodes)
        ports = table.check_ports(desired.ports)
        table.check_egress(desired.egress)
        # Set up the return routes in the tasks first.
        jobs = {}
        udp_ports = [port for port in desired.ports if port.protocol == "udp"]
        for task, link in desired.tasks.items():
            return_routes.check_link(link)
            udp_targets = table.udp_targets(udp_ports, link.address)
            desired_task = _DesiredTask(link, nodes, udp_targets, desired.mtus)
            jobs[task] = partial(self._apply_task, task, desired_task)
        problems = attempt("return path", partial(self._open_return_path, desired.tasks))
        if self._use_fastpath and not desired.tasks.keys() <= set(self._tasks.names()):
            problems += attempt("bridge redirect", self._sync_bridge_redirect)
        problems += self._on_tasks(jobs)
        problems += attempt("return path", partial(self._return_path.set_nodes, nodes))
        problems += attempt("ingress rules", partial(self._apply_node, desired, ports))
        removed = set(self._tasks.names()) - set(desired.tasks)
        problems += self._on_tasks({task: partial(self._drop_task, task) for task in removed})
        self._applied = None if problems else desired
        return (*problems, *self._conflicts)

    def _is_applied(self, desired: DesiredIngress) -> bool:
        """Return whether this state has already been applied to the same namespaces."""
        try:
            return desired == self._applied and all(map(self._tasks.get, desired.tasks))
        except OSError:
            return False

    @property
    def conflicts(self) -> tuple[str, ...]:
        """Third-party rules that drop connections. These do not count as failures of `apply`."""
        return self._conflicts

    def forget(self) -> None:
        """Invalidate the cache after a possible external change to the kernel state."""
        self._applied_node = self._current = self._applied = None
        self._tasks.forget_all()

    def forget_task(self, task: str) -> None:
        """Invalidate the cache for the namespace at this path."""
        self._applied = None
        self._tasks.forget(task)

    def observe(self, tasks: Mapping[str, IngressLink]) -> ObservedIngress:
        """Read the ingress state of the node and the given tasks. Raises NftFailed or OSError."""
        current = run_inside(self._namespace, self._read)
        self._conflicts = run_inside(self._namespace, self._read_conflicts)
        run_inside(self._namespace, self._sync_fastpath)  # covers new interfaces too
        self._sync_bridge_redirect()
        nodes_by_task = {
            task: run_inside(task, partial(self._read_task, link))
            for task, link in tasks.items()
            if not link.is_controlled or run_inside(task, partial(routes.find_link_in_use, link))
        }
        return ObservedIngress(
            ports=None if current is None else current.ports(),
            gateways=None if current is None else tuple(sorted(current.gateways)),
            tasks={
                task: None if nodes is None else tuple(sorted(nodes, key=lambda n: n.number))
                for task, nodes in nodes_by_task.items()
            },
            conflicts=self._conflicts,
            has_stale_uplinks=current is not None
            and current.uplinks != run_inside(self._namespace, read_uplinks),
        )

    def counters(self) -> tuple[tuple[PortStats, ...], int]:
        """Return the counters of all ports and the number of stray packets dropped.

        Raises NftFailed or OSError.
        """
        return run_inside(self._namespace, self._read_counters)

    def _read_counters(self) -> tuple[tuple[PortStats, ...], int]:
        listing = self._nft.read_counters(self._table)
        if listing is None:
            return (), 0
        ports, strays = reader.read_counters(listing)
        fastpath_traffic = fastpath.traffic(self._interface, reader.tcp_ports(ports))
        return reader.add_fastpath_traffic(ports, fastpath_traffic), strays

    def clean(self, tasks: Iterable[str] = ()) -> tuple[str, ...]:
        """Remove all ingress state and return any error messages. Idempotent.

        Covers the node's namespace, the given tasks, and all tasks that were previously configured.
        """
        problems = attempt("ingress rules", partial(run_inside, self._namespace, self._clean_node))
        served = {*tasks, *self._tasks.names()}
        problems += self._on_tasks({task: partial(self._drop_task, task) for task in served})
        self.forget()
        return problems

    def _clean_node(self) -> None:
        """Remove the node's programs and rules. Must be called in the node's namespace."""
        fastpath.remove()
        self._nft.delete(self._table)
        self._nft.remove_docker_rules(self._forwarded)

    def _apply_node(self, desired: DesiredIngress, ports: Mapping[PortKey, IngressPort]) -> None:
        state = (desired.ports, desired.egress)
        if state == self._applied_node:
            return
        self._applied_node = None
        was_cached = self._current is not None
        try:
            run_inside(self._namespace, partial(self._sync_node, desired, ports))
        except NftFailed:
            if not was_cached:
                raise
            # Another process may have changed the table. Reread it and retry.
            self._current = None
            run_inside(self._namespace, partial(self._sync_node, desired, ports))
        self._applied_node = state

    def _sync_node(self, desired: DesiredIngress, ports: Mapping[PortKey, IngressPort]) -> None:
        """Update the node's rules and conntrack entries. Must be called in the node's namespace."""
        is_new = self._current is None or not ports.keys() <= self._current.published()
        if is_new:
            # Check for firewall conflicts now, so that a command that publishes a port can report
            # whether it is reachable.
            self._conflicts = self._read_conflicts()
        if self._current is None:
            sysctl("ipv4/ip_forward", 1)
            reuse_ports()
            self._current = self._read()
            self._unsettled.update(ports)
            self._uplinks = read_uplinks()
        egress = replace(desired.egress, uplinks=self._uplinks)
        change = table.change(self._node, self._body, self._current, desired.ports, egress)
        self._unsettled.update(change.touched)
        if change.script:
            self._nft.run(change.script)
        self._current = change.after
        if is_new:
            self._sync_fastpath()
        targets = [
            (
                key[0],
                FlowTarget(None, key[1], frozenset(ports[key].backends if key in ports else ())),
            )
            for key in sorted(self._unsettled)
        ]
        for protocol in (TCP, UDP):
            conntrack.delete_stale_flows(
                protocol, [target for number, target in targets if number == protocol]
            )
        self._unsettled.clear()

    def _read(self) -> IngressTable | None:
        listing = self._nft.read(self._table)
        return None if listing is None else reader.read_table(self._body, listing)

    def _read_conflicts(self) -> tuple[str, ...]:
        self._nft.add_docker_rules(self._forwarded)
        drops = self._nft.forward_drops(self._interface)
        return reader.forward_problems(drops, self._interface)

    def _sync_fastpath(self) -> None:
        """Attach or remove the fast path programs.

        Must be called in the node's namespace, after connection tracking has been enabled.
        """
        if self._use_fastpath:
            fastpath.ensure(self._interface)
        else:
            fastpath.remove()

    def _open_return_path(self, tasks: Mapping[str, IngressLink]) -> None:
        self._return_path.open(tasks, create=self._use_fastpath)

    def _sync_bridge_redirect(self) -> None:
        if self._sandbox is not None:
            sync = bridge_redirect.ensure if self._use_fastpath else fastpath.remove
            run_inside(self._sandbox, sync)

    def _on_tasks(self, jobs: Mapping[str, partial[None]]) -> tuple[str, ...]:
        results = run_each(
            (task, partial(attempt, f"task namespace {task}", job)) for task, job in jobs.items()
        )
        return tuple(problem for _, problems in results for problem in problems)

    def _apply_task(self, task: str, desired: _DesiredTask) -> None:
        cached = self._tasks.get(task)
        if cached == desired:
            return
        self._tasks.forget(task)
        is_same_link = cached is not None and cached.link == desired.link
        observed = cached.nodes if cached is not None and is_same_link else None
        try:
            run_inside(task, partial(self._sync_task, observed, desired))
        except NftFailed:
            if observed is None:
                raise
            run_inside(task, partial(self._sync_task, None, desired))
        self._tasks.set(task, desired)

    def _sync_task(self, observed: frozenset[SourceRoute] | None, desired: _DesiredTask) -> None:
        """Update a task's return path. Must be called in the task's namespace.

        Routes are added before the marks that select them.
        """
        link, interface = desired.link, desired.link.interface
        index, foreign = 0, frozenset[int]()
        if link.is_controlled:
            if not (index := routes.find_link_in_use(link)):
                return
            foreign = routes.read_foreign_priorities()
        if observed is None:
            # Accepted sockets inherit the packet's mark, which saves a second route lookup per
            # packet.
            sysctl("ipv4/tcp_fwmark_accept", 1)
            observed = self._read_rules(link)
        change = routes.add_routing(
            return_routes.routing_of(link, desired.nodes, desired.udp_ports, desired.mtus, foreign),
            index,
        )
        if self._uses_bpf_return_path(interface):
            self._return_path.attach(interface)
            observed = self._read_rules(link)
        if desired.udp_ports or not self._return_path.is_attached(interface):
            # Debian 12's kernel looks up a packet's socket before the rules rewrite its port. If
            # two connections had the same tuple, packets of the second would be delivered to the
            # first.
            sysctl("ipv4/tcp_early_demux", 0)
            script = return_routes.change(
                self._node, interface, observed, desired.nodes, link.controlled_address
            )
            if script:
                self._nft.run(script)
        elif observed is not None:
            self._nft.delete(return_routes.table_of(self._node))
        routes.remove_routing(change)

    def _uses_bpf_return_path(self, interface: str) -> bool:
        """Return whether a task uses the BPF return path or, if it is new, should use it."""
        if not self._return_path.is_open:
            return False
        has_rules = self._nft.has(return_routes.table_of(self._node))
        return self._return_path.is_attached(interface) or (self._use_fastpath and not has_rules)

    def _read_task(self, link: IngressLink) -> frozenset[SourceRoute] | None:
        """Return the ingress nodes for which the task has a return route."""
        nodes = self._return_path.nodes(link.interface)
        return self._read_rules(link) if nodes is None else nodes

    def _read_rules(self, link: IngressLink) -> frozenset[SourceRoute] | None:
        listing = self._nft.read(return_routes.table_of(self._node))
        if listing is None:
            return None
        return return_routes.read_table(link.interface, listing, link.controlled_address)

    def _drop_task(self, task: str) -> None:
        """Remove a task's ingress state, if its namespace still exists."""
        with contextlib.suppress(FileNotFoundError):
            run_inside(task, self._clear_task)
        self._tasks.forget(task)

    def _clear_task(self) -> None:
        fastpath.remove()
        self._nft.delete(return_routes.table_of(self._node))
        routes.clear_routing()


def differences(desired: DesiredIngress, observed: ObservedIngress) -> list[NetproxyError]:
    """Describe how the observed ingress state differs from the desired state."""
    problems = list(map(all_ports_error, observed.conflicts))
    if observed.ports is None:
        return [*problems, all_ports_error("the nftables table is missing or has been modified")]
    actual = {(p.protocol, p.published): set(p.backends) for p in observed.ports}
    for port in desired.ports:
        backends = actual.pop((port.protocol, port.published), None)
        if backends != set(port.backends):
            state = (
                "is not open" if backends is None else f"forwards to {_format_addresses(backends)}"
            )
            message = (
                f"port {port.published}/{port.protocol} {state}, but should forward to "
                f"{_format_addresses(port.backends)}"
            )
            problems.append(service_error(port.service_name, message, port.published))
    problems += [node_error(f"published port {n}/{name} should not be open") for name, n in actual]
    if set(observed.gateways or ()) != table.merge_subnets(desired.egress.gateways):
        problems.append(node_error("the masquerading rules do not match the tasks' addresses"))
    if observed.has_stale_uplinks:
        problems.append(node_error("the bridges that tasks can reach do not match the uplinks"))
    for path, nodes in observed.tasks.items():
        if nodes is None or set(nodes) != set(desired.nodes):
            problems.append(
                all_ports_error(f"return routes in {path} do not match the cluster's nodes")
            )
    return problems


def _format_addresses(addresses: Iterable[str]) -> str:
    return ", ".join(sorted(addresses)) or "nothing"
