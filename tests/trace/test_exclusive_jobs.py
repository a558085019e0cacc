"""Traces of jobs that must never run twice at a time: whose turn it is, and what ends for whom."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import Run
from skep.domain.spec.service import (
    Resources,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
)
from skep.errors import CallError
from skep.explain.jobs import diagnose, progress_text
from skep.explain.services import DiagnosisInput, lines
from skep.explain.state import status_line
from skep.manager.dispatcher.core.liveness import mark_fenced_tasks
from skep.manager.resources.core.status import service_view
from tests.trace.support.events import stage
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]

ONCE = RestartPolicy(condition=RestartCondition.NONE)
TOO_MUCH = Resources(memory_bytes=1 << 50)
# Stop after 10 s without a leader, 10 s of grace, and the managers' margin.
CERTAIN_S = 25.1


def migration(version: int, **changes: Any) -> ServiceSpec:
    changes = {
        "mode": ServiceMode.REPLICATED_JOB,
        "stop_after_disconnect_ns": 10 * SECOND_NS,
        **changes,
    }
    return spec("web", command=("migrate", str(version)), **changes)


def runs(of: Stage) -> tuple[Run, ...]:
    status = of.service().job
    assert status is not None
    return status.runs


def states(of: Stage) -> list[tuple[int, str]]:
    """The revision and the state of each run."""
    return [(run.revision, run.status) for run in runs(of)]


def at_work(of: Stage) -> list[tuple[int, int]]:
    """The run and slot of each task that is running, as its worker knows."""
    placed = (task for task in of.tasks() if task.node_id in of.workers)
    running = (task for task in placed if of.status(task).state is TaskState.RUNNING)
    return sorted(task.run_slot for task in running)


def end(of: Stage, state: TaskState = TaskState.COMPLETE, slot: int | None = None) -> None:
    """Running tasks end, all or those of one slot."""
    for task in of.tasks():
        if task.status.state is TaskState.RUNNING and slot in (None, task.slot):
            of.report(task, state, "" if state is TaskState.COMPLETE else "exit 1")
    of.run()


def begin(of: Stage, spec: ServiceSpec) -> Task:
    of.create(spec)
    of.run()
    return of.tasks()[0]


def is_certain(of: Stage, node: str) -> None:
    """The node has been silent until its exclusive tasks have certainly ended."""
    of.store.commit(lambda tx: mark_fenced_tasks(tx, NodeId(node), CERTAIN_S, 100))
    of.run()


def test_a_newer_spec_waits_for_the_end_and_several_make_one_run(stage: Stage) -> None:
    old = begin(stage, migration(1))
    for version in (2, 3, 4):
        stage.update(migration(version))
        stage.run()
        stage.advance(3600.0)
        stage.run()
        assert states(stage) == [(1, "running"), (version, "waiting")]
    assert [task.id for task in stage.tasks()] == [old.id]
    assert runs(stage)[1].message == "run 1 has not finished"
    end(stage)
    assert states(stage) == [(1, "complete"), (4, "running")]
    assert at_work(stage) == [(2, 0)]
    assert runs(stage)[1].message == ""
    end(stage)
    assert states(stage) == [(1, "complete"), (4, "complete")]


def test_other_jobs_stay_as_swarm_has_them(stage: Stage) -> None:
    begin(stage, migration(1, stop_after_disconnect_ns=None))
    stage.update(migration(2, stop_after_disconnect_ns=None))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]


def force(of: Stage) -> None:
    of.update(migration(1, force_update=1))


@pytest.mark.parametrize("ask", [force, Stage.run_job])
def test_a_run_by_hand_waits_as_well(stage: Stage, ask: Callable[[Stage], object]) -> None:
    begin(stage, migration(1))
    ask(stage)
    stage.run_job()
    stage.run()
    assert at_work(stage) == [(1, 0)]
    assert [state for _, state in states(stage)] == ["running", "waiting"]
    end(stage)
    assert at_work(stage) == [(2, 0)]


def test_the_spec_that_is_at_work_needs_no_other_run(stage: Stage) -> None:
    begin(stage, migration(1))
    stage.update(migration(2))
    stage.run()
    stage.update(migration(1))
    stage.run()
    assert states(stage) == [(1, "running"), (2, "replaced")]
    assert runs(stage)[1].message == "run 1 has the same spec and is still in progress"
    end(stage)
    assert states(stage) == [(1, "complete"), (2, "replaced")]
    assert service_view(stage.store.tables, stage.service()).is_converged


def test_a_run_that_waits_for_a_node_gives_way_at_once(stage: Stage) -> None:
    stage.create(migration(1, reservations=TOO_MUCH))
    stage.run()
    stage.update(migration(2))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]
    assert runs(stage)[0].message == "the job's spec changed and no task was running"


def test_a_run_that_waits_for_its_next_attempt_gives_way_at_once(stage: Stage) -> None:
    begin(stage, migration(1, restart=RestartPolicy(delay_ns=60 * SECOND_NS)))
    end(stage, TaskState.FAILED)
    assert states(stage) == [(1, "running")]
    stage.update(migration(2))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]


def test_a_run_that_pulls_its_image_gives_way_at_once(stage: Stage) -> None:
    stage.create(migration(1))
    stage.settle()
    stage.report(stage.task("web.0"), TaskState.PREPARING)
    stage.update(migration(2))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]


def test_a_task_that_may_have_begun_counts_as_at_work(stage: Stage) -> None:
    """Its worker has been asked to start it, and has yet to report that."""
    stage.create(migration(1))
    stage.settle()
    stage.report(stage.task("web.0"), TaskState.READY)
    stage.settle()
    stage.update(migration(2))
    stage.run()
    assert at_work(stage) == [(1, 0)]


def test_a_failed_task_is_not_tried_again_while_a_newer_run_waits(stage: Stage) -> None:
    """Not even if there is no pause, and others of its run are at work."""
    begin(stage, migration(1, replicas=2, restart=RestartPolicy(delay_ns=0)))
    stage.update(migration(2))
    stage.run()
    end(stage, TaskState.FAILED, slot=0)
    assert at_work(stage) == [(1, 1)]
    end(stage)
    assert states(stage) == [(1, "failed"), (2, "running")]
    assert (runs(stage)[0].completed, runs(stage)[0].exit_code) == (1, 1)


def test_all_slots_of_a_run_have_their_turn_before_the_next_run(stage: Stage) -> None:
    begin(stage, migration(1, replicas=3, max_concurrent=1))
    stage.update(migration(2))
    stage.run()
    for slot in range(3):
        assert at_work(stage) == [(1, slot)]
        end(stage)
    assert states(stage) == [(1, "complete"), (2, "running")]


def test_a_run_ends_by_hand_for_the_next_one(stage: Stage) -> None:
    begin(stage, migration(1, replicas=2))
    stage.update(migration(2))
    stage.run()
    for task in stage.tasks():
        stage.restart_task(task.id)
        stage.run()
    assert states(stage) == [(1, "failed"), (2, "running")]
    assert runs(stage)[0].message.startswith("slot 0 failed: ")


# --------------------------------------------------------------------------------- lost nodes


def test_a_lost_task_is_replaced_once_it_has_certainly_ended(stage: Stage) -> None:
    old = begin(stage, migration(1))
    stage.mark_down(str(old.node_id))
    stage.run()
    stage.advance(3600.0)
    stage.run()
    assert at_work(stage) == [(1, 0)]
    is_certain(stage, str(old.node_id))
    [new] = [task for task in stage.tasks() if task.id != old.id]
    assert new.status.state is TaskState.RUNNING
    assert states(stage) == [(1, "running")]


def test_a_newer_spec_waits_for_a_lost_task(stage: Stage) -> None:
    """It may begin elsewhere, but not beside it; nor does its node's return end the task."""
    old = begin(stage, migration(1))
    stage.mark_down(str(old.node_id))
    stage.run()
    stage.update(migration(2, replicas=3))
    stage.run()
    # Longer than jobs wait otherwise for lost nodes.
    stage.advance(3600.0)
    stage.run()
    assert states(stage) == [(1, "running"), (2, "waiting")]
    stage.register(str(old.node_id))
    stage.run()
    assert at_work(stage) == [(1, 0)]
    stage.mark_down(str(old.node_id))
    stage.run()
    is_certain(stage, str(old.node_id))
    assert states(stage) == [(1, "replaced"), (2, "running")]
    assert [run for run, _ in at_work(stage) if run == 2] == [2, 2, 2]


