"""How addresses are placed in the subnets of a network, of which a network may get more."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping

from skep.domain.address import subnet_of
from skep.domain.base import NetworkId
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.rows.objects import Attachment
from skep.errors import Retryable
from skep.netproxy.kernel.links.core.overlays import TaskLink


def link_to(network: NetworkEntry, address: str, interface: str) -> TaskLink:
    """The link of a task, or of the node itself, that has this address on the network: directly in
    one subnet, and with routes to the others.

    Raises Retryable if the address is in none: managers have yet to send the newest one.
    """
    own = subnet_of(address, network.subnets)
    if not own:
        raise Retryable(f"{address} is in no subnet of network {network.name} known here yet")
    others = tuple(each for each in network.subnets if each != own)
    prefix_length = int(own.rpartition("/")[2])
    return TaskLink(network.network_id, address, prefix_length, interface, others)


def task_links(
    attachments: Iterable[Attachment], networks: Mapping[NetworkId, NetworkEntry]
) -> tuple[TaskLink, ...]:
    """The links of a task with these addresses. Raises Retryable."""
    return tuple(
        link_to(networks[each.network_id], each.address, f"eth{number}")
        for number, each in enumerate(attachments)
    )


def have_grown(
    links: tuple[TaskLink, ...],
    attachments: Iterable[Attachment],
    networks: Mapping[NetworkId, NetworkEntry],
) -> bool:
    """Whether a task's networks have got subnets since it was given these links.

    False if one of the networks has been removed: the task keeps its links until it is detached.
    """
    if any(link.network_id not in networks for link in links):
        return False
    return links != task_links(attachments, networks)


def number_on(network: NetworkEntry, address: str) -> int:
    """An address's place on the network, which stays the same when that gets another subnet; 0 if
    it is in none."""
    before, number = 0, ipaddress.IPv4Address(address)
    for subnet in map(ipaddress.IPv4Network, network.subnets):
        if number in subnet:
            return before + int(number) - int(subnet.network_address)
        before += subnet.num_addresses
    return 0


def common_prefix(network: NetworkEntry) -> int:
    """The length of the prefix that all addresses of a network have in common."""
    ends = [
        int(end)
        for subnet in map(ipaddress.IPv4Network, network.subnets)
        for end in (subnet.network_address, subnet.broadcast_address)
    ]
    return 32 - (min(ends) ^ max(ends)).bit_length()


def check_apart(networks: Iterable[NetworkEntry], egress: str, own: str) -> None:
    """Refuse networks that overlap with the node's way out (the subnet `egress`) or contain the
    node's own address. Raises Retryable, since the cluster may change."""
    for network in networks:
        for subnet in map(ipaddress.IPv4Network, network.subnets):
            if ipaddress.IPv4Address(own) in subnet:
                raise Retryable(
                    f"network {network.name} ({subnet}) holds this node's own address {own}; "
                    "create it again with another --subnet"
                )
            if subnet.overlaps(ipaddress.IPv4Network(egress)):
                raise Retryable(
                    f"network {network.name} ({subnet}) overlaps with {egress}, by which tasks of "
                    "this node reach the world; create it again with another --subnet, or start "
                    "netproxy with another --egress-subnet"
                )
