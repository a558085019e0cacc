"""Which peers are reported as silent, and therefore lose their WireGuard sessions."""

from __future__ import annotations

from collections.abc import Mapping
from unittest.mock import Mock

from skep.domain.base import NodeId, replace
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.paths.core.tracker import FAILED_LIMIT
from skep.netproxy.paths.monitor import PathMonitor
from tests.sim.cluster.overlay import FakeProber, Overlay
from tests.unit.netproxy.paths.snapshots import INGRESS, OWN, build_snapshot, key


class Mesh:
    """Runs the rounds of a node that starts without any working path."""

    def __init__(self, count: int) -> None:
        self.peers = {key(number).node_id for number in range(1, count + 1)}
        self.overlay = Overlay()
        self.overlay.blocked = {(OWN, peer) for peer in self.peers}
        self.silent: dict[NodeId, float] = {}
        self._now = 0.0
        env = Mock(now=lambda: self._now, spawn=lambda name, work: work.close())
        self._prober = FakeProber(self.overlay, OWN, env)
        self.monitor = PathMonitor(env, OWN)
        self.monitor._prober, self.monitor.on_round = self._prober, self._record
        own = build_snapshot().nodes[OWN]
        nodes = {i: replace(own, node_id=i, ingress_address=i) for i in (OWN, *self.peers)}
        networks = {INGRESS.network_id: replace(INGRESS, is_encrypted=True)}
        self.monitor.set_snapshot(ClusterSnapshot(nodes=nodes, networks=networks))
        self.run(60)
        assert len(self.monitor.avoided) == count

    def _record(self, silent_s: Mapping[NodeId, float]) -> None:
        self.silent.update(silent_s)

    def run(self, count: int) -> None:
        self.silent.clear()
        for _ in range(count):
            self._now += 1.0
            self.monitor._run_round(self._prober)


def test_silence_of_a_lost_peer_is_forgotten_when_it_returns() -> None:
    mesh = Mesh(1)
    mesh.monitor.set_lost_nodes(mesh.peers)
    mesh.run(60)
    mesh.monitor.set_lost_nodes(())
    mesh.run(2)
    assert list(mesh.silent.values()) == [0.0]


def test_peer_is_not_silent_while_its_first_working_probe_is_in_flight() -> None:
    mesh = Mesh(4 * FAILED_LIMIT)
    mesh.overlay.blocked.clear()
    mesh.run(1)
    mesh.run(20)
    assert mesh.silent == {}
    assert not mesh.monitor.avoided
