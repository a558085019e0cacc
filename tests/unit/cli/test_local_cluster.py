"""Tests for how `skep local up` allocates addresses, waits for nodes and reports ports."""

from __future__ import annotations

import asyncio
import errno
import math
import random
import socket
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from skep.cli.commands import local_cluster
from skep.cli.commands.local_cluster import metrics_lines, published_addresses
from skep.discovery.local import core, processes
from skep.discovery.local.core import NODE_LIMIT, Ports
from skep.discovery.local.home import accepts_connections, is_listening
from skep.domain.rows.nodes import NodeState
from skep.domain.spec.service import Port, Protocol
from skep.runtime.env import RandomIds
from tests.unit.manager import build

HOSTS = ["127.32.0.4", "127.32.0.5"]


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        (Port(target=80, published=8080), [(host, 8080) for host in HOSTS]),
        (Port(target=80, published=8080, host_ip="127.0.0.1"), [("127.0.0.1", 8080)]),
        (Port(target=53, published=53, protocol=Protocol.UDP), []),
        (Port(target=80), []),
    ],
)
def test_published_addresses(port: Port, expected: list[tuple[str, int]]) -> None:
    assert published_addresses(port, HOSTS) == expected


def test_unsupported_address_family_accepts_no_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def raise_unsupported(*_: object) -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(socket, "socket", raise_unsupported)
    assert not accepts_connections("::1", 80)


# Outside the range that local clusters allocate from.
BLOCK = 210


@pytest.mark.parametrize("port", msgspec.structs.astuple(Ports()))
def test_address_block_is_in_use_while_any_cluster_port_is_open(port: int) -> None:
    assert not is_listening(BLOCK, Ports())
    with socket.create_server((f"127.{BLOCK}.0.{NODE_LIMIT}", port)):
        assert is_listening(BLOCK, Ports())


def test_metrics_urls_use_the_scheme_that_is_served() -> None:
    """On addresses other than loopback, metrics are served only over TLS."""
    for plane, prefix in (
        (core.Plane.RELAY, "http://127.64.0.1:"),
        (core.Plane.KERNEL, "https://172.30.64.1:"),
    ):
        options = core.ClusterOptions(1, 0, plane=plane)
        plan = core.plan_cluster("demo", options, 64, RandomIds(random.Random("x")))
        (line, *_) = metrics_lines(plan)
        assert line.split()[-1].startswith(prefix)


@pytest.mark.parametrize("state", [NodeState.READY, NodeState.DOWN])
def test_start_waits_until_the_state_of_each_manager_is_known(
    state: NodeState, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "check_alive", Mock())
    monkeypatch.setattr(local_cluster, "POLL_INTERVAL_S", 0.0)
    plan = core.plan_cluster("demo", core.ClusterOptions(3, 1), 64, RandomIds(random.Random("x")))
    ready = [build.node(name) for name in ("m1", "m2", "w1")]
    cluster = AsyncMock()
    cluster.nodes.snapshot.side_effect = [
        Mock(leader_id="m1", nodes=[*ready, build.node("m3", state=reported)])
        for reported in (NodeState.UNKNOWN, state)
    ]
    assert asyncio.run(local_cluster._wait_until_ready(Mock(), plan, cluster, math.inf)) == "m1"
    assert cluster.nodes.snapshot.await_count == 2
