"""Traces of jobs whose spec is restored by a stack rollback, and of redeploying failed jobs."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import RunState, Schedule
from skep.domain.spec.service import RestartCondition, RestartPolicy, ServiceMode, ServiceSpec
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import revisions
from skep.manager.orchestration.services.runs import retry_job
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]

ONCE = RestartPolicy(condition=RestartCondition.NONE)


def migration(version: int, **changes: Any) -> ServiceSpec:
    changes = {"mode": ServiceMode.REPLICATED_JOB, "restart": ONCE, **changes}
    return spec("web", command=("migrate", str(version)), **changes)


def finish(stage: Stage, state: TaskState = TaskState.COMPLETE) -> None:
    """Finish all running tasks."""
    for task in stage.tasks():
        if task.status.state is TaskState.RUNNING:
            stage.report(task, state, "" if state is TaskState.COMPLETE else "exit 1")
    stage.run()


def roll_back_with_stack(stage: Stage, to: int, *, is_automatic: bool = False) -> Service:
    """Roll the job back to an earlier revision, as a stack rollback does."""

    def write(tx: Transaction) -> Service:
        service = stage.service()
        row = tx.get(Revision, revision_id(service.id, to))
        assert row is not None
        if is_automatic:
            return revisions.roll_back(tx, service, row, "its stack", automatic=True)
        return revisions.change(tx, service, row.spec, is_rollback=True)

    restored = stage.store.commit(write)
    stage.run()
    return restored


def retry(stage: Stage) -> bool:
    """Simulate a deploy without changes, and return whether it starts another run."""

    def write(tx: Transaction) -> bool:
        service = stage.service()
        retried = retry_job(service, tx.now_ns, tx.tasks_of_service(service.id))
        if retried is not None:
            tx.update(retried)
        return retried is not None

    is_retried = stage.store.commit(write)
    stage.run()
    return is_retried


def runs(stage: Stage) -> list[tuple[int, RunState]]:
    status = stage.service().job
    assert status is not None
    return [(run.revision, run.state) for run in status.runs]


COMPLETE, FAILED = RunState.COMPLETE, RunState.FAILED


@pytest.mark.parametrize("is_automatic", [False, True])
def test_stack_rollback_does_not_rerun_old_migration(stage: Stage, is_automatic: bool) -> None:
    stage.create(migration(1))
    stage.run()
    finish(stage)
    stage.update(migration(2))
    stage.run()
    finish(stage, TaskState.FAILED)
    restored = roll_back_with_stack(stage, 1, is_automatic=is_automatic)
    assert restored.spec == migration(1)
    assert runs(stage) == [(1, COMPLETE), (2, FAILED)]
    view = service_view(stage.store.tables, stage.service())
    assert (view.is_converged, view.completed, view.problems) == (True, 1, ())
    # The next deploy does not rerun it either, because this migration has completed.
    assert not retry(stage)


def test_direct_job_rollback_starts_run(stage: Stage) -> None:
    stage.create(migration(1))
    stage.run()
    finish(stage)
    stage.update(migration(2))
    stage.run()
    finish(stage)
    stage.roll_back("web")
    stage.run()
    assert runs(stage) == [(1, COMPLETE), (2, COMPLETE), (1, RunState.RUNNING)]


def test_change_during_rollback_does_not_start_run(stage: Stage) -> None:
    stage.create(migration(1))
    stage.run()
    finish(stage)

    def write(tx: Transaction) -> Service:
        return revisions.change(tx, stage.service(), migration(2), is_rollback=True)

    assert stage.store.commit(write).spec == migration(2)
    stage.run()
    assert runs(stage) == [(1, COMPLETE)]
    assert service_view(stage.store.tables, stage.service()).is_converged
    assert not retry(stage)


def test_running_migration_may_finish_after_rollback_but_is_not_retried(
    stage: Stage,
) -> None:
    for final_state in (TaskState.COMPLETE, TaskState.FAILED):
        stage.create(migration(1, restart=RestartPolicy()))
        stage.run()
        finish(stage)
        stage.update(migration(2, restart=RestartPolicy()))
        stage.run()
        roll_back_with_stack(stage, 1)
        assert runs(stage)[-1] == (2, RunState.RUNNING)
        finish(stage, final_state)
        stage.advance(60.0)
        stage.run()
        assert runs(stage)[-1] == (2, COMPLETE if final_state is TaskState.COMPLETE else FAILED)
        assert not any(task.status.state is TaskState.RUNNING for task in stage.tasks())
        stage.remove("web")
        stage.run()


def test_rolled_back_job_remembers_its_completed_run(stage: Stage) -> None:
    """This holds no matter how many releases have failed since."""
    stage.create(migration(1))
    stage.run()
    finish(stage)
    for version in range(2, 30):
        stage.update(migration(version))
        stage.run()
        finish(stage, TaskState.FAILED)
        roll_back_with_stack(stage, 1)
    assert runs(stage)[0] == (1, COMPLETE)
    assert not retry(stage)


def test_new_node_does_not_run_abandoned_spec(stage: Stage) -> None:
    stage.create(migration(1, mode=ServiceMode.GLOBAL_JOB))
    stage.run()
    finish(stage)
    stage.update(migration(2, mode=ServiceMode.GLOBAL_JOB))
    stage.run()
    finish(stage, TaskState.FAILED)
    roll_back_with_stack(stage, 1)
    stage.register("n3")
    stage.run()
    assert runs(stage) == [(1, COMPLETE), (2, FAILED)]


def test_next_deploy_retries_failed_job(stage: Stage) -> None:
    stage.create(migration(1))
    stage.run()
    assert not retry(stage)
    finish(stage, TaskState.FAILED)
    assert retry(stage)
    assert not retry(stage)
    finish(stage)
    assert runs(stage) == [(1, FAILED), (1, COMPLETE)]
    assert not retry(stage)


def test_deploy_does_not_retry_failed_scheduled_job(stage: Stage) -> None:
    stage.create(migration(1, schedule=Schedule(cron="* * * * *")))
    stage.run()
    stage.advance(40.0)
    stage.run()
    finish(stage, TaskState.FAILED)
    assert runs(stage) == [(1, FAILED)]
    assert not retry(stage)
