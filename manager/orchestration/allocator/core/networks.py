"""Allocation of VXLAN IDs, subnets and virtual IPs.

A service keeps a virtual IP until its spec no longer lists the network and its last task on that
network has terminated. Clients that use the address are therefore served until an update finishes,
and the address is unchanged if the update is rolled back.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from skep.domain.address import FIRST_VNI, RELAY_VIPS
from skep.domain.base import NetworkId, replace
from skep.domain.checks.service import INGRESS_NETWORK
from skep.domain.rows.objects import Cluster, Network, Service, Task, Vip
from skep.domain.spec.service import EndpointMode, NetworkSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.fixed import is_host_address, list_requests
from skep.manager.orchestration.allocator.core.index import (
    AllocationIndex,
    holds_addresses,
    may_have_vips,
)
from skep.manager.orchestration.allocator.core.numbers import (
    Pool,
    address_text,
    host_pool,
    number_pool,
    span_of,
)
from skep.manager.orchestration.allocator.core.subnets import (
    build_subnet_pool,
    expand_network,
    min_share_prefix,
    pools_of,
)

LAST_VNI = (1 << 24) - 1

# Far from where subnet allocation starts, and large, because every task that publishes a port is
# attached to it.
INGRESS_SUBNET = "10.255.0.0/16"
INGRESS_PREFIX = 16


@dataclass
class Cursors:
    """Round-robin position in each range, saved between passes.

    This is the allocator's only state.
    """

    task: int | None = None
    vni: int | None = None
    subnet: int | None = None
    vip: int | None = None
    hosts: dict[NetworkId, int] = field(default_factory=dict)


def find_ingress_network(view: View) -> Network | None:
    """Return the ingress network, or None if it does not exist yet."""
    return next((row for row in view.all(Network) if row.is_ingress), None)


def new_ingress(view: View, cluster: Cluster, network_id: NetworkId) -> Network:
    """Build the ingress network for a cluster that does not have one."""
    subnets = build_subnet_pool(view, cluster, None)
    subnet = INGRESS_SUBNET
    if not subnets.is_free(subnet):
        prefix = max(INGRESS_PREFIX, min_share_prefix(cluster))
        subnet = subnets.take(min(prefix, cluster.subnet_prefix)) or ""
    spec = NetworkSpec(name=INGRESS_NETWORK, subnet=subnet)
    return Network(id=network_id, name=INGRESS_NETWORK, spec=spec, is_ingress=True)


def allocate_networks(view: View, cluster: Cluster, cursors: Cursors) -> list[Network]:
    """Allocate a VXLAN ID, subnet and gateway for each network that is waiting for them.

    Returns:
        The changed networks. If an allocation fails, the network's message gives the reason.
            Networks that fail for the same reason as before are omitted.
    """
    pending = [row for row in view.all(Network) if row.vni is None and not row.is_removing]
    if not pending:
        return []
    vnis = number_pool(FIRST_VNI, LAST_VNI, cursors.vni)
    for row in view.all(Network):
        if row.vni is not None:
            vnis.hold(row.vni, row.id)
    subnets = build_subnet_pool(view, cluster, cursors.subnet)
    updated = []
    for row in pending:
        subnet = row.spec.subnet or subnets.take(cluster.subnet_prefix)
        vni = None if subnet is None else vnis.take(row.id)
        if subnet is None:
            changed = replace(row, message=_no_subnet_message(cluster))
        elif vni is None:
            changed = replace(row, message="no VXLAN IDs available: remove unused networks")
        else:
            gateway = row.spec.gateway or address_text(span_of(subnet)[0] + 1)
            changed = replace(row, vni=vni, subnet=subnet, gateway=gateway, message="")
        if changed != row:
            updated.append(changed)
    cursors.vni, cursors.subnet = vnis.cursor, subnets.cursor
    return updated


def _no_subnet_message(cluster: Cluster) -> str:
    pools = ", ".join(pools_of(cluster))
    return (
        f"no /{cluster.subnet_prefix} subnet available in {pools}: remove unused networks, or "
        "create the network with an explicit subnet"
    )


class HostAllocator:
    """Allocator for host addresses on all networks.

    A full network is expanded with another subnet if possible, and `write` is called with its
    updated row.
    """

    def __init__(
        self, view: View, cursors: Cursors, index: AllocationIndex, write: Callable[[Network], None]
    ) -> None:
        self._view = view
        self._cursors = cursors
        self._index = index
        self._write = write
        self._pools: dict[NetworkId, Pool[str]] = {}
        # Cached reasons why networks cannot expand. Thousands of tasks may be waiting on one
        # network.
        self._expansion_errors: dict[NetworkId, str] = {}

    def _pool(self, network_id: NetworkId) -> Pool[str]:
        pool = self._pools.get(network_id)
        if pool is None:
            row = self._row(network_id)
            owners = self._index.hosts.setdefault(network_id, {})
            cursor = self._cursors.hosts.get(network_id)
            pool = self._pools[network_id] = host_pool(row.subnets, row.gateway, cursor, owners)
            requests = () if row.is_ingress else list_requests(self._view, row)
            pool.reserved = {u.address for _, u in requests if is_host_address(row, u.address)}
        return pool

    def _row(self, network_id: NetworkId) -> Network:
        row = self._view.get(Network, network_id)
        assert row is not None, network_id
        return row

    def _try_expand(self, network_id: NetworkId) -> str:
        """Expand a full network. Return the reason for failure, or "" on success."""
        if network_id not in self._expansion_errors:
            row, cursor = self._row(network_id), self._cursors.subnet
            result, self._cursors.subnet = expand_network(self._view, row, cursor)
            if isinstance(result, Network):
                self._write(result)
                del self._pools[network_id]
                return ""
            self._expansion_errors[network_id] = result
        return self._expansion_errors[network_id]

    def take(self, network_id: NetworkId, owner: str, fixed: str = "") -> str:
        """Allocate the address `fixed`, or else the next free one. It must be available."""
        pool = self._pool(network_id)
        if fixed:
            pool.hold(fixed, owner)
            return fixed
        address = pool.take(owner)
        assert address is not None, network_id
        self._cursors.hosts[network_id] = pool.cursor
        return address

    def is_free(self, network: Network, address: str) -> bool:
        """Return whether a network can assign a specific address."""
        if network.vni is None or not is_host_address(network, address):
            return False
        return address not in self._index.hosts.get(network.id, {})

    def take_for_node(self, network_id: NetworkId, node_id: str) -> str:
        """Allocate the lowest free address to a node.

        Nodes derive routing table numbers from this address, and the range of table numbers is
        small.
        """
        return self._pool(network_id).take_lowest(node_id)

    def check_available(self, network: Network) -> str:
        """Return why a network cannot allocate an address, or "" if it can.

        A full network is expanded first, if possible.
        """
        if network.is_removing:
            return f"network {network.name} is being removed"
        if network.vni is None:
            reason = network.message or "it is being created"
            return f"network {network.name} has no addresses yet: {reason}"
        if not self._pool(network.id).is_full or not (reason := self._try_expand(network.id)):
            return ""
        # The pool also holds the gateway, which was never available for allocation.
        subnets = ", ".join(self._row(network.id).subnets)
        detail = (
            f"all {len(self._pool(network.id)) - 1} addresses in {subnets} are in use, and {reason}"
        )
        return f"network {network.name} has no free address: {detail}"


def vip_networks(view: View, service: Service) -> list[Network]:
    """Return the networks on which a service needs a virtual IP, in spec order."""
    if service.is_removing or service.spec.endpoint_mode is not EndpointMode.VIP:
        return []
    rows = (view.named(Network, use.network) for use in service.spec.task.networks)
    return [row for row in rows if row is not None and not row.is_removing]


def needs_vip_update(view: View, service: Service) -> bool:
    """Return whether a service's virtual IPs may need to change."""
    if service.is_removing or not may_have_vips(service):
        return False
    desired = {network.id for network in vip_networks(view, service)}
    fixed = {use.address for use in service.spec.task.networks if use.address}
    if fixed != {vip.address for vip in service.vips if vip.is_fixed}:
        return True
    return desired != {vip.network_id for vip in service.vips}


