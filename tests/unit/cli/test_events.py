"""Tests for `skep events`, as text and as JSON objects."""

from __future__ import annotations

import json
from collections.abc import Sequence

import pytest

from skep.cli.commands.events import format_change
from skep.domain.base import NodeId, ServiceId, StackId, TaskId, replace
from skep.domain.messages.control import (
    GetClusterResponse,
    ListTasksResponse,
    WatchAction,
    WatchEvent,
)
from skep.domain.rows.nodes import Availability, Node, NodeDescription, NodeRole, NodeState
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, StackSpec, TaskSpec, UpdatePolicy
from skep.explain.changes import Change, ClusterSnapshot, matches
from tests.support.inprocess.shell import Shell
from tests.support.inprocess.transport import ClientStream

SPEC = ServiceSpec(name="shop_web", task=TaskSpec(run=RunSpec(command=("serve",), image="v1")))
WEB = Service(
    id=ServiceId("web-id"), name="shop_web", spec=SPEC, stack_id=StackId("shop-id"), version=5
)
SHOP = Stack(id=StackId("shop-id"), name="shop", spec=StackSpec(name="shop"), version=4)
W1 = Node(
    id=NodeId("w1-id"),
    name="w1",
    role=NodeRole.WORKER,
    description=NodeDescription(hostname="w1"),
    state=NodeState.READY,
    version=3,
)
TASK = Task(
    id=TaskId("abcdefghijklmnop"),
    service_id=WEB.id,
    service_name="shop_web",
    revision=1,
    slot=2,
    node_id=W1.id,
    status=TaskStatus(state=TaskState.RUNNING),
    version=6,
)
CREATE, UPDATE, REMOVE = WatchAction.CREATE, WatchAction.UPDATE, WatchAction.REMOVE
FIELDS = {Node: "node", Service: "service", Task: "task", Stack: "stack"}


def event(
    version: int, row: Node | Service | Task | Stack, action: WatchAction = UPDATE
) -> WatchEvent:
    at_ns = version * 10**9
    stamped = row if action is REMOVE else replace(row, version=version, updated_at_ns=at_ns)
    return WatchEvent(version=version, action=action, **{FIELDS[type(row)]: stamped})  # type: ignore[arg-type]


def describe(snapshot: ClusterSnapshot, events: Sequence[WatchEvent]) -> list[str]:
    changes = [snapshot.apply(item) for item in events]
    return [f"{item.subject}: {item.message}" for item in changes if item is not None]


def make_snapshot() -> ClusterSnapshot:
    return ClusterSnapshot([W1, SHOP, WEB, TASK])


def status(**fields: object) -> Task:
    return replace(TASK, status=replace(TASK.status, **fields))