def test_a_newer_run_waits_until_the_tasks_of_an_ended_one_have_stopped(stage: Stage) -> None:
    """One that was getting ready when its node was lost."""
    stage.create(migration(1))
    stage.settle()
    old = stage.task("web.0")
    stage.mark_down(str(old.node_id))
    stage.settle()
    stage.update(migration(2))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "waiting")]
    assert runs(stage)[1].message == "web.0 of run 1 has not stopped"
    is_certain(stage, str(old.node_id))
    assert states(stage) == [(1, "replaced"), (2, "running")]


def test_its_node_can_not_be_removed_before(stage: Stage) -> None:
    old = begin(stage, migration(1))
    stage.mark_down(str(old.node_id))
    stage.run()
    with pytest.raises(CallError, match="may still be running exclusive task"):
        stage.remove_node(str(old.node_id))
    is_certain(stage, str(old.node_id))
    stage.remove_node(str(old.node_id))
    stage.run()
    assert len(at_work(stage)) == 1


def test_a_drained_node_hands_over_when_its_task_has_stopped(stage: Stage) -> None:
    old = begin(stage, migration(1))
    stage.set_availability(str(old.node_id), Availability.DRAIN, job_deadline_s=0.0)
    stage.settle()
    assert at_work(stage) == [(1, 0)]
    stage.run()
    assert [task.node_id != old.node_id for task in stage.tasks() if not task.is_terminal] == [True]


