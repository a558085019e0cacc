"""Reconciliation of replicated services, from a snapshot to a complete plan."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId, TaskId, replace
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.states import TERMINAL, DesiredState, TaskState, order
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import (
    Placement,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.manager.orchestration.orchestrator.core.plan import Decision, Plan
from skep.manager.orchestration.orchestrator.core.reaper import reapable_tasks
from skep.manager.orchestration.orchestrator.core.reconcile import reconcile
from skep.manager.orchestration.orchestrator.core.snapshot import STOP_MARGIN_NS, Snapshot
from tests.unit.manager.build import node, service, service_spec, task

NOW_NS = 1_000 * SECOND_NS
N1, N2, N3 = NodeId("n1"), NodeId("n2"), NodeId("n3")
READY, RUNNING = DesiredState.READY, DesiredState.RUNNING
SHUTDOWN, REMOVE = DesiredState.SHUTDOWN, DesiredState.REMOVE


def web(replicas: int = 1, **changes: Any) -> Service:
    """Return a service. Keywords such as `restart` and `placement` go into its task spec."""
    parts = {k: changes.pop(k) for k in TaskSpec.__struct_fields__ if k in changes}
    task_spec = TaskSpec(run=RunSpec(command=("serve",)), **parts)
    return service(spec=replace(service_spec(replicas=replicas), task=task_spec), **changes)


def plan(subject: Service, tasks: list[Task], *nodes: Node, now_ns: int = NOW_NS) -> Plan:
    ids = (f"new{number}" for number in itertools.count(1))
    nodes_by_id = {row.id: row for row in nodes or (node("n1"), node("n2"), node("n3"))}
    return reconcile(
        Snapshot(subject, tuple(tasks), nodes_by_id, now_ns, lambda: next(ids), lambda _: None)
    )


def summary(result: Plan) -> list[str]:
    """Summarize a plan's changes as short lines, without the reasons."""
    lines = []
    for decision in result.decisions:
        for row in decision.updated.values():
            lines.append(f"{row.id} {row.desired_state.value}")
        for row in decision.created:
            lines.append(f"+{row.slot} {row.desired_state.value}")
    return lines


def running(id_: str, slot: int = 1, on: NodeId | None = N1, **changes: Any) -> Task:
    return task(id_, TaskState.RUNNING, **{"slot": slot, "node_id": on, **changes})


def terminated(id_: str, state: TaskState = TaskState.FAILED, **changes: Any) -> Task:
    return running(id_, status=TaskStatus(state=state), **changes)


# ------------------------------------------------------------------------------- scaling


def test_empty_slots_are_filled_from_the_lowest_number() -> None:
    tasks = [running("a", 2), running("b", 5)]
    assert summary(plan(web(4), tasks)) == ["+1 running", "+3 running"]


def test_new_task_has_current_task_revision() -> None:
    [created] = plan(web(1, revision=7, task_revision=4), []).created
    assert created == task("new1", revision=4)


def test_a_converged_service_needs_no_changes() -> None:
    result = plan(web(2), [running("a"), running("b", 2, N2)])
    assert (result.is_empty, result.recheck_at_ns) == (True, None)


def test_scale_down_prefers_crowded_nodes_then_high_slots() -> None:
    """SwarmKit's table, S21."""
    tasks = [
        running("t1", 1, N1, status=TaskStatus(state=TaskState.STARTING)),
        running("t2", 2, N2),
        running("t3", 3, N2),
        running("t4", 4, N3),
        running("t5", 5, N3),
        running("t6", 6, N3),
        task("t7", slot=7),
    ]
    removed: dict[int, set[str]] = {}
    for replicas in (6, 4, 2):
        result = plan(web(replicas), tasks)
        removed[replicas] = {k for k, row in result.updated.items() if row.desired_state is REMOVE}
        tasks = [row for row in tasks if row.id not in removed[replicas]]
    assert removed == {6: {"t7"}, 4: {"t5", "t6"}, 2: {"t1", "t3"}}


