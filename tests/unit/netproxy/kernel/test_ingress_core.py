"""Tests for the nftables scripts generated for published ports."""

from __future__ import annotations

import json

import pytest

from skep.errors import Rejected
from skep.netproxy.core.stats import PortStats
from skep.netproxy.kernel.ingress.core import table as ingress
from skep.netproxy.kernel.ingress.core.reader import forward_problems, read_counters
from skep.netproxy.kernel.ingress.core.table import Egress, IngressPort, IngressTable
from skep.netproxy.kernel.nft.core import docker, writer
from skep.netproxy.kernel.nft.core.reader import (
    DropChain,
    Listing,
    read_forward_drops,
    read_listing,
)
from skep.netproxy.kernel.nft.core.round_robin import MAP_TYPES

WEB = IngressPort("tcp", 8000, 80, ("10.255.0.11", "10.255.0.12"))
DNS = IngressPort("udp", 53, 53, ())
NO_EGRESS = Egress()
BODY = ingress.body_of("ing0", MAP_TYPES[0])


def change(
    current: IngressTable | None, *ports: IngressPort, egress: Egress = NO_EGRESS
) -> ingress.Change:
    result = ingress.change("n1", BODY, current, ports, egress)
    result.after.check_invariants()
    return result


EMPTY = change(None).after


def test_new_table_replaces_existing_one() -> None:
    lines = change(None).script.splitlines()
    assert lines[:3] == ["table ip skep_n1 { }", "delete table ip skep_n1", "table ip skep_n1 {"]
    assert lines[-1] == "}"
    assert any("layout_" in line for line in lines)


def test_ports_are_added() -> None:
    result = change(EMPTY, WEB, DNS)
    assert result.touched == ((6, 8000), (17, 53))
    assert (
        result.script
        == """\
add counter ip skep_n1 connections_6_8000
add counter ip skep_n1 traffic_6_8000
add counter ip skep_n1 connections_17_53
add counter ip skep_n1 traffic_17_53
add element ip skep_n1 traffic_6 { 8000 : "traffic_6_8000" }
add element ip skep_n1 traffic_17 { 53 : "traffic_17_53" }
add element ip skep_n1 backends { 0 : 10.255.0.11, 1 : 10.255.0.12 }
add chain ip skep_n1 port_6_8000
add rule ip skep_n1 port_6_8000 counter name connections_6_8000 meta l4proto 6 \
dnat to numgen inc mod 2 offset 0 map @backends : 80
add element ip skep_n1 ports { 6 . 8000 : goto port_6_8000 }
add element ip skep_n1 guard { 17 . 53 : goto refuse, 6 . 8000 : goto stray }
"""
    )


def test_task_is_removed() -> None:
    current = change(EMPTY, WEB, DNS).after
    result = change(current, IngressPort("tcp", 8000, 80, ("10.255.0.12",)), DNS)
    assert result.touched == ((6, 8000),)
    assert (
        result.script
        == """\
add element ip skep_n1 backends { 4096 : 10.255.0.12 }
flush chain ip skep_n1 port_6_8000
add rule ip skep_n1 port_6_8000 counter name connections_6_8000 meta l4proto 6 \
dnat to numgen inc mod 1 offset 4096 map @backends : 80
"""
    )


def test_flows_are_rescanned_unless_a_served_port_only_gains_tasks() -> None:
    current, more = change(EMPTY, WEB, DNS).after, (*WEB.backends, "10.255.0.13")
    grown = change(current, IngressPort("tcp", 8000, 80, more), DNS)
    assert "10.255.0.13" in grown.script
    assert grown.touched == ()
    assert change(current, IngressPort("tcp", 8000, 80, more[1:]), DNS).touched == ((6, 8000),)
    assert change(current, IngressPort("tcp", 8000, 81, more), DNS).touched == ((6, 8000),)
    assert change(current, WEB, IngressPort("udp", 53, 53, more)).touched == ((17, 53),)


def test_port_loses_its_last_task() -> None:
    current = change(EMPTY, WEB).after
    assert (
        change(current, IngressPort("tcp", 8000, 80, ())).script
        == """\
delete element ip skep_n1 ports { 6 . 8000 }
delete element ip skep_n1 guard { 6 . 8000 }
add element ip skep_n1 guard { 6 . 8000 : goto refuse }
delete chain ip skep_n1 port_6_8000
"""
    )


def test_port_is_unpublished() -> None:
    current = change(EMPTY, WEB).after
    assert (
        change(current).script
        == """\
delete element ip skep_n1 ports { 6 . 8000 }
delete element ip skep_n1 guard { 6 . 8000 }
delete chain ip skep_n1 port_6_8000
delete element ip skep_n1 traffic_6 { 8000 }
delete counter ip skep_n1 connections_6_8000
delete counter ip skep_n1 traffic_6_8000
"""
    )


def test_subnets_are_added_and_removed() -> None:
    result = change(EMPTY, egress=Egress(("172.31.0.0/25", "172.31.0.128/25"), ("10.0.0.0/24",)))
    assert (
        result.script
        == """\
add element ip skep_n1 gateways { 172.31.0.0/24 }
add element ip skep_n1 overlays { 10.0.0.0/24 }
"""
    )
    assert (
        change(result.after, egress=Egress((), ("10.0.0.0/24",))).script
        == """\
delete element ip skep_n1 gateways { 172.31.0.0/24 }
"""
    )


