"""Tests for the VXLAN filter's choice of senders, and for warnings about the host."""

from __future__ import annotations

import json
from typing import Any

from skep.domain.base import NodeId, replace
from skep.domain.mesh import MeshLocation
from skep.domain.messages.endpoints import NodeEntry
from skep.netproxy.kernel.host.core import risks, vxlan_table
from skep.netproxy.kernel.host.core.senders import RECHECK_PERIOD_S, ROUND_LIMIT, Senders
from skep.netproxy.kernel.nft.core.firewall import foreign_tables


def node(number: int, *others: str, address: str = "") -> NodeEntry:
    return NodeEntry(
        node_id=NodeId(f"n{number}"),
        name=f"w{number}",
        address=address or f"192.0.2.{number}",
        ingress_address=f"10.255.0.{number}",
        other_addresses=others,
    )


def miss_challenges(senders: Senders, seconds: range) -> int:
    """Let every challenge time out, and return how many there were."""
    count = 0
    for now in seconds:
        due = senders.select_due(now)
        senders.record(now, dict.fromkeys(due, ""))
        count += len(due)
    return count


def test_reported_and_verified_addresses_are_accepted_until_the_node_is_removed() -> None:
    senders = Senders({}, is_open=False)
    senders.set_nodes([node(2, "198.51.100.2", "1.2.3.4 }; flush ruleset"), node(3)])
    assert not senders.open_reason()
    senders.record(0, dict.fromkeys(senders.select_due(0), "") | {"10.255.0.2": "203.0.113.9"})
    assert senders.addresses() == {"192.0.2.2", "192.0.2.3", "198.51.100.2", "203.0.113.9"}
    senders.set_nodes([node(3)])
    assert senders.addresses() == {"192.0.2.3"}


def test_verified_addresses_survive_a_restart() -> None:
    senders = Senders({"10.255.0.2": "203.0.113.9"}, is_open=False)
    senders.set_nodes([node(2)])
    assert "203.0.113.9" in senders.addresses()


def test_lost_node_is_challenged_again_when_it_returns() -> None:
    senders, lost = Senders({}, is_open=False), node(2)
    senders.set_nodes([lost])
    senders.set_lost({lost.node_id})
    miss_challenges(senders, range(500))
    assert senders.select_due(500) == []
    senders.set_lost(set())
    assert senders.select_due(500) == [lost.ingress_address]


def test_open_filter_challenges_every_node_before_it_closes() -> None:
    senders = Senders({}, is_open=True)
    senders.set_nodes(node(number) for number in range(2, ROUND_LIMIT + 3))
    assert miss_challenges(senders, range(1)) == ROUND_LIMIT
    assert senders.open_reason()
    miss_challenges(senders, range(1, 4))
    assert not senders.open_reason()


def test_new_address_replaces_the_verified_one() -> None:
    senders = Senders({}, is_open=False)
    senders.set_nodes([node(2)])
    senders.record(0, {"10.255.0.2": "192.0.2.2"})
    senders.set_nodes([node(2, address="192.0.2.99")])
    assert senders.addresses() == {"192.0.2.99"}
    assert senders.select_due(1) == ["10.255.0.2"]


def test_rejected_packets_cause_challenges_at_a_limited_rate() -> None:
    senders = Senders({}, is_open=False)
    senders.set_nodes([node(2)])
    miss_challenges(senders, range(500))
    assert miss_challenges(senders, range(500, 1000)) == 0
    count = 0
    for now in range(1000, 1100):
        senders.request_recheck()
        count += miss_challenges(senders, range(now, now + 1))
    assert count == 100 / RECHECK_PERIOD_S


def listing(*items: dict[str, Any]) -> str:
    return json.dumps({"nftables": items})


def test_filter_does_not_count_as_a_third_party_firewall() -> None:
    table = {"family": "ip", "name": vxlan_table.table_of("n1")}
    assert foreign_tables(listing({"table": table})) == []


def test_only_rules_that_forwarded_packets_reach_count_as_set_up() -> None:
    def warnings(chain: str) -> list[str]:
        accept = [{"match": {"right": {"set": ["skep-ing", "skep-gw"]}}}, {"accept": None}]
        forward = {"family": "inet", "table": "t", "name": "main", "hook": "forward"}
        text = listing(
            *({"chain": body} for body in (forward, {"name": "routed"}, {"name": "incoming"})),
            {"rule": {"chain": "main", "expr": [{"jump": {"target": "routed"}}]}},
            {"rule": {"chain": "main", "expr": [{"reject": {}}]}},
            {"rule": {"chain": chain, "expr": accept}},
        )
        return list(risks.describe_firewall(text))

    assert warnings("routed") == []
    assert "chain main rejects forwarded packets" in warnings("incoming")[0]


def test_warnings_have_thresholds() -> None:
    assert [bool(list(risks.describe_conntrack(n, 100))) for n in (89, 90)] == [False, True]
    addresses = ("192.168.1.2", "100.64.0.1", "203.0.113.1")
    assert [bool(list(risks.describe_exposure(a))) for a in addresses] == [False, False, True]


def test_only_the_node_with_the_lower_mtu_warns() -> None:
    nodes = [replace(node(number), mtu=mtu) for number, mtu in enumerate((1400, 1500, 0))]
    warnings = [list(risks.describe_mtus(own, nodes)) for own in nodes]
    assert list(map(len, warnings)) == [1, 0, 0]
    assert "MTU 1400, but that of w1 has 1500" in warnings[0][0]
    assert not list(risks.describe_mtus(replace(nodes[0], mesh=MeshLocation()), nodes))
