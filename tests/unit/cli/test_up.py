"""Where `skep up` finds addresses for a cluster, and what it says of published ports."""

from __future__ import annotations

import errno
import random
import socket

import msgspec
import pytest

from skep.cli.commands.up import metrics_lines, published_addresses
from skep.discovery.local import core
from skep.discovery.local.core import NODE_LIMIT, Ports
from skep.discovery.local.home import accepts_connections, is_listening
from skep.domain.spec.service import Port, Protocol
from skep.runtime.env import RandomIds

HOSTS = ["127.32.0.4", "127.32.0.5"]


@pytest.mark.parametrize(
    ("port", "places"),
    [
        (Port(target=80, published=8080), [(host, 8080) for host in HOSTS]),
        (Port(target=80, published=8080, host_ip="127.0.0.1"), [("127.0.0.1", 8080)]),
        (Port(target=53, published=53, protocol=Protocol.UDP), []),
        (Port(target=80), []),
    ],
)
def test_where_a_published_port_takes_connections(
    port: Port, places: list[tuple[str, int]]
) -> None:
    assert published_addresses(port, HOSTS) == places


def test_nothing_accepts_connections_by_a_protocol_that_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def missing(*_: object) -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(socket, "socket", missing)
    assert not accepts_connections("::1", 80)


# None of those that local clusters choose from.
BLOCK = 210


@pytest.mark.parametrize("port", msgspec.structs.astuple(Ports()))
def test_a_block_is_taken_until_a_clusters_last_port_is_closed(port: int) -> None:
    assert not is_listening(BLOCK, Ports())
    with socket.create_server((f"127.{BLOCK}.0.{NODE_LIMIT}", port)):
        assert is_listening(BLOCK, Ports())


def test_metrics_are_shown_as_they_are_served() -> None:
    """Beyond loopback addresses, that is by TLS alone."""
    for plane, begin in (
        (core.Plane.RELAY, "http://127.64.0.1:"),
        (core.Plane.KERNEL, "https://172.30.64.1:"),
    ):
        wanted = core.ClusterOptions(1, 0, plane=plane)
        plan = core.plan_cluster("demo", wanted, 64, RandomIds(random.Random("x")))
        (line, *_) = metrics_lines(plan)
        assert line.split()[-1].startswith(begin)
