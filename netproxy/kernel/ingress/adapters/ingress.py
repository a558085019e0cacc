"""Applies a node's published ports using nftables; see `core.table` and `core.return_routes`."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from skep.domain.wire_text import ALL_PORTS
from skep.netproxy.core.stats import PortStats
from skep.netproxy.kernel.ingress.adapters import bridge_redirect, fastpath, routes
from skep.netproxy.kernel.ingress.adapters.notrack import Untracked
from skep.netproxy.kernel.ingress.adapters.return_path import Doorway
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

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class IngressWanted:
    """The desired ingress state of a node."""

    ports: tuple[IngressPort, ...] = ()
    egress: Egress = field(default_factory=Egress)
    nodes: tuple[SourceRoute, ...] = ()
    """The nodes that connections can enter through."""
    tasks: Mapping[str, IngressLink] = field(default_factory=dict)
    """The ingress link of each local task that serves published ports, by namespace path."""


@dataclass(frozen=True, slots=True)
class _TaskWanted:
    """The desired state of one task's namespace."""

    link: IngressLink
    nodes: frozenset[SourceRoute]
    udp_ports: frozenset[int]


@dataclass(frozen=True)
class IngressObserved:
    """The ingress state read from the kernel. None means that no table from this release exists."""

    ports: tuple[IngressPort, ...] | None
    gateways: tuple[str, ...] | None
    """The gateway subnets."""
    tasks: Mapping[str, tuple[SourceRoute, ...] | None]
    """The nodes that each task can route replies to, by namespace path."""
    in_the_way: tuple[str, ...] = ()
    """Descriptions of third-party rules that drop connections."""


