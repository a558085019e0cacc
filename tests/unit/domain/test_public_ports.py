"""The rules that determine which ports are open on a public address."""

from __future__ import annotations

from typing import Any

from skep.client.router_spec import Router, router_spec
from skep.domain.base import replace
from skep.domain.host_networks import ADDRESSES_ATTRIBUTE, format_addresses, parse_ipv6_addresses
from skep.domain.mesh import MeshLocation
from skep.domain.public_ports import PublicPorts
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import Port, PortMode
from skep.explain.public_ports import format_public_ports
from tests.support.domain import make_node

ROUTER = router_spec(Router("process", "traefik"), shares_machine=False)


def find(nodes: list[Node], *constraints: str, **fields: Any) -> bool:
    task = replace(ROUTER.task, placement=replace(ROUTER.task.placement, constraints=constraints))
    spec = replace(ROUTER, labels=(), task=task, ports=(Port(target=80, published=80, **fields),))
    return bool(PublicPorts(nodes).find(spec))


def test_declared_address_makes_the_private_address_behind_it_public() -> None:
    location = MeshLocation(public_addresses=("203.0.113.7:51821",))
    nodes = [make_node("w1", "10.0.0.1", mesh=location)]
    assert find(nodes)
    assert find(nodes, host_ip="10.0.0.1")
    assert not find(nodes, host_ip="10.9.0.1")
    assert not find(nodes, host_ip="::")
    assert find([replace(make_node("m1", "10.0.0.1"), control_address="203.0.113.7:7410")])


def test_relay_data_plane_listens_only_on_the_address_of_its_node() -> None:
    attributes = ((ADDRESSES_ATTRIBUTE, "203.0.113.7"),)
    assert not find([make_node("w1", "127.32.0.2", "relay", attributes=attributes)])
    assert find([make_node("w1", "203.0.113.7", "relay")])
    assert not find([make_node("m1", "203.0.113.7", "")])


def test_constraints_matter_only_to_host_ports_and_the_router() -> None:
    nodes = [make_node("edge", "203.0.113.7"), make_node("inner", "10.0.0.1")]
    assert find(nodes, "node.hostname==inner")
    assert not find(nodes, "node.hostname==inner", mode=PortMode.HOST)
    assert find(nodes, "node.hostname==edge", mode=PortMode.HOST)
    assert format_public_ports(PublicPorts(nodes).find(ROUTER)) == "80,443/tcp (ingress)"
    assert not PublicPorts(nodes[1:]).find(ROUTER)


def test_container_networks_do_not_displace_a_public_address() -> None:
    bridges = [f"172.{number}.0.1" for number in range(16, 32)]
    assert format_addresses([*bridges, "203.0.113.7"]).split() == [*bridges[:-1], "203.0.113.7"]


def test_invalid_ipv6_addresses_are_skipped() -> None:
    text = "2001:DB8::1 :: ::1 ff02::1 2001:db8::2%eth0 10.0.0.1 fd00::1 x"
    assert parse_ipv6_addresses(text) == ("2001:db8::1", "fd00::1")