def test_scale_down_removes_abandoned_slots_before_running_ones() -> None:
    tasks = [terminated("dead", desired_state=SHUTDOWN), running("a", 2), running("b", 3, N2)]
    policy = RestartPolicy(condition=RestartCondition.NONE)
    assert summary(plan(web(2, restart=policy), tasks)) == ["dead remove"]


def test_slot_is_removed_with_its_history_oldest_first() -> None:
    tasks = [
        running("new", 2, created_at_ns=9),
        terminated("old", slot=2, created_at_ns=1, desired_state=SHUTDOWN),
        running("a"),
    ]
    assert summary(plan(web(1), tasks)) == ["old remove", "new remove"]


# --------------------------------------------------------------------------------- removal


def test_all_tasks_of_a_removed_service_are_removed() -> None:
    tasks = [running("a"), task("b", slot=2), terminated("c", slot=3, desired_state=SHUTDOWN)]
    result = plan(web(3, is_removing=True), [*tasks, running("d", 4, desired_state=REMOVE)])
    assert summary(result) == ["a remove", "b remove", "c remove"]
    assert result.updated["b"].status.state is TaskState.SHUTDOWN


# ---------------------------------------------------------------------------------- one slot


@pytest.mark.parametrize(
    ("condition", "state", "is_replaced"),
    [
        (RestartCondition.ANY, TaskState.COMPLETE, True),
        (RestartCondition.ANY, TaskState.FAILED, True),
        (RestartCondition.ANY, TaskState.REJECTED, True),
        (RestartCondition.ON_FAILURE, TaskState.COMPLETE, False),
        (RestartCondition.ON_FAILURE, TaskState.FAILED, True),
        (RestartCondition.ON_FAILURE, TaskState.REJECTED, True),
        (RestartCondition.NONE, TaskState.COMPLETE, False),
        (RestartCondition.NONE, TaskState.FAILED, False),
        # These tasks did not exit on their own.
        (RestartCondition.NONE, TaskState.ORPHANED, True),
        (RestartCondition.NONE, TaskState.SHUTDOWN, True),
    ],
)
def test_the_restart_condition_determines_which_tasks_are_replaced(
    condition: RestartCondition, state: TaskState, is_replaced: bool
) -> None:
    result = plan(web(restart=RestartPolicy(condition=condition)), [terminated("a", state)])
    assert result.updated["a"].desired_state is SHUTDOWN
    assert len(result.created) == is_replaced


def test_restart_increments_attempt_and_waits_for_delay() -> None:
    policy = RestartPolicy(delay_ns=7 * SECOND_NS)
    [decision] = plan(web(restart=policy), [terminated("a", attempt=3)]).decisions
    assert decision == Decision(
        updated={
            TaskId("a"): terminated(
                "a", attempt=3, desired_state=SHUTDOWN, stop_cause="terminated: failed"
            )
        },
        created=[
            task("new1", desired=READY, attempt=4, start_at_ns=NOW_NS + 7 * SECOND_NS),
        ],
        notes=[
            "task=new1 slot=web.1 to=new why=restart, attempt 4",
        ],
    )


def test_huge_delay_is_clamped_to_maximum_timestamp() -> None:
    policy = RestartPolicy(delay_ns=2**63 - 1)
    assert plan(web(restart=policy), [terminated("a")]).created[0].start_at_ns == 2**63 - 1


def test_restart_without_delay_starts_immediately() -> None:
    result = plan(web(restart=RestartPolicy(delay_ns=0)), [terminated("a")])
    assert summary(result) == ["a shutdown", "+1 running"]