def test_a_new_leader_keeps_the_turns(stage: Stage) -> None:
    begin(stage, migration(1))
    stage.update(migration(2))
    for _ in range(3):
        stage.lead()
        stage.run()
        assert states(stage) == [(1, "running"), (2, "waiting")]
    end(stage)
    stage.lead()
    stage.run()
    assert at_work(stage) == [(2, 0)]


# ------------------------------------------------------------------------------- on each node


def test_a_global_job_waits_for_all_nodes(stage: Stage) -> None:
    mode = ServiceMode.GLOBAL_JOB
    begin(stage, migration(1, mode=mode))
    stage.update(migration(2, mode=mode))
    stage.run()
    end(stage, slot=0)
    assert at_work(stage) == [(1, 1)]
    stage.mark_down("n2")
    stage.advance(700.0)
    stage.run()
    assert states(stage) == [(1, "running"), (2, "waiting")]
    is_certain(stage, "n2")
    assert states(stage) == [(1, "failed"), (2, "running")]


def test_a_global_job_does_not_wait_forever_for_a_lost_node(stage: Stage) -> None:
    begin(stage, migration(1, mode=ServiceMode.GLOBAL_JOB))
    stage.mark_down("n2")
    stage.run()
    end(stage, slot=0)
    is_certain(stage, "n2")
    stage.advance(570.0)
    stage.run()
    assert states(stage) == [(1, "running")]
    stage.advance(60.0)
    stage.run()
    assert states(stage) == [(1, "failed")]


# ------------------------------------------------------------------------- what users are shown


def why(of: Stage) -> str:
    """The output of `skep service why`."""
    view = service_view(of.store.tables, of.service())
    nodes = tuple(of.store.tables.all(Node))
    scene = DiagnosisInput(view=view, tasks=of.tasks(), nodes=nodes, now_ns=of.store.wall_ns)
    return "\n".join(lines(diagnose(scene)))


def test_a_waiting_run_says_for_what_and_how_to_end_that(stage: Stage) -> None:
    old = begin(stage, migration(1))
    stage.update(migration(2))
    stage.run()
    stage.advance(300.0)
    view = service_view(stage.store.tables, stage.service())
    assert status_line(view) == ("", "Waiting: run 2: run 1 has not finished")
    assert (view.running, view.is_converged) == (1, False)
    assert progress_text(view) == "web: run 2 waiting: run 1 has not finished"
    assert why(stage) == (
        "web: run 2 waiting: run 1 has not finished; runs on each spec change\n  run 1  has been "
        "running for 5 min; the next run starts when it finishes, because runs of this job must "
        f"not overlap\n         -> to abort it: skep service restart -d {old.id[:12]}"
    )
    end(stage)
    assert status_line(service_view(stage.store.tables, stage.service())) == ("busy", "Running")


def test_a_waiting_run_says_when_a_lost_task_has_certainly_ended(stage: Stage) -> None:
    old = begin(stage, migration(1))
    stage.mark_down(str(old.node_id))
    stage.run()
    stage.update(migration(2))
    stage.run()
    assert "and stops the task 10 s after losing contact with the leader" in why(stage)