def allocate_vips(
    view: View, service: Service, hosts: HostAllocator, indexes: Pool[int]
) -> tuple[Vip, ...]:
    """Return a service's desired virtual IPs, omitting any that cannot be allocated."""
    if service.is_removing:
        return service.vips
    networks = vip_networks(view, service)
    vips = [vip for network in networks for vip in _vips_on(network, service, hosts, indexes)]
    if service.spec.endpoint_mode is EndpointMode.VIP:
        desired = {network.id for network in networks}
        leaving = (vip for vip in service.vips if vip.network_id not in desired)
        vips += [vip for vip in leaving if _has_live_task(view, service, vip.network_id)]
    return tuple(vips)


def _vips_on(
    network: Network, service: Service, hosts: HostAllocator, indexes: Pool[int]
) -> list[Vip]:
    """Return a service's virtual IPs on one network.

    A service that gains a fixed address also keeps its assigned one, which clients may have cached.
    """
    fixed = next(use.address for use in service.spec.task.networks if use.network == network.name)
    existing = [vip for vip in service.vips if vip.network_id == network.id]
    kept = [vip for vip in existing if not vip.is_fixed or vip.address == fixed]
    vips = [replace(vip, is_fixed=vip.address == fixed) for vip in kept or existing]
    if any(vip.is_fixed for vip in vips) if fixed else vips:
        return vips
    is_available = hosts.is_free(network, fixed) if fixed else not hosts.check_available(network)
    index = indexes.take(f"{service.id} {network.id}") if is_available else None
    if index is None:
        return existing
    address = hosts.take(network.id, service.id, fixed)
    return [Vip(network_id=network.id, index=index, address=address, is_fixed=bool(fixed)), *kept]