@pytest.mark.parametrize(("attempt", "is_replaced"), [(0, True), (1, True), (2, False)])
def test_restarts_stop_after_max_attempts(attempt: int, is_replaced: bool) -> None:
    policy = RestartPolicy(max_attempts=2, delay_ns=0)
    result = plan(web(restart=policy), [terminated("a", attempt=attempt)])
    assert len(result.created) == is_replaced


def test_an_evicted_attempt_is_counted_once_within_a_window() -> None:
    policy = RestartPolicy(max_attempts=2, delay_ns=0, window_ns=100 * SECOND_NS)
    start_ns = NOW_NS - 10 * SECOND_NS
    history = [
        terminated("a", created_at_ns=start_ns, desired_state=SHUTDOWN),
        terminated("b", created_at_ns=start_ns + 1, attempt=1, desired_state=SHUTDOWN),
        terminated("c", created_at_ns=start_ns + 2, attempt=1, desired_state=SHUTDOWN),
        terminated("d", created_at_ns=start_ns + 3, attempt=1),
    ]
    assert [t.attempt for t in plan(web(restart=policy), history).created] == [2]
    history[-1] = replace(history[-1], attempt=2)
    assert plan(web(restart=policy), history).created == []


def test_failure_on_drained_node_does_not_use_an_attempt() -> None:
    drained = node("n1", availability=Availability.DRAIN)
    [created] = plan(web(), [terminated("a", attempt=3)], drained).created
    assert (created.attempt, created.desired_state, created.start_at_ns) == (3, RUNNING, None)


def test_pending_restart_delay_carries_over_to_another_node() -> None:
    waiting = task(
        "b", TaskState.READY, READY, node_id=N1, attempt=2, start_at_ns=NOW_NS + 5, created_at_ns=5
    )
    history = [terminated("a", desired_state=SHUTDOWN), waiting]
    [created] = plan(web(), history, node("n1", state=NodeState.DOWN)).created
    assert (created.attempt, created.desired_state) == (2, READY)
    assert created.start_at_ns == NOW_NS + 5


EVICTIONS = [
    # The task may still be running, so it stays desired until its replacement is healthy.
    (node("n1", state=NodeState.DOWN), "node down", ["a running", "+1 running"]),
    (node("n2"), "node removed", ["a shutdown", "+1 running"]),
    # These nodes are up, so the task runs until its replacement is healthy.
    (node("n1", availability=Availability.DRAIN), "moving: node drained", ["+1 running"]),
    (
        node("n1", labels=(("disk", "tape"),)),
        "moving: node no longer meets the constraints",
        ["+1 running"],
    ),
]


@pytest.mark.parametrize(("host", "why", "lines"), EVICTIONS)
def test_evicted_task_is_replaced(host: Node, why: str, lines: list[str]) -> None:
    placement = Placement(constraints=("node.labels.disk != tape",))
    result = plan(web(placement=placement), [running("a")], host)
    assert summary(result) == lines
    if "a" in result.updated and not result.updated["a"].is_wanted:
        assert result.updated["a"].stop_cause == why
    else:
        assert result.decisions[0].notes[0].endswith(f"why={why}")


def test_task_that_is_not_running_is_moved_immediately() -> None:
    starting = running("a", status=TaskStatus(state=TaskState.STARTING))
    result = plan(web(), [starting], node("n1", availability=Availability.DRAIN))
    assert summary(result) == ["a shutdown", "+1 ready"]


def test_a_paused_or_silent_node_keeps_its_tasks() -> None:
    for host in (
        node("n1", availability=Availability.PAUSE),
        node("n1", state=NodeState.UNKNOWN),
    ):
        assert plan(web(), [running("a")], host).is_empty


