"""Tests for the endpoint table's received, applied and acknowledged versions.

Each test feeds in events and compares all resulting effects.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import NodeId, ServiceId, TaskId
from skep.domain.messages.endpoints import (
    Endpoint,
    EndpointChanges,
    EndpointUpdate,
    NodeEntry,
    ServiceEndpoints,
)
from skep.domain.messages.netproxy_errors import (
    all_ports_error,
    node_error,
    port_error,
)
from skep.domain.spec.service import Port
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.endpoint_watcher.core.endpoints import (
    BEHIND_LIMIT_S,
    FIRST_RETRY_S,
    LONGEST_RETRY_S,
    UPDATE_LIMIT_BYTES,
    Apply,
    Effect,
    EndpointTable,
    Event,
    PlaneApplied,
    Reconnect,
    RetryReached,
    Save,
    SendApplied,
    SendFollow,
    SetRetry,
    StateLoaded,
    StreamLost,
    StreamOpened,
    UpdateReceived,
)

HERE = NodeId("here")


def web(*task_ids: str, name: str = "web", published: int = 80) -> ServiceEndpoints:
    return ServiceEndpoints(
        service_id=ServiceId(f"id-{name}"),
        name=name,
        ports=(Port(target=8080, published=published),),
        endpoints=tuple(
            Endpoint(task_id=TaskId(t), node_id=HERE, address="127.0.16.1") for t in task_ids
        ),
    )


def full_update(version: int, *services: ServiceEndpoints, **fields: Any) -> EndpointUpdate:
    return EndpointUpdate(
        from_version=0, version=version, is_complete=True, services=services, **fields
    )


def incremental_update(
    from_version: int, version: int, *services: ServiceEndpoints, **fields: Any
) -> EndpointUpdate:
    return EndpointUpdate(from_version=from_version, version=version, services=services, **fields)


def received(update: EndpointUpdate, now: float = 0.0, size_bytes: int = 100) -> UpdateReceived:
    return UpdateReceived(now, update, size_bytes)


def apply(version: int, *services: ServiceEndpoints, nodes: tuple[NodeEntry, ...] = ()) -> Apply:
    by_id = {service.service_id: service for service in services}
    return Apply(ClusterSnapshot(version, by_id, {node.node_id: node for node in nodes}))


class Driver:
    """Feeds events to a table and checks its invariants after each."""

    def __init__(self) -> None:
        self.table = EndpointTable()

    def __call__(self, event: Event) -> list[Effect]:
        effects = self.table.step(event)
        self.table.check_invariants()
        return effects


def loaded_driver(*services: ServiceEndpoints, version: int = 0) -> Driver:
    """Return a table that has loaded and applied its saved state but has no manager yet."""
    driver = Driver()
    if not version:
        assert driver(StateLoaded(0, (), ())) == []
        return driver
    assert driver(StateLoaded(version, services, ())) == [apply(version, *services)]
    assert driver(PlaneApplied(0.0, version)) == []
    return driver


def connected_driver(*services: ServiceEndpoints, version: int = 0) -> Driver:
    driver = loaded_driver(*services, version=version)
    assert driver(StreamOpened()) == [SendFollow(version)]
    return driver


def test_keepalive_advances_the_version_without_an_acknowledgment() -> None:
    driver = connected_driver(web("t1"), version=5)
    assert driver(received(incremental_update(5, 7, is_keepalive=True))) == []
    assert driver.table.applied_version == 7
    assert driver(received(incremental_update(7, 8))) == [SendApplied(8)]


def test_version_is_not_acknowledged_completely_while_the_router_pauses() -> None:
    driver = connected_driver(web("t1", "t2"), version=5)
    driver(received(incremental_update(5, 6, web("t2"))))
    assert driver(PlaneApplied(0.0, 6, is_router_paused=True)) == [SendApplied(5, (), 6)]
    assert driver(received(incremental_update(6, 7))) == []
    # Neither a failure nor a new stream loses that.
    driver(RetryReached())
    errors = (all_ports_error("no rules"),)
    assert driver(PlaneApplied(0.0, 7, errors, is_applied=False))[0] == SendApplied(5, errors, 6)
    assert driver(StreamOpened()) == [SendFollow(0)]
    driver(RetryReached())
    assert driver(PlaneApplied(0.0, 7)) == [SendApplied(7)]


def test_full_state_is_acknowledged_even_at_the_requested_version() -> None:
    driver = connected_driver(web("t1"), version=5)
    assert driver(received(full_update(5, web("t1")))) == [SendApplied(5)]


def test_changes_are_merged_into_their_service() -> None:
    driver = connected_driver(web("t2", "t3"), version=5)
    added = web("t1").endpoints
    changes = EndpointChanges(service_id=web().service_id, endpoints=added, removed=(TaskId("t3"),))
    effects = driver(received(incremental_update(5, 6, changes=(changes,))))
    assert effects == [apply(6, web("t1", "t2")), Save()]


def test_changes_to_an_unknown_service_cause_a_full_sync() -> None:
    driver = connected_driver(web("t1"), version=5)
    changes = EndpointChanges(service_id=ServiceId("other"))
    effects = driver(received(incremental_update(5, 6, changes=(changes,))))
    assert effects == [Reconnect("update changes the unknown service other")]
    assert driver(StreamOpened()) == [SendFollow(0)]


def test_first_full_snapshot_is_applied_saved_and_then_acknowledged() -> None:
    driver = connected_driver()
    assert driver(received(full_update(7, web("t1")))) == [apply(7, web("t1")), Save()]
    assert driver(PlaneApplied(0.0, 7)) == [SendApplied(7)]


def test_saved_state_is_applied_before_any_manager_responds() -> None:
    driver = loaded_driver(web("t1"), version=7)
    assert driver.table.applied_version == 7
    assert driver(StreamOpened()) == [SendFollow(7)]


def test_increment_replaces_adds_and_removes() -> None:
    db = web("d1", name="db", published=81)
    driver = connected_driver(web("t1"), db, version=7)
    nodes = (NodeEntry(node_id=NodeId("n2")),)
    update = incremental_update(7, 9, web("t2"), removed_services=(db.service_id,), nodes=nodes)
    assert driver(received(update)) == [apply(9, web("t2"), nodes=nodes), Save()]
    assert set(driver.table.held.nodes) == {"n2"}
    assert driver(PlaneApplied(0.0, 9)) == [SendApplied(9)]
    assert driver(received(incremental_update(9, 10, removed_nodes=(NodeId("n2"),)))) == [
        apply(10, web("t2")),
        Save(),
    ]


def test_version_without_changes_is_acknowledged_immediately() -> None:
    driver = connected_driver(web("t1"), version=7)
    assert driver(received(incremental_update(7, 12))) == [SendApplied(12)]


def test_keepalive_changes_nothing() -> None:
    driver = connected_driver(web("t1"), version=7)
    assert driver(received(incremental_update(7, 7))) == []


@pytest.mark.parametrize(
    ("update", "reason"),
    [
        (
            incremental_update(8, 9, web("t2")),
            "update starts at version 8, but the local version is 7",
        ),
        (
            incremental_update(6, 9, web("t2")),
            "update starts at version 6, but the local version is 7",
        ),
        (incremental_update(8, 9), "update starts at version 8, but the local version is 7"),
        (incremental_update(7, 6), "update goes backward, from version 7 to 6"),
    ],
)
def test_gap_requests_a_full_snapshot(update: EndpointUpdate, reason: str) -> None:
    driver = connected_driver(web("t1"), version=7)
    assert driver(received(update)) == [Reconnect(reason)]
    assert driver.table.held.services == {"id-web": web("t1")}


def test_after_a_gap_a_full_snapshot_is_requested_until_received() -> None:
    driver = connected_driver(web("t1"), version=7)
    driver(received(incremental_update(8, 9, web("t2"))))
    assert driver(StreamOpened()) == [SendFollow(0)]
    driver(StreamLost())
    assert driver(StreamOpened()) == [SendFollow(0)]
    assert driver(received(full_update(9, web("t2")))) == [apply(9, web("t2")), Save()]
    driver(PlaneApplied(0.0, 9))
    driver(StreamLost())
    assert driver(StreamOpened()) == [SendFollow(9)]


def test_frames_after_a_disconnect_are_ignored() -> None:
    driver = connected_driver(web("t1"), version=7)
    driver(received(incremental_update(8, 9)))
    assert driver(received(full_update(9, web("t2")))) == []


def test_version_in_several_frames_is_applied_once_complete() -> None:
    driver = connected_driver()
    db = web("d1", name="db", published=81)
    assert driver(received(full_update(7, web("t1"), is_partial=True))) == []
    assert driver.table.held.services == {}
    assert driver(received(full_update(7, db))) == [apply(7, web("t1"), db), Save()]


def test_incomplete_version_is_dropped() -> None:
    driver = connected_driver()
    driver(received(full_update(7, web("t1"), is_partial=True)))
    driver(StreamLost())
    assert driver(StreamOpened()) == [SendFollow(0)]
    assert driver(received(full_update(8, web("t2")))) == [apply(8, web("t2")), Save()]


def test_interleaved_frame_of_another_version_is_rejected() -> None:
    driver = connected_driver()
    driver(received(full_update(7, web("t1"), is_partial=True)))
    assert driver(received(full_update(8, web("t2")))) == [
        Reconnect("received a frame of version 8 in the middle of another update")
    ]


def test_version_with_too_many_frames_is_rejected() -> None:
    driver = connected_driver()
    part = full_update(7, web("t1"), is_partial=True)
    assert driver(received(part, size_bytes=UPDATE_LIMIT_BYTES)) == []
    assert driver(received(part, size_bytes=1)) == [
        Reconnect(f"update to version 7 exceeds {UPDATE_LIMIT_BYTES} bytes")
    ]


def test_updates_during_an_apply_are_merged_and_only_applied_ones_acknowledged() -> None:
    driver = connected_driver()
    assert driver(received(full_update(7, web("t1")))) == [apply(7, web("t1")), Save()]
    assert driver(received(incremental_update(7, 8, web("t2")))) == [Save()]
    assert driver(received(incremental_update(8, 9, web("t3")))) == [Save()]
    assert driver(PlaneApplied(0.0, 7)) == [SendApplied(7), apply(9, web("t3"))]
    assert driver(received(incremental_update(9, 10))) == []  # no changes, but 9 is not applied yet
    assert driver(PlaneApplied(0.0, 9)) == [SendApplied(10)]


def test_hello_during_an_apply_requests_a_full_snapshot() -> None:
    """A hello can only claim an applied version, but increments must start at the latest
    received.
    """
    driver = connected_driver(web("t1"), version=7)
    driver(received(incremental_update(7, 8, web("t2"))))
    driver(StreamLost())
    assert driver(StreamOpened()) == [SendFollow(0)]
    assert driver(PlaneApplied(0.0, 8)) == [SendApplied(8)]
    assert driver(received(full_update(8, web("t2")))) == []


def test_repeated_full_snapshot_is_acknowledged_again() -> None:
    driver = connected_driver(web("t1"), version=7)
    driver(received(incremental_update(9, 10)))
    assert driver(StreamOpened()) == [SendFollow(0)]
    assert driver(received(full_update(7, web("t1")))) == [SendApplied(7)]


def test_failures_are_reported_and_retried_with_backoff() -> None:
    driver = connected_driver()
    errors = (node_error("port 80 (web): address already in use"),)
    driver(received(full_update(7, web("t1"))))
    waits = []
    assert driver(PlaneApplied(0.0, 7, errors)) == [
        SendApplied(7, errors),
        SetRetry(FIRST_RETRY_S),
    ]
    for _ in range(8):
        assert driver(RetryReached()) == [apply(7, web("t1"))]
        [retry] = driver(PlaneApplied(0.0, 7, errors))
        assert isinstance(retry, SetRetry)
        waits.append(retry.at)
    assert waits == [0.2, 0.4, 0.8, 1.6, 3.2, LONGEST_RETRY_S, LONGEST_RETRY_S, LONGEST_RETRY_S]
    assert driver(RetryReached()) == [apply(7, web("t1"))]
    assert driver(PlaneApplied(0.0, 7)) == [SendApplied(7)]


def test_new_manager_gets_the_current_errors() -> None:
    driver = Driver()
    driver(StateLoaded(7, (web("t1"),), ()))
    driver(PlaneApplied(0.0, 7, (port_error("web", 80, "taken"),)))
    assert driver(StreamOpened()) == [
        SendFollow(7),
        SendApplied(7, (port_error("web", 80, "taken"),)),
    ]


def test_lagging_manager_is_rejected_at_first_and_accepted_later() -> None:
    driver = connected_driver(web("t1"), version=7)
    old = full_update(5, web("t0"))
    assert driver(received(old, now=100.0)) == [
        Reconnect("manager is at version 5, behind local version 7")
    ]
    driver(StreamOpened())
    late = 100.0 + BEHIND_LIMIT_S
    assert driver(received(old, now=late - 0.1)) == [
        Reconnect("manager is at version 5, behind local version 7")
    ]
    driver(StreamOpened())
    assert driver(received(old, now=late)) == [apply(5, web("t0")), Save()]
    assert driver(PlaneApplied(late, 5)) == [SendApplied(5)]


def test_version_from_before_a_restore_is_not_acknowledged() -> None:
    driver = connected_driver(web("t1"), version=7)
    driver(received(full_update(5, web("t0"))))
    driver(StreamOpened())
    assert driver(RetryReached()) == [apply(7, web("t1"))]
    assert driver(received(full_update(5, web("t0")), now=BEHIND_LIMIT_S)) == [Save()]
    assert driver(PlaneApplied(BEHIND_LIMIT_S, 7)) == [apply(5, web("t0"))]


def test_retry_during_an_apply_is_not_lost() -> None:
    driver = connected_driver(web("t1"), version=7)
    driver(received(incremental_update(7, 8, web("t2"))))
    assert driver(RetryReached()) == []
    assert driver(PlaneApplied(0.0, 8)) == [SendApplied(8), apply(8, web("t2"))]


def test_up_to_date_manager_resets_the_lag_check() -> None:
    driver = connected_driver(web("t1"), version=7)
    driver(received(full_update(5), now=100.0))
    driver(StreamOpened())
    driver(received(full_update(8, web("t1")), now=101.0))
    assert driver(received(full_update(6), now=200.0)) == [
        Reconnect("manager is at version 6, behind local version 8")
    ]


HISTORY = {version: (web(f"t{version // 2}"),) for version in range(1, 20)}
VERSIONS = st.integers(1, 19)


class Simulation:
    """A table with a data plane and a stream that the test can drive in any order."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.pending: Apply | None = None
        self.is_open = False
        self.applied: tuple[ServiceEndpoints, ...] = ()
        self.feed(StateLoaded(0, (), ()))

    def feed(self, event: Event) -> None:
        for effect in self.driver(event):
            match effect:
                case Apply():
                    assert self.pending is None
                    self.pending = effect
                case SendApplied(version):
                    assert self.is_open
                    assert self.applied == HISTORY[version]
                case Reconnect():
                    self.is_open = False
                case _:
                    pass

    def open(self) -> None:
        self.is_open = True
        self.feed(StreamOpened())

    def set_lost_nodes(self) -> None:
        self.is_open = False
        self.feed(StreamLost())

    def apply(self) -> None:
        if self.pending is not None:
            snapshot, self.pending = self.pending.snapshot, None
            self.applied = HISTORY.get(snapshot.version, ())
            assert tuple(snapshot.services.values()) == self.applied
            self.feed(PlaneApplied(0.0, snapshot.version))


