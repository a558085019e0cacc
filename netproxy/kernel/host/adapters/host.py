"""Protects, audits and repairs the host's side of the kernel data plane."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Executor
from functools import partial
from ipaddress import IPv4Address
from typing import TypeVar

import msgspec

from skep.domain.address import find_subnet
from skep.domain.base import NodeId, replace
from skep.domain.messages.endpoints import NodeEntry
from skep.domain.messages.netproxy_errors import NetproxyError, node_error
from skep.domain.port_access import is_limited
from skep.netproxy.kernel.core.plan import KernelPlan
from skep.netproxy.kernel.host.adapters import settings
from skep.netproxy.kernel.host.adapters.access_filter import AccessFilter
from skep.netproxy.kernel.host.adapters.settings import Drift, HostLink
from skep.netproxy.kernel.host.adapters.vxlan_filter import FilterManager
from skep.netproxy.kernel.host.core import risks
from skep.netproxy.kernel.ingress.core import table as ingress_table
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.gateway import gateway_of
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY, HOST_INGRESS
from skep.netproxy.kernel.nft.adapters import counter
from skep.netproxy.kernel.nft.adapters.cache import attempt
from skep.netproxy.kernel.nft.adapters.legacy import has_legacy_rules
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.firewall import foreign_tables
from skep.netproxy.kernel.nft.core.reader import UnexpectedRuleset
from skep.netproxy.relay.core.protocol import Key
from skep.runtime import hostnet
from skep.runtime.env import Env

log = logging.getLogger(__name__)
T = TypeVar("T")

# Also the time that a node has to respond to a challenge.
WATCH_PERIOD_S = 1.0
# The number of addresses for which the host's route is looked up in each audit.
DESTINATIONS_LIMIT = 32
_ERRORS = (OSError, NftFailed, UnexpectedRuleset, ValueError, LookupError, msgspec.DecodeError)


class Host:
    """The filters and the host settings of one node.

    `executor` must have a single thread, on which the constructor must run as well.

    Attributes:
        on_changed: Called when forwarding is disabled or a table disappears, which must not wait
            for the next periodic audit.

    Raises:
        NftFailed: The existing filter could not be read.
    """

    def __init__(
        self, env: Env, config: NodeConfig, executor: Executor, *, use_fastpath: bool
    ) -> None:
        self._env = env
        self._config = config
        self._executor = executor
        self._use_fastpath = use_fastpath
        self._nft = Nft()
        has_networks = any(name == HOST_INGRESS for _, name in socket.if_nameindex())
        self._filter = FilterManager(
            self._nft, config.node, config.vxlan_port, has_networks=has_networks
        )
        self._access = AccessFilter(self._nft, config.node)
        self._plan = KernelPlan()
        self._nodes: Mapping[NodeId, NodeEntry] = {}
        self._protected: tuple[frozenset[int], Mapping[NodeId, NodeEntry]] | None = None
        self._lost: frozenset[NodeId] | None = None
        self._has_drift = False
        self.on_changed: Callable[[], None] = lambda: None

    async def protect(self, plan: KernelPlan, nodes: Mapping[NodeId, NodeEntry]) -> tuple[str, ...]:
        """Filter the plan's networks, and return any errors. Call this before creating them."""
        # A node that has just joined has not applied its settings yet.
        self._has_drift |= plan.ingress_address != self._plan.ingress_address
        self._plan, self._nodes = plan, nodes
        vnis = frozenset(network.vni for network in plan.networks if not network.is_encrypted)
        if (vnis, nodes) == self._protected:
            return ()
        others = [node for node in nodes.values() if node.node_id != self._config.node]
        known = others if self._config.node in nodes else None
        problems = await self._run(
            lambda: attempt("the VXLAN filter", lambda: self._filter.apply(vnis, known))
        )
        self._protected = None if problems else (vnis, nodes)
        return problems

    async def limit_ports(
        self, plan: KernelPlan, *, unused: Iterable[Key] = (), keep_old: bool
    ) -> tuple[str, ...]:
        """Apply the cluster's limit to the plan's ports, and return any errors.

        `unused` are ports that may belong to other processes. With `keep_old`, the ports of earlier
        plans stay limited.
        """
        access = plan.port_access
        if access is None and not self._access.is_active:
            return ()
        keys = {listener.key for listener in plan.listeners}
        keys = keys.union(self._access.keys if keep_old else ()).difference(unused)
        apply = partial(self._access.apply, access, keys, plan.version)
        return await self._run(lambda: attempt("the limit on published ports", apply))

    def may_forward(self, plan: KernelPlan, key: Key) -> bool:
        """Return whether a port needs no limit, or `limit_ports` has applied it."""
        return not is_limited(plan.port_access, key.port) or key in self._access.keys

    def set_lost_nodes(self, node_ids: Collection[NodeId]) -> None:
        """Set the nodes that the managers have lost. The filter follows within a second."""
        self._lost = frozenset(node_ids)

    async def differences(self) -> tuple[NetproxyError, ...]:
        """Describe what has changed on the host. Raises OSError or NftFailed."""
        return await self._run(
            lambda: (
                *map(node_error, self._filter.differences()),
                *map(node_error, self._access.differences()),
                *(d.error for d in self._find_drift()),
            )
        )

    def forget(self) -> None:
        """Make the next `protect` and `repair` check the kernel state, after an external change."""
        self._has_drift, self._protected = True, None

    async def repair(self) -> tuple[NetproxyError, ...]:
        """Restore the settings, and return any errors. Does nothing until `forget` is called."""
        if not self._has_drift:
            return ()
        self._has_drift = False
        return await self._run(self._repair)

    async def warnings(self) -> tuple[str, ...]:
        """Describe the risks in the host's configuration."""
        try:
            return await self._run(lambda: tuple(self._find_risks()))
        except _ERRORS as error:
            return (f"failed to inspect the host: {error}",)

    def facts(self) -> tuple[str, ...]:
        """Describe the state of the VXLAN filter."""
        if not self._filter.is_active:
            return ()
        return (f"{self._filter.rejected} VXLAN packets rejected",)

    async def watch(self) -> None:
        """Verify the other nodes' addresses, and watch for the most harmful changes."""
        logged, was_intact = "", True
        while True:
            await self._env.clock.sleep(self._env.until_tick(WATCH_PERIOD_S))
            try:
                is_intact = await self._run(partial(self._step, self._env.now()))
            except _ERRORS as error:
                if logged != (logged := str(error)):
                    log.warning("host=unwatched why=%r", logged)
                is_intact = False
            if was_intact and not is_intact:
                self.on_changed()
            was_intact = is_intact

    async def _run(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, work)

    # --------------------------------------------------------------------- on the executor's thread

    def _step(self, now: float) -> bool:
        """Advance the challenges, and return whether forwarding and the tables are in place."""
        if self._lost is not None:
            self._filter.set_lost(self._lost)
        self._filter.step(now)
        if not self._plan.ingress_address:
            return True
        return (
            settings.read_sysctl(settings.FORWARDING) != 0
            and counter.exists(ingress_table.table_of(self._config.node), writer.STRAYS)
            and self._filter.exists()
            and self._access.exists()
        )

    def _repair(self) -> tuple[NetproxyError, ...]:
        drifts: list[Drift] = []
        failures = attempt("host settings", lambda: drifts.extend(self._find_drift()))
        errors = list(map(node_error, failures))
        for drift in drifts:
            failures = attempt(drift.error.message, drift.repair)
            errors += (replace(drift.error, message=failure) for failure in failures)
        return tuple(errors)

    def _find_drift(self) -> Iterator[Drift]:
        plan, gateway = self._plan, gateway_of(self._config.egress_subnet)
        if plan.ingress is None or not plan.ingress_address:
            return
        yield from settings.find_sysctl_drift(self._config.address, use_fastpath=self._use_fastpath)
        first_task = str(IPv4Address(gateway.address) + 1)
        gateway_address = f"{gateway.address}/{gateway.prefix_length}"
        links = {HOST_GATEWAY: HostLink(gateway_address, [gateway.subnet], [first_task])}
        if subnet := find_subnet(plan.ingress_address, plan.ingress.subnets):
            destinations = itertools.chain(
                (source.address for source in plan.sources[: DESTINATIONS_LIMIT // 2]),
                (backend for port in plan.ports for backend in port.backends),
            )
            links[HOST_INGRESS] = HostLink(
                f"{plan.ingress_address}/{subnet.partition('/')[2]}",
                plan.ingress.subnets,
                list(itertools.islice(destinations, DESTINATIONS_LIMIT)),
            )
        yield from settings.find_link_drift(links)
        yield from settings.find_mtu_drift(self._config)

    def _find_risks(self) -> Iterator[str]:
        plan, routes = self._plan, hostnet.read_routes()
        if reason := self._filter.open_reason:
            yield f"VXLAN packets are accepted from every address: {reason}"
        if self._filter.is_active and len(plan.sources) > 1:
            yield from risks.describe_exposure(self._config.address)
        if (own := self._nodes.get(NodeId(self._config.node))) is not None:
            yield from risks.describe_mtus(own, self._nodes.values())
        used = hostnet.list_used_networks(routes)
        yield from risks.describe_clashes(plan.networks, self._config.egress_subnet, used)
        if settings.read_sysctl(settings.FORWARDING):
            for name in sorted({route.interface for route in routes if route.is_local} - {"lo"}):
                if settings.read_sysctl(settings.forwarding_of(name)) == 0:
                    yield (
                        f"published ports are unreachable through {name}, because sysctl "
                        f"net.ipv4.conf.{name}.forwarding is 0"
                    )
        count, limit = (
            settings.read_sysctl(f"netfilter/nf_conntrack_{name}") or 0 for name in ("count", "max")
        )
        yield from risks.describe_conntrack(count, limit)
        for table in foreign_tables(self._nft.run("list tables")):
            with contextlib.suppress(NftFailed):  # the table has just been deleted
                yield from risks.describe_firewall(self._nft.run(f"list table {table}"))
        if has_legacy_rules():
            yield f"iptables-legacy is in use, and Skep cannot check its rules; {risks.GUIDE}"
