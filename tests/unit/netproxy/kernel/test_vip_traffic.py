"""Tests for the traffic counters of connections to VIPs."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping

import pytest

from skep.errors import Retryable
from skep.netproxy.core.stats import TrafficStats
from skep.netproxy.kernel.bpf.adapters import cgroup
from skep.netproxy.kernel.vips.adapters.bpf_vips import unsupported_reason
from skep.netproxy.kernel.vips.adapters.traffic import open_traffic, stop_traffic
from skep.netproxy.kernel.vips.core import programs
from skep.netproxy.kernel.vips.core.scopes import VipKey
from skep.netproxy.kernel.vips.core.traffic import ATTACH_TYPE
from tests.unit.netproxy.kernel.bpfnode import BpfNode, node_name
from tests.unit.netproxy.kernel.lab import DEADLINE_S, ELSEWHERE, PORT, SERVERS, Network

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(
        unsupported_reason() is not None,
        reason=f"BPF VIPs are not supported: {unsupported_reason()}",
    ),
]

VIP, OTHER = "10.0.1.2", "10.0.1.3"
INET6 = 10


@pytest.fixture
def vips() -> Iterator[BpfNode]:
    vips = BpfNode(node_name(), count_traffic=True)
    yield vips
    vips.clean()


@pytest.fixture
def network(vips: BpfNode) -> Iterator[Network]:
    network = Network(vips.cgroup)
    services = {(7, VIP): SERVERS, (7, OTHER): SERVERS[:1]}
    vips.apply(services, {network.cookie: ((7, "10.0.1.0/24"),)})
    yield network
    network.close()


def eventually(
    vips: BpfNode, is_enough: Callable[[Mapping[VipKey, TrafficStats]], bool]
) -> Mapping[VipKey, TrafficStats]:
    """Poll the counters until `is_enough` holds. Bytes are counted after a connection closes."""
    deadline = time.monotonic() + DEADLINE_S
    while not is_enough(traffic := vips.mode.counters().traffic):
        assert time.monotonic() < deadline, traffic
    return traffic


def counting_programs(vips: BpfNode) -> int:
    return len(cgroup.program_names(vips.cgroup, (ATTACH_TYPE,)))


def test_connections_bytes_and_round_trips_are_counted_by_vip(
    vips: BpfNode, network: Network
) -> None:
    network.client.call("connect", VIP, PORT, 6)
    network.client.call("connect", f"::ffff:{VIP}", PORT, 3, INET6)
    network.client.call("connect", OTHER, PORT, 1)
    network.client.call("connect", ELSEWHERE, PORT, 5)
    network.client.call("connect", SERVERS[0], PORT, 5)
    # Each response is the server's address. The client sends only a SYN and eventually a FIN. The
    # server's FIN is counted only if it arrived before the client's socket was closed.
    response_bytes = len(SERVERS[0])
    traffic = eventually(
        vips, lambda traffic: traffic[7, VIP].from_task_bytes >= 9 * response_bytes
    )
    assert traffic.keys() == {(7, VIP), (7, OTHER)}
    stats = traffic[7, VIP]
    assert stats.established == 9
    assert stats.from_task_bytes <= 9 * (response_bytes + 1)
    assert 9 <= stats.from_client_bytes <= 18
    assert 0 < stats.round_trip_s < 9
    assert traffic[7, OTHER].established == 1


def test_bytes_are_counted_for_connection_that_outlives_its_service(
    vips: BpfNode, network: Network
) -> None:
    task = network.start(vips.cgroup)
    task.call("keep", OTHER, PORT)
    vips.drop_service(7, OTHER)
    for _ in range(10):
        task.call("talk")
    assert vips.mode.counters().traffic[7, OTHER].from_task_bytes == 0
    task.close()
    stats = eventually(vips, lambda traffic: traffic[7, OTHER].from_task_bytes > 0)[7, OTHER]
    assert stats.from_task_bytes >= len(SERVERS[0]) + 20
    assert stats.from_client_bytes >= 10


def test_new_process_continues_counting(vips: BpfNode, network: Network) -> None:
    network.client.call("connect", VIP, PORT, 3)
    vips.close()
    network.client.call("connect", VIP, PORT, 3)
    later = BpfNode(vips.node, count_traffic=True)
    assert later.mode.counters().traffic[7, VIP].established == 6
    assert counting_programs(vips) == 1
    later.close()


def test_counting_program_is_replaced_along_with_vip_programs(
    vips: BpfNode, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    network.client.call("connect", VIP, PORT, 3)
    monkeypatch.setattr(programs, "program_format", lambda: "0000000")
    newer = BpfNode(vips.node, count_traffic=True)
    newer.apply({(7, VIP): SERVERS}, {network.cookie: ((7, "10.0.1.0/24"),)})
    network.client.call("connect", VIP, PORT, 2)
    assert newer.mode.counters().traffic[7, VIP].established == 2
    assert counting_programs(vips) == 1
    newer.close()


def test_process_with_counting_disabled_detaches_the_program(vips: BpfNode) -> None:
    assert counting_programs(vips) == 1
    without = BpfNode(vips.node)
    assert counting_programs(vips) == 0
    assert without.mode.counters().traffic == {}
    without.close()
    stop_traffic(vips.cgroup)
    vips.clean()
    cgroup.create(vips.cgroup)
    with (
        pytest.raises(Retryable, match="the VIP programs are not attached"),
        open_traffic(vips.cgroup),
    ):
        pass