def test_full_snapshot_preserves_identity_of_unchanged_services() -> None:
    """Components that have already seen a service can then skip it."""
    table = EndpointTable()
    table.step(StateLoaded(0, (), ()))
    table.step(StreamOpened())
    table.step(received(full_update(4, web("t1"), web("t2", name="other"))))
    before = dict(table.held.services)
    table.step(received(full_update(5, web("t1"), web("t3", name="other"))))
    same, other = ServiceId("id-web"), ServiceId("id-other")
    assert table.held.services[same] is before[same]
    assert table.held.services[other] is not before[other]


@pytest.mark.slow
@given(st.data())
def test_only_applied_versions_are_ever_acknowledged(data: st.DataObject) -> None:
    """Every acknowledged version has been applied, and the table's content matches its version."""
    simulation = Simulation()
    for _ in range(data.draw(st.integers(1, 30))):
        match data.draw(st.sampled_from(["open", "lose", "whole", "step", "apply", "retry"])):
            case "open":
                simulation.open()
            case "lose":
                simulation.set_lost_nodes()
            case "whole":
                version = data.draw(VERSIONS)
                simulation.feed(received(full_update(version, *HISTORY[version])))
            case "step":
                version = data.draw(VERSIONS)
                start = data.draw(
                    st.sampled_from([simulation.driver.table.held.version, version - 1])
                )
                simulation.feed(received(incremental_update(start, version, *HISTORY[version])))
            case "apply":
                simulation.apply()
            case _:
                simulation.feed(RetryReached())
    table = simulation.driver.table
    assert tuple(table.held.services.values()) == HISTORY.get(table.held.version, ())


