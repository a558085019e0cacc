"""Traces of exclusive jobs, whose runs must never overlap: which run waits and which is
replaced.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Resources, RestartCondition, RestartPolicy, ServiceMode
from skep.domain.tasktext import reveal
from skep.errors import CallError
from skep.explain.jobs import diagnose, progress_text
from skep.explain.services import DiagnosisInput, lines
from skep.explain.state import status_line
from skep.manager.orchestration.dispatcher.core.liveness import mark_fenced_tasks
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import stage
from tests.trace.support.jobs import finish, migration, running_slots, runs, start, states
from tests.trace.support.stage import Stage

__all__ = ["stage"]

ONCE = RestartPolicy(condition=RestartCondition.NONE)
TOO_MUCH = Resources(memory_bytes=1 << 50)
# 10 s without a leader, a 10 s grace period, and the managers' margin.
FENCED_S = 25.1


def fence(stage: Stage, node: str) -> None:
    """Treat the node as silent for long enough that its exclusive tasks must have stopped."""
    stage.store.commit(lambda tx: mark_fenced_tasks(tx, NodeId(node), FENCED_S, 100))
    stage.run()


def test_updates_wait_for_active_run_and_coalesce_into_one_run(stage: Stage) -> None:
    old = start(stage, migration(1))
    for version in (2, 3, 4):
        stage.update(migration(version))
        stage.run()
        stage.advance(3600.0)
        stage.run()
        assert states(stage) == [(1, "running"), (version, "waiting")]
    assert [task.id for task in stage.tasks()] == [old.id]
    assert runs(stage)[1].message == "run 1 has not finished"
    finish(stage)
    assert states(stage) == [(1, "complete"), (4, "running")]
    assert running_slots(stage) == [(2, 0)]
    assert runs(stage)[1].message == ""
    finish(stage)
    assert states(stage) == [(1, "complete"), (4, "complete")]


def test_non_exclusive_job_is_replaced_as_in_swarm(stage: Stage) -> None:
    start(stage, migration(1, stop_after_disconnect_ns=None))
    stage.update(migration(2, stop_after_disconnect_ns=None))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]


def force(stage: Stage) -> None:
    stage.update(migration(1, force_update=1))


@pytest.mark.parametrize("ask", [force, Stage.run_job])
def test_manual_run_waits_for_active_run(stage: Stage, ask: Callable[[Stage], object]) -> None:
    start(stage, migration(1))
    ask(stage)
    stage.run_job()
    stage.run()
    assert running_slots(stage) == [(1, 0)]
    assert [state for _, state in states(stage)] == ["running", "waiting"]
    finish(stage)
    assert running_slots(stage) == [(2, 0)]


def test_reverting_to_active_spec_needs_no_new_run(stage: Stage) -> None:
    start(stage, migration(1))
    stage.update(migration(2))
    stage.run()
    stage.update(migration(1))
    stage.run()
    assert states(stage) == [(1, "running"), (2, "replaced")]
    assert runs(stage)[1].message == "run 1 has the same spec and is still in progress"
    finish(stage)
    assert states(stage) == [(1, "complete"), (2, "replaced")]
    assert service_view(stage.store.tables, stage.service()).is_converged


def test_run_waiting_for_node_is_replaced_immediately(stage: Stage) -> None:
    stage.create(migration(1, reservations=TOO_MUCH))
    stage.run()
    stage.update(migration(2))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]
    assert runs(stage)[0].message == "the job's spec changed and no task was running"


def test_run_waiting_for_retry_is_replaced_immediately(stage: Stage) -> None:
    start(stage, migration(1, restart=RestartPolicy(delay_ns=60 * SECOND_NS)))
    finish(stage, TaskState.FAILED)
    assert states(stage) == [(1, "running")]
    stage.update(migration(2))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]


def test_run_pulling_image_is_replaced_immediately(stage: Stage) -> None:
    stage.create(migration(1))
    stage.settle()
    stage.report(stage.task("web.0"), TaskState.PREPARING)
    stage.update(migration(2))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "running")]


def test_task_that_may_have_started_counts_as_running(stage: Stage) -> None:
    """The worker has been told to start the task but has not reported back yet."""
    stage.create(migration(1))
    stage.settle()
    stage.report(stage.task("web.0"), TaskState.READY)
    stage.settle()
    stage.update(migration(2))
    stage.run()
    assert running_slots(stage) == [(1, 0)]


def test_failed_task_is_not_retried_while_newer_run_waits(stage: Stage) -> None:
    """This holds even with no restart delay and with other tasks of the run still running."""
    start(stage, migration(1, replicas=2, restart=RestartPolicy(delay_ns=0)))
    stage.update(migration(2))
    stage.run()
    finish(stage, TaskState.FAILED, slot=0)
    assert running_slots(stage) == [(1, 1)]
    finish(stage)
    assert states(stage) == [(1, "failed"), (2, "running")]
    assert (runs(stage)[0].completed, runs(stage)[0].exit_code) == (1, 1)


def test_all_slots_of_run_finish_before_next_run(stage: Stage) -> None:
    start(stage, migration(1, replicas=3, max_concurrent=1))
    stage.update(migration(2))
    stage.run()
    for slot in range(3):
        assert running_slots(stage) == [(1, slot)]
        finish(stage)
    assert states(stage) == [(1, "complete"), (2, "running")]


def test_stopping_tasks_manually_lets_next_run_start(stage: Stage) -> None:
    start(stage, migration(1, replicas=2))
    stage.update(migration(2))
    stage.run()
    for task in stage.tasks():
        stage.restart_task(task.id)
        stage.run()
    assert states(stage) == [(1, "failed"), (2, "running")]
    assert reveal(runs(stage)[0].message).startswith("slot 0 failed: ")


# Lost nodes


def test_lost_task_is_replaced_after_fencing(stage: Stage) -> None:
    old = start(stage, migration(1))
    stage.mark_down(str(old.node_id))
    stage.run()
    stage.advance(3600.0)
    stage.run()
    assert running_slots(stage) == [(1, 0)]
    fence(stage, str(old.node_id))
    [new] = [task for task in stage.tasks() if task.id != old.id]
    assert new.status.state is TaskState.RUNNING
    assert states(stage) == [(1, "running")]


def test_newer_spec_waits_for_lost_task(stage: Stage) -> None:
    """The new run must not overlap the lost task, and the node's return does not stop that task."""
    old = start(stage, migration(1))
    stage.mark_down(str(old.node_id))
    stage.run()
    stage.update(migration(2, replicas=3))
    stage.run()
    # Longer than other jobs wait for lost nodes.
    stage.advance(3600.0)
    stage.run()
    assert states(stage) == [(1, "running"), (2, "waiting")]
    stage.register(str(old.node_id))
    stage.run()
    assert running_slots(stage) == [(1, 0)]
    stage.mark_down(str(old.node_id))
    stage.run()
    fence(stage, str(old.node_id))
    assert states(stage) == [(1, "replaced"), (2, "running")]
    assert [run for run, _ in running_slots(stage) if run == 2] == [2, 2, 2]