class Ingress:
    """Reconciler for the ingress state of one node.

    The last applied state is cached. It is reread after startup or a failure, and only differences
    are written. Methods block, some for 16 ms or more, and must not be called concurrently.

    Args:
        node: ID of the node.
        namespace: Path of the node's network namespace, or None for that of this process.
        interface: The node's link to the ingress network.
        use_fastpath: Send established connections through `core.fastpath`. BPF also load balances
            busy clients, as long as `scan` is called regularly.
        sandbox: Path of the node's sandbox namespace, where the fast path bypasses the bridge.

    Raises:
        Rejected: libnftables is not installed.
    """

    def __init__(
        self,
        node: str,
        namespace: str | None,
        interface: str,
        *,
        has_shortcut: bool = False,
        sandbox: Path | None = None,
    ) -> None:
        self._nft = Nft()
        self._has_shortcut = has_shortcut
        self._sandbox = sandbox
        self._node = node
        self._namespace = namespace
        self._interface = interface
        self._forwarded = (interface, HOST_GATEWAY)
        self._table = table.table_of(node)
        self._body = table.body_of(interface, map_type())
        self._now: IngressTable | None = None
        self._done: tuple[tuple[IngressPort, ...], Egress] | None = None
        self._wanted: IngressWanted | None = None
        self._unsettled: set[PortKey] = set()
        self._in_the_way: tuple[str, ...] = ()
        self._tasks: NamespaceCache[_TaskWanted] = NamespaceCache()
        self._doorway = Doorway()
        self._untracked = Untracked(self._nft, interface)

    def close(self) -> None:
        """Close file descriptors. The kernel keeps forwarding traffic. Idempotent."""
        self._doorway.close()
        if self._has_shortcut:
            try:
                # The next process may be from a release that cannot read these maps.
                run_inside(self._namespace, self._untracked.stop)
            except OSError as error:
                log.warning("connections=untracked why=%r", str(error))

    def look(self) -> None:
        """Scan untracked connections in the node's namespace; see `NotrackManager.scan`."""
        run_inside(self._namespace, self._untracked.look)

    @property
    def why_tracked(self) -> str:
        """The third-party rule that forces nftables to load balance all connections, or ""."""
        return self._untracked.hindrance

    def apply(self, wanted: IngressWanted) -> tuple[str, ...]:
        """Apply the desired state and return messages about failures and conflicting rules.

        Raises:
            Rejected: A port or node is invalid. Nothing is changed.
        """
        if self._is_done(wanted):
            return self._in_the_way
        self._wanted = None
        nodes = return_routes.check_routes(wanted.nodes)
        ports = table.check_ports(wanted.ports)
        table.check_egress(wanted.egress)
        # Set up the return routes in the tasks first.
        jobs = {}
        udp_ports = [port for port in wanted.ports if port.protocol == "udp"]
        for task, link in wanted.tasks.items():
            return_routes.check_link(link)
            desired_task = _TaskWanted(link, nodes, table.udp_targets(udp_ports, link.address))
            jobs[task] = partial(self._apply_task, task, desired_task)
        problems = attempt(ALL_PORTS, partial(self._open_doorway, wanted.tasks))
        if self._has_shortcut and not wanted.tasks.keys() <= set(self._tasks.names()):
            problems += attempt(ALL_PORTS, self._cross_sandbox)
        problems += self._on_tasks(jobs)
        problems += attempt(ALL_PORTS, partial(self._doorway.let_in, nodes))
        problems += attempt(ALL_PORTS, partial(self._apply_node, wanted, ports))
        removed = set(self._tasks.names()) - set(wanted.tasks)
        problems += self._on_tasks({task: partial(self._drop_task, task) for task in removed})
        self._wanted = None if problems else wanted
        return (*problems, *self._in_the_way)

    def _is_done(self, wanted: IngressWanted) -> bool:
        """Return whether this state was the last one applied, and to the same namespaces."""
        try:
            return wanted == self._wanted and all(map(self._tasks.get, wanted.tasks))
        except OSError:
            return False

    @property
    def in_the_way(self) -> tuple[str, ...]:
        """Third-party rules that drop connections. These do not count as failures of `apply`."""
        return self._in_the_way

    def forget(self) -> None:
        """Drop the cached state, because another process may have changed the kernel state."""
        self._done = self._now = self._wanted = None
        self._tasks.forget_all()

    def observe(self, tasks: Mapping[str, IngressLink]) -> IngressObserved:
        """Read the ingress state of the node and the given tasks. Raises NftFailed or OSError."""
        current = run_inside(self._namespace, self._read)
        self._in_the_way = run_inside(self._namespace, self._read_in_the_way)
        run_inside(self._namespace, self._place_shortcut)  # covers new interfaces too
        self._cross_sandbox()
        nodes_by_task = {
            task: run_inside(task, partial(self._read_task, link.interface))
            for task, link in tasks.items()
        }
        return IngressObserved(
            ports=None if current is None else current.ports(),
            gateways=None if current is None else tuple(sorted(current.gateways)),
            tasks={
                task: None if nodes is None else tuple(sorted(nodes, key=lambda n: n.number))
                for task, nodes in nodes_by_task.items()
            },
            in_the_way=self._in_the_way,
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
        return reader.with_shortcut(ports, fastpath_traffic), strays

    def clean(self, tasks: Iterable[str] = ()) -> tuple[str, ...]:
        """Remove all ingress state and return any error messages. Idempotent.

        Covers the node's namespace, the given tasks, and all tasks that were previously configured.
        """
        problems = attempt(ALL_PORTS, partial(run_inside, self._namespace, self._clean_node))
        served = {*tasks, *self._tasks.names()}
        problems += self._on_tasks({task: partial(self._drop_task, task) for task in served})
        self.forget()
        return problems

    def _clean_node(self) -> None:
        """Remove the node's programs and rules. Must be called in the node's namespace."""
        fastpath.remove()
        self._nft.delete(self._table)
        self._nft.leave_docker(self._forwarded)

    def _apply_node(self, wanted: IngressWanted, ports: Mapping[PortKey, IngressPort]) -> None:
        state = (wanted.ports, wanted.egress)
        if state == self._done:
            return
        self._done = None
        was_cached = self._now is not None
        try:
            run_inside(self._namespace, partial(self._pass, wanted, ports))
        except NftFailed:
            if not was_cached:
                raise
            # Another process may have changed the table. Reread it and retry.
            self._now = None
            run_inside(self._namespace, partial(self._pass, wanted, ports))
        self._done = state

    def _pass(self, wanted: IngressWanted, ports: Mapping[PortKey, IngressPort]) -> None:
        """Update the node's rules and conntrack entries. Must be called in the node's namespace."""
        is_new = self._now is None or not ports.keys() <= self._now.published()
        if is_new:
            # Commands that publish a port report whether it is reachable.
            self._in_the_way = self._read_in_the_way()
        if self._now is None:
            sysctl("ipv4/ip_forward", 1)
            reuse_ports()
            self._now = self._read()
            self._unsettled.update(ports)
        change = table.change(self._node, self._body, self._now, wanted.ports, wanted.egress)
        self._unsettled.update(change.touched)
        if change.script:
            self._nft.run(change.script)
        self._now = change.after
        if is_new:
            self._place_shortcut()
        if self._has_shortcut:
            self._untracked.choose_among(wanted.ports)
        targets = [
            (
                key[0],
                FlowTarget(None, key[1], frozenset(ports[key].backends if key in ports else ())),
            )
            for key in sorted(self._unsettled)
        ]
        for protocol in (TCP, UDP):
            conntrack.settle(protocol, [target for number, target in targets if number == protocol])
        self._unsettled.clear()

    def _read(self) -> IngressTable | None:
        listing = self._nft.read(self._table)
        return None if listing is None else reader.read_table(self._body, listing)

    def _read_in_the_way(self) -> tuple[str, ...]:
        self._nft.pass_docker(self._forwarded)
        drops = self._nft.forward_drops(self._interface)
        return reader.forward_problems(drops, self._interface)

    def _place_shortcut(self) -> None:
        """Attach or remove the fast path programs.

        Must be called in the node's namespace, after connection tracking has been enabled.
        """
        if self._has_shortcut:
            fastpath.ensure(self._interface)
        else:
            self._untracked.stop()
            fastpath.remove()

    def _open_doorway(self, tasks: Mapping[str, IngressLink]) -> None:
        self._doorway.open(tasks, for_new=self._has_shortcut)

    def _cross_sandbox(self) -> None:
        if self._sandbox is not None:
            sync = bridge_redirect.ensure if self._has_shortcut else fastpath.remove
            run_inside(self._sandbox, sync)

    def _on_tasks(self, jobs: Mapping[str, partial[None]]) -> tuple[str, ...]:
        results = run_each(
            (task, partial(attempt, f"{ALL_PORTS}: task namespace {task}", job))
            for task, job in jobs.items()
        )
        return tuple(problem for _, problems in results for problem in problems)

    def _apply_task(self, task: str, wanted: _TaskWanted) -> None:
        cached = self._tasks.get(task)
        if cached == wanted:
            return
        self._tasks.forget(task)
        is_same_link = cached is not None and cached.link == wanted.link
        observed = cached.nodes if cached is not None and is_same_link else None
        try:
            run_inside(task, partial(self._pass_task, observed, wanted))
        except NftFailed:
            if observed is None:
                raise
            run_inside(task, partial(self._pass_task, None, wanted))
        self._tasks.set(task, wanted)

    def _pass_task(self, seen: frozenset[SourceRoute] | None, wanted: _TaskWanted) -> None:
        """Update a task's return path. Must be called in the task's namespace.

        Routes are added before the marks that select them.
        """
        interface = wanted.link.interface
        if seen is None:
            # Accepted sockets inherit the packet's mark, which saves a second route lookup per
            # packet.
            sysctl("ipv4/tcp_fwmark_accept", 1)
            seen = self._read_rules(interface)
        change = routes.add_routing(
            return_routes.routing_of(wanted.link, wanted.nodes, wanted.udp_ports)
        )
        if self._has_doorway(interface):
            self._doorway.put(interface)
            seen = self._read_rules(interface)
        if wanted.udp_ports or not self._doorway.is_at(interface):
            # Debian 12's kernel looks up a packet's socket before the rules rewrite its port. If
            # two connections had the same tuple, packets of the second would be delivered to the
            # first.
            sysctl("ipv4/tcp_early_demux", 0)
            script = return_routes.change(self._node, interface, seen, wanted.nodes)
            if script:
                self._nft.run(script)
        elif seen is not None:
            self._nft.delete(return_routes.table_of(self._node))
        routes.remove_routing(change)

    def _has_doorway(self, interface: str) -> bool:
        """Return whether the task has the return path programs, or is new and should get them."""
        if not self._doorway.is_open:
            return False
        has_rules = self._nft.has(return_routes.table_of(self._node))
        return self._doorway.is_at(interface) or (self._has_shortcut and not has_rules)

    def _read_task(self, interface: str) -> frozenset[SourceRoute] | None:
        """Return the nodes that the task can route replies to."""
        nodes = self._doorway.nodes(interface)
        return self._read_rules(interface) if nodes is None else nodes

    def _read_rules(self, interface: str) -> frozenset[SourceRoute] | None:
        listing = self._nft.read(return_routes.table_of(self._node))
        return None if listing is None else return_routes.read_table(interface, listing)

    def _drop_task(self, task: str) -> None:
        """Remove a task's ingress state, if its namespace still exists."""
        with contextlib.suppress(FileNotFoundError):
            run_inside(task, self._clear_task)
        self._tasks.forget(task)

    def _clear_task(self) -> None:
        fastpath.remove()
        self._nft.delete(return_routes.table_of(self._node))
        routes.clear_routing()


def differences(wanted: IngressWanted, seen: IngressObserved) -> list[str]:
    """Describe how the observed ingress state differs from the desired state.

    See `NetproxyApplied` for the meaning of the message prefixes.
    """
    problems = list(seen.in_the_way)
    if seen.ports is None:
        return [*problems, f"{ALL_PORTS}: the nftables table is missing or has been modified"]
    actual = {(p.protocol, p.published): set(p.backends) for p in seen.ports}
    for port in wanted.ports:
        backends = actual.pop((port.protocol, port.published), None)
        if backends != set(port.backends):
            state = "is not open" if backends is None else f"forwards to {_listed(backends)}"
            subject = f"{port.service_name}: port {port.published}/{port.protocol}"
            problems.append(f"{subject} {state}, but should forward to {_listed(port.backends)}")
    problems += [f"published port {n}/{name} should not be open" for name, n in actual]
    for path, nodes in seen.tasks.items():
        if nodes is None or set(nodes) != set(wanted.nodes):
            problems.append(
                f"{ALL_PORTS}: return routes in {path} do not match the cluster's nodes"
            )
    return problems


def _listed(addresses: Iterable[str]) -> str:
    return ", ".join(sorted(addresses)) or "nothing"