def test_overlay_transport_ports_are_not_tracked() -> None:
    result = change(EMPTY, egress=Egress(untracked=(4789,)))
    assert result.script == "add element ip skep_n1 untracked { 4789 }\n"
    moved = change(result.after, egress=Egress(untracked=(4790,)))
    assert moved.script == (
        "delete element ip skep_n1 untracked { 4789 }\nadd element ip skep_n1 untracked { 4790 }\n"
    )


def test_unchanged_state_produces_empty_script() -> None:
    current = change(EMPTY, WEB, DNS).after
    other_order = IngressPort("tcp", 8000, 80, WEB.backends[::-1])
    assert change(current, DNS, other_order) == ingress.Change("", current)


def test_table_reports_its_ports() -> None:
    assert change(EMPTY, WEB, DNS).after.ports() == (WEB, DNS)


@pytest.mark.parametrize(
    ("port", "message"),
    [
        (IngressPort("icmp", 1, 1, ()), "tcp or udp"),
        (IngressPort("tcp", 65536, 1, ()), "invalid published port 65536"),
        (IngressPort("tcp", 1, 0, ()), "invalid target port 0"),
        (IngressPort("tcp", 1, 1, ("web",)), "web"),
        (IngressPort("tcp", 1, 1, ("10.0.0.1",) * 4097), "the maximum is 4096"),
    ],
)
def test_invalid_port_is_rejected(port: IngressPort, message: str) -> None:
    with pytest.raises(Rejected, match=message):
        change(EMPTY, port)


def test_table_names_are_unique_per_node() -> None:
    nodes = ["n1", "n-1", "n.1", "n_1", "n 1", "ñ1", "n_5f1"]
    names = [writer.table_name("skep", node) for node in nodes]
    assert names[:3] == ["skep_n1", "skep_n-1", "skep_n.1"]
    assert len(set(names)) == len(names)


def test_counters_are_read() -> None:
    listing = Listing(
        {},
        {},
        {
            "connections_6_80": (3, 180),
            "traffic_6_80": (30, 4000),
            "traffic_17_53": (2, 99),
            "connections_17_53": (1, 50),
            "strays": (4, 240),
        },
    )
    counters, strays = read_counters(listing)
    assert counters == (PortStats("", "80/tcp", 3, 30, 4000), PortStats("", "53/udp", 1, 2, 99))
    assert strays == 4


def test_listing_is_parsed_into_chains_maps_and_counters() -> None:
    listing = read_listing("""{"nftables": [
        {"metainfo": {"version": "1.0.6"}}, {"table": {"name": "t"}},
        {"counter": {"name": "k", "packets": 1, "bytes": 2}},
        {"map": {"name": "m", "elem": [[1, "10.0.0.3"]]}}, {"set": {"name": "s"}},
        {"chain": {"name": "c"}}, {"chain": {"name": "in", "hook": "input"}},
        {"rule": {"chain": "in", "expr": [{"drop": null}]}}]}""")
    assert listing == Listing(
        rules={"c": [], "in": [[{"drop": None}]]},
        elements={"m": [[1, "10.0.0.3"]], "s": []},
        counters={"k": (1, 2)},
        base_chains=frozenset({"in"}),
    )
    assert listing.base_rule_count() == 1


def test_chain_that_drops_forwarded_packets_is_reported() -> None:
    def chain(family: str, hook: str, policy: str) -> str:
        return (
            f'{{"chain": {{"family": "{family}", "table": "filter", "name": "F", '
            f'"hook": "{hook}", "policy": "{policy}"}}}}'
        )

    chains = [
        chain("ip", "forward", "drop"),
        chain("ip", "forward", "accept"),
        chain("ip6", "forward", "drop"),
        chain("ip", "input", "drop"),
        '{"chain": {"family": "ip", "table": "filter", "name": "plain"}}',
    ]
    drops = read_forward_drops(f'{{"nftables": [{", ".join(chains)}]}}')
    assert drops == (DropChain("ip", "filter", "F"),)
    (problem,) = forward_problems(drops, "ing0")
    assert "table ip filter, chain F" in problem
    assert "add rules there that accept traffic to and from ing0 and skep-gw" in problem


def test_rules_in_docker_user_chain_follow_user_rules() -> None:
    def nft_listing(*rules: list[object]) -> str:
        entries = [{"rule": {"handle": 3 + n, "expr": rule}} for n, rule in enumerate(rules)]
        return json.dumps({"nftables": entries})

    def match_on(key: str) -> object:
        return {"match": {"op": "==", "left": {"meta": {"key": key}}, "right": "a"}}

    counter, accept, drop = {"counter": {"packets": 1}}, {"accept": None}, {"drop": None}
    rules = nft_listing(
        [match_on("iifname"), counter, accept],
        [match_on("oifname"), drop],
        [counter, {"return": None}],
    )
    assert docker.accept_script(rules, ["a"]) == (
        'insert rule ip filter DOCKER-USER position 5 oifname "a" accept\n'
    )
    assert (
        docker.removal_script(rules, ["a", "b"]) == "delete rule ip filter DOCKER-USER handle 3\n"
    )
    # Newer Docker releases leave the chain empty.
    assert docker.accept_script(nft_listing(), ["a"]) == (
        'add rule ip filter DOCKER-USER iifname "a" accept\n'
        'add rule ip filter DOCKER-USER oifname "a" accept\n'
    )