FAILED = status(state=TaskState.FAILED, error="task: non-zero exit (1)", exit_code=1)
PENDING = replace(status(state=TaskState.PENDING), node_id=None)
UPDATING = UpdateStatus(
    state=UpdateState.UPDATING, revision=4, base_revision=3, policy=UpdatePolicy(), started_at_ns=1
)
PAUSED = replace(UPDATING, state=UpdateState.PAUSED, reason="1 of 3 slots failed")
GOING_BACK = replace(
    UPDATING,
    state=UpdateState.ROLLBACK_STARTED,
    reason="failure or early termination of task a.1: exit 1",
)


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (
            FAILED,
            "task shop_web.2 (abcdefghijkl) on w1: running -> failed: task: non-zero exit (1)",
        ),
        (
            status(
                state=TaskState.FAILED, reason=TaskReason.ABORTED, error="killed", exit_code=137
            ),
            "task shop_web.2 (abcdefghijkl) on w1: running -> failed: killed (exit 137)",
        ),
        (
            status(state=TaskState.COMPLETE, exit_code=0),
            "task shop_web.2 (abcdefghijkl) on w1: running -> complete: exit 0",
        ),
        (status(is_healthy=False), "task shop_web.2 (abcdefghijkl) on w1: unhealthy"),
        (
            status(memory_kills=2, memory_killed_at_ns=1),
            "task shop_web.2 (abcdefghijkl) on w1: the kernel OOM-killed 2 processes",
        ),
        (
            replace(TASK, desired_state=DesiredState.SHUTDOWN),
            "task shop_web.2 (abcdefghijkl) on w1: stop requested",
        ),
        (
            replace(TASK, lost_at_ns=7),
            "task shop_web.2 (abcdefghijkl) on w1: node lost",
        ),
        (replace(TASK, healthy_at_ns=7), None),
        (replace(FAILED, status=TASK.status, healthy_at_ns=7), None),
        (
            replace(WEB, revision=4, spec=replace(SPEC, replicas=5)),
            "service shop_web: revision 4, scaled 1 -> 5",
        ),
        (
            replace(
                WEB,
                revision=2,
                spec=replace(
                    SPEC, task=TaskSpec(run=RunSpec(command=("serve",), image="v2"), force_update=1)
                ),
            ),
            "service shop_web: revision 2, image v1 -> v2, forced",
        ),
        (
            replace(
                WEB,
                revision=2,
                spec=replace(
                    SPEC,
                    task=TaskSpec(
                        run=RunSpec(command=("serve",), image="v1", image_digest="sha256:b")
                    ),
                ),
            ),
            "service shop_web: revision 2, image v1 has a new digest",
        ),
        (
            replace(WEB, revision=2, spec=replace(SPEC, labels=(("a", "b"),))),
            "service shop_web: revision 2, spec changed",
        ),
        (replace(WEB, is_removing=True), "service shop_web: being removed"),
        (
            replace(WEB, ports=(Port(target=80, published=8080),)),
            "service shop_web: published 8080->80/tcp",
        ),
        (replace(WEB, update=UPDATING), "service shop_web: update to revision 4 started"),
        (
            replace(WEB, update=PAUSED),
            "service shop_web: update to revision 4 paused: 1 of 3 slots failed",
        ),
        (
            replace(W1, state=NodeState.DOWN, message="3 heartbeats missed"),
            "node w1: ready -> down: 3 heartbeats missed",
        ),
        (
            replace(W1, availability=Availability.DRAIN, labels=(("disk", "ssd"),)),
            "node w1: availability active -> drain; label disk=ssd",
        ),
        (replace(SHOP, revision=2), "stack shop: revision 2, 0 services"),
        (replace(SHOP, updated_at_ns=9), None),
    ],
)
def test_change_description(row: Node | Service | Task | Stack, expected: str | None) -> None:
    assert describe(make_snapshot(), [event(9, row)]) == ([expected] if expected else [])


@pytest.mark.parametrize(
    ("row", "is_failure"),
    [
        (FAILED, True),
        (status(is_healthy=False), True),
        (replace(TASK, lost_at_ns=7), True),
        (replace(TASK, desired_state=DesiredState.SHUTDOWN), False),
        (replace(W1, state=NodeState.DOWN), True),
        (replace(W1, availability=Availability.DRAIN), False),
        (replace(WEB, update=PAUSED), True),
        (replace(WEB, update=GOING_BACK), True),
        (replace(WEB, update=UPDATING), False),
        # The text of these changes resembles that of a lost node and a failed task.
        (
            replace(WEB, revision=2, spec=replace(SPEC, task=TaskSpec(run=RunSpec(image="lost")))),
            False,
        ),
        (replace(W1, labels=(("state", "x -> failed"),)), False),
    ],
)
def test_failures_are_marked_as_bad(row: Node | Service | Task, is_failure: bool) -> None:
    snapshot = make_snapshot()
    change = snapshot.apply(event(9, row))
    assert change is not None
    assert change.is_failure is is_failure
    # Only the failure itself is marked, not later changes to the same object.
    last = snapshot.apply(event(10, row, REMOVE))
    assert last is not None
    assert not last.is_failure


def test_failed_slots_of_an_update_are_reported_once() -> None:
    failing = replace(UPDATING, failed_slots=(2,), reason="slot 2: exit code 1")
    events = [event(7 + n, replace(WEB, update=u)) for n, u in enumerate((UPDATING, failing))]
    repeated = event(9, replace(WEB, update=failing))
    assert describe(make_snapshot(), [*events, repeated]) == [
        "service shop_web: update to revision 4 started",
        "service shop_web: slot 2 failed during the update: slot 2: exit code 1",
    ]


def test_rollback_reason_is_reported_once() -> None:
    completed = replace(
        GOING_BACK,
        state=UpdateState.ROLLBACK_COMPLETED,
    )
    updates = [replace(UPDATING, message="update in progress"), GOING_BACK, completed]
    events = [event(7 + index, replace(WEB, update=update)) for index, update in enumerate(updates)]
    reason = "failure or early termination of task a.1: exit 1"
    assert describe(make_snapshot(), events) == [
        "service shop_web: update to revision 4 started",
        f"service shop_web: rollback from revision 4 started: {reason}",
        "service shop_web: rollback from revision 4 completed",
    ]
    # A watcher that missed the earlier events gets the reason with the last one.
    assert describe(make_snapshot(), events[2:]) == [
        f"service shop_web: rollback from revision 4 completed: {reason}"
    ]


