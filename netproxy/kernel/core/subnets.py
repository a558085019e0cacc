"""Address calculations for networks, which can grow by adding subnets."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from dataclasses import replace

from skep.domain.address import find_subnet
from skep.domain.base import NetworkId
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.rows.objects import Attachment
from skep.errors import Retryable
from skep.netproxy.kernel.links.core.overlays import TaskLink


def link_to(network: NetworkEntry, address: str, interface: str) -> TaskLink:
    """Return the link for a task or node with the given address on a network.

    The link is directly attached to the address's subnet and has routes to the other subnets.

    Raises:
        Retryable: The address is in no known subnet, because the managers have not sent the latest
            one yet.
    """
    local_subnet = find_subnet(address, network.subnets)
    if not local_subnet:
        raise Retryable(
            f"{address} is not in any subnet of network {network.name} known to this node yet"
        )
    other_subnets = tuple(subnet for subnet in network.subnets if subnet != local_subnet)
    prefix_length = int(local_subnet.rpartition("/")[2])
    return TaskLink(network.network_id, address, prefix_length, interface, other_subnets)


def task_links(
    attachments: Iterable[Attachment], networks: Mapping[NetworkId, NetworkEntry]
) -> tuple[TaskLink, ...]:
    """Return the links for a task's network attachments. Raises Retryable."""
    return tuple(
        link_to(networks[attachment.network_id], attachment.address, f"eth{number}")
        for number, attachment in enumerate(attachments)
    )


def has_new_subnets(
    links: tuple[TaskLink, ...],
    attachments: Iterable[Attachment],
    networks: Mapping[NetworkId, NetworkEntry],
) -> bool:
    """Return whether a task's networks have gained subnets since its links were created.

    Returns False if one of the networks has been removed, so that the task keeps its links until it
    is detached.
    """
    if any(link.network_id not in networks for link in links):
        return False
    return tuple(replace(link, is_guarded=True) for link in links) != task_links(
        attachments, networks
    )


def address_offset(network: NetworkEntry, address: str) -> int:
    """Return the offset of an address within a network, or 0 if it is out of range.

    The offset does not change when subnets are added.
    """
    offset, number = 0, ipaddress.IPv4Address(address)
    for subnet in map(ipaddress.IPv4Network, network.subnets):
        if number in subnet:
            return offset + int(number) - int(subnet.network_address)
        offset += subnet.num_addresses
    return 0


def common_prefix(network: NetworkEntry) -> int:
    """Return the length of the prefix shared by all addresses of a network."""
    ends = [
        int(end)
        for subnet in map(ipaddress.IPv4Network, network.subnets)
        for end in (subnet.network_address, subnet.broadcast_address)
    ]
    return 32 - (min(ends) ^ max(ends)).bit_length()


def check_no_overlap(networks: Iterable[NetworkEntry], egress: str, node_address: str) -> None:
    """Check that no network overlaps the egress subnet or contains the node's address.

    `node_address` is "" in a mesh, where tasks do not depend on it.

    Raises:
        Retryable: A network conflicts. The error is retryable because the cluster may change.
    """
    for network in networks:
        for subnet in map(ipaddress.IPv4Network, network.subnets):
            if node_address and ipaddress.IPv4Address(node_address) in subnet:
                raise Retryable(
                    f"network {network.name} ({subnet}) contains this node's address "
                    f"{node_address}; recreate it with a different --subnet"
                )
            if subnet.overlaps(ipaddress.IPv4Network(egress)):
                raise Retryable(
                    f"network {network.name} ({subnet}) overlaps with this node's egress subnet "
                    f"{egress}; recreate it with a different --subnet, or start netproxy with a "
                    "different --egress-subnet"
                )
