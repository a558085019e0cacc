"""Tests for deriving current usage from the manager's time series."""

from __future__ import annotations

from math import nan

from skep.domain.base import NodeId
from skep.domain.messages.history import VIRTUAL_IP_SERIES, Series
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.ui.core.metrics import Usage

GIB = 2**30
NODE = Node(
    id=NodeId("n1"),
    name="w1",
    role=NodeRole.WORKER,
    description=NodeDescription(hostname="w1", memory_bytes=8 * GIB),
)


def series(name: str, measure: str, *points: float) -> Series:
    return Series(name=name, measure=measure, points=points)


def test_service_usage_sums_published_ports_only() -> None:
    usage = Usage(
        services=[series("web", "cpu", 9, 0.4), series("web", "memory", 1, 2e6)],
        ports=[
            series("web:8080/tcp", "connections", 15),
            series("web:8443/tcp", "connections", 5),
            series("web:8443/tcp", "refused", 0.5),
            series(f"web:{VIRTUAL_IP_SERIES}", "connections", 999),
            series("db:5432/tcp", "connections", 999),
        ],
    )
    web = usage.for_service("s1", "web")
    assert web is not None
    assert (web.id, web.connections, web.errors, web.cpu) == ("s1/usage", 20, 0.5, 0.4)
    assert 1.98e6 < web.memory <= 2e6


def test_missing_sample_falls_back_to_the_previous_one() -> None:
    web = Usage(services=[series("web", "cpu", 1, 2, nan)]).for_service("s1", "web")
    assert web is not None
    assert web.cpu == 2


def test_node_usage() -> None:
    values = {"cpu": 1.52, "memory": 3 * GIB, "disk": 20 * GIB}
    node = Usage(nodes=[series("w1", *item) for item in values.items()]).for_node(NODE)
    assert node is not None
    assert (node.cpu, node.memory, node.disk_used) == (1.5, 3 * GIB, 20 * GIB)


def test_no_usage_without_recent_samples() -> None:
    usage = Usage(nodes=[series("w1", "cpu", nan, nan)], services=[series("web", "cpu", nan)])
    assert usage.for_node(NODE) is None
    assert usage.for_service("s1", "web") is None
    assert usage.for_service("s2", "db") is None
