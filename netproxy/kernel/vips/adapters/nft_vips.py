"""Virtual IPs in nftables mode, with a table in each task's namespace; see `core.nft_table`."""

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
class _CachedTable:
    """A namespace's table and the VIPs last applied to it. Either is None if unknown."""

    table: VipTable | None
    applied: Vips | None = None

    def changes(self, desired: Vips) -> dict[str, tuple[str, ...] | None]:
        """Return the changes needed to reach the desired VIPs. A value of None removes a VIP."""
        if self.table is None or self.applied is None:
            return nft_table.with_removals(self.table, desired)
        return {vip: desired.get(vip) for vip in changed(self.applied, desired)}


def unsupported_reason() -> str | None:
    """Return the reason nftables NAT is unsupported, or None if it is supported.

    Blocks for about 100 ms.
    """
    try:
        run_in_new(partial(_probe, Nft()))
    except (Rejected, *NAMESPACE_ERRORS) as error:
        return f"nftables NAT is not available: {error}"
    return None


def _probe(nft: Nft) -> None:
    """Create every kind of table that Skep uses. Must be called in a temporary namespace."""
    port, node = IngressPort("tcp", 1, 1, ("192.0.2.1",)), SourceRoute(1, "192.0.2.1")
    ports, vips = table.body_of("probe", map_type()), nft_table.body_of(map_type())
    nft.run(table.change("probe", ports, None, [port], Egress()).script)
    nft.run(nft_table.change("probe", vips, None, {"192.0.2.2": ("192.0.2.1",)}).script)
    nft.run(return_routes.change("probe", "probe", None, frozenset([node])))
    nft.read(table.table_of("probe"))
    conntrack.delete_stale_flows(UDP, [FlowTarget("192.0.2.2", None, frozenset())])


