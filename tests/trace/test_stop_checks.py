"""Traces of safe-to-stop checks. The tests report the results in place of the workers."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import OverrideScope
from skep.domain.options.option import with_value
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.stop_checks import StopCheckResult
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    DisruptionBudget,
    FailureAction,
    HealthCheck,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.tasktext import quote, reveal
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.members import (
    ALL_AT_ONCE,
    DISRUPTIONS,
    members,
    override,
    revisions,
    run_for,
    serving,
    set_status,
    start,
    state,
)
from tests.trace.support.stage import Stage, spec

CHECK = HealthCheck(test=("CMD", "is-green"))
OTHER_CHECK = HealthCheck(test=("CMD", "is-safe"))


def checked(version: str = "1", check: HealthCheck | None = CHECK, **changes: Any) -> ServiceSpec:
    return with_check(members(version, **changes), check)


def with_check(service: ServiceSpec, check: HealthCheck | None = CHECK) -> ServiceSpec:
    return with_value(service, "task.run.safe_to_stop", check)


def requested(stage: Stage) -> list[Task]:
    return [task for task in stage.tasks("db") if task.stop_check and task.is_wanted]


def respond(stage: Stage, *tasks: Task, **result: Any) -> None:
    for task in tasks:
        assert task.stop_check is not None
        elapsed_ns = stage.clock.wall() - task.stop_check.requested_at_ns
        result = {"is_safe": True, "elapsed_ns": elapsed_ns} | result
        set_status(stage, task, stop_check=StopCheckResult(number=task.stop_check.number, **result))


def assigned_check(stage: Stage) -> tuple[HealthCheck | None, Principal]:
    assignment = Dependencies(stage.store.tables).assignment(requested(stage)[0])
    assert assignment is not None
    return assignment.spec.task.run.safe_to_stop, assignment.principal


@pytest.mark.parametrize("disruption", ["restart", "drain"])
def test_stop_waits_for_the_check(disruption: str) -> None:
    stage = start(checked())
    DISRUPTIONS[disruption](stage, serving(stage)["db.2"])
    assert run_for(stage, 3) == 3
    (task,) = requested(stage)
    respond(stage, task, is_safe=False, message=quote("yellow"))
    stage.advance(3600)
    assert run_for(stage, 2) == 3
    problem = reveal(service_view(stage.store.tables, stage.service("db")).problems[0].text)
    assert problem.startswith("waiting to stop db.2: its safe-to-stop check is failing; to stop it")
    assert problem.endswith("(check of db.2: yellow)")
    assert "yellow" not in stage.service("db").budget_wait
    respond(stage, task)
    assert run_for(stage, 2) == 2


def test_one_result_allows_one_stop() -> None:
    settings = {"update": ALL_AT_ONCE, "disruption_budget": DisruptionBudget(max_unavailable=3)}
    stage = start(checked("1", CHECK, **settings))
    stage.update(checked("2", CHECK, **settings))
    for remaining in (3, 2, 1):
        run_for(stage, 3)
        assert len(requested(stage)) == revisions(stage).count(1) == remaining
        respond(stage, *requested(stage))
        stage.settle()
        assert not requested(stage)
    run_for(stage, 3)
    assert state(stage) is UpdateState.COMPLETED


def test_new_leader_repeats_a_check_whose_result_is_old() -> None:
    stage = start(checked())
    stage.update(checked("2"))
    run_for(stage, 2)
    (task,) = requested(stage)
    respond(stage, task)
    stage.clock.advance(6.0)
    stage.lead()
    assert run_for(stage, 3) == 3
    assert requested(stage)[0].stop_check != task.stop_check
    respond(stage, *requested(stage))
    assert run_for(stage, 2) == 2


@pytest.mark.parametrize("order", UpdateOrder)
def test_check_needs_no_budget_and_force_overrides_it(order: UpdateOrder) -> None:
    policy = UpdatePolicy(monitor_ns=0, order=order)
    stage = start(with_check(spec("db", image="1", replicas=2, update=policy)))
    stage.update(with_check(spec("db", image="2", replicas=2, update=policy)))
    run_for(stage, 3)
    stage.advance(3600)
    run_for(stage, 3)
    assert [task.name for task in requested(stage)] == ["db.1"]
    assert state(stage) is UpdateState.UPDATING
    assert override(stage, OverrideScope.SERVICE, "db")
    run_for(stage, 5)
    assert (revisions(stage), state(stage)) == ([2, 2], UpdateState.COMPLETED)


def test_latest_check_applies_without_replacing_tasks() -> None:
    stage = start(members())
    before = serving(stage)
    stage.update(checked())
    run_for(stage, 2)
    assert serving(stage) == before
    stage.update(checked("2", OTHER_CHECK))
    run_for(stage, 2)
    assert assigned_check(stage)[0] == OTHER_CHECK
    stage.update(checked("2", None))
    run_for(stage, 5)
    assert revisions(stage) == [3, 3, 3]


@pytest.mark.parametrize(("version", "expected"), [("1", OTHER_CHECK), ("2", CHECK)])
def test_deployer_check_never_runs_with_the_authority_of_an_admin(
    version: str, expected: HealthCheck
) -> None:
    stage, deployer = start(checked()), Principal(user="anna")
    stage.update(checked(version, OTHER_CHECK))
    for row in tuple(stage.store.tables.revisions_of(stage.service("db").id)):
        changed = replace(row, principal=CLUSTER_PRINCIPAL if row.number == 1 else deployer)
        stage.store.commit(lambda tx, changed=changed: tx.update(changed))  # type: ignore[misc]
    stage.restart_task(serving(stage)["db.1"].id)
    run_for(stage, 2)
    assert assigned_check(stage) == (expected, CLUSTER_PRINCIPAL if version == "2" else deployer)


@pytest.mark.parametrize("is_restore", [False, True])
def test_restore_is_the_only_hold_that_skips_the_check(is_restore: bool) -> None:
    stage = start(checked())
    hold = ServiceHold(operation_id="o", reason="held", slots=(1,), is_restore=is_restore)
    stage.store.commit(lambda tx: tx.update(replace(stage.service("db"), holds=(hold,))))
    assert run_for(stage, 3) == 3 - is_restore


def test_scaling_down_and_removal_skip_the_check() -> None:
    stage = start(checked())
    stage.update(checked(replicas=1))
    assert run_for(stage, 2) == 1
    stage.remove("db")
    stage.run()
    assert not stage.tasks("db")


def test_automatic_rollback_waits_until_it_is_overridden() -> None:
    policy = UpdatePolicy(monitor_ns=60 * SECOND_NS, failure_action=FailureAction.ROLLBACK)
    stage = start(checked())
    stage.update(checked("2", update=policy))
    for _ in range(2):
        run_for(stage, 2)
        respond(stage, *requested(stage))
    run_for(stage, 2)
    stage.report(serving(stage)["db.2"], TaskState.FAILED, "exit 1")
    run_for(stage, 10)
    assert (revisions(stage), state(stage)) == ([2, 1, 1], UpdateState.ROLLBACK_STARTED)
    stage.advance(3600)
    run_for(stage, 10)
    assert (revisions(stage), state(stage)) == ([2, 1, 1], UpdateState.ROLLBACK_STARTED)
    assert override(stage, OverrideScope.SERVICE, "db")
    run_for(stage, 10)
    assert (revisions(stage), state(stage)) == ([1, 1, 1], UpdateState.ROLLBACK_COMPLETED)


def test_automatic_rollback_does_not_excuse_a_drain() -> None:
    policy = UpdatePolicy(monitor_ns=60 * SECOND_NS, failure_action=FailureAction.ROLLBACK)
    rollback = UpdatePolicy(monitor_ns=3600 * SECOND_NS)
    stage = start(checked(rollback=rollback))
    stage.update(checked("2", update=policy, rollback=rollback))
    run_for(stage, 2)
    respond(stage, *requested(stage))
    run_for(stage, 2)
    stage.report(serving(stage)["db.1"], TaskState.FAILED, "exit 1")
    run_for(stage, 10)
    stage.set_availability(serving(stage)["db.3"].node_id or "", Availability.DRAIN)
    run_for(stage, 3)
    stage.advance(200)
    assert (run_for(stage, 3), state(stage)) == (3, UpdateState.ROLLBACK_STARTED)
    assert [task.name for task in requested(stage)] == ["db.3"]
