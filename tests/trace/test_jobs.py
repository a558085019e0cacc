"""Traces of jobs: the tasks of each run, and when a run finishes."""

from __future__ import annotations

from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import RunState
from skep.domain.spec.service import (
    Placement,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
)
from skep.explain.state import problems
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import assert_events, stage
from tests.trace.support.jobs import runs
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]

ONCE = RestartPolicy(condition=RestartCondition.NONE)


def job(replicas: int = 1, **changes: Any) -> ServiceSpec:
    return spec("web", mode=ServiceMode.REPLICATED_JOB, replicas=replicas, **changes)


def running_tasks(stage: Stage) -> list[str]:
    """Return the names of the running tasks, in slot order."""
    return [task.name for task in stage.tasks() if task.status.state is TaskState.RUNNING]


def complete(stage: Stage, *names: str) -> None:
    for name in names:
        stage.fail(name, TaskState.COMPLETE)
    stage.run()


def last_run(stage: Stage) -> tuple[RunState, int]:
    return runs(stage)[-1].state, runs(stage)[-1].completed


def test_job_runs_until_all_slots_complete(stage: Stage) -> None:
    stage.create(job(3, max_concurrent=2))
    stage.run()
    assert running_tasks(stage) == ["web.0", "web.1"]
    stage.events()
    complete(stage, "web.0")
    complete(stage, "web.1", "web.2")
    assert_events(
        stage,
        """
        0.0 web.0a complete
        0.0 web.2a created, to be running
        0.0 web.2a assigned to n1
        0.0 web.2a running
        0.0 web.1a complete
        0.0 web.2a complete
        0.0 web run 1 complete, 3 of 3
        """,
    )
    stage.advance(3600.0)
    assert_events(stage, "")


def test_job_without_replicas_completes_immediately(stage: Stage) -> None:
    stage.create(job(0))
    stage.run()
    assert last_run(stage) == (RunState.COMPLETE, 0)


def test_permanently_failed_slot_is_not_refilled(stage: Stage) -> None:
    stage.create(job(3, max_concurrent=2, restart=ONCE))
    stage.run()
    stage.fail("web.0")
    stage.run()
    complete(stage, "web.1")
    assert running_tasks(stage) == ["web.2"]
    complete(stage, "web.2")
    assert last_run(stage) == (RunState.FAILED, 2)
    [run] = runs(stage)
    assert (run.exit_code, run.message) == (1, "slot 0 failed: exit 1")
    assert len(stage.tasks()) == 3


def test_retries_stop_at_max_attempts(stage: Stage) -> None:
    """For jobs, `any` means `on-failure`: completed tasks are not restarted."""
    stage.create(job(1, restart=RestartPolicy(max_attempts=2, delay_ns=SECOND_NS)))
    stage.run()
    for _ in range(3):
        assert running_tasks(stage) == ["web.0"]
        stage.fail("web.0")
        stage.run()
        stage.advance(30.0)
        stage.run()
    assert running_tasks(stage) == []
    assert len(stage.tasks()) == 3
    assert last_run(stage) == (RunState.FAILED, 0)


def test_rejected_task_is_retried_with_backoff(stage: Stage) -> None:
    """Tasks are prepared during their restart delay, so they can also fail during it."""

    def rejected(_: Task, state: TaskState | None) -> TaskState | None:
        return TaskState.REJECTED if state in (TaskState.READY, TaskState.RUNNING) else state

    stage.create(job())
    stage.settle()
    for _ in range(10):
        stage.advance(12.0)
        for _ in range(10):
            stage.work(rejected)
            stage.settle()
    assert stage.task("web.0").attempt in range(3, 9)


def test_new_spec_starts_new_run(stage: Stage) -> None:
    stage.create(job(2))
    stage.run()
    complete(stage, "web.0")
    stage.events()
    stage.update(job(2, command=("other",)))
    stage.run()
    assert [task.run for task in stage.tasks() if task.is_wanted and not task.is_terminal] == [2, 2]
    assert stage.service().update is None
    assert [(run.number, run.state) for run in runs(stage)] == [
        (1, RunState.REPLACED),
        (2, RunState.RUNNING),
    ]
    complete(stage, "web.0", "web.1")
    assert last_run(stage) == (RunState.COMPLETE, 2)


def test_spec_change_that_keeps_tasks_keeps_active_run(stage: Stage) -> None:
    """After scaling down, running tasks may finish and no new ones start."""
    stage.create(job(6, max_concurrent=3))
    stage.run()
    started = [task.id for task in stage.tasks()]
    stage.update(job(2, max_concurrent=3, labels=(("team", "a"),)))
    stage.run()
    assert [task.id for task in stage.tasks() if not task.is_terminal] == started
    complete(stage, "web.0", "web.1", "web.2")
    assert [(run.number, *last_run(stage)) for run in runs(stage)] == [(1, RunState.COMPLETE, 3)]
    # Once no run is active, every new spec starts a new run.
    stage.update(job(2))
    stage.run()
    assert [run.number for run in runs(stage)] == [1, 2]


