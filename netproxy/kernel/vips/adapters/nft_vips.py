"""Virtual addresses by nftables, in each task's own namespace; see `core.nft_table`."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from skep.errors import Rejected, Retryable
from skep.netproxy.core.deltamap import DeltaMap, changed
from skep.netproxy.kernel.ingress.core import return_routes, table
from skep.netproxy.kernel.ingress.core.return_routes import SourceRoute
from skep.netproxy.kernel.ingress.core.table import Egress, IngressPort
from skep.netproxy.kernel.nft.adapters import conntrack, counter
from skep.netproxy.kernel.nft.adapters.cache import NAMESPACE_ERRORS, NamespaceCache, attempt
from skep.netproxy.kernel.nft.adapters.conntrack import FlowTarget
from skep.netproxy.kernel.nft.adapters.map_type import map_type
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.nft.core.writer import STRAYS, TCP, UDP
from skep.netproxy.kernel.vips.core import nft_table
from skep.netproxy.kernel.vips.core.nft_table import VipTable
from skep.netproxy.kernel.vips.core.scopes import Backends, TaskScope, VipCounters, differences
from skep.netproxy.linux.netns import run_each, run_in_new, run_inside, sysctl

Vips = Mapping[str, tuple[str, ...]]
"""The backends of one namespace's VIPs."""


@dataclass(frozen=True, slots=True)
class _Seen:
    """A namespace's table, and the VIPs that were last applied to it, or None."""

    table: VipTable | None
    wanted: Vips | None = None

    def changes(self, wanted: Vips) -> dict[str, tuple[str, ...] | None]:
        """The changes that lead to the wanted table; None removes a VIP."""
        if self.table is None or self.wanted is None:
            return nft_table.with_gone(self.table, wanted)
        return {vip: wanted.get(vip) for vip in changed(self.wanted, wanted)}


def supported() -> str | None:
    """Why this machine can't translate addresses by nftables; None if it can. Blocks for some
    100 ms."""
    try:
        run_in_new(partial(_try_all, Nft()))
    except (Rejected, *NAMESPACE_ERRORS) as error:
        return f"address translation by nftables: {error}"
    return None


def _try_all(nft: Nft) -> None:
    """In a new namespace, which ends with the trial."""
    port, node = IngressPort("tcp", 1, 1, ("192.0.2.1",)), SourceRoute(1, "192.0.2.1")
    ports, vips = table.body_of("probe", map_type()), nft_table.body_of(map_type())
    nft.run(table.change("probe", ports, None, [port], Egress()).script)
    nft.run(nft_table.change("probe", vips, None, {"192.0.2.2": ("192.0.2.1",)}).script)
    nft.run(return_routes.change("probe", "probe", None, frozenset([node])))
    nft.read(table.table_of("probe"))
    conntrack.settle(UDP, [FlowTarget("192.0.2.2", None, frozenset())])