class NftVips:
    """The nftables implementation of `modes.VipMode`. Raises Rejected if libnftables is missing.

    Like `Ingress`, it caches the applied state and reads from the kernel on a cache miss. Each
    changed namespace waits 16 ms or more for the kernel, and namespaces are updated in parallel.
    """

    name, cgroup = "nft", ""

    def __init__(self, node: str, fallback_reason: str | None = None) -> None:
        self.fallback_reason = fallback_reason
        self._nft = Nft()
        self._node = node
        self._table = nft_table.table_of(node)
        self._body = nft_table.body_of(map_type())
        self._paths: tuple[str, ...] = ()
        self._cache: NamespaceCache[_CachedTable] = NamespaceCache()
        # VIPs that may still have conntrack entries for removed backends, by namespace.
        self._unsettled: dict[str, set[str]] = {}
        # The last desired backends, and the subset of them for each combination of networks.
        self._backends: Backends = {}
        self._parts: dict[frozenset[int], DeltaMap[str, tuple[str, ...]]] = {}

    def apply(
        self, backends: Backends, scopes: Mapping[str, TaskScope], *, is_all: bool
    ) -> tuple[str, ...]:
        """Apply virtual IPs to the namespaces. Nothing is changed if any input is invalid."""
        desired = {scope.path: self._part(scope, backends) for scope in scopes.values()}
        self._paths = tuple(desired)
        in_use = {scope.vnis for scope in scopes.values()}
        self._parts = {numbers: part for numbers, part in self._parts.items() if numbers in in_use}
        for namespace in {*self._cache.names(), *self._unsettled} - desired.keys():
            if not os.path.exists(namespace):
                self._cache.forget(namespace)
                self._unsettled.pop(namespace, None)
        return self._apply_each(desired)

    def attach(self, scope: TaskScope, backends: Backends) -> None:
        if problems := self._apply_each({scope.path: self._part(scope, backends)}):
            raise Retryable("; ".join(problems))

    def detach(self, scope: TaskScope) -> None:
        """Forget the table, which is deleted with the namespace."""
        self._cache.forget(scope.path)

    def forget(self) -> None:
        self._cache.forget_all()

    def close(self) -> None:
        """Do nothing, since this mode holds no file descriptors."""

    def differences(self, backends: Backends, scopes: Mapping[str, TaskScope]) -> tuple[str, ...]:
        problems: list[str] = []
        for task_id, scope in scopes.items():
            actual = self.observe(scope.path)
            if actual is None:
                problems.append(f"task {task_id}: the nftables table for virtual IPs is missing")
                continue
            desired = {(0, vip): addresses for vip, addresses in scope.vips(backends).items()}
            observed = {(0, vip): addresses for vip, addresses in actual.items()}
            problems += differences(desired, observed, f"task {task_id}: ")
        return tuple(problems)

    def counters(self) -> VipCounters:
        """Return the stray packet count, skipping namespaces that are removed concurrently."""
        jobs = ((path, partial(self._strays_in, path)) for path in self._paths)
        return VipCounters(strays=sum(count for _, count in run_each(jobs)))

    def _strays_in(self, path: str) -> int:
        try:
            return run_inside(path, partial(counter.packets, self._table, STRAYS))
        except NAMESPACE_ERRORS:
            return 0

    def observe(self, namespace: str) -> Vips | None:
        """Return a namespace's VIPs, or None if it has no table from this Skep version.

        Raises NftFailed or OSError on failure.
        """
        table = run_inside(namespace, self._read)
        return None if table is None else table.vips()

    def has_table(self, namespace: str) -> bool:
        """Return whether a namespace has a VIP table from any Skep version, or False on error."""
        try:
            return run_inside(namespace, partial(self._nft.has, self._table))
        except NAMESPACE_ERRORS:
            return False

    def _part(self, scope: TaskScope, backends: Backends) -> DeltaMap[str, tuple[str, ...]]:
        """Return the VIPs of a task's networks. An incremental version of `TaskScope.vips`.

        Namespaces on the same networks share one result.
        """
        if backends is not self._backends:
            keys = changed(self._backends, backends)
            for numbers, part in self._parts.items():
                changes = {vip: backends.get((n, vip)) for n, vip in keys if n in numbers}
                self._parts[numbers] = part.with_changes(changes)
            self._backends = backends
        if scope.vnis not in self._parts:
            self._parts[scope.vnis] = DeltaMap(scope.vips(backends))
        return self._parts[scope.vnis]

    def _apply_each(self, desired: Mapping[str, Vips]) -> tuple[str, ...]:
        try:
            for namespace, vips in desired.items():
                cached = self._cached_table(namespace) or _CachedTable(None)
                nft_table.check_vips(cached.changes(vips), cached.table or nft_table.EMPTY)
        except Rejected as error:
            return (f"virtual IPs: {error}",)

        def job(namespace: str, vips: Vips) -> Callable[[], tuple[str, ...]]:
            subject = f"virtual IPs in task namespace {namespace}"
            return lambda: attempt(subject, lambda: self._apply(namespace, vips))

        results = run_each((namespace, job(namespace, vips)) for namespace, vips in desired.items())
        return tuple(problem for _, problems in results for problem in problems)

    def _cached_table(self, namespace: str) -> _CachedTable | None:
        try:
            return self._cache.get(namespace)
        except OSError:
            return None  # the update of this namespace will report the error

    def _apply(self, namespace: str, desired: Vips) -> None:
        cached = self._cache.get(namespace)
        if (
            cached is not None
            and not self._unsettled.get(namespace)
            and not cached.changes(desired)
        ):
            self._cache.set(namespace, _CachedTable(cached.table, desired))
            return
        self._cache.forget(namespace)
        try:
            after = run_inside(namespace, partial(self._change, namespace, cached, desired))
        except NftFailed:
            if cached is None:
                raise
            # Another process may have changed the table. Reread it and retry.
            after = run_inside(namespace, partial(self._change, namespace, None, desired))
        self._cache.set(namespace, _CachedTable(after, desired))

    def _change(self, namespace: str, cached: _CachedTable | None, desired: Vips) -> VipTable:
        """Update the VIP table and conntrack entries. Must be called in the task's namespace."""
        unsettled = self._unsettled.setdefault(namespace, set())
        if cached is None:
            # One backend can be reached through several addresses. If TCP timestamp offsets
            # differed per address, state left over from an earlier connection could make the
            # backend ignore a new one.
            sysctl("ipv4/tcp_timestamps", 2)
            cached = _CachedTable(self._read())
            unsettled.update(desired)
        change = nft_table.change(self._node, self._body, cached.table, cached.changes(desired))
        unsettled.update(change.touched)
        if change.script:
            self._nft.run(change.script)
        targets = [FlowTarget(v, None, frozenset(desired.get(v, ()))) for v in sorted(unsettled)]
        for protocol, flows in ((TCP, nft_table.FLOWS), (UDP, nft_table.UDP_FLOWS)):
            # Dumping flows is the slowest operation here, so skip it when possible.
            if targets and (cached.table is None or counter.packets(self._table, flows)):
                conntrack.delete_stale_flows(protocol, targets)
        unsettled.clear()
        return change.after

    def _read(self) -> VipTable | None:
        listing = self._nft.read(self._table)
        return None if listing is None else nft_table.read_table(self._body, listing)