def test_replacement_waits_for_predecessors_until_timeout() -> None:
    bound_ns = (10 + 10) * SECOND_NS + STOP_MARGIN_NS  # drain time plus stop time
    stopping = running("a", desired_state=SHUTDOWN)
    new = task("b", TaskState.READY, READY, node_id=N2, created_at_ns=NOW_NS)
    early = plan(web(), [stopping, new], now_ns=NOW_NS + bound_ns - 1)
    assert (early.is_empty, early.recheck_at_ns) == (True, NOW_NS + bound_ns)
    assert summary(plan(web(), [stopping, new], now_ns=NOW_NS + bound_ns)) == ["b running"]
    lost = plan(web(), [stopping, new], node("n1", state=NodeState.DOWN), node("n2"))
    assert summary(lost) == ["b running"]


def test_older_of_two_desired_tasks_in_a_slot_is_shut_down() -> None:
    result = plan(web(), [running("a", created_at_ns=1), running("b", created_at_ns=2)])
    assert summary(result) == ["a shutdown"]


def test_slot_without_replacement_is_refilled() -> None:
    for previous, desired in (
        (running("a", desired_state=SHUTDOWN), READY),
        (terminated("a", TaskState.SHUTDOWN, desired_state=SHUTDOWN), RUNNING),
        (terminated("a", TaskState.ORPHANED, desired_state=SHUTDOWN), RUNNING),
    ):
        assert summary(plan(web(), [previous])) == [f"+1 {desired.value}"]


# ------------------------------------------------------------------- every pair of states


@pytest.mark.slow
@pytest.mark.parametrize(("desired", "state"), list(itertools.product(DesiredState, TaskState)))
def test_slot_in_any_state_converges_to_one_desired_task(
    desired: DesiredState, state: TaskState
) -> None:
    """Apply plans repeatedly, leaving enough time between them."""
    placed = N1 if order(state) >= order(TaskState.ASSIGNED) else None
    rows = {"a": task("a", state, desired, node_id=placed)}
    now_ns = NOW_NS
    for _ in range(10):
        result = plan(web(), list(rows.values()), now_ns=now_ns)
        if result.is_empty and result.recheck_at_ns is None:
            break
        for row in (*result.updated.values(), *result.created):
            assert row.id not in rows or order(row.status.state) >= order(rows[row.id].status.state)
            rows[row.id] = replace(row, id=TaskId(f"{row.id}"), created_at_ns=now_ns)
        now_ns += 100 * SECOND_NS
    else:
        raise AssertionError("the slot did not converge")
    desired_tasks = [row for row in rows.values() if row.is_wanted]
    assert len(desired_tasks) == 1
    assert desired_tasks[0].desired_state is RUNNING
    assert desired_tasks[0].status.state not in TERMINAL


# --------------------------------------------------------------------------------- batching


def test_decision_is_never_split_across_batches() -> None:
    result = plan(web(3), [terminated(f"t{slot}", slot=slot) for slot in (1, 2, 3)])
    assert [decision.size for decision in result.decisions] == [2, 2, 2]
    assert [sum(d.size for d in result.first(limit)) for limit in (1, 2, 3, 4, 5, 6, 99)] == [
        2, 2, 2, 4, 4, 6, 6,
    ]  # fmt: skip


# ----------------------------------------------------------------------------------- reaping


@pytest.mark.slow
@pytest.mark.parametrize(("desired", "state"), list(itertools.product(DesiredState, TaskState)))
def test_only_tasks_that_cannot_be_running_are_reaped(
    desired: DesiredState, state: TaskState
) -> None:
    placed = N1 if order(state) >= order(TaskState.ASSIGNED) else None
    row = task("old", state, desired, node_id=placed, created_at_ns=1)
    newer = [terminated(f"t{n}", created_at_ns=2 + n, desired_state=SHUTDOWN) for n in range(5)]
    is_terminal = state in TERMINAL
    is_inactive = is_terminal or placed is None
    up, down = node("n1"), node("n1", state=NodeState.DOWN)
    is_history = desired is SHUTDOWN and is_terminal
    for subject, host, expected in (
        (web(), up, (desired is REMOVE and is_inactive) or is_history),
        (None, up, desired in (SHUTDOWN, REMOVE) and is_inactive),
        (None, down, desired in (SHUTDOWN, REMOVE)),
        (web(), down, desired is REMOVE or is_history),
    ):
        reaped = reapable_tasks(subject, [row, *newer], {host.id: host}, 5)
        assert (row in reaped) == expected, (subject is None, host.state)