def test_scaling_up_adds_slots_to_active_run(stage: Stage) -> None:
    stage.create(job(1))
    stage.run()
    stage.update(job(3))
    stage.run()
    assert running_tasks(stage) == ["web.0", "web.1", "web.2"]
    assert [run.number for run in runs(stage)] == [1]


def test_completion_on_lost_node_counts_once(stage: Stage) -> None:
    stage.create(job(2))
    stage.run()
    old = stage.task("web.0")
    stage.mark_down(str(old.node_id))
    stage.run()
    [new] = [task for task in stage.tasks() if task.slot == 0 and task.id != old.id]
    assert new.status.state is TaskState.RUNNING
    stage.report(old, TaskState.COMPLETE, is_lost=True)
    stage.register(str(old.node_id))
    stage.run()
    assert running_tasks(stage) == ["web.1"]
    complete(stage, "web.1")
    assert last_run(stage) == (RunState.COMPLETE, 2)


def test_task_continues_and_replacement_stops_when_node_returns(stage: Stage) -> None:
    stage.create(job(1))
    stage.run()
    old = stage.task("web.0")
    stage.mark_down(str(old.node_id))
    stage.run()
    stage.register(str(old.node_id))
    stage.run()
    assert [task.id for task in stage.tasks() if task.is_wanted] == [old.id]
    stage.report(old, TaskState.COMPLETE)
    stage.run()
    assert last_run(stage) == (RunState.COMPLETE, 1)


def test_task_survives_repeated_loss_of_its_node(stage: Stage) -> None:
    stage.create(job(1))
    stage.run()
    old = stage.task("web.0")
    for _ in range(3):
        stage.mark_down(str(old.node_id))
        stage.run()
        assert len(running_tasks(stage)) == 2
        stage.register(str(old.node_id))
        stage.run()
        assert [task.id for task in stage.tasks() if task.is_wanted] == [old.id]


def test_replacement_of_lost_task_respects_max_attempts(stage: Stage) -> None:
    stage.create(job(1, restart=ONCE))
    stage.run()
    stage.mark_down(str(stage.task("web.0").node_id))
    stage.run()
    stage.fail("web.0")
    stage.run()
    assert last_run(stage) == (RunState.FAILED, 0)
    assert len(stage.tasks()) == 2


def test_drain_waits_for_running_job(stage: Stage) -> None:
    stage.create(job(1, restart=ONCE))
    stage.run()
    old = stage.task("web.0")
    stage.set_availability(str(old.node_id), Availability.DRAIN)
    stage.run()
    stage.advance(3000.0)
    stage.run()
    assert [task.id for task in stage.tasks()] == [old.id]
    complete(stage, "web.0")
    assert last_run(stage) == (RunState.COMPLETE, 1)


def test_drain_moves_job_task_after_deadline(stage: Stage) -> None:
    stage.create(job(1, restart=ONCE))
    stage.run()
    old = stage.task("web.0")
    stage.set_availability(str(old.node_id), Availability.DRAIN, job_deadline_s=60.0)
    stage.advance(59.0)
    stage.run()
    assert stage.task("web.0").id == old.id
    stage.advance(1.0)
    stage.run()
    new = stage.task("web.0")
    assert (new.node_id != old.node_id, new.attempt) == (True, 0)
    assert new.status.state is TaskState.RUNNING
    complete(stage, "web.0")
    assert last_run(stage) == (RunState.COMPLETE, 1)


def test_operator_can_shorten_drain_deadline(stage: Stage) -> None:
    """Repeating a drain changes the deadline only if a new one is specified."""
    stage.create(job(1))
    stage.run()
    old = stage.task("web.0")
    stage.set_availability(str(old.node_id), Availability.DRAIN, job_deadline_s=7200.0)
    stage.set_availability(str(old.node_id), Availability.DRAIN)
    stage.advance(7000.0)
    stage.run()
    assert stage.task("web.0").id == old.id
    stage.set_availability(str(old.node_id), Availability.DRAIN, job_deadline_s=0.0)
    stage.run()
    assert stage.task("web.0").node_id != old.node_id


def test_drain_moves_unstarted_task_immediately(stage: Stage) -> None:
    stage.create(job(1))
    stage.settle()
    old = stage.task("web.0")
    stage.report(old, TaskState.PREPARING)
    stage.set_availability(str(old.node_id), Availability.DRAIN)
    stage.run()
    assert stage.task("web.0").node_id != old.node_id


def test_running_job_stays_on_node_that_no_longer_matches_constraints(stage: Stage) -> None:
    stage.label("n1", disk="ssd")
    stage.create(job(1, placement=Placement(constraints=("node.labels.disk == ssd",))))
    stage.run()
    stage.label("n1")
    stage.run()
    stage.advance(7200.0)
    complete(stage, "web.0")
    assert last_run(stage) == (RunState.COMPLETE, 1)
    assert len(stage.tasks()) == 1


