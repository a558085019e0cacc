"""Verdicts on lossy and slow paths, and what they cost."""

from __future__ import annotations

import itertools
import random
from unittest.mock import Mock

import pytest

from skep.domain.base import replace
from skep.domain.rows.datapaths import PathState, PathSuspect, PathSuspects
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.paths.core.quality import LOSS_ALLOWANCE_S, RECOVERY_RESPONSES, PathQuality
from skep.netproxy.paths.core.tracker import PERIOD_S, URGENT_PERIOD_S
from skep.netproxy.paths.monitor import PathMonitor
from tests.sim.cluster.overlay import FakeProber, Overlay
from tests.unit.netproxy.paths.snapshots import INGRESS, OWN, build_snapshot, key

PEER = key(1).node_id
LINKS = (OWN, PEER), (PEER, OWN)


class Node:
    """Runs a node's rounds, and records each change of the avoided paths and of the report."""

    def __init__(self, peers: int = 3) -> None:
        self.overlay, self.now = Overlay(), 0.0
        env = Mock(now=lambda: self.now, spawn=lambda name, work: work.close())
        env.fork_rng = random.Random
        self.monitor = PathMonitor(env, OWN)
        self._prober = self.monitor._prober = FakeProber(self.overlay, OWN, env)
        self._states: list[PathState] = []
        self.monitor.on_change = self._record
        own, ids = build_snapshot().nodes[OWN], [key(n).node_id for n in range(peers + 1)]
        nodes = {i: replace(own, node_id=i, name=i, ingress_address=i) for i in ids}
        self.monitor.set_snapshot(
            ClusterSnapshot(nodes=nodes, networks={INGRESS.network_id: INGRESS})
        )
        self.run(10)

    @property
    def states(self) -> list[PathState]:
        return [state for state, _ in itertools.groupby(self._states)]

    @property
    def report_count(self) -> int:
        return len(self._states)

    def _record(self) -> None:
        self._states.append(self.monitor.avoided.get(key(1), PathState.OK))

    def run(self, span_s: float) -> float:
        """Return the packets per second."""
        end, packets = self.now + span_s, self.overlay.packets[OWN]
        while self.now < end:
            self.monitor._run_round(self._prober)
            self.now += URGENT_PERIOD_S if self.monitor._tracker.has_undecided else PERIOD_S
        return (self.overlay.packets[OWN] - packets) / span_s


@pytest.mark.slow
@pytest.mark.parametrize("links", [LINKS[:1], LINKS], ids=["one way", "both ways"])
@pytest.mark.parametrize("loss", [0.15, 0.25, 0.5])
def test_lossy_path_is_avoided_steadily_until_it_is_clean(
    links: tuple[tuple[str, str], ...], loss: float
) -> None:
    node = Node()
    node.overlay.loss = dict.fromkeys(links, loss)
    node.run(120)
    assert node.states[-1] is PathState.LOSSY
    states, reports = node.states, node.report_count
    node.run(600)
    assert node.states == states
    assert node.report_count <= reports + 2
    (result,) = node.monitor.report.failures
    assert 0.5 <= result.loss_percent / (100 - 100 * (1 - loss) ** len(links)) <= 2
    assert node.monitor.find_allowance_s(PEER) == LOSS_ALLOWANCE_S
    assert "of round trips are lost between n0000 and n0001" in node.monitor.explain(PEER)
    node.overlay.loss.clear()
    node.run(RECOVERY_RESPONSES + 5)
    assert not node.monitor.avoided
    assert node.run(60) == 3


def test_lossy_path_can_still_fail() -> None:
    node = Node()
    node.overlay.loss = {LINKS[0]: 0.25}
    node.run(120)
    node.overlay.blocked = {LINKS[0]}
    node.run(25)
    assert node.states == [PathState.LOSSY, PathState.DEAD]


@pytest.mark.slow
def test_occasional_loss_changes_nothing() -> None:
    node = Node()
    node.overlay.loss = {LINKS[0]: 0.01}
    assert node.run(1200) < 3.2
    assert node.states == []


@pytest.mark.slow
@pytest.mark.parametrize("gap_s", [1.2, 2.5, 6.0])
def test_firewall_that_limits_pings_is_not_loss(gap_s: float) -> None:
    node = Node()
    node.overlay.ping_gaps_s = {PEER: gap_s}
    node.run(300)
    assert node.states == []
    node.overlay.loss = {LINKS[0]: 0.25}
    node.run(120)
    assert node.states == [PathState.LOSSY]
    node.overlay.loss.clear()
    node.run(RECOVERY_RESPONSES + 5)
    assert node.states == [PathState.LOSSY, PathState.OK]


def test_outage_is_not_loss() -> None:
    node = Node()
    for span_s in (1, 60):
        node.overlay.blocked = {LINKS[0]}
        node.run(span_s)
        node.overlay.blocked.clear()
        node.run(4)
    assert node.states == [PathState.DEAD, PathState.OK]


@pytest.mark.parametrize("rtt_s", [0.6, 1.4])
def test_slow_path_changes_nothing_but_timeouts(rtt_s: float) -> None:
    node = Node()
    node.overlay.delays_s = {LINKS[0]: rtt_s}
    node.run(30)
    assert node.run(100) == 3
    assert node.states == []
    assert node.monitor.find_allowance_s(PEER) == 2 * rtt_s
    assert node.monitor.facts() == (f"longest round trip: {1000 * rtt_s:.1f} ms to n0001",)


def test_lossy_suspect_is_found_in_a_large_cluster() -> None:
    node, suspect = Node(500), key(400)
    node.overlay.loss = {(OWN, suspect.node_id): 0.25, (suspect.node_id, OWN): 0.25}
    suspects = (PathSuspect(node_id=suspect.node_id, is_lossy=True),)
    node.monitor.set_suspects(PathSuspects(nodes=suspects))
    node.run(60)
    assert node.monitor.avoided == {suspect: PathState.LOSSY}


def test_relapse_doubles_the_time_to_recover() -> None:
    quality, recoveries = PathQuality(), list[int]()
    for _ in range(2):
        while not quality.is_lossy:
            quality.sent += 2
            quality.record_response(quality.sent)
        lossy_at = quality.sent
        while quality.is_lossy:
            quality.sent += 1
            quality.record_response(quality.sent)
        recoveries.append(quality.sent - lossy_at)
    assert recoveries == [RECOVERY_RESPONSES, 2 * RECOVERY_RESPONSES]