def test_nothing_is_applied_without_saved_state_until_a_manager_responds() -> None:
    """The configuration applied by a previous process is left in place."""
    driver = Driver()
    assert driver(StateLoaded(0, (), ())) == []
    assert driver(StreamOpened()) == [SendFollow(0)]
    snapshot = EndpointUpdate(from_version=0, version=4, is_complete=True)
    assert driver(received(snapshot)) == [apply(4), Save()]
    assert driver(PlaneApplied(0.0, 4)) == [SendApplied(4)]


def test_failure_before_the_first_apply_is_reported() -> None:
    driver = Driver()
    assert driver(StateLoaded(0, (), ())) == []
    assert driver(StreamOpened()) == [SendFollow(0)]
    snapshot = EndpointUpdate(from_version=0, version=4, is_complete=True)
    assert driver(received(snapshot)) == [apply(4), Save()]
    failed = PlaneApplied(1.0, 4, (all_ports_error("no rules"),), is_applied=False)
    assert driver(failed) == [SendApplied(0, (all_ports_error("no rules"),)), SetRetry(1.1)]


def test_version_that_may_still_route_to_old_tasks_is_not_acknowledged() -> None:
    driver = connected_driver(web("t1"), version=7)
    gone = EndpointUpdate(from_version=7, version=8, services=(web(),))
    assert driver(received(gone)) == [apply(8, web()), Save()]
    failed = PlaneApplied(1.0, 8, (node_error("rules: no memory"),), is_applied=False)
    assert driver(failed) == [SendApplied(7, (node_error("rules: no memory"),)), SetRetry(1.1)]
    # A later version with no changes is not acknowledged either.
    assert driver(received(EndpointUpdate(from_version=8, version=9))) == []
    assert driver.table.applied_version == 7
    assert driver(RetryReached()) == [apply(9, web())]
    assert driver(PlaneApplied(1.2, 9)) == [SendApplied(9)]