def vip_index_pool(index: AllocationIndex, cursors: Cursors) -> Pool[int]:
    """Return the cluster-wide pool of virtual IP indexes."""
    return number_pool(1, RELAY_VIPS - 1, cursors.vip, index.vip_indexes)


def _has_live_task(view: View, service: Service, network_id: NetworkId) -> bool:
    return any(
        holds_addresses(task)
        and any(attachment.network_id == network_id for attachment in task.attachments)
        for task in view.tasks_of_service(service.id, include_extra=True)
    )


def unused_networks(view: View) -> list[Network]:
    """Return the networks that are marked for removal and no longer in use."""
    removing = {row.id: row for row in view.all(Network) if row.is_removing}
    if not removing:
        return []
    for service in view.all(Service):
        for vip in service.vips:
            removing.pop(vip.network_id, None)
        for use in service.spec.task.networks:
            row = view.named(Network, use.network)
            removing.pop(row.id if row is not None else NetworkId(""), None)
    for task in view.all(Task):
        if task.attachments and holds_addresses(task):
            for attachment in task.attachments:
                removing.pop(attachment.network_id, None)
    return list(removing.values())


def _has_pending_vips(view: View, index: AllocationIndex) -> bool:
    for service_id in tuple(index.unchecked_services):
        service = view.get(Service, service_id)
        if service is not None and needs_vip_update(view, service):
            return True
        del index.unchecked_services[service_id]
    return False


def has_pending_allocations(view: View, index: AllocationIndex) -> bool:
    """Return whether any row may need an allocation. This is called often and must be cheap."""
    return (
        bool(index.new or index.blocked or index.nodes_without_address)
        or _has_pending_vips(view, index)
        or find_ingress_network(view) is None
        or any(
            row.vni is None or row.is_removing or row.is_renumbering for row in view.all(Network)
        )
    )
