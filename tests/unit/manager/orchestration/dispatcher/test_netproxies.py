"""The leader's knowledge of the netproxies, from reports that list only what has changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import NodeId
from skep.domain.messages.managers import AppliedVersion, EndpointProgress, NetproxyProgress
from skep.domain.messages.netproxy_errors import port_error
from skep.manager.orchestration.dispatcher.core.netproxies import (
    LATE_S,
    REPORT_VALID_S,
    SILENT_GRACE_S,
    NetproxyTracker,
)

N1, N2, M1, M2 = NodeId("n1"), NodeId("n2"), NodeId("m1"), NodeId("m2")
NODES = (N1, N2)


class Manager:
    """Reports to a tracker. The leader's last change is never before the manager's version."""

    def __init__(self, tracker: NetproxyTracker, node_id: NodeId) -> None:
        self._tracker, self._node_id = tracker, node_id
        self.list_version, self.latest = 1, 0

    def report(
        self,
        now: float,
        version: int,
        listed: Sequence[NodeId] | None = None,
        behind: Mapping[NodeId, int] | None = None,
    ) -> int:
        """Send a report, which omits the list unless `listed` is given."""
        progress = EndpointProgress(
            version=version,
            behind=tuple(AppliedVersion(node_id=n, version=v) for n, v in (behind or {}).items()),
            list_version=self.list_version,
            is_list_omitted=listed is None,
        )
        netproxies = tuple(NetproxyProgress(node_id=key, version=0) for key in listed or ())
        latest = max(self.latest, version)
        return self._tracker.reported(now, self._node_id, progress, netproxies, latest)


def start(at: float = 0.0) -> tuple[NetproxyTracker, Manager, Manager]:
    tracker = NetproxyTracker(at)
    return tracker, Manager(tracker, M1), Manager(tracker, M2)


def find_behind(
    tracker: NetproxyTracker, now: float, nodes: Sequence[NodeId], version: int
) -> dict[NodeId, int]:
    return {key: item.complete for key, item in tracker.iter_behind(now, nodes, version)}


def test_netproxy_has_the_version_of_its_manager_unless_it_is_behind() -> None:
    tracker, first, second = start()
    first.report(1.0, 7, [N1])
    second.report(1.0, 7, [N2], {N2: 5})
    assert find_behind(tracker, 1.5, NODES, 5) == {}
    assert find_behind(tracker, 1.5, NODES, 6) == {N2: 5}
    assert tracker.find_lowest_version(1.5) == 5
    second.report(2.0, 8)
    assert find_behind(tracker, 2.0, NODES, 7) == {}
    assert find_behind(tracker, 2.0, NODES, 8) == {N1: 7}
    # A netproxy counts even if its node has not registered yet.
    assert find_behind(tracker, 2.0, (), 9) == {N1: 7, N2: 8}


def test_report_is_ignored_if_its_omitted_list_is_unknown() -> None:
    tracker, manager, _ = start()
    assert manager.report(1.0, 7) == 0
    assert manager.report(1.0, 7, [N1]) == manager.report(2.0, 8) == manager.list_version
    manager.list_version += 1
    assert manager.report(2.5, 9) == 0
    assert tracker.version_of(2.5, N1) == 8


def test_report_of_the_previous_release_has_the_version_of_each_netproxy() -> None:
    tracker = NetproxyTracker(0.0)
    netproxies = NetproxyProgress(node_id=N1, version=7), NetproxyProgress(node_id=N2, version=5)
    tracker.reported(1.0, M1, None, netproxies, 7)
    assert [find_behind(tracker, 1.0, NODES, version) for version in (5, 7, 8)] == [
        {},
        {N2: 5},
        {N1: 7, N2: 5},
    ]


def test_lower_version_counts_while_two_managers_report_a_netproxy() -> None:
    tracker, first, second = start()
    first.report(1.0, 5, [N1])
    second.report(3.0, 9, [N1])
    assert tracker.version_of(1.0 + REPORT_VALID_S, N1) == 5
    assert tracker.version_of(1.1 + REPORT_VALID_S, N1) == 9


def test_new_leader_awaits_every_node_for_one_grace_period() -> None:
    tracker, _, _ = start(10.0)
    assert find_behind(tracker, 10.0 + SILENT_GRACE_S, NODES, 1) == {N1: 0, N2: 0}
    assert find_behind(tracker, 10.1 + SILENT_GRACE_S, NODES, 1) == {}
    assert tracker.list_silent(10.1 + SILENT_GRACE_S, NODES) == {N1, N2}


def test_disconnected_netproxy_is_awaited_for_one_grace_period() -> None:
    tracker, first, second = start()
    first.report(20.0, 5, [N1])
    second.report(19.0, 5, [N2])
    second.report(20.0, 6)
    assert find_behind(tracker, 20.0, NODES, 5) == {}
    # N1 disconnects, and N2's manager stops reporting.
    first.report(21.0, 9, [])
    assert find_behind(tracker, 21.0, NODES, 5) == {N1: 5}
    assert find_behind(tracker, 20.0 + SILENT_GRACE_S, NODES, 5) == {N1: 5, N2: 6}
    assert find_behind(tracker, 20.1 + SILENT_GRACE_S, NODES, 5) == {}


def test_netproxy_is_late_only_if_it_lacks_one_change_for_long() -> None:
    tracker, manager, _ = start()
    manager.report(0.0, 10, NODES, {N1: 9, N2: 9})
    for second in range(1, int(LATE_S) + 1):
        assert not tracker.list_late(second)
        # Under constant change, N1 is always behind, but it keeps up.
        manager.report(second, 10 + second, None, {N1: 9 + second, N2: 9})
    assert tracker.list_late(LATE_S) == {N2}
    manager.report(LATE_S + 1, 30)
    assert not tracker.list_late(LATE_S + 1)


def test_all_netproxies_of_a_stuck_manager_are_late() -> None:
    tracker, manager, _ = start()
    manager.latest = 11
    for second in range(int(LATE_S) + 1):
        manager.report(second, 10, NODES)
    assert tracker.list_late(LATE_S) == {N1, N2}


def test_port_error_is_attributed_only_to_its_service() -> None:
    tracker = NetproxyTracker(0.0)
    errors = (port_error("web", 80, "taken"), port_error("webshop", 81, "taken"))
    tracker.reported(1.0, M1, None, (NetproxyProgress(node_id=N1, version=7, errors=errors),), 7)
    assert tracker.errors_about(1.0, "web") == {N1: errors[:1]}
    assert tracker.errors_about(1.0, "other") == {}
    assert tracker.errors_about(1.1 + REPORT_VALID_S, "web") == {}
