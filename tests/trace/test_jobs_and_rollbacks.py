"""Traces of jobs whose spec is restored by a rollback of something else, and of failed ones that
are deployed again."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import RunState, Schedule
from skep.domain.spec.service import RestartCondition, RestartPolicy, ServiceMode, ServiceSpec
from skep.manager.resources.core.status import service_view
from skep.manager.services import revisions
from skep.manager.services.runs import retry_job
from skep.manager.store.core.transaction import Transaction
from tests.trace.support.events import stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]

ONCE = RestartPolicy(condition=RestartCondition.NONE)


def migration(version: int, **changes: Any) -> ServiceSpec:
    changes = {"mode": ServiceMode.REPLICATED_JOB, "restart": ONCE, **changes}
    return spec("web", command=("migrate", str(version)), **changes)


def end(of: Stage, state: TaskState = TaskState.COMPLETE) -> None:
    """All running tasks end."""
    for task in of.tasks():
        if task.status.state is TaskState.RUNNING:
            of.report(task, state, "" if state is TaskState.COMPLETE else "exit 1")
    of.run()


def go_back(of: Stage, to: int, *, is_automatic: bool = False) -> Service:
    """The job returns to an earlier revision as part of its stack."""

    def write(tx: Transaction) -> Service:
        service = of.service()
        row = tx.get(Revision, revision_id(service.id, to))
        assert row is not None
        return revisions.roll_back(
            tx, service, row, "its stack", automatic=is_automatic, start_run=is_automatic
        )

    back = of.store.commit(write)
    of.run()
    return back


def retry(of: Stage) -> bool:
    """Whether a deploy that changes nothing begins another run."""

    def write(tx: Transaction) -> bool:
        service = of.service()
        again = retry_job(service, tx.now_ns, tx.tasks_of_service(service.id))
        if again is not None:
            tx.update(again)
        return again is not None

    is_retried = of.store.commit(write)
    of.run()
    return is_retried


def runs(of: Stage) -> list[tuple[int, RunState]]:
    status = of.service().job
    assert status is not None
    return [(run.revision, run.state) for run in status.runs]


COMPLETE, FAILED = RunState.COMPLETE, RunState.FAILED


@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_stacks_rollback_runs_no_old_migration(stage: Stage, is_automatic: bool) -> None:
    stage.create(migration(1))
    stage.run()
    end(stage)
    stage.update(migration(2))
    stage.run()
    end(stage, TaskState.FAILED)
    back = go_back(stage, 1, is_automatic=is_automatic)
    assert back.spec == migration(1)
    assert runs(stage) == [(1, COMPLETE), (2, FAILED)]
    view = service_view(stage.store.tables, stage.service())
    assert (view.is_converged, view.completed, view.problems) == (True, 1, ())
    # Nor does the next deploy, since this migration has completed.
    assert not retry(stage)


def test_a_rollback_of_the_job_itself_runs_it(stage: Stage) -> None:
    stage.create(migration(1))
    stage.run()
    end(stage)
    stage.update(migration(2))
    stage.run()
    end(stage)
    stage.roll_back("web")
    stage.run()
    assert runs(stage) == [(1, COMPLETE), (2, COMPLETE), (1, RunState.RUNNING)]


def test_a_change_that_is_part_of_a_rollback_runs_nothing(stage: Stage) -> None:
    stage.create(migration(1))
    stage.run()
    end(stage)

    def write(tx: Transaction) -> Service:
        return revisions.change(tx, stage.service(), migration(2), start_run=False)

    assert stage.store.commit(write).spec == migration(2)
    stage.run()
    assert runs(stage) == [(1, COMPLETE)]
    assert service_view(stage.store.tables, stage.service()).is_converged
    assert not retry(stage)


def test_a_migration_that_runs_may_end_after_a_rollback_but_is_not_tried_again(
    stage: Stage,
) -> None:
    for last in (TaskState.COMPLETE, TaskState.FAILED):
        stage.create(migration(1, restart=RestartPolicy()))
        stage.run()
        end(stage)
        stage.update(migration(2, restart=RestartPolicy()))
        stage.run()
        go_back(stage, 1)
        assert runs(stage)[-1] == (2, RunState.RUNNING)
        end(stage, last)
        stage.advance(60.0)
        stage.run()
        assert runs(stage)[-1] == (2, COMPLETE if last is TaskState.COMPLETE else FAILED)
        assert not any(task.status.state is TaskState.RUNNING for task in stage.tasks())
        stage.remove("web")
        stage.run()


def test_a_rollback_without_a_run_is_remembered_as_complete(stage: Stage) -> None:
    """However many releases have failed since."""
    stage.create(migration(1))
    stage.run()
    end(stage)
    for version in range(2, 30):
        stage.update(migration(version))
        stage.run()
        end(stage, TaskState.FAILED)
        go_back(stage, 1)
    assert runs(stage)[0] == (1, COMPLETE)
    assert not retry(stage)


def test_a_node_that_joins_runs_nothing_of_a_spec_that_was_given_up(stage: Stage) -> None:
    stage.create(migration(1, mode=ServiceMode.GLOBAL_JOB))
    stage.run()
    end(stage)
    stage.update(migration(2, mode=ServiceMode.GLOBAL_JOB))
    stage.run()
    end(stage, TaskState.FAILED)
    go_back(stage, 1)
    stage.register("n3")
    stage.run()
    assert runs(stage) == [(1, COMPLETE), (2, FAILED)]


def test_the_next_deploy_tries_a_failed_job_again(stage: Stage) -> None:
    stage.create(migration(1))
    stage.run()
    assert not retry(stage)
    end(stage, TaskState.FAILED)
    assert retry(stage)
    assert not retry(stage)
    end(stage)
    assert runs(stage) == [(1, FAILED), (1, COMPLETE)]
    assert not retry(stage)


def test_a_schedule_decides_itself_when_a_failed_job_is_run_again(stage: Stage) -> None:
    stage.create(migration(1, schedule=Schedule(cron="* * * * *")))
    stage.run()
    stage.advance(40.0)
    stage.run()
    end(stage, TaskState.FAILED)
    assert runs(stage) == [(1, FAILED)]
    assert not retry(stage)
