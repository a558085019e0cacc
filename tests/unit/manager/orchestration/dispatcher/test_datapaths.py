"""How the leader attributes failed paths to nodes, given untrusted reports."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.rows.datapaths import (
    REPORTED_FAILURES_LIMIT,
    PathFault,
    PathReport,
    PathResult,
    PathState,
    PathSuspect,
    PathTransport,
)
from skep.domain.rows.nodes import NodeRole
from skep.explain.datapaths import describe_fault
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core import datapaths
from skep.manager.orchestration.dispatcher.core.datapaths import FaultDebouncer, Faults
from skep.manager.orchestration.endpoints.core.path_reports import is_behind_nat, sanitize_report
from tests.unit.manager import build

VERSION = 7
N0, N1, N2 = NodeId("n0"), NodeId("n1"), NodeId("n2")


class Cluster:
    """Nodes n0, n1 and so on, of which n0 is a manager."""

    def __init__(self, count: int) -> None:
        self.view = Transaction(Tables(), 0)
        self.setup, self.now = datapaths.PathSetup(), 0.0
        self.netproxies: dict[NodeId, NetproxyProgress] = {}
        for number in range(count):
            node = build.node(f"n{number}", role=NodeRole.WORKER if number else NodeRole.MANAGER)
            self.view.create(replace(node, description=replace(node.description, plane="kernel")))
            self.netproxies[node.id] = NetproxyProgress(node_id=node.id, version=VERSION)

    def report(
        self,
        node_id: NodeId,
        peer_ids: Iterable[NodeId],
        transport: PathTransport = PathTransport.VXLAN,
    ) -> None:
        failures = [
            PathResult(peer_id=peer_id, state=PathState.DEAD, port=4789, transport=transport)
            for peer_id in peer_ids
        ]
        listed = tuple(failures[:REPORTED_FAILURES_LIMIT])
        report = PathReport(failures=listed, unlisted=len(failures) - len(listed))
        self.netproxies[node_id] = replace(self.netproxies[node_id], paths=report)

    def has_applied(self, node_id: NodeId, peer_id: NodeId) -> bool:
        return node_id in self.netproxies and self.netproxies[node_id].version >= VERSION

    def find(self, silent: Iterable[NodeId] = ()) -> dict[NodeId, Faults]:
        unsettled = self.setup.find_unsettled(self.now, self.netproxies, self.has_applied)
        return datapaths.find_faults(self.view, self.netproxies, set(silent), unsettled)

    def summarize(self) -> dict[NodeId, bool]:
        """Return whether each node with a fault is isolated."""
        return {node_id: faults[0].is_isolated for node_id, faults in self.find().items()}


def test_lossy_node_is_not_isolated_and_its_fault_is_steady() -> None:
    cluster = Cluster(5)

    def report(loss_percent: int) -> Faults:
        lossy = PathResult(peer_id=N1, state=PathState.LOSSY, loss_percent=loss_percent, rtt_ms=300)
        for node_id in cluster.netproxies.keys() - {N1}:
            netproxy = cluster.netproxies[node_id]
            cluster.netproxies[node_id] = replace(netproxy, paths=PathReport(failures=(lossy,)))
        return cluster.find()[N1]

    faults = report(25)
    assert cluster.summarize() == {N1: False}
    assert describe_fault("n1", faults[0]) == (
        "about 25% of round trips are lost between n1 and n0, n2, n3, n4 over VXLAN (round-trip "
        "time 300 ms): a link is probably congested or faulty"
    )
    suspects = datapaths.list_suspects(cluster.netproxies.values()).nodes
    assert [suspect.node_id for suspect in suspects if suspect.is_lossy] == [N1]
    datapaths.record_faults(cluster.view, {N1: faults})
    assert report(34) == faults
    assert report(60)[0].loss_percent == 60


def test_one_cut_node_is_one_fault_and_the_first_suspect() -> None:
    cluster = Cluster(100)
    for node_id in cluster.netproxies.keys() - {N1}:
        cluster.report(node_id, [N1])
    assert cluster.summarize() == {N1: True}
    assert describe_fault("n1", cluster.find()[N1][0]) == (
        "no traffic passes between n1 and n0, n10, n11, n12, n13 and 94 more over VXLAN: UDP port "
        "4789 is probably blocked by a firewall"
    )
    suspects = datapaths.list_suspects(cluster.netproxies.values()).nodes
    assert (suspects[0], len(suspects)) == (PathSuspect(node_id=N1, level=7), 32)


@pytest.mark.parametrize("transport", PathTransport)
@pytest.mark.parametrize("count", [2, 3, 40])
def test_liar_incriminates_only_itself(count: int, transport: PathTransport) -> None:
    cluster = Cluster(count)
    for victims in ([N0], [N0] * 5, [N2], [*cluster.netproxies]):
        cluster.report(N1, victims, transport)
        assert cluster.find().keys() <= {N1}


def test_one_failed_path_isolates_only_the_worker_of_a_two_node_cluster() -> None:
    for count, is_isolated in ((2, True), (3, False)):
        cluster = Cluster(count)
        cluster.report(N0, [N1])
        cluster.report(N1, [N0])
        assert cluster.summarize() == {N1: is_isolated}


def test_node_that_is_lost_slow_or_restarting_has_no_fault() -> None:
    cluster = Cluster(3)
    cluster.report(N0, [N1])
    cluster.report(N2, [N1])
    assert cluster.summarize() == {N1: True}
    assert cluster.find(silent=[N1]) == {}
    cluster.netproxies[N1] = NetproxyProgress(node_id=N1, version=VERSION - 1)
    assert cluster.find() == {}
    del cluster.netproxies[N1]
    assert cluster.find() == {}


def test_reports_have_time_to_clear_after_a_slow_netproxy_catches_up() -> None:
    cluster = Cluster(3)
    cluster.report(N0, [N1])
    cluster.report(N2, [N1])
    slow = cluster.netproxies.pop(N1)
    assert cluster.find() == {}
    cluster.netproxies[N1] = slow
    cluster.now += datapaths.SETTLE_S - 1
    assert cluster.find() == {}
    cluster.now += 1
    assert cluster.summarize() == {N1: True}


@pytest.mark.parametrize("count", [2, 3])
def test_path_to_a_node_whose_netproxy_stays_down_is_reported(count: int) -> None:
    cluster = Cluster(count)
    del cluster.netproxies[N1]
    for node_id in cluster.netproxies:
        cluster.report(node_id, [N1])
    while cluster.now < datapaths.RESTART_S:
        assert cluster.find() == {}
        cluster.now += 1
    cluster.now += datapaths.SETTLE_S
    ((node_id, (fault,)),) = cluster.find().items()
    assert "netproxy on n1 is not connected" in describe_fault(node_id, fault)


def test_nat_is_named() -> None:
    assert is_behind_nat("192.168.1.10", "203.0.113.5")
    assert not is_behind_nat("192.168.1.10", "10.0.0.5")
    assert not is_behind_nat("203.0.113.4", "203.0.113.5")
    assert not is_behind_nat("192.168.1.10", "unix")
    cluster = Cluster(3)
    cluster.report(N1, [N0, N2])
    cluster.netproxies[N1] = replace(cluster.netproxies[N1], is_behind_nat=True)
    assert "n1 appears to be behind NAT" in describe_fault("n1", cluster.find()[N1][0])


def test_impossible_reports_are_dropped() -> None:
    dead = PathResult(peer_id=N1, state=PathState.DEAD, port=2**40)
    failures = dead, replace(dead, peer_id=NodeId("../x")), replace(dead, state=PathState.OK)
    report = sanitize_report(Cluster(3).view, PathReport(failures=failures, unlisted=2**60))
    assert report == PathReport(failures=(replace(dead, port=0),), unlisted=3)


def test_changing_reports_cause_few_writes() -> None:
    debouncer, writes = FaultDebouncer(), 0
    stored: dict[NodeId, Faults] = {}
    for tick in range(120):
        due = debouncer.select_due(tick / 2, {N1: (PathFault(peer_count=tick),)}, stored)
        stored |= due
        writes += len(due)
    assert 0 < writes <= 60 / datapaths.CHANGE_DELAY_S


def test_conflicting_network_is_named_before_a_firewall() -> None:
    fault = PathFault(
        transport=PathTransport.VXLAN, state=PathState.DEAD, peers=("n2",), peer_count=1
    )
    assert "overlaps" not in describe_fault("n1", fault)
    assert "VXLAN: a network of n1 overlaps" in describe_fault("n1", fault, has_conflict=True)
