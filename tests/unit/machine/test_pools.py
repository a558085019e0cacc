"""Tests for choosing address pools that do not overlap the machine's networks."""

from __future__ import annotations

from ipaddress import IPv4Network
from pathlib import Path

import pytest

from skep.domain.host_networks import parse_networks
from skep.errors import OperationError
from skep.machine import pools
from skep.runtime import hostnet
from skep.runtime.hostnet import Route, name_servers

# A machine at 10.1.2.3/24 with a VPN, and an interface left by an earlier cluster.
ROUTES = [
    Route(IPv4Network("0.0.0.0/0"), "eth0", "10.1.2.1"),
    Route(IPv4Network("0.0.0.0/1"), "tun0"),
    Route(IPv4Network("128.0.0.0/1"), "tun0"),
    Route(IPv4Network("10.255.0.0/16"), "skep-ing"),
    Route(IPv4Network("10.1.2.0/24"), "eth0"),
]


@pytest.fixture
def resolver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("_read_rules", "_read_interface_networks"):
        monkeypatch.setattr(hostnet, name, tuple)
    monkeypatch.setattr(hostnet, "NETWORK_DIRECTORIES", (tmp_path,))
    monkeypatch.setattr(hostnet, "PODMAN", tmp_path / "podman")
    monkeypatch.setattr(hostnet, "RESOLVERS", (tmp_path / "resolv.conf",))
    return tmp_path / "resolv.conf"


@pytest.mark.usefixtures("resolver")
def test_routes_and_gateways_are_in_use_but_default_routes_are_not() -> None:
    assert list(map(str, hostnet.list_used_networks(ROUTES))) == ["10.1.2.1/32", "10.1.2.0/24"]


def test_conflict_names_an_idle_podman_network(resolver: Path) -> None:
    pools.check_ingress(["10.255.0.0/16"], hostnet.list_used_networks(ROUTES), "")
    resolver.with_name("db.json").write_text('{"subnets": [{"subnet": "10.255.4.0/24"}]}')
    with pytest.raises(OperationError, match=r"network 10.255.4.0/24 in .*db.json.*; move it"):
        pools.check_ingress(["10.255.0.0/16"], hostnet.list_used_networks(ROUTES), "move it")


@pytest.mark.parametrize(
    ("used", "in_cluster", "subnet"),
    [
        ("10.0.0.0/8", "", "172.16.208.0/20"),
        ("172.16.0.0/12", "", "10.79.240.0/20"),
        ("172.16.0.0/12", "10.79.0.0/16", "10.78.240.0/20"),
        ("10.0.0.0/8 172.16.0.0/12", "", "198.19.240.0/20"),
    ],
)
def test_egress_subnet_avoids_networks_in_use(used: str, in_cluster: str, subnet: str) -> None:
    assert pools.select_egress_subnet(parse_networks(used), parse_networks(in_cluster)) == subnet


def test_name_servers_are_in_use() -> None:
    text = "search example.org\nnameserver 10.255.255.53\nnameserver fd00::1\nnameserver\n"
    assert list(name_servers(text)) == [IPv4Network("10.255.255.53/32")]


@pytest.mark.parametrize(
    ("used", "selected"),
    [
        ("", ()),
        ("192.0.2.0/24 172.17.0.0/16", ()),
        ("10.255.255.53/32", ("10.72.0.0/13",)),
        ("10.73.0.0/24", ("10.56.0.0/13",)),
        ("10.0.0.0/8", ("172.16.0.0/16",)),
        ("10.0.0.0/8 172.16.0.0/24", ("172.16.128.0/17",)),
        ("10.0.0.0/8 172.16.0.0/16", ("172.24.0.0/14",)),
        ("10.0.0.0/8 172.16.0.0/12", ("198.18.0.0/15",)),
    ],
)
def test_pools_avoid_networks_in_use(used: str, selected: tuple[str, ...]) -> None:
    assert pools.select_pools(dict.fromkeys(parse_networks(used), "a route"), 24) == selected


def test_machine_without_a_free_range_is_rejected() -> None:
    used = dict.fromkeys(parse_networks("10.0.0.0/8 172.16.0.0/12 198.18.0.0/15"), "a route")
    with pytest.raises(OperationError, match="--default-addr-pool"):
        pools.select_pools(used, 24)
    with pytest.raises(OperationError, match="outbound traffic"):
        pools.select_egress_subnet(used, ())