def test_slots_that_fail_during_a_rollback_are_reported() -> None:
    updates = [
        replace(GOING_BACK, failed_slots=(2,)),
        replace(
            GOING_BACK,
            state=UpdateState.ROLLBACK_COMPLETED,
            failed_slots=(2,),
            reason=f"{GOING_BACK.reason}; failed slots: 2",
        ),
    ]
    events = [event(7 + index, replace(WEB, update=update)) for index, update in enumerate(updates)]
    assert describe(make_snapshot(), events)[1] == (
        "service shop_web: rollback from revision 4 completed: failed slots: 2"
    )


def test_previous_state_comes_from_the_stream_if_the_snapshot_is_newer() -> None:
    newer = replace(TASK, version=9)
    snapshot = ClusterSnapshot([W1, replace(newer, status=FAILED.status)])
    events = [event(7, PENDING, CREATE), event(8, TASK), event(9, FAILED), event(10, FAILED)]
    assert describe(snapshot, events) == [
        "task shop_web.2 (abcdefghijkl): pending",
        "task shop_web.2 (abcdefghijkl) on w1: pending -> running",
        "task shop_web.2 (abcdefghijkl) on w1: running -> failed: task: non-zero exit (1)",
    ]


def test_outdated_event_does_not_revert_the_snapshot() -> None:
    snapshot = ClusterSnapshot([W1, replace(FAILED, version=9)])
    describe(snapshot, [event(8, TASK)])
    assert [task.status.state for task in snapshot.all(Task)] == [TaskState.FAILED]
    describe(snapshot, [event(7, TASK, REMOVE)])
    assert len(snapshot.all(Task)) == 1


def test_removal_uses_the_time_of_the_previous_event() -> None:
    snapshot = make_snapshot()
    snapshot.apply(event(8, W1, CREATE))
    removal = snapshot.apply(event(9, FAILED, REMOVE))
    assert removal is not None
    assert (removal.time, removal.message) == (8.0, "pruned")
    assert snapshot.all(Task) == []


def test_snapshot_tracks_events() -> None:
    snapshot = make_snapshot()
    describe(
        snapshot, [event(9, FAILED), event(10, replace(W1, id=NodeId("w2-id"), name="w2"), CREATE)]
    )
    assert [task.status.state for task in snapshot.all(Task)] == [TaskState.FAILED]
    assert [node.name for node in snapshot.all(Node)] == ["w1", "w2"]
    assert describe(snapshot, [event(11, replace(FAILED, node_id=NodeId("w2-id")), REMOVE)]) == [
        "task shop_web.2 (abcdefghijkl) on w2: pruned"
    ]


def test_intermediate_task_states_can_be_omitted() -> None:
    new = replace(PENDING, status=TaskStatus(state=TaskState.NEW))
    stuck = replace(PENDING, status=TaskStatus(state=TaskState.PENDING, error="no suitable node"))
    stopped = replace(FAILED, desired_state=DesiredState.SHUTDOWN)
    events = [
        event(7, replace(new, desired_state=DesiredState.READY), CREATE),
        event(8, PENDING),
        event(9, stuck),
        event(10, status(state=TaskState.PREPARING)),
        event(11, status(state=TaskState.STARTING)),
        event(12, TASK),
        event(13, replace(TASK, desired_state=DesiredState.REMOVE)),
        event(14, stopped),
        event(15, stopped, REMOVE),
        event(16, replace(W1, availability=Availability.DRAIN)),
    ]
    snapshot = ClusterSnapshot([W1, SHOP, WEB])
    changes = [snapshot.apply(watch_event, include_steps=False) for watch_event in events]
    assert [change.message for change in changes if change] == [
        "new; waiting to start",
        "pending: no suitable node",
        "starting -> running",
        "removal requested",
        "running -> failed: task: non-zero exit (1)",
        "pruned",
        "availability active -> drain",
    ]


def test_resync_is_reported_and_matches_every_filter() -> None:
    resync = make_snapshot().apply(WatchEvent(version=90, is_resync=True))
    assert resync is not None
    assert "up to version 90" in resync.message
    assert matches(resync, {"service": ["other"]})


