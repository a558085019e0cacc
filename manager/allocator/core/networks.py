"""Ids, subnets and virtual addresses: what networks, and services on them, are given.

A service keeps a virtual address until its spec no longer names the network and its last task there
has ended: clients that know it are served until the end of an update, and it stays the same if the
update is rolled back.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from skep.domain.address import RELAY_VIPS
from skep.domain.base import NetworkId, replace
from skep.domain.checks.service import INGRESS_NETWORK
from skep.domain.rows.objects import Cluster, Network, Service, Task, Vip
from skep.domain.spec.service import EndpointMode, NetworkSpec
from skep.manager.allocator.core.index import Taken, holds_addresses, may_have_vips
from skep.manager.allocator.core.numbers import (
    Pool,
    address_text,
    host_pool,
    number_pool,
    span_of,
)
from skep.manager.allocator.core.subnets import held_subnets, pools_of, widened, widest_share
from skep.manager.store.core.tables import View

# Far above those of a Docker Swarm, which counts from 4096 and may run on the same machines:
# devices that share a UDP port need different ids.
FIRST_VNI = 1_000_001
LAST_VNI = (1 << 24) - 1

# Far from where ranges are first given out, and wide: every task that publishes a port is on it.
INGRESS_SUBNET = "10.255.0.0/16"
INGRESS_PREFIX = 16


@dataclass
class Cursors:
    """Where each range continues in the next pass: all that an allocator remembers."""

    task: int | None = None
    vni: int | None = None
    subnet: int | None = None
    vip: int | None = None
    hosts: dict[NetworkId, int] = field(default_factory=dict)


def ingress_of(view: View) -> Network | None:
    """The ingress network's row."""
    return next((row for row in view.all(Network) if row.is_ingress), None)


def new_ingress(view: View, cluster: Cluster, network_id: NetworkId) -> Network:
    """The ingress network of a cluster that has none."""
    subnets = held_subnets(view, cluster, None)
    subnet = INGRESS_SUBNET
    if not subnets.is_free(subnet):
        prefix = max(INGRESS_PREFIX, widest_share(cluster))
        subnet = subnets.take(min(prefix, cluster.subnet_prefix)) or ""
    spec = NetworkSpec(name=INGRESS_NETWORK, subnet=subnet)
    return Network(id=network_id, name=INGRESS_NETWORK, spec=spec, is_ingress=True)


def filled_networks(view: View, cluster: Cluster, cursors: Cursors) -> list[Network]:
    """Networks that lacked something, with all of it or with the reason why there is none. Those
    whose reason is unchanged are left out."""
    lacking = [row for row in view.all(Network) if row.vni is None and not row.is_removing]
    if not lacking:
        return []
    vnis = number_pool(FIRST_VNI, LAST_VNI, cursors.vni)
    for row in view.all(Network):
        if row.vni is not None:
            vnis.hold(row.vni, row.id)
    subnets = held_subnets(view, cluster, cursors.subnet)
    filled = []
    for row in lacking:
        subnet = row.spec.subnet or subnets.take(cluster.subnet_prefix)
        vni = None if subnet is None else vnis.take(row.id)
        if subnet is None:
            changed = replace(row, message=_no_subnet(cluster))
        elif vni is None:
            changed = replace(row, message="no VXLAN id is free: remove networks")
        else:
            gateway = row.spec.gateway or address_text(span_of(subnet)[0] + 1)
            changed = replace(row, vni=vni, subnet=subnet, gateway=gateway, message="")
        if changed != row:
            filled.append(changed)
    cursors.vni, cursors.subnet = vnis.cursor, subnets.cursor
    return filled


def _no_subnet(cluster: Cluster) -> str:
    pools = ", ".join(pools_of(cluster))
    return (
        f"no /{cluster.subnet_prefix} subnet is free in {pools}: remove networks, or create it "
        "with an explicit subnet"
    )