def test_history_retains_enough_tasks_for_restart_policy() -> None:
    tasks = [terminated(f"t{n}", created_at_ns=n, desired_state=SHUTDOWN) for n in range(12)]
    for policy, limit, retained in (
        (RestartPolicy(), 5, 5),
        (RestartPolicy(max_attempts=8), 5, 9),
        (RestartPolicy(max_attempts=1), 5, 5),
        (RestartPolicy(), 0, 1),
    ):
        reaped = reapable_tasks(web(restart=policy), tasks, {}, limit)
        assert [row.id for row in reaped] == [f"t{n}" for n in range(12 - retained)]


def test_successor_abandoned_for_a_move_is_not_started_in_the_same_pass() -> None:
    """The successor is also due to start, but only one of the two changes may be written."""
    paused = UpdateStatus(
        state=UpdateState.PAUSED,
        revision=2,
        base_revision=1,
        policy=UpdatePolicy(order=UpdateOrder.START_FIRST),
        started_at_ns=1,
    )
    subject = web(revision=2, task_revision=2, update=paused)
    old = running("old", created_at_ns=1, healthy_at_ns=1)
    due = task("new", TaskState.READY, READY, node_id=N2, revision=2, created_at_ns=2)
    drained = node("n1", availability=Availability.DRAIN)
    assert summary(plan(subject, [old, due], drained, node("n2"))) == ["new shutdown"]


@pytest.mark.parametrize(
    ("state", "left_ns", "seen_ns", "is_third_next"),
    [
        (TaskState.RUNNING, 1, 3, False),
        # The scheduler has not yet noticed that the node is free.
        (TaskState.SHUTDOWN, 1, 3, False),
        # The scheduler has noticed by now, even if it has not written anything new.
        (TaskState.SHUTDOWN, 3, 1, True),
        (TaskState.SHUTDOWN, SECOND_NS, 2 * SECOND_NS, True),
    ],
)
def test_slot_that_lost_its_node_counts_as_updating_until_scheduler_retries(
    state: TaskState, left_ns: int, seen_ns: int, is_third_next: bool
) -> None:
    """Each node has one port. Only two slots may be down at once, so the third keeps serving."""
    status = UpdateStatus(
        state=UpdateState.UPDATING,
        revision=2,
        base_revision=1,
        policy=UpdatePolicy(parallelism=2),
        started_at_ns=NOW_NS - 2,
    )
    subject = web(3, revision=2, task_revision=2, update=status)
    new: dict[str, Any] = {"revision": 2, "created_at_ns": NOW_NS - 1}
    waiting = TaskStatus(state=TaskState.PENDING, error="no suitable node (port in use)")
    tasks = [
        terminated("old1", state, on=N1, desired_state=SHUTDOWN, updated_at_ns=NOW_NS - left_ns),
        task("new1", TaskState.ASSIGNED, READY, slot=1, node_id=N2, **new),
        terminated("old2", TaskState.SHUTDOWN, slot=2, on=N2, desired_state=SHUTDOWN),
        task("new2", desired=READY, slot=2, **new, status=waiting, updated_at_ns=NOW_NS - seen_ns),
        running("old3", 3, N3, healthy_at_ns=1),
        task("new3", TaskState.READY, READY, slot=3, node_id=N3, **new),
    ]
    nodes = {id_: node(id_) for id_ in (N1, N2, N3)}
    snapshot = Snapshot(
        subject, tasks, nodes, NOW_NS, str, lambda _: None, lambda id_, _: id_ == N3
    )
    assert ("old3" in reconcile(snapshot).updated) is is_third_next