class NftVips:
    """See `modes.VipMode`. Raises Rejected if libnftables is missing.

    It caches what it has applied, and reads what it doesn't know, as `Ingress` does. Each namespace
    that changes waits 16 ms and more for the kernel, all of them in parallel.
    """

    name, cgroup = "nft", ""

    def __init__(self, node: str, hindrance: str | None = None) -> None:
        self.hindrance = hindrance
        self._nft = Nft()
        self._node = node
        self._table = nft_table.table_of(node)
        self._body = nft_table.body_of(map_type())
        self._paths: tuple[str, ...] = ()
        self._cache: NamespaceCache[_Seen] = NamespaceCache()
        # VIPs whose old flows may still lead to removed backends, by namespace.
        self._unsettled: dict[str, set[str]] = {}
        # What was wanted last, and by sets of networks what their virtual addresses lead to.
        self._backends: Backends = {}
        self._parts: dict[frozenset[int], DeltaMap[str, tuple[str, ...]]] = {}

    def apply(
        self, backends: Backends, scopes: Mapping[str, TaskScope], *, is_all: bool
    ) -> tuple[str, ...]:
        """See `VipMode.apply`. If any of it is invalid, nothing is done."""
        wanted = {scope.path: self._part(scope, backends) for scope in scopes.values()}
        self._paths = tuple(wanted)
        in_use = {scope.numbers for scope in scopes.values()}
        self._parts = {numbers: each for numbers, each in self._parts.items() if numbers in in_use}
        for namespace in {*self._cache.names(), *self._unsettled} - wanted.keys():
            if not os.path.exists(namespace):
                self._cache.forget(namespace)
                self._unsettled.pop(namespace, None)
        return self._apply_each(wanted)

    def attach(self, scope: TaskScope, backends: Backends) -> None:
        if problems := self._apply_each({scope.path: self._part(scope, backends)}):
            raise Retryable("; ".join(problems))

    def detach(self, scope: TaskScope) -> None:
        """See `VipMode.detach`: the table goes with the namespace."""

    def forget(self) -> None:
        self._cache.forget_all()

    def close(self) -> None:
        """See `VipMode.close`."""

    def differences(self, backends: Backends, scopes: Mapping[str, TaskScope]) -> tuple[str, ...]:
        found: list[str] = []
        for task_id, scope in scopes.items():
            there = self.observe(scope.path)
            if there is None:
                found.append(f"task {task_id}: its namespace has no table of virtual addresses")
                continue
            wanted = {(0, vip): behind for vip, behind in scope.vips(backends).items()}
            observed = {(0, vip): behind for vip, behind in there.items()}
            found += differences(wanted, observed, f"task {task_id}: ")
        return tuple(found)

    def counters(self) -> VipCounters:
        """See `VipMode.counters`. Namespaces that go meanwhile are left out."""
        jobs = ((path, partial(self._strays_in, path)) for path in self._paths)
        return VipCounters(strays=sum(count for _, count in run_each(jobs)))

    def _strays_in(self, path: str) -> int:
        try:
            return run_inside(path, partial(counter.packets, self._table, STRAYS))
        except NAMESPACE_ERRORS:
            return 0

    def observe(self, namespace: str) -> Vips | None:
        """The namespace's VIPs; None if it has no table that this release made. Raises
        NftFailed, OSError."""
        table = run_inside(namespace, self._read)
        return None if table is None else table.vips()

    def has_table(self, namespace: str) -> bool:
        """Whether any release has made its table there; False if that can't be read."""
        try:
            return run_inside(namespace, partial(self._nft.has, self._table))
        except NAMESPACE_ERRORS:
            return False

    def _part(self, scope: TaskScope, backends: Backends) -> DeltaMap[str, tuple[str, ...]]:
        """As `TaskScope.vips`, but each time a step after the last one, and one for all
        namespaces that are on the same networks."""
        if backends is not self._backends:
            keys = changed(self._backends, backends)
            for numbers, part in self._parts.items():
                mine = {vip: backends.get((n, vip)) for n, vip in keys if n in numbers}
                self._parts[numbers] = part.after(mine)
            self._backends = backends
        if scope.numbers not in self._parts:
            self._parts[scope.numbers] = DeltaMap(scope.vips(backends))
        return self._parts[scope.numbers]

    def _apply_each(self, wanted: Mapping[str, Vips]) -> tuple[str, ...]:
        try:
            for namespace, vips in wanted.items():
                seen = self._seen(namespace) or _Seen(None)
                nft_table.check_vips(seen.changes(vips), seen.table or nft_table.EMPTY)
        except Rejected as error:
            return (f"virtual addresses: {error}",)

        def job(namespace: str, vips: Vips) -> Callable[[], tuple[str, ...]]:
            where = f"virtual addresses of the task at {namespace}"
            return lambda: attempt(where, lambda: self._apply(namespace, vips))

        done = run_each((namespace, job(namespace, vips)) for namespace, vips in wanted.items())
        return tuple(problem for _, problems in done for problem in problems)

    def _seen(self, namespace: str) -> _Seen | None:
        try:
            return self._cache.get(namespace)
        except OSError:
            return None  # the change of the namespace will report it

    def _apply(self, namespace: str, wanted: Vips) -> None:
        seen = self._cache.get(namespace)
        if seen is not None and not self._unsettled.get(namespace) and not seen.changes(wanted):
            self._cache.set(namespace, _Seen(seen.table, wanted))
            return
        self._cache.forget(namespace)
        try:
            after = run_inside(namespace, partial(self._change, namespace, seen, wanted))
        except NftFailed:
            if seen is None:
                raise
            # Another program may have changed the table: try again with what is there now.
            after = run_inside(namespace, partial(self._change, namespace, None, wanted))
        self._cache.set(namespace, _Seen(after, wanted))

    def _change(self, namespace: str, seen: _Seen | None, wanted: Vips) -> VipTable:
        """In the task's namespace."""
        unsettled = self._unsettled.setdefault(namespace, set())
        if seen is None:
            # One backend is reached by several addresses from here: with clocks that differ by
            # address, what it remembers of an earlier connection would make it ignore a new one.
            sysctl("ipv4/tcp_timestamps", 2)
            seen = _Seen(self._read())
            unsettled.update(wanted)
        change = nft_table.change(self._node, self._body, seen.table, seen.changes(wanted))
        unsettled.update(change.touched)
        if change.script:
            self._nft.run(change.script)
        targets = [FlowTarget(v, None, frozenset(wanted.get(v, ()))) for v in sorted(unsettled)]
        for protocol, flows in ((TCP, nft_table.FLOWS), (UDP, nft_table.UDP_FLOWS)):
            # Asking for flows takes the kernel longer than anything else here.
            if targets and (seen.table is None or counter.packets(self._table, flows)):
                conntrack.settle(protocol, targets)
        unsettled.clear()
        return change.after

    def _read(self) -> VipTable | None:
        listing = self._nft.read(self._table)
        return None if listing is None else nft_table.read_table(self._body, listing)
