"""Applies a node's published ports by nftables; see `core.table` and `core.return_routes`."""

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
    """The ingress of a node. `tasks` are the namespaces of its tasks that serve published ports,
    with their links to the ingress network. Connections may come by any of the `nodes`."""

    ports: tuple[IngressPort, ...] = ()
    egress: Egress = field(default_factory=Egress)
    nodes: tuple[SourceRoute, ...] = ()
    tasks: Mapping[str, IngressLink] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _TaskWanted:
    """The state that one task's namespace should have."""

    link: IngressLink
    nodes: frozenset[SourceRoute]
    udp_ports: frozenset[int]


@dataclass(frozen=True)
class IngressObserved:
    """The state of the kernel: ports and gateway subnets, and the nodes in each task's namespace;
    None if there is no table of this release. `in_the_way` are other programs' rules that drop
    connections."""

    ports: tuple[IngressPort, ...] | None
    gateways: tuple[str, ...] | None
    tasks: Mapping[str, tuple[SourceRoute, ...] | None]
    in_the_way: tuple[str, ...] = ()


class Ingress:
    """Applies the ingress of one node. `namespace` is the file of the node's own namespace (None:
    this process's), and `interface` its link to the ingress network. With `has_shortcut`, open
    connections take the shortcut of `core.fastpath`, also in the node's `sandbox`, and BPF chooses
    the tasks of busy clients while `look` is called.

    The last state is cached; after a start or a failure it is read again, and only differences are
    written. The methods block, some for 16 ms and more, and must not run at the same time. Raises
    Rejected if libnftables is missing.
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
        """Close descriptors; what the kernel does goes on. Idempotent."""
        self._doorway.close()
        if self._has_shortcut:
            try:
                # The next process may be of a release that can't read these maps.
                run_inside(self._namespace, self._untracked.stop)
            except OSError as error:
                log.warning("connections=untracked why=%r", str(error))

    def look(self) -> None:
        """See `Untracked.look`. Raises OSError."""
        run_inside(self._namespace, self._untracked.look)

    @property
    def why_tracked(self) -> str:
        """The rules of other programs for which BPF leaves all choices to nftables, or ""."""
        return self._untracked.hindrance

    def apply(self, wanted: IngressWanted) -> tuple[str, ...]:
        """Apply this; returns, for a person, what has failed and what is in the way. Raises
        Rejected for invalid ports and nodes, and then changes nothing."""
        if self._is_done(wanted):
            return self._in_the_way
        self._wanted = None
        nodes = return_routes.check_routes(wanted.nodes)
        ports = table.check_ports(wanted.ports)
        table.check_egress(wanted.egress)
        # Tasks need the way back first.
        jobs = {}
        udp_ports = [port for port in wanted.ports if port.protocol == "udp"]
        for task, link in wanted.tasks.items():
            return_routes.check_link(link)
            of_task = _TaskWanted(link, nodes, table.udp_targets(udp_ports, link.address))
            jobs[task] = partial(self._apply_task, task, of_task)
        problems = attempt(ALL_PORTS, partial(self._open_doorway, wanted.tasks))
        if self._has_shortcut and not wanted.tasks.keys() <= set(self._tasks.names()):
            problems += attempt(ALL_PORTS, self._cross_sandbox)
        problems += self._on_tasks(jobs)
        problems += attempt(ALL_PORTS, partial(self._doorway.let_in, nodes))
        problems += attempt(ALL_PORTS, partial(self._apply_node, wanted, ports))
        gone = set(self._tasks.names()) - set(wanted.tasks)
        problems += self._on_tasks({task: partial(self._drop_task, task) for task in gone})
        self._wanted = None if problems else wanted
        return (*problems, *self._in_the_way)

    def _is_done(self, wanted: IngressWanted) -> bool:
        """Whether this was applied last, in the same namespaces."""
        try:
            return wanted == self._wanted and all(map(self._tasks.get, wanted.tasks))
        except OSError:
            return False

    @property
    def in_the_way(self) -> tuple[str, ...]:
        """Other programs' rules that drop connections, which are no failures of `apply`."""
        return self._in_the_way

    def forget(self) -> None:
        """Read everything again, since other programs may have changed it."""
        self._done = self._now = self._wanted = None
        self._tasks.forget_all()

    def observe(self, tasks: Mapping[str, IngressLink]) -> IngressObserved:
        """Read the state of the node and of these tasks. Raises NftFailed, OSError."""
        found = run_inside(self._namespace, self._read)
        self._in_the_way = run_inside(self._namespace, self._read_in_the_way)
        run_inside(self._namespace, self._place_shortcut)  # also on interfaces that have come since
        self._cross_sandbox()
        known = {
            task: run_inside(task, partial(self._read_task, link.interface))
            for task, link in tasks.items()
        }
        return IngressObserved(
            ports=None if found is None else found.ports(),
            gateways=None if found is None else tuple(sorted(found.gateways)),
            tasks={
                task: None if nodes is None else tuple(sorted(nodes, key=lambda n: n.number))
                for task, nodes in known.items()
            },
            in_the_way=self._in_the_way,
        )

    def counters(self) -> tuple[tuple[PortStats, ...], int]:
        """The counters of all ports, and the number of dropped strays. Raises NftFailed,
        OSError."""
        return run_inside(self._namespace, self._read_counters)

    def _read_counters(self) -> tuple[tuple[PortStats, ...], int]:
        listing = self._nft.read_counters(self._table)
        if listing is None:
            return (), 0
        ports, strays = reader.read_counters(listing)
        passed = fastpath.traffic(self._interface, reader.tcp_ports(ports))
        return reader.with_shortcut(ports, passed), strays

    def clean(self, tasks: Iterable[str] = ()) -> tuple[str, ...]:
        """Remove everything from the node's namespace, and from those of these tasks and of the
        ones that were served; returns problems. Idempotent."""
        problems = attempt(ALL_PORTS, partial(run_inside, self._namespace, self._clean_node))
        served = {*tasks, *self._tasks.names()}
        problems += self._on_tasks({task: partial(self._drop_task, task) for task in served})
        self.forget()
        return problems

    def _clean_node(self) -> None:
        """To be called in the node's namespace."""
        fastpath.remove()
        self._nft.delete(self._table)
        self._nft.leave_docker(self._forwarded)

    def _apply_node(self, wanted: IngressWanted, ports: Mapping[PortKey, IngressPort]) -> None:
        asked = (wanted.ports, wanted.egress)
        if asked == self._done:
            return
        self._done = None
        was_known = self._now is not None
        try:
            run_inside(self._namespace, partial(self._pass, wanted, ports))
        except NftFailed:
            if not was_known:
                raise
            # Other programs may have changed the table. Read it, and try again.
            self._now = None
            run_inside(self._namespace, partial(self._pass, wanted, ports))
        self._done = asked

    def _pass(self, wanted: IngressWanted, ports: Mapping[PortKey, IngressPort]) -> None:
        """To be called in the node's namespace."""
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
            conntrack.settle(protocol, [each for number, each in targets if number == protocol])
        self._unsettled.clear()

    def _read(self) -> IngressTable | None:
        listing = self._nft.read(self._table)
        return None if listing is None else reader.read_table(self._body, listing)

    def _read_in_the_way(self) -> tuple[str, ...]:
        self._nft.pass_docker(self._forwarded)
        drops = self._nft.forward_drops(self._interface)
        return reader.forward_problems(drops, self._interface)

    def _place_shortcut(self) -> None:
        """To be called in the node's namespace, once it tracks connections."""
        if self._has_shortcut:
            fastpath.ensure(self._interface)
        else:
            self._untracked.stop()
            fastpath.remove()

    def _open_doorway(self, tasks: Mapping[str, IngressLink]) -> None:
        self._doorway.open(tasks, for_new=self._has_shortcut)

    def _cross_sandbox(self) -> None:
        if self._sandbox is not None:
            work = bridge_redirect.ensure if self._has_shortcut else fastpath.remove
            run_inside(self._sandbox, work)

    def _on_tasks(self, jobs: Mapping[str, partial[None]]) -> tuple[str, ...]:
        done = run_each(
            (task, partial(attempt, f"{ALL_PORTS}: the task at {task}", job))
            for task, job in jobs.items()
        )
        return tuple(problem for _, problems in done for problem in problems)

    def _apply_task(self, task: str, wanted: _TaskWanted) -> None:
        known = self._tasks.get(task)
        if known == wanted:
            return
        self._tasks.forget(task)
        is_same_link = known is not None and known.link == wanted.link
        seen = known.nodes if known is not None and is_same_link else None
        try:
            run_inside(task, partial(self._pass_task, seen, wanted))
        except NftFailed:
            if seen is None:
                raise
            run_inside(task, partial(self._pass_task, None, wanted))
        self._tasks.set(task, wanted)

    def _pass_task(self, seen: frozenset[SourceRoute] | None, wanted: _TaskWanted) -> None:
        """To be called in the task's namespace. Routes come before the marks that use them."""
        interface = wanted.link.interface
        if seen is None:
            # Accepted sockets take the client's mark, which saves a second route lookup per packet.
            sysctl("ipv4/tcp_fwmark_accept", 1)
            seen = self._read_rules(interface)
        change = routes.add_routing(
            return_routes.routing_of(wanted.link, wanted.nodes, wanted.udp_ports)
        )
        if self._has_doorway(interface):
            self._doorway.put(interface)
            seen = self._read_rules(interface)
        if wanted.udp_ports or not self._doorway.is_at(interface):
            # Debian 12's kernel finds a packet's socket before the rules change its port. So of two
            # connections that look alike, the second one's packets would go to the first.
            sysctl("ipv4/tcp_early_demux", 0)
            script = return_routes.change(self._node, interface, seen, wanted.nodes)
            if script:
                self._nft.run(script)
        elif seen is not None:
            self._nft.delete(return_routes.table_of(self._node))
        routes.remove_routing(change)

    def _has_doorway(self, interface: str) -> bool:
        """Whether the task has the programs, or gets them, as new ones do."""
        if not self._doorway.is_open:
            return False
        has_rules = self._nft.has(return_routes.table_of(self._node))
        return self._doorway.is_at(interface) or (self._has_shortcut and not has_rules)

    def _read_task(self, interface: str) -> frozenset[SourceRoute] | None:
        """The nodes that the task answers."""
        nodes = self._doorway.nodes(interface)
        return self._read_rules(interface) if nodes is None else nodes

    def _read_rules(self, interface: str) -> frozenset[SourceRoute] | None:
        listing = self._nft.read(return_routes.table_of(self._node))
        return None if listing is None else return_routes.read_table(interface, listing)

    def _drop_task(self, task: str) -> None:
        """A task whose namespace is gone has nothing left."""
        with contextlib.suppress(FileNotFoundError):
            run_inside(task, self._clear_task)
        self._tasks.forget(task)

    def _clear_task(self) -> None:
        fastpath.remove()
        self._nft.delete(return_routes.table_of(self._node))
        routes.clear_routing()


def differences(wanted: IngressWanted, seen: IngressObserved) -> list[str]:
    """The differences between the kernel and what is wanted, for a person; see `NetproxyApplied`
    for their beginnings."""
    found = list(seen.in_the_way)
    if seen.ports is None:
        return [*found, f"{ALL_PORTS}: their table is missing, or not as it was made"]
    there = {(p.protocol, p.published): set(p.backends) for p in seen.ports}
    for port in wanted.ports:
        backends = there.pop((port.protocol, port.published), None)
        if backends != set(port.backends):
            leads = "is not open" if backends is None else f"leads to {_listed(backends)}"
            where = f"{port.service_name}: port {port.published}/{port.protocol}"
            found.append(f"{where} {leads} instead of leading to {_listed(port.backends)}")
    found += [f"published port {n}/{name} should not be open" for name, n in there]
    for path, nodes in seen.tasks.items():
        if nodes is None or set(nodes) != set(wanted.nodes):
            found.append(f"{ALL_PORTS}: {path} doesn't know the way back to all nodes")
    return found


def _listed(addresses: Iterable[str]) -> str:
    return ", ".join(sorted(addresses)) or "nothing"
