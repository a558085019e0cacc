"""The limit on the clients of published ports."""

from __future__ import annotations

import pytest

from skep.domain.base import NetworkId, ServiceId
from skep.domain.host_networks import ADDRESSES_ATTRIBUTE, IPV6_ATTRIBUTE
from skep.domain.mesh import MeshLocation
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.options.values import BadValue, host_ip
from skep.domain.port_access import parse_access
from skep.domain.public_ports import with_nodes
from skep.domain.rows.objects import PortAccess
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.core.listeners import close_limited
from skep.netproxy.relay.core.protocol import Listener
from tests.support.domain import make_node


def test_entries_are_merged() -> None:
    assert (parse_access("all"), parse_access("none")) == (None, PortAccess())
    assert parse_access("2001:DB8::1, 10.1.0.0/16,81,10.0.0.0/8,25,79-80") == PortAccess(
        sources=("10.0.0.0/8", "2001:db8::1/128"), open_ports="25,79-81"
    )


@pytest.mark.parametrize(
    "text",
    ["", "all,25", "25,", "0", "65536", "25/tcp", "fe80::1%x", "::/0", "0.0.0.0/1,128.0.0.0/1"],
)
def test_invalid_setting_is_rejected(text: str) -> None:
    with pytest.raises(BadValue):
        parse_access(text)


def test_zone_does_not_disguise_the_wildcard() -> None:
    assert host_ip("::%1") == "::"


def test_private_addresses_of_a_mesh_count_only_within_a_site() -> None:
    attributes = (ADDRESSES_ATTRIBUTE, "172.17.0.1"), (IPV6_ATTRIBUTE, "2001:db8::7")
    nodes = [
        make_node("home", "192.168.1.10", mesh=MeshLocation(), attributes=attributes),
        make_node("rack", "10.0.0.1", mesh=MeshLocation(site="a", public_addresses=("192.0.2.1",))),
    ]
    expected = "10.0.0.1/32", "192.0.2.1/32", "2001:db8::7/128"
    assert with_nodes(PortAccess(), nodes).sources == expected


def test_relay_data_plane_closes_what_it_cannot_limit() -> None:
    key, access = NetworkId("ingress"), PortAccess(open_ports="25")
    ingress = NetworkEntry(
        network_id=key, name="ingress", vni=1, subnet="", is_ingress=True, port_access=access
    )
    listeners = tuple(
        Listener(host=host, port=port, service_id=ServiceId("s"), service_name="web", target=80)
        for host, port in (("192.0.2.1", 80), ("192.0.2.1", 25), ("127.0.0.1", 80))
    )
    remaining, (error,) = close_limited(listeners, ClusterSnapshot(networks={key: ingress}))
    assert remaining == listeners[1:]
    assert "cannot enforce" in str(error)