def test_job_status_counts_slots(stage: Stage) -> None:
    """The running, desired, completed and failed counts and convergence match Docker's."""

    def counts() -> tuple[int, int, int, int, bool]:
        view = service_view(stage.store.tables, stage.service())
        return view.running, view.desired, view.completed, view.given_up, view.is_converged

    stage.create(job(4, max_concurrent=2, restart=ONCE))
    stage.run()
    assert counts() == (2, 2, 0, 0, False)
    complete(stage, "web.0")
    stage.fail("web.1")
    stage.run()
    assert counts() == (2, 2, 1, 1, False)
    complete(stage, "web.2", "web.3")
    assert counts() == (0, 2, 3, 1, False)
    assert problems(service_view(stage.store.tables, stage.service())) == (
        "run 1: slot 1 failed: exit 1",
    )
    stage.update(job(1))
    stage.run()
    complete(stage, "web.0")
    assert counts() == (0, 1, 1, 0, True)


# Global jobs


def global_job(**changes: Any) -> ServiceSpec:
    return spec("web", mode=ServiceMode.GLOBAL_JOB, **changes)


def complete_on(stage: Stage, *nodes: str) -> None:
    for task in stage.tasks():
        if task.node_id in nodes and not task.is_terminal:
            stage.report(task, TaskState.COMPLETE)
    stage.run()


def test_global_job_runs_once_per_node_including_new_nodes(stage: Stage) -> None:
    stage.create(global_job())
    stage.run()
    assert sorted(running_tasks(stage)) == ["web.n1", "web.n2"]
    complete_on(stage, "n1", "n2")
    assert last_run(stage) == (RunState.COMPLETE, 2)
    stage.register("n3")
    stage.run()
    assert running_tasks(stage) == ["web.n3"]
    assert last_run(stage)[0] is RunState.RUNNING
    complete_on(stage, "n3")
    assert last_run(stage) == (RunState.COMPLETE, 3)
    assert [run.number for run in runs(stage)] == [1]


def test_global_job_waits_for_first_node() -> None:
    stage = Stage()
    stage.create(global_job())
    stage.run()
    assert last_run(stage) == (RunState.RUNNING, 0)
    stage.register("n1")
    stage.run()
    complete_on(stage, "n1")
    assert last_run(stage) == (RunState.COMPLETE, 1)


def test_global_job_retries_stop_at_max_attempts(stage: Stage) -> None:
    stage.create(global_job(restart=RestartPolicy(max_attempts=1, delay_ns=0)))
    stage.run()
    complete_on(stage, "n1")
    for _ in range(2):
        stage.fail("web.n2")
        stage.run()
        stage.advance(30.0)
        stage.run()
    assert running_tasks(stage) == []
    assert last_run(stage) == (RunState.FAILED, 1)
    assert len(stage.tasks()) == 3


def test_global_job_runs_on_drained_node_until_deadline(stage: Stage) -> None:
    stage.create(global_job())
    stage.run()
    stage.set_availability("n2", Availability.DRAIN, job_deadline_s=60.0)
    stage.run()
    complete_on(stage, "n1")
    assert running_tasks(stage) == ["web.n2"]
    assert last_run(stage)[0] is RunState.RUNNING
    stage.advance(60.0)
    stage.run()
    assert last_run(stage) == (RunState.COMPLETE, 1)


def test_global_job_times_out_waiting_for_lost_node(stage: Stage) -> None:
    stage.create(global_job())
    stage.run()
    stage.mark_down("n2")
    complete_on(stage, "n1")
    stage.advance(300.0)
    assert last_run(stage)[0] is RunState.RUNNING
    stage.advance(301.0)
    assert last_run(stage) == (RunState.FAILED, 1)


def test_completion_counts_when_lost_node_returns(stage: Stage) -> None:
    stage.create(global_job())
    stage.run()
    stage.mark_down("n2")
    stage.run()
    stage.report(stage.task("web.n2"), TaskState.COMPLETE, is_lost=True)
    complete_on(stage, "n1")
    stage.register("n2")
    stage.run()
    assert last_run(stage) == (RunState.COMPLETE, 2)


def terminal_tasks(stage: Stage) -> list[Task]:
    return [task for task in stage.tasks() if task.is_terminal]


def test_removed_tasks_of_a_run_still_count(stage: Stage) -> None:
    stage.create(job(2, restart=ONCE))
    stage.run()
    complete(stage, "web.0")
    stage.remove_task(terminal_tasks(stage)[0].id)
    stage.run()
    assert running_tasks(stage) == ["web.1"]
    stage.fail("web.1")
    stage.run()
    assert last_run(stage) == (RunState.FAILED, 1)


def test_a_new_leader_continues_the_run(stage: Stage) -> None:
    stage.create(job(5, max_concurrent=1))
    for slot in range(5):
        stage.lead()
        stage.run()
        assert running_tasks(stage) == [f"web.{slot}"]
        complete(stage, f"web.{slot}")
    assert last_run(stage) == (RunState.COMPLETE, 5)
    assert len(stage.tasks()) == 5


def test_removing_job_removes_its_tasks(stage: Stage) -> None:
    stage.create(job(2))
    stage.run()
    complete(stage, "web.0")
    stage.remove("web")
    stage.run()
    assert stage.tasks() == []
    assert stage.store.tables.named(type(stage.node("n1")), "web") is None