class Hosts:
    """The addresses of every network. Full ones get another subnet, if they can: `write` is called
    with their new rows."""

    def __init__(
        self, view: View, cursors: Cursors, taken: Taken, write: Callable[[Network], None]
    ) -> None:
        self._view = view
        self._cursors = cursors
        self._taken = taken
        self._write = write
        self._pools: dict[NetworkId, Pool[str]] = {}
        # Why networks don't grow. Thousands of tasks may wait for one.
        self._hindrances: dict[NetworkId, str] = {}

    def _pool(self, network_id: NetworkId) -> Pool[str]:
        pool = self._pools.get(network_id)
        if pool is None:
            row = self._row(network_id)
            owners = self._taken.hosts.setdefault(network_id, {})
            cursor = self._cursors.hosts.get(network_id)
            pool = self._pools[network_id] = host_pool(row.subnets, row.gateway, cursor, owners)
        return pool

    def _row(self, network_id: NetworkId) -> Network:
        row = self._view.get(Network, network_id)
        assert row is not None, network_id
        return row

    def _why_full(self, network_id: NetworkId) -> str:
        """Let a full network grow; returns what prevents it."""
        if network_id not in self._hindrances:
            row, cursor = self._row(network_id), self._cursors.subnet
            found, self._cursors.subnet = widened(self._view, row, cursor)
            if isinstance(found, Network):
                self._write(found)
                del self._pools[network_id]
                return ""
            self._hindrances[network_id] = found
        return self._hindrances[network_id]

    def take(self, network_id: NetworkId, owner: str) -> str:
        """The next free address of a network that has one."""
        pool = self._pool(network_id)
        address = pool.take(owner)
        assert address is not None, network_id
        self._cursors.hosts[network_id] = pool.cursor
        return address

    def take_for_node(self, network_id: NetworkId, node_id: str) -> str:
        """The lowest free address: nodes number their routing tables by it, of which there are
        few."""
        return self._pool(network_id).take_lowest(node_id)

    def why_not(self, network: Network) -> str:
        """Why a network gives no address; empty if it does, perhaps after it has grown."""
        if network.is_removing:
            return f"network {network.name} is being removed"
        if network.vni is None:
            why = network.message or "it is being made"
            return f"network {network.name} has no addresses yet: {why}"
        if not self._pool(network.id).is_full or not (why := self._why_full(network.id)):
            return ""
        # The gateway is held, and was never to be had.
        subnets = ", ".join(self._row(network.id).subnets)
        text = f"all {len(self._pool(network.id)) - 1} of {subnets} are in use, and {why}"
        return f"network {network.name} has no free address: {text}"


def vip_networks(view: View, service: Service) -> list[Network]:
    """The networks on which a service is to have a virtual address, in the order of its spec."""
    if service.is_removing or service.spec.endpoint_mode is not EndpointMode.VIP:
        return []
    rows = (view.named(Network, use.network) for use in service.spec.task.networks)
    return [row for row in rows if row is not None and not row.is_removing]


def is_vip_due(view: View, service: Service) -> bool:
    """Whether a service's virtual addresses may have to change."""
    if service.is_removing or not may_have_vips(service):
        return False
    due = {network.id for network in vip_networks(view, service)}
    return due != {vip.network_id for vip in service.vips}


def filled_vips(view: View, service: Service, hosts: Hosts, indexes: Pool[int]) -> tuple[Vip, ...]:
    """A service's virtual addresses as they should be, as far as any are free."""
    if service.is_removing:
        return service.vips
    had = {vip.network_id: vip for vip in service.vips}
    filled = []
    for network in vip_networks(view, service):
        vip = had.pop(network.id, None)
        if vip is None and not hosts.why_not(network):
            index = indexes.take(f"{service.id} {network.id}")
            if index is not None:
                address = hosts.take(network.id, service.id)
                vip = Vip(network_id=network.id, index=index, address=address)
        if vip is not None:
            filled.append(vip)
    if service.spec.endpoint_mode is EndpointMode.VIP:
        filled += [vip for vip in had.values() if _has_live_task(view, service, vip.network_id)]
    return tuple(filled)


def vip_indexes(taken: Taken, cursors: Cursors) -> Pool[int]:
    """The numbers of virtual addresses, one range for the whole cluster."""
    return number_pool(1, RELAY_VIPS - 1, cursors.vip, taken.vip_indexes)


def _has_live_task(view: View, service: Service, network_id: NetworkId) -> bool:
    return any(
        holds_addresses(task) and any(at.network_id == network_id for at in task.attachments)
        for task in view.tasks_of_service(service.id)
    )


def unused_networks(view: View) -> list[Network]:
    """The networks marked for removal that nothing uses any more."""
    going = {row.id: row for row in view.all(Network) if row.is_removing}
    if not going:
        return []
    for service in view.all(Service):
        for vip in service.vips:
            going.pop(vip.network_id, None)
        for use in service.spec.task.networks:
            row = view.named(Network, use.network)
            going.pop(row.id if row is not None else NetworkId(""), None)
    for task in view.all(Task):
        if task.attachments and holds_addresses(task):
            for attachment in task.attachments:
                going.pop(attachment.network_id, None)
    return list(going.values())


def _is_any_vip_due(view: View, taken: Taken) -> bool:
    for service_id in tuple(taken.unchecked):
        service = view.get(Service, service_id)
        if service is not None and is_vip_due(view, service):
            return True
        del taken.unchecked[service_id]
    return False


def is_anything_due(view: View, taken: Taken) -> bool:
    """Whether rows may lack something. Cheap, since it is asked often."""
    return (
        bool(taken.new or taken.explained or taken.lacking)
        or _is_any_vip_due(view, taken)
        or ingress_of(view) is None
        or any(row.vni is None or row.is_removing for row in view.all(Network))
    )
