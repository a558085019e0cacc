"""Rules that keep a stack update from starting a service early or completing falsely."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.rows.objects import Object, Service, Task, TaskStatus
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.rows.releases import Release, SpecChange
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import ServiceChange, StackUpdate, UpdateState, UpdateStatus
from skep.domain.spec.jobs import JobStatus, Run, RunState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import Port, ServiceMode, StackSpec, UpdatePolicy
from skep.errors import CallError
from skep.manager.workloads.stacks.core import docker_stacks
from skep.manager.workloads.stacks.core.releases.dependencies import DependencyChecker
from skep.manager.workloads.stacks.core.releases.progress import apply_change, continue_stack
from tests.unit.manager.build import node, task
from tests.unit.manager.states import (
    begin,
    make_release,
    make_revision,
    make_service,
    make_spec,
    make_stack,
)

WEB, DB = make_spec("web"), make_spec("db", replicas=2)
JOB = replace(DB, mode=ServiceMode.REPLICATED_JOB)
WEB_WAITS = ServiceChange(name="web", is_waiting=True)
DB_CHANGED = ServiceChange(name="db", before=1, is_waiting=False)
UPDATE = StackUpdate(state=UpdateState.UPDATING, revision=1, services=(WEB_WAITS, DB_CHANGED))
ROLLOUT = UpdateStatus(
    state=UpdateState.COMPLETED, revision=1, base_revision=1, policy=UpdatePolicy(), started_at_ns=0
)
NO_NODE = Cause(code=ProblemCode.NO_NODE)


def db_task(slot: int, state: TaskState, node_id: str | None = "n1", **status: Any) -> Task:
    return task(
        f"t{slot}",
        slot=slot,
        service_id=ServiceId("db"),
        node_id=None if node_id is None else NodeId(node_id),
        status=TaskStatus(state=state, **status),
    )


def make_checker(
    *rows: Object, condition: Condition = Condition.HEALTHY, required: bool = True
) -> DependencyChecker:
    """Return a checker for an update in which web waits for db, before any deadline."""
    edge = Dependency(service="web", on="db", condition=condition, is_required=required)
    stack = make_stack(spec=StackSpec(name="shop", services=(WEB, DB), dependencies=(edge,)))
    return DependencyChecker(begin(stack, node(), make_revision(DB), *rows), stack, UPDATE, 1)


RUNNING = db_task(1, TaskState.RUNNING)
UNPLACED = db_task(2, TaskState.PENDING, None, cause=NO_NODE)
STARTED = db_task(1, TaskState.STARTING, start_bound_ns=1)


@pytest.mark.parametrize(
    ("tasks", "is_healthy"),
    [
        ((RUNNING, UNPLACED), True),
        ((RUNNING,), False),
        ((UNPLACED,), False),
        ((RUNNING, db_task(2, TaskState.STARTING)), False),
        ((RUNNING, db_task(2, TaskState.ASSIGNED, cause=NO_NODE)), False),
        ((RUNNING, db_task(2, TaskState.PENDING, None, cause=Cause())), False),
        ((RUNNING, replace(UNPLACED, desired_state=DesiredState.SHUTDOWN)), False),
    ],
)
def test_only_unschedulable_slots_are_ignored(tasks: tuple[Task, ...], is_healthy: bool) -> None:
    checker = make_checker(make_service(DB), *tasks)
    assert checker.is_done(DB_CHANGED) is is_healthy
    assert (checker.wait_reason(WEB_WAITS, None) == "") is is_healthy


@pytest.mark.parametrize(("revision", "is_done"), [(1, True), (2, False)])
def test_completed_rollout_counts_only_for_its_revision(revision: int, is_done: bool) -> None:
    update = replace(ROLLOUT, revision=revision)
    assert make_checker(make_service(DB, update=update), RUNNING).is_done(DB_CHANGED) is is_done


def test_completed_rollout_does_not_count_while_no_task_is_running() -> None:
    assert not make_checker(make_service(DB, update=ROLLOUT)).is_done(DB_CHANGED)


@pytest.mark.parametrize(
    ("row", "has_started"),
    [
        (RUNNING, True),
        (STARTED, True),
        (db_task(1, TaskState.STARTING), False),
        (db_task(1, TaskState.FAILED, start_bound_ns=1), False),
        (replace(STARTED, desired_state=DesiredState.SHUTDOWN), False),
    ],
)
def test_started_condition_requires_a_live_task(row: Task, has_started: bool) -> None:
    checker = make_checker(make_service(DB), row, condition=Condition.STARTED)
    assert (checker.wait_reason(WEB_WAITS, None) == "") is has_started


@pytest.mark.parametrize(
    ("state", "tasks", "has_started"),
    [
        (RunState.COMPLETE, (), True),
        (RunState.RUNNING, (replace(RUNNING, run=1),), True),
        (RunState.RUNNING, (), False),
    ],
)
def test_job_has_started_once_it_runs(
    state: RunState, tasks: tuple[Task, ...], has_started: bool
) -> None:
    job = JobStatus(runs=(Run(number=1, revision=1, desired=1, started_at_ns=0, state=state),))
    checker = make_checker(make_service(JOB, job=job), *tasks, condition=Condition.STARTED)
    assert (checker.wait_reason(WEB_WAITS, None) == "") is has_started


@pytest.mark.parametrize("required", [True, False])
@pytest.mark.parametrize("rows", [(), (make_service(DB, is_removing=True),)])
def test_removed_dependency_fails_the_update_only_if_required(
    rows: tuple[Service, ...], required: bool
) -> None:
    failure = make_checker(*rows, required=required).failure()
    assert failure == (("db", "it was removed") if required else None)


def test_waiting_change_is_not_done_even_if_the_old_version_is_healthy() -> None:
    checker = make_checker(make_service(DB), RUNNING, UNPLACED)
    assert not checker.is_done(replace(DB_CHANGED, is_waiting=True))


def test_new_service_is_not_done_until_it_has_run_for_a_moment() -> None:
    checker = make_checker(make_service(DB), replace(RUNNING, healthy_at_ns=1), UNPLACED)
    assert not checker.is_done(replace(DB_CHANGED, before=None))


def test_deferred_change_cannot_take_a_port_that_is_in_use() -> None:
    ports = (Port(target=80, published=8080),)
    tx = begin(make_service(replace(DB, ports=ports), "bank"))
    release = make_release(UPDATE, SpecChange(name="web", after=replace(WEB, ports=ports)))
    assert "8080" in apply_change(tx, make_stack(), release, WEB_WAITS, lambda: "id")
    assert tx.is_empty


def test_step_that_fails_records_the_changes_that_it_has_applied() -> None:
    update = replace(UPDATE, services=(WEB_WAITS, ServiceChange(name="db")))
    release = make_release(update, *(SpecChange(name=s.name, after=s) for s in (WEB, DB)))
    tx = begin(make_stack("shop", WEB, DB), release, make_service(DB, "bank"))
    continue_stack(tx, "shop", lambda: "id")
    [status] = (row.status for row in tx.all(Release))
    assert status.failed == "db"
    assert tx.named(Service, "web") is not None
    assert [change.name for change in status.services if change.is_waiting] == ["db"]


def test_update_of_a_stack_that_is_being_removed_does_not_advance() -> None:
    release = make_release(UPDATE, SpecChange(name="web", after=WEB))
    tx = begin(make_stack("shop", WEB, DB, is_removing=True), release)
    continue_stack(tx, "shop", lambda: "id")
    assert tx.count(Service) == tx.count(Release) == 0


@pytest.mark.parametrize(
    ("services", "update", "is_complete"),
    [
        ((make_service(replace(DB, replicas=0), ports=()),), None, True),
        (
            (make_service(replace(DB, replicas=0), ports=()),),
            replace(UPDATE, state=UpdateState.COMPLETED),
            False,
        ),
        ((make_service(DB),), None, False),
        ((), None, False),
    ],
    ids=["converged", "not deployed with Docker", "starting", "empty"],
)
def test_docker_revision_is_complete_only_if_its_services_converged(
    services: tuple[Service, ...], update: StackUpdate | None, is_complete: bool
) -> None:
    stack = make_stack("shop", DB, update=update)
    result = docker_stacks.with_completion(begin(stack, make_revision(DB), *services), stack)
    assert (result.complete_revision == stack.revision) is is_complete


def test_docker_cannot_write_to_a_stack_that_is_being_removed() -> None:
    tx = begin(make_stack("shop", DB, is_removing=True), make_service(DB))
    with pytest.raises(CallError, match="still being removed"):
        docker_stacks.write_spec(tx, "shop", WEB, lambda: "id")
    docker_stacks.forget_service(tx, "shop", make_service(DB), lambda: "id")
    assert tx.is_empty


def test_docker_does_not_discard_an_active_update() -> None:
    tx = begin(make_stack("shop", DB), make_release(UPDATE))
    docker_stacks.write_spec(tx, "shop", WEB, lambda: "id")
    assert tx.is_empty


@pytest.mark.parametrize(
    ("is_retained", "state", "is_done"),
    [
        (False, UpdateState.PAUSED, False),
        (True, UpdateState.PAUSED, True),
        (True, UpdateState.UPDATING, False),
    ],
)
def test_failure_ends_the_wait_only_for_a_service_that_may_fail(
    is_retained: bool, state: UpdateState, is_done: bool
) -> None:
    checker = make_checker(make_service(DB, update=replace(ROLLOUT, state=state, reason="crashed")))
    assert checker.is_done(replace(DB_CHANGED, is_retained=is_retained)) is is_done
