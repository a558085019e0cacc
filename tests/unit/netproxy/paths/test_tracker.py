"""Which paths are probed, and when they count as failed."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.base import replace
from skep.domain.rows.datapaths import PathState
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.probes import PathKey, PathProbe, ProbeTarget, Signal
from skep.netproxy.core.snapshot import ClusterSnapshot, select_backends
from skep.netproxy.paths.core import tracker
from skep.netproxy.paths.core.targets import list_targets
from skep.netproxy.paths.core.tracker import FAILURE_ROUNDS, RECOVERY_ROUNDS, PathTracker
from skep.netproxy.router.core.services import targets
from tests.unit.netproxy.paths.snapshots import (
    INGRESS,
    MESH,
    OWN,
    VAULT,
    VXLAN,
    WIREGUARD,
    build_snapshot,
    endpoint,
    key,
)


class Rounds:
    """Drives a tracker. `respond` returns what a probe results in."""

    def __init__(self, peers: int) -> None:
        self.now = 0.0
        self.tracker = PathTracker(OWN)
        self.respond: Callable[[PathProbe], Signal] = lambda probe: Signal.FULL
        self.probes: list[PathProbe] = []
        self.tracker.set_targets(
            -tracker.NEW_PEER_GRACE_S,
            (ProbeTarget(key(n), f"a{n}", fallbacks=(f"a{n}",)) for n in range(1, peers + 1)),
        )

    def run(self, count: int, period_s: float = 0.5) -> None:
        for _ in range(count):
            self.probes = self.tracker.select()
            self.now += period_s
            signals = {(p.target.address, VXLAN): self.respond(p) for p in self.probes}
            self.tracker.judge(self.now, {k: signal for k, signal in signals.items() if signal})
            self.tracker.check_invariants()

    def silence(self, number: int) -> None:
        self.respond = lambda p: Signal.NONE if p.target.key == key(number) else Signal.FULL


@pytest.mark.slow
def test_idle_node_sends_three_probes_per_round_and_covers_every_peer() -> None:
    rounds, covered = Rounds(999), set[PathKey]()
    for _ in range(997):
        rounds.probes = rounds.tracker.select()
        rounds.tracker.judge(0.0, {(p.target.address, VXLAN): Signal.FULL for p in rounds.probes})
        assert [probe.is_thorough for probe in rounds.probes] == [False] * 3
        covered.update(probe.target.key for probe in rounds.probes)
    assert len(covered) == 999


def test_suspect_is_decided_at_once_in_a_large_cluster() -> None:
    rounds = Rounds(999)
    rounds.silence(700)
    rounds.run(10)
    assert not rounds.tracker.avoided
    rounds.tracker.check([key(700).node_id, key(800).node_id])
    rounds.run(FAILURE_ROUNDS)
    assert rounds.tracker.avoided == {key(700): PathState.DEAD}
    rounds.respond = lambda probe: Signal.FULL
    rounds.run(RECOVERY_ROUNDS)
    assert not rounds.tracker.avoided


def test_isolated_node_finds_all_failures_at_a_bounded_rate() -> None:
    rounds = Rounds(300)
    rounds.respond = lambda probe: Signal.NONE
    for _ in range(60):
        rounds.run(1)
        assert len(rounds.probes) <= 2 * tracker.UNDECIDED_LIMIT + tracker.FAILED_LIMIT + 1
    assert len(rounds.tracker.avoided) == 300


def test_stall_counts_as_one_round() -> None:
    rounds = Rounds(2)
    rounds.silence(1)
    rounds.run(FAILURE_ROUNDS - 1, period_s=600.0)
    assert not rounds.tracker.avoided


def test_local_errors_blame_nobody() -> None:
    rounds = Rounds(2)
    rounds.respond = lambda probe: Signal.UNSENT
    rounds.run(20)
    assert not rounds.tracker.avoided


def test_peer_that_drops_pings_is_healthy() -> None:
    rounds = Rounds(2)
    rounds.respond = lambda probe: Signal.FALLBACK if probe.is_thorough else Signal.NONE
    rounds.run(20)
    assert not rounds.tracker.avoided
    assert not rounds.tracker.has_undecided


def test_new_peer_gets_time_to_apply_this_node() -> None:
    rounds = Rounds(0)
    rounds.tracker.set_targets(rounds.now, [ProbeTarget(key(1), "a1", fallbacks=("a1",))])
    rounds.silence(1)
    rounds.run(11)
    assert not rounds.tracker.avoided
    rounds.run(1)
    assert rounds.tracker.avoided


def test_lost_peer_is_probed_only_if_pinned_and_stays_avoided_until_it_responds() -> None:
    rounds = Rounds(2)
    rounds.silence(1)
    rounds.run(FAILURE_ROUNDS)
    rounds.tracker.set_lost(rounds.now, {key(1).node_id})
    rounds.run(1)
    assert [probe.target.key for probe in rounds.probes] == [key(2)]
    rounds.tracker.pinned = {key(1).node_id}
    rounds.run(1)
    assert [path.target.key for path in rounds.tracker.list_silent()] == [key(1)]
    rounds.tracker.set_lost(rounds.now, set())
    assert (rounds.tracker.list_failed(), list(rounds.tracker.avoided)) == ([], [key(1)])
    rounds.respond = lambda probe: Signal.FULL
    rounds.run(1)
    assert not rounds.tracker.avoided


def test_targets() -> None:
    assert list(list_targets(build_snapshot(), OWN)) == [
        ProbeTarget(key(1), "a1", 0, ("a1",)),
        ProbeTarget(key(2), "a2", 1500, ("a2",)),
        ProbeTarget(key(3), "a3", 1500, ("a3",)),
        ProbeTarget(key(1, WIREGUARD), "a1", 0),
        ProbeTarget(key(2, WIREGUARD), "a2", 1500),
    ]
    mesh = build_snapshot(replace(INGRESS, is_encrypted=True))
    assert [target.key for target in list_targets(mesh, OWN)] == [key(n, MESH) for n in (1, 2, 3)]


def test_backends_are_the_best_tasks_for_the_transport() -> None:
    tasks = endpoint(1), endpoint(2)
    avoided = {key(1, WIREGUARD): PathState.DEAD}
    assert list(select_backends(tasks, INGRESS, avoided)) == [*tasks]
    assert list(select_backends(tasks, VAULT, avoided)) == [tasks[1]]
    avoided[key(2, WIREGUARD)] = PathState.SMALL_ONLY
    assert list(select_backends(tasks, VAULT, avoided)) == [tasks[1]]
    avoided[key(2, WIREGUARD)] = PathState.DEAD
    assert list(select_backends(tasks, VAULT, avoided)) == [*tasks]
    avoided = {key(1): PathState.LOSSY}
    assert list(select_backends(tasks, INGRESS, avoided)) == [tasks[1]]
    avoided[key(2)] = PathState.SMALL_ONLY
    assert list(select_backends(tasks, INGRESS, avoided)) == [tasks[0]]


def test_task_of_unknown_health_is_used_only_without_a_reachable_healthy_task() -> None:
    healthy, unknown = endpoint(1), replace(endpoint(2), is_health_unknown=True)
    assert list(select_backends([unknown], INGRESS, {})) == [unknown]
    assert list(select_backends([healthy, unknown], INGRESS, {})) == [healthy]
    for state, expected in ((PathState.SMALL_ONLY, healthy), (PathState.DEAD, unknown)):
        assert list(select_backends([healthy, unknown], INGRESS, {key(1): state})) == [expected]


def test_ingress_router_avoids_failed_paths() -> None:
    healthy = build_snapshot()
    avoided = {key(1): PathState.DEAD}
    snapshot = ClusterSnapshot(
        0, healthy.services, healthy.nodes, healthy.networks, avoided=avoided
    )
    assert [target.addresses for target in targets(snapshot, KernelAddressing())] == [("in2",)]


@pytest.mark.parametrize("peers", [1, 2, 999])
def test_isolation_is_known_as_soon_as_one_failure(peers: int) -> None:
    rounds = Rounds(peers)
    rounds.run(3)
    rounds.respond = lambda probe: Signal.NONE
    rounds.run(FAILURE_ROUNDS - 1)
    assert not rounds.tracker.are_all_silent
    rounds.run(1)
    assert rounds.tracker.are_all_silent
    rounds.respond = lambda probe: Signal.FULL
    rounds.run(1)
    assert not rounds.tracker.are_all_silent


@pytest.mark.parametrize(("peers", "lost"), [(0, 0), (2, 1), (100, 60)])
def test_loss_of_some_peers_is_not_isolation(peers: int, lost: int) -> None:
    rounds = Rounds(peers)
    silent = set(list(rounds.tracker.paths)[:lost])
    rounds.respond = lambda probe: Signal.NONE if probe.target.key in silent else Signal.FULL
    for _ in range(10 * FAILURE_ROUNDS):
        rounds.run(1)
        assert not rounds.tracker.are_all_silent


def test_peer_that_responds_counts_although_the_managers_have_lost_it() -> None:
    rounds = Rounds(2)
    rounds.tracker.set_lost(rounds.now, {key(2).node_id})
    rounds.silence(1)
    for _ in range(10 * FAILURE_ROUNDS):
        rounds.run(1)
        assert not rounds.tracker.are_all_silent
