"""Netproxies with the same node ID: the first keeps the ID, and copies are rejected."""

from __future__ import annotations

from skep.domain.base import NodeId
from skep.domain.messages.managers import CopyVerdict, NetproxyProgress
from skep.manager.orchestration.dispatcher.core.duplicates import (
    CHECK_PERIOD_S,
    OVERLAP_S,
    READMIT_AFTER_S,
    TAKEOVER_AFTER_S,
    NetproxyDuplicates,
)
from skep.manager.orchestration.dispatcher.core.netproxies import NetproxyTracker

N1, M1, M2 = NodeId("n1"), NodeId("m1"), NodeId("m2")
NOTHING = CopyVerdict()


class Leader:
    """Checks the latest report of each manager for duplicates."""

    def __init__(self) -> None:
        self._tracker, self._duplicates = NetproxyTracker(0.0), NetproxyDuplicates()

    def reported(
        self, now: float, manager: NodeId, netproxies: tuple[NetproxyProgress, ...]
    ) -> CopyVerdict:
        self._tracker.reported(now, manager, None, netproxies, 0)
        return self._duplicates.check(now, self._tracker.iter_connected(now))


def report_instances(
    netproxies: Leader, now: float, manager: NodeId, *instances: str
) -> CopyVerdict:
    """Report the given instances on n1 from a manager, and return the verdict."""
    progress = (
        NetproxyProgress(node_id=N1, version=7, instance_id=instance) for instance in instances
    )
    return netproxies.reported(now, manager, tuple(progress))


def report_every_second(
    netproxies: Leader, start: int, end: float, m1: str, m2: str
) -> CopyVerdict:
    """Report from both managers every second and return the last verdict ("" means no netproxy)."""
    now = float(start)
    while now <= end:
        report_instances(netproxies, now, M1, *filter(None, [m1]))
        last = report_instances(netproxies, now + CHECK_PERIOD_S, M2, *filter(None, [m2]))
        now += 1.0
    return last


def test_copy_is_rejected_after_overlap_and_stays_rejected() -> None:
    netproxies = Leader()
    assert report_every_second(netproxies, 0, 5, "own", "") == NOTHING
    contested = CopyVerdict(contested=(N1,))
    assert report_every_second(netproxies, 6, 6 + OVERLAP_S, "own", "copy") == contested
    assert report_every_second(netproxies, 15, 15, "own", "copy").refused == ("copy",)
    # The copy keeps retrying, even while the original restarts.
    assert report_every_second(netproxies, 16, 60, "own", "").refused == ("copy",)
    assert report_every_second(netproxies, 61, 64, "", "").refused == ("copy",)
    assert report_every_second(netproxies, 65, 100, "again", "").refused == ("copy",)


def test_duplicates_on_the_same_manager_are_detected() -> None:
    netproxies = Leader()
    report_instances(netproxies, 0.0, M1, "own")
    for now in range(1, 11):
        last = report_instances(netproxies, float(now), M1, "copy", "own")
    assert last == CopyVerdict(contested=(N1,), refused=("copy",))


def test_a_restarted_netproxy_is_not_a_copy() -> None:
    netproxies = Leader()
    report_every_second(netproxies, 0, 5, "own", "")
    # The old stream appears open until the manager pings it.
    assert report_every_second(netproxies, 6, 11, "own", "again").contested == (N1,)
    assert report_every_second(netproxies, 12, 12 + 2 * TAKEOVER_AFTER_S, "", "again") == NOTHING
    # From then on, the restarted netproxy owns the node ID.
    assert report_every_second(netproxies, 30, 45, "copy", "again").refused == ("copy",)


def test_copy_is_admitted_after_original_is_gone() -> None:
    netproxies = Leader()
    report_every_second(netproxies, 0, 5, "own", "")
    assert report_every_second(netproxies, 6, 16, "own", "copy").refused == ("copy",)
    assert report_every_second(netproxies, 17, 16 + READMIT_AFTER_S, "", "").refused == ("copy",)
    assert report_every_second(netproxies, 80, 90, "", "copy") == NOTHING


def test_netproxy_without_instance_id_is_not_a_duplicate() -> None:
    netproxies = Leader()
    assert report_every_second(netproxies, 0, 30, "", "new") == NOTHING
    assert report_instances(netproxies, 31.0, M1, "") == NOTHING


def test_the_netproxy_at_the_address_of_the_node_wins_even_if_it_comes_second() -> None:
    netproxies = Leader()
    report_every_second(netproxies, 0, 5, "copy", "")
    own = NetproxyProgress(node_id=N1, version=7, instance_id="own", is_at_node_address=True)
    for now in range(6, 20):
        netproxies.reported(float(now), M2, (own,))
        verdict = report_instances(netproxies, float(now), M1, "copy")
    assert verdict.refused == ("copy",)
