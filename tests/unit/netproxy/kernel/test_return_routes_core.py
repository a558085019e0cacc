"""Tests for the nftables scripts and routes that return replies to published ports' clients."""

from __future__ import annotations

import pytest

from skep.errors import Rejected
from skep.netproxy.kernel.ingress.core import return_routes
from skep.netproxy.kernel.ingress.core.return_routes import (
    NO_ROUTING,
    IngressLink,
    Rule,
    SourceRoute,
    changes,
    routing_of,
)

ONE, TWO = SourceRoute(1, "10.255.0.1"), SourceRoute(2, "10.255.0.2")
LINK = IngressLink("ing0", "10.255.0.11", "10.255.0.1")


def test_nodes_are_recognized_by_the_mac_of_their_address() -> None:
    assert SourceRoute(1, "10.255.0.171").mac == "02:42:0a:ff:00:ab"
    assert (
        return_routes.change("n1", "ing0", frozenset([ONE]), frozenset([TWO]))
        == """\
delete element ip skepsource_n1 nodes { 02:42:0a:ff:00:01 }
add element ip skepsource_n1 nodes { 02:42:0a:ff:00:02 : 2 }
"""
    )
    # The address moved to another node.
    reassigned = frozenset([SourceRoute(7, "10.255.0.1")])
    assert (
        return_routes.change("n1", "ing0", frozenset([ONE]), reassigned)
        == """\
delete element ip skepsource_n1 nodes { 02:42:0a:ff:00:01 }
add element ip skepsource_n1 nodes { 02:42:0a:ff:00:01 : 7 }
"""
    )
    assert return_routes.change("n1", "ing0", frozenset([ONE]), frozenset([ONE])) == ""


def test_task_routing_has_a_table_and_rule_per_node() -> None:
    routing = routing_of(LINK, [ONE, TWO], [53], {TWO.address: 1350})
    assert routing.gateways == {
        10_000: ("10.255.0.1", 0),
        10_001: ("10.255.0.1", 0),
        10_002: ("10.255.0.2", 1350),
    }
    assert routing.rules == {
        Rule(10_001, 10_001, mark=1),
        Rule(10_002, 10_002, mark=2),
        Rule(31_001, 254, has_no_default=True),
        Rule(31_002, 10_000, source="10.255.0.11"),
        Rule(31_003, 10_000, udp_port=53, is_sourceless=True),
    }
    assert all(rule.priority in return_routes.RULE_PRIORITIES for rule in routing.rules)


def test_only_what_differs_is_changed() -> None:
    current, desired = routing_of(LINK, [ONE], [53], {}), routing_of(LINK, [TWO], [54], {})
    added, removed = changes(current, desired)
    assert added.gateways == {10_002: ("10.255.0.2", 0)}
    assert added.rules == {
        Rule(10_002, 10_002, mark=2),
        Rule(31_003, 10_000, udp_port=54, is_sourceless=True),
    }
    assert removed.gateways == {10_001: ("10.255.0.1", 0)}
    assert removed.rules == {
        Rule(10_001, 10_001, mark=1),
        Rule(31_003, 10_000, udp_port=53, is_sourceless=True),
    }
    assert changes(current, current) == (NO_ROUTING, NO_ROUTING)
    assert changes(current, NO_ROUTING) == (NO_ROUTING, current)


@pytest.mark.parametrize(
    ("routes", "message"),
    [
        ([SourceRoute(0, "10.0.0.1")], "node number 0"),
        ([SourceRoute(20_001, "10.0.0.1")], "node number 20001"),
        ([SourceRoute(1, "n1")], "n1"),
        ([ONE, SourceRoute(1, "10.255.0.2")], "duplicate ingress number 1"),
        ([ONE, SourceRoute(2, "10.255.0.1")], "duplicate ingress address 10.255.0.1"),
    ],
)
def test_invalid_routes_are_rejected(routes: list[SourceRoute], message: str) -> None:
    with pytest.raises(Rejected, match=message):
        return_routes.check_routes(routes)
