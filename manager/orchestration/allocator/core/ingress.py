"""Moves the ingress network to another subnet, without restarting its tasks.

Every node has a route to the ingress network, so it must not overlap a range that any node's
machine uses. A move gives the network a new VXLAN ID too. This keeps nodes that still have the old
addresses apart from the other nodes, and tells each netproxy to look up its tasks' new addresses.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network

from skep.domain.base import lookup, replace
from skep.domain.host_networks import (
    EGRESS_ATTRIBUTE,
    ROUTES_ATTRIBUTE,
    iter_spare_subnets,
    parse_networks,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import AddressLease, Network, Task
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.fixed import is_host_address
from skep.manager.orchestration.allocator.core.index import holds_addresses
from skep.manager.orchestration.allocator.core.networks import HostAllocator
from skep.manager.orchestration.allocator.core.subnets import IPV4, known_subnets

# A spare subnet takes an eighth of its range or less, and is at most a /16.
_SPARE_BITS = (3, 6)


def list_cluster_ranges(view: View) -> dict[IPv4Network, str]:
    """Return the networks and the node addresses, each with a description.

    No route that Skep adds to a node may cover one of them.
    """
    ranges = {}
    for node in view.all(Node):
        location = node.mesh_location
        public = "" if location is None else location.public_host(ipv6=False)
        hosts = (node.description.address, node.control_address.rpartition(":")[0], public)
        for address in parse_networks(" ".join(filter(IPV4.fullmatch, hosts))):
            ranges[address] = f"an address of node {node.name}"
    for row in view.all(Network):
        for subnet in known_subnets(row):
            ranges[IPv4Network(subnet)] = f"network {row.name}"
    return ranges


def list_taken_ranges(view: View) -> dict[IPv4Network, str]:
    """Return the ranges that the ingress network must not move to, each with a description.

    Nodes that are down count with the ranges that they last reported.
    """
    taken = {}
    for node in view.all(Node):
        for name, kind in (
            (ROUTES_ATTRIBUTE, "a network"),
            (EGRESS_ATTRIBUTE, "the egress subnet"),
        ):
            for network in parse_networks(lookup(node.description.attributes, name) or ""):
                taken[network] = f"{kind} of node {node.name}"
    return taken | list_cluster_ranges(view)


def count_needed_addresses(view: View, ingress: Network) -> int:
    """Return the minimum size of a new subnet, in which every task can still be replaced."""
    nodes = sum(bool(node.ingress_address) for node in view.all(Node))
    tasks = sum(
        item.network_id == ingress.id
        for task in view.all(Task)
        if _has_lease(task)
        for item in task.attachments
    )
    # The network's own address, its gateway, its broadcast address, and one to move through.
    return nodes + 2 * tasks + 4


def find_spare_subnet(view: View, ingress: Network, routes: str = "") -> str:
    """Return a subnet that the ingress network can move to, or "" if there is none.

    `routes` lists further ranges to avoid, as in the node attribute `network.routes`.
    """
    taken = (*list_taken_ranges(view), *parse_networks(routes))
    needed = count_needed_addresses(view, ingress)
    subnets = iter_spare_subnets(taken, lambda parent: (parent + bits for bits in _SPARE_BITS))
    return next((str(subnet) for subnet in subnets if subnet.num_addresses >= needed), "")


def with_subnet(view: View, ingress: Network, subnet: str) -> Network:
    """Return the ingress network with a new subnet. The allocator then moves its addresses."""
    return replace(
        ingress,
        spec=replace(ingress.spec, subnet=subnet),
        vni=max(row.vni or 0 for row in view.all(Network)) + 1,
        subnet=subnet,
        gateway=str(IPv4Network(subnet)[1]),
        extra_subnets=(),
        is_renumbering=True,
    )


def iter_moves(
    view: View, ingress: Network, hosts: HostAllocator
) -> Iterator[Network | Node | Task]:
    """Yield the rows that are still in the old subnet with new addresses, and then the network.

    The caller must write each row before it takes the next.
    """
    for node in tuple(view.all(Node)):
        if node.ingress_address and not is_host_address(ingress, node.ingress_address):
            if hosts.check_available(ingress):
                return
            yield replace(node, ingress_address=hosts.take_for_node(ingress.id, node.id))
    for task in tuple(filter(_has_lease, view.all(Task))):
        old = next((item for item in task.attachments if item.network_id == ingress.id), None)
        if old is None or is_host_address(ingress, old.address):
            continue
        if not holds_addresses(task):
            # The next task in the slot must not inherit the old address.
            yield replace(task, attachments=tuple(a for a in task.attachments if a is not old))
            continue
        if hosts.check_available(ingress):
            return
        new = replace(old, address=hosts.take(ingress.id, task.id))
        yield replace(task, attachments=tuple(new if a is old else a for a in task.attachments))
    # The network may have been expanded in the meantime.
    yield replace(view.get(Network, ingress.id) or ingress, is_renumbering=False)


def _has_lease(task: Task) -> bool:
    return holds_addresses(task) or task.address_lease is AddressLease.SLOT