def test_newer_run_waits_for_tasks_of_replaced_run_to_stop(stage: Stage) -> None:
    """The old task was still being prepared when its node was lost."""
    stage.create(migration(1))
    stage.settle()
    old = stage.task("web.0")
    stage.mark_down(str(old.node_id))
    stage.settle()
    stage.update(migration(2))
    stage.run()
    assert states(stage) == [(1, "replaced"), (2, "waiting")]
    assert runs(stage)[1].message == "web.0 of run 1 has not stopped"
    fence(stage, str(old.node_id))
    assert states(stage) == [(1, "replaced"), (2, "running")]


def test_node_cannot_be_removed_before_fencing(stage: Stage) -> None:
    old = start(stage, migration(1))
    stage.mark_down(str(old.node_id))
    stage.run()
    with pytest.raises(CallError, match="may still be running exclusive task"):
        stage.remove_node(str(old.node_id))
    fence(stage, str(old.node_id))
    stage.remove_node(str(old.node_id))
    stage.run()
    assert len(running_slots(stage)) == 1


def test_drained_task_is_replaced_only_after_it_stops(stage: Stage) -> None:
    old = start(stage, migration(1))
    stage.set_availability(str(old.node_id), Availability.DRAIN, job_deadline_s=0.0)
    stage.settle()
    assert running_slots(stage) == [(1, 0)]
    stage.run()
    assert [task.node_id != old.node_id for task in stage.tasks() if not task.is_terminal] == [True]


def test_new_leader_preserves_run_order(stage: Stage) -> None:
    start(stage, migration(1))
    stage.update(migration(2))
    for _ in range(3):
        stage.lead()
        stage.run()
        assert states(stage) == [(1, "running"), (2, "waiting")]
    finish(stage)
    stage.lead()
    stage.run()
    assert running_slots(stage) == [(2, 0)]


# Global jobs


def test_global_job_waits_for_all_nodes(stage: Stage) -> None:
    mode = ServiceMode.GLOBAL_JOB
    start(stage, migration(1, mode=mode))
    stage.update(migration(2, mode=mode))
    stage.run()
    finish(stage, slot=0)
    assert running_slots(stage) == [(1, 1)]
    stage.mark_down("n2")
    stage.advance(700.0)
    stage.run()
    assert states(stage) == [(1, "running"), (2, "waiting")]
    fence(stage, "n2")
    assert states(stage) == [(1, "failed"), (2, "running")]


def test_global_job_times_out_waiting_for_lost_node(stage: Stage) -> None:
    start(stage, migration(1, mode=ServiceMode.GLOBAL_JOB))
    stage.mark_down("n2")
    stage.run()
    finish(stage, slot=0)
    fence(stage, "n2")
    stage.advance(570.0)
    stage.run()
    assert states(stage) == [(1, "running")]
    stage.advance(60.0)
    stage.run()
    assert states(stage) == [(1, "failed")]


# Status output


def why(stage: Stage) -> str:
    """Return the output of `skep why`."""
    view = service_view(stage.store.tables, stage.service())
    nodes = tuple(stage.store.tables.all(Node))
    diagnosis_input = DiagnosisInput(
        view=view, tasks=stage.tasks(), nodes=nodes, now_ns=stage.store.wall_ns
    )
    return "\n".join(lines(diagnose(diagnosis_input)))


def test_waiting_run_reports_blocker_and_how_to_abort_it(stage: Stage) -> None:
    old = start(stage, migration(1))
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
        f"not overlap\n         -> to abort it: skep restart -d service/{old.id[:12]}"
    )
    finish(stage)
    assert status_line(service_view(stage.store.tables, stage.service())) == ("busy", "Running")


def test_waiting_run_reports_when_lost_task_will_be_fenced(stage: Stage) -> None:
    old = start(stage, migration(1))
    stage.mark_down(str(old.node_id))
    stage.run()
    stage.update(migration(2))
    stage.run()
    assert "and stops the task 10 s after losing contact with the leader" in why(stage)
