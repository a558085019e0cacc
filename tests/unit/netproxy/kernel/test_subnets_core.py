"""Tests for addresses on networks with multiple subnets."""

from __future__ import annotations

import pytest

from skep.domain.base import NetworkId, replace
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.rows.objects import Attachment
from skep.errors import Retryable
from skep.netproxy.kernel.core.subnets import (
    address_offset,
    common_prefix,
    has_new_subnets,
    link_to,
)
from skep.netproxy.kernel.links.core.overlays import TaskLink

SMALL = NetworkEntry(network_id=NetworkId("n"), name="app", vni=1, subnet="10.0.1.0/24")
GROWN = replace(SMALL, extra_subnets=("10.0.16.0/20",))


def test_address_is_in_one_subnet_and_has_routes_to_the_others() -> None:
    assert link_to(SMALL, "10.0.1.7", "eth0") == TaskLink("n", "10.0.1.7", 24, "eth0")
    old, new = link_to(GROWN, "10.0.1.7", "eth0"), link_to(GROWN, "10.0.17.7", "eth1")
    assert old == TaskLink("n", "10.0.1.7", 24, "eth0", ("10.0.16.0/20",))
    assert new == TaskLink("n", "10.0.17.7", 20, "eth1", ("10.0.1.0/24",))
    with pytest.raises(
        Retryable, match=r"10\.0\.17\.7 is not in any subnet of network app known to this node"
    ):
        link_to(SMALL, "10.0.17.7", "eth0")


def test_nodes_keep_their_numbers_when_the_ingress_network_grows() -> None:
    assert address_offset(SMALL, "10.0.1.7") == address_offset(GROWN, "10.0.1.7") == 7
    assert address_offset(GROWN, "10.0.16.7") == 256 + 7
    assert address_offset(SMALL, "10.0.16.7") == 0


def test_the_tunnel_reaches_the_nodes_in_all_subnets() -> None:
    assert common_prefix(SMALL) == 24
    assert common_prefix(GROWN) == 19


def test_removed_network_does_not_count_as_grown() -> None:
    links = (link_to(SMALL, "10.0.1.7", "eth0"),)
    attachments = [Attachment(network_id=SMALL.network_id, address="10.0.1.7")]
    assert has_new_subnets(links, attachments, {SMALL.network_id: GROWN})
    assert not has_new_subnets(links, attachments, {})
