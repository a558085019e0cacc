"""Tests that decode our netlink requests with pyroute2."""

from __future__ import annotations

from typing import Any

from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg
from pyroute2.netlink.rtnl.ndmsg import ndmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.messages import Veth
from skep.netproxy.kernel.links.core.overlays import Vxlan
from skep.netproxy.linux.netlink import Message

ADDRESS, MAC = "10.1.2.3", "02:42:0a:01:02:03"


def decode(kind: Any, request: Message) -> Any:
    decoded = kind(bytes(request))
    decoded.decode()
    assert decoded["header"]["length"] == len(request)
    return decoded


def test_veth_request() -> None:
    spec = Veth("skt-a", "a tag", 7, 1400, "eth0", "its tag", ADDRESS, 24)
    veth, alias = messages.make_veth(spec, 9)
    decoded = decode(ifinfmsg, veth)
    assert (decoded["header"]["type"], decoded["flags"], decoded["change"]) == (16, 1, 1)
    assert [decoded.get_attr(f"IFLA_{name}") for name in ("IFNAME", "MTU", "MASTER")] == [
        "skt-a",
        1400,
        7,
    ]
    info = decoded.get_attr("IFLA_LINKINFO")
    assert info.get_attr("IFLA_INFO_KIND") == "veth"
    peer = info.get_attr("IFLA_INFO_DATA").get_attr("VETH_INFO_PEER")
    names = ("IFNAME", "MTU", "ADDRESS", "NET_NS_FD")
    assert [peer.get_attr(f"IFLA_{name}") for name in names] == ["eth0", 1400, MAC, 9]
    assert decode(ifinfmsg, alias).get_attr("IFLA_IFALIAS") == "a tag"


def test_vxlan_bridge_and_port_requests() -> None:
    [vxlan] = messages.make_vxlan("skx-a", Vxlan(77, "192.0.2.1", 4789, 1450), 5)
    data = decode(ifinfmsg, vxlan).get_attr("IFLA_LINKINFO").get_attr("IFLA_INFO_DATA")
    names = ("ID", "LOCAL", "PORT", "LEARNING", "PROXY")
    expected = [77, "192.0.2.1", 4789, 0, 1]
    assert [data.get_attr(f"IFLA_VXLAN_{name}") for name in names] == expected
    bridge, _ = messages.make_bridge("skb-a", 1450, "a tag")
    decoded = decode(ifinfmsg, bridge)
    assert (decoded.get_attr("IFLA_IFNAME"), decoded.get_attr("IFLA_MTU")) == ("skb-a", 1450)
    port = decode(ifinfmsg, messages.set_port(4, is_isolated=True))
    assert (port["family"], port["index"]) == (7, 4)
    up = decode(ifinfmsg, messages.set_up(4, mtu=1400, master=7, alias="a tag"))
    assert (up["index"], up["flags"], up.get_attr("IFLA_MASTER")) == (4, 1, 7)


def test_address_and_route_requests() -> None:
    address = decode(ifaddrmsg, messages.set_address(4, "10.0.0.9/24"))
    assert (address["index"], address["prefixlen"]) == (4, 24)
    assert address.get_attr("IFA_LOCAL") == address.get_attr("IFA_ADDRESS") == "10.0.0.9"
    route = decode(rtmsg, messages.default_route(4, "10.0.0.1"))
    assert (route["table"], route["proto"], route["type"]) == (254, 4, 1)
    assert (route.get_attr("RTA_GATEWAY"), route.get_attr("RTA_OIF")) == ("10.0.0.1", 4)


def test_peer_fdb_and_neighbor_requests() -> None:
    entry, neighbor = (
        decode(ndmsg, request) for request in messages.set_peer(4, ADDRESS, "192.0.2.1")
    )
    assert (entry["family"], entry["ifindex"], entry["state"], entry["flags"]) == (7, 4, 0x42, 6)
    assert (entry.get_attr("NDA_LLADDR"), entry.get_attr("NDA_DST")) == (MAC, "192.0.2.1")
    port_entry = decode(ndmsg, messages.configure_port(4, ADDRESS)[1])
    assert (port_entry["state"], port_entry["flags"], port_entry.get_attr("NDA_DST")) == (
        0x40,
        4,
        None,
    )
    assert (neighbor["family"], neighbor["state"], neighbor.get_attr("NDA_DST")) == (
        2,
        0x80,
        ADDRESS,
    )