@pytest.mark.parametrize(
    ("filters", "is_shown"),
    [
        ({}, True),
        ({"service": ["web"]}, True),
        ({"service": ["shop_web"], "node": ["w1"], "stack": ["shop"]}, True),
        ({"service": ["other", "web"], "kind": ["task"]}, True),
        ({"service": ["web"], "kind": ["node"]}, False),
        ({"service": ["b"]}, False),
        ({"stack": ["other"]}, False),
    ],
)
def test_filters(filters: dict[str, list[str]], is_shown: bool) -> None:
    change = make_snapshot().apply(event(9, FAILED))
    assert change is not None
    assert matches(change, filters) is is_shown


def test_control_characters_in_events_are_replaced() -> None:
    change = Change(version=1, time=0.0, kind="task", id="x", name="a.1", message="bad\x1b[2J\n!")
    assert format_change(change).endswith("task a.1 (x): bad [2J !")


# ------------------------------------------------------------------------- commands


def send_events(shell: Shell, events: list[WatchEvent]) -> None:
    """Send these events to every watcher, as if the store were at version 10."""
    cluster = shell.cluster
    cluster.freeze()
    cluster.put(WEB)
    cluster.put(TASK)
    transport = cluster.transport
    transport.stub("Watch", *events)
    transport.edit("GetCluster", GetClusterResponse, lambda response: replace(response, version=10))
    transport.edit(
        "ListTasks", ListTasksResponse, lambda response: replace(response, tasks=(TASK,))
    )


MARK = WatchEvent(version=12)


@pytest.mark.slow
def test_events_stops_at_until_version(shell: Shell) -> None:
    send_events(shell, [event(11, FAILED), event(12, W1), MARK, event(13, TASK)])
    assert shell.skep("events --until 12") == 0
    assert [line[21:] for line in shell.out.splitlines()] == [
        "task shop_web.2 (abcdefghijkl) on w1: running -> failed: task: non-zero exit (1)",
        "node w1: description changed",
    ]
    assert "the last version is 12; resume with --since" in shell.err
    assert shell.skep("events --until 12 --format json --filter service=web") == 0
    (row,) = map(json.loads, shell.out.splitlines())
    assert (row["version"], row["kind"], row["name"]) == (11, "task", "shop_web.2")
    assert row["message"] == "running -> failed: task: non-zero exit (1)"
    assert shell.skep("events --until 12 --filter service=nope") == 0
    assert shell.out == ""


def test_events_after_until_version_are_not_shown(shell: Shell) -> None:
    send_events(shell, [event(11, FAILED), event(13, TASK)])
    assert shell.skep("events --until 12 --timeout 10s") == 0
    assert len(shell.out.splitlines()) == 1
    assert "the last version is 12;" in shell.err


def test_resume_version_excludes_a_partially_received_commit(shell: Shell) -> None:
    version = shell.cluster.version + 10
    send_events(shell, [event(version + 1, W1), event(version + 2, FAILED)])
    assert shell.skep("events --timeout 0.2s") == 0
    assert f"the last version is {version + 1};" in shell.err


def test_objects_format_includes_versions_to_resume_from(shell: Shell) -> None:
    lost = WatchEvent(version=11, is_resync=True)
    bookmark = WatchEvent(version=10)
    send_events(shell, [bookmark, lost, event(12, FAILED), MARK, WatchEvent(version=14)])
    assert shell.skep("events --format objects --until 14") == 0
    resync, change, end = map(json.loads, shell.out.splitlines())
    assert resync == {"version": 11, "resync": True, "lost": "11-11"}
    assert (change["version"], change["action"], change["kind"]) == (12, "update", "task")
    assert change["object"]["status"]["exit_code"] == 1
    assert end == {"version": 14}


@pytest.mark.slow
def test_interrupting_events_exits_successfully(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def interrupted(stream: ClientStream, frame: bytes) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(ClientStream, "send", interrupted)
    assert shell.skep("events --format objects") == 0
    assert shell.skep("events") == 0


def test_objects_format_supports_only_the_kind_filter(shell: Shell) -> None:
    assert shell.skep("events --format objects --filter node=w1") == 2
    assert "--format objects only supports the kind= filter" in shell.err
    assert shell.skep("events --format objects --filter kind=pod") == 2
    assert "'pod': must be one of node, service, task, stack," in shell.err


def test_unknown_filters_are_rejected(shell: Shell) -> None:
    for invalid in ("web", "colour=red", "service="):
        assert shell.skep(f"events --filter {invalid}") == 2
        assert "must be one of service=, node=, stack=, kind=" in shell.err
