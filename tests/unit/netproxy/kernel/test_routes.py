"""Tests for the return routes in a real namespace, checked with ip(8)."""

from __future__ import annotations

import subprocess

from skep.netproxy.kernel.ingress.adapters.routes import add_routing, clear_routing
from skep.netproxy.kernel.ingress.core.return_routes import (
    NO_ROUTING,
    IngressLink,
    SourceRoute,
    routing_of,
)
from tests.support.netns import lab, needs_namespaces, run_in

pytestmark = needs_namespaces()


def ip(command: str) -> str:
    return subprocess.check_output(("ip", "-4", "-N", *command.split()), text=True)


def test_routing_is_written_read_back_and_removed_without_touching_other_entries() -> None:
    link, node = IngressLink("ing", "10.255.0.9", "10.255.0.1"), SourceRoute(2, "10.255.0.2")

    def check() -> None:
        ip("link add ing up type bridge")
        ip("address add 10.255.0.9/24 dev ing")
        ip("route add default via 10.255.0.7 table 10007")
        ip("rule add priority 10007 table 10007")
        before = ip("rule"), ip("route show table 10007")
        for mtus in ({}, {node.address: 1350}):
            desired = routing_of(link, [node], [53], mtus)
            assert add_routing(desired) == NO_ROUTING
            assert add_routing(NO_ROUTING) == desired
        route = ip("route get 192.0.2.1 mark 2")
        assert "via 10.255.0.2" in route
        assert "mtu 1350" in route
        assert "sport 53 lookup 10000" in ip("rule")
        clear_routing()
        assert ip("route show table all proto 157") == ""
        assert (ip("rule"), ip("route show table 10007")) == before

    with lab(1) as nodes:
        run_in(nodes.path("n1"), check)
