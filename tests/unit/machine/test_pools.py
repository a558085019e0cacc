"""Tests for choosing address pools that do not overlap the machine's networks."""

from __future__ import annotations

from ipaddress import IPv4Network
from pathlib import Path

import pytest

from skep.machine import pools
from skep.machine.pools import free_pools, name_servers, parse_routes

# A machine at 10.1.2.3/24 with gateway 10.1.2.1, and an interface left by an earlier cluster.
ROUTES = """\
Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
eth0 00000000 0102010A 0003 0 0 0 00000000 0 0 0
skep-ing 0000FF0A 00000000 0001 0 0 0 0000FFFF 0 0 0
eth0 0002010A 00000000 0001 0 0 0 00FFFFFF 0 0 0
"""


def test_routes_and_gateways_are_in_use() -> None:
    assert [str(network) for network in parse_routes(ROUTES)] == ["10.1.2.1/32", "10.1.2.0/24"]


def test_joining_machine_detects_overlap_with_cluster_pools(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    routes, resolver = tmp_path / "route", tmp_path / "resolv.conf"
    routes.write_text(ROUTES)
    monkeypatch.setattr(pools, "_ROUTES", routes)
    monkeypatch.setattr(pools, "_RESOLVERS", (resolver, tmp_path / "none"))
    assert pools.find_overlaps() == []
    resolver.write_text("nameserver 10.255.255.53\n")
    expected = (IPv4Network("10.255.0.0/16"), IPv4Network("10.255.255.53/32"))
    assert pools.find_overlaps() == [expected]


def test_name_servers_are_in_use() -> None:
    text = "search example.org\nnameserver 10.255.255.53\nnameserver fd00::1\nnameserver\n"
    assert list(name_servers(text)) == [IPv4Network("10.255.255.53/32")]


@pytest.mark.parametrize(
    ("used", "prefix", "pools"),
    [
        ((), 24, ()),
        (("192.0.2.0/24", "172.17.0.0/16"), 24, ()),
        (("10.255.255.53/32",), 24, ("172.20.0.0/14",)),
        (("10.255.255.53/32",), 15, ("172.20.0.0/14",)),
        (("10.0.0.0/8", "172.16.0.0/12"), 24, ("192.168.0.0/16",)),
        # No pool is free, or none is large enough for one network, so the user has to choose.
        (("10.0.0.0/8", "172.16.0.0/12", "192.168.1.0/24"), 24, ()),
        (("10.1.2.3/32",), 12, ()),
    ],
)
def test_pools_avoid_networks_in_use(
    used: tuple[str, ...], prefix: int, pools: tuple[str, ...]
) -> None:
    assert free_pools(map(IPv4Network, used), prefix) == pools
