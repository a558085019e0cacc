"""Traces of global services, which have one slot per eligible node. Tasks are named by node."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import ENCRYPTION_ATTRIBUTE, Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    FailureAction,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    PortMode,
    Resources,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.explain.state import problems, status_line
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import assert_events, stage, stage_with_nodes, status_of
from tests.trace.support.stage import Behavior, Stage, spec

__all__ = ["stage"]

ON_SSD = Placement(constraints=("node.labels.disk == ssd",))
START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST)


def global_spec(**changes: Any) -> ServiceSpec:
    return spec(mode=ServiceMode.GLOBAL, **changes)


def start_service(stage: Stage, **changes: Any) -> None:
    stage.create(global_spec(**changes))
    stage.run()
    stage.events()


def test_every_node_gets_one_task_including_new_nodes(stage: Stage) -> None:
    stage.create(global_spec())
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.n1a created, to be running
        0.0 web.n2a created, to be running
        0.0 web.n1a assigned to n1
        0.0 web.n2a assigned to n2
        0.0 web.n1a running
        0.0 web.n2a running
        """,
    )
    stage.register("n3")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.n3a created, to be running
        0.0 web.n3a assigned to n3
        0.0 web.n3a running
        """,
    )


def test_drained_node_loses_task_until_reactivated(stage: Stage) -> None:
    start_service(stage)
    stage.set_availability("n1", Availability.DRAIN)
    stage.run()
    stage.set_availability("n1", Availability.ACTIVE)
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is set to drain
        0.0 web.n1a to be removed
        0.0 web.n1a shutdown
        0.0 web.n1a forgotten
        0.0 n1 is set to active
        0.0 web.n1b created, to be running
        0.0 web.n1b assigned to n1
        0.0 web.n1b running
        """,
    )


def test_paused_node_keeps_its_task_but_gets_no_new_one(stage: Stage) -> None:
    stage.set_availability("n2", Availability.PAUSE)
    start_service(stage)
    stage.set_availability("n1", Availability.PAUSE)
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is set to pause
        """,
    )
    stage.fail("web.n1")
    stage.run()
    stage.advance(6)
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.n1a failed (exit 1)
        0.0 web.n1a to stop
        0.0 web.n1b created, to be ready
        0.0 web.n1b (no suitable node (1 node not available for new tasks))
        6.0 web.n1b to run
        """,
    )
    stage.set_availability("n1", Availability.ACTIVE)
    stage.set_availability("n2", Availability.ACTIVE)
    stage.run()
    assert_events(
        stage,
        """
        6.0 n1 is set to active
        6.0 n2 is set to active
        6.0 web.n2a created, to be running
        6.0 web.n1b assigned to n1
        6.0 web.n2a assigned to n2
        6.0 web.n1b running
        6.0 web.n2a running
        """,
    )


def test_node_labels_determine_placement(stage: Stage) -> None:
    stage.label("n1", disk="ssd")
    start_service(stage, placement=ON_SSD)
    stage.label("n1")
    stage.label("n2", disk="ssd")
    stage.run()
    stage.label("n1", disk="ssd")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is labelled {}
        0.0 n2 is labelled {'disk': 'ssd'}
        0.0 web.n1a to be removed
        0.0 web.n2a created, to be running
        0.0 web.n2a assigned to n2
        0.0 web.n1a shutdown
        0.0 web.n2a running
        0.0 web.n1a forgotten
        0.0 n1 is labelled {'disk': 'ssd'}
        0.0 web.n1b created, to be running
        0.0 web.n1b assigned to n1
        0.0 web.n1b running
        """,
    )


def test_lost_node_keeps_task_when_it_returns(stage: Stage) -> None:
    start_service(stage)
    stage.mark_down("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        """,
    )
    stage.register("n1")
    stage.run()
    assert_events(stage, "")


def test_a_rebooted_node_gets_a_new_task(stage: Stage) -> None:
    start_service(stage)
    stage.kill_node("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        """,
    )
    stage.register("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.n1a failed (its machine died)
        0.0 web.n1a to stop
        0.0 web.n1b created, to be running
        0.0 web.n1b assigned to n1
        0.0 web.n1b running
        """,
    )


def test_removing_node_removes_its_slot(stage: Stage) -> None:
    start_service(stage)
    stage.kill_node("n1")
    stage.run()
    stage.remove_node("n1")
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 n1 is removed
        0.0 web.n1a orphaned (node n1 was removed)
        0.0 web.n1a to be removed
        0.0 web.n1a forgotten
        """,
    )
    assert [task.name for task in stage.tasks()] == ["web.n2"]


# Encrypted networks

WIREGUARD = ((ENCRYPTION_ATTRIBUTE, "wireguard by the kernel"),)
ON_ENCRYPTED = (NetworkUse(network="private"),)


def with_encrypted_network(stage: Stage) -> None:
    """Create an encrypted network, and a third node that is the only one to support it."""
    stage.register("n3", attributes=WIREGUARD)
    stage.create_network(NetworkSpec(name="private", is_encrypted=True))
    stage.run()


def test_encrypted_network_limits_tasks_to_supporting_nodes(stage: Stage) -> None:
    with_encrypted_network(stage)
    stage.create(global_spec(networks=ON_ENCRYPTED))
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.n3a created, to be running
        0.0 web.n3a assigned to n3
        0.0 web.n3a running
        """,
    )
    stage.register("n1", attributes=WIREGUARD)
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.n1a created, to be running
        0.0 web.n1a assigned to n1
        0.0 web.n1a running
        """,
    )


def test_update_to_encrypted_network_removes_tasks_from_unsupported_nodes(
    stage: Stage,
) -> None:
    with_encrypted_network(stage)
    start_service(stage)
    stage.update(global_spec(networks=ON_ENCRYPTED))
    for _ in range(3):
        stage.run()
        stage.advance(5)
    stage.run()
    status = stage.service().update
    assert status is not None
    assert status.state is UpdateState.COMPLETED, status.message
    assert [task.name for task in stage.tasks() if task.is_wanted] == ["web.n3"]


def test_pending_task_is_removed_when_node_loses_encryption_support(
    stage: Stage,
) -> None:
    with_encrypted_network(stage)
    stage.create(global_spec(networks=ON_ENCRYPTED))
    stage.step("orchestrator")
    stage.register("n3")
    stage.run()
    assert stage.tasks() == []


def test_global_job_runs_only_on_nodes_that_support_its_networks(stage: Stage) -> None:
    with_encrypted_network(stage)
    stage.create(spec(mode=ServiceMode.GLOBAL_JOB, networks=ON_ENCRYPTED))
    stage.run()
    assert [task.node_id for task in stage.tasks()] == ["n3"]


def test_service_without_eligible_node_reports_reason(stage: Stage) -> None:
    with_encrypted_network(stage)
    stage.register("n3")
    stage.create(global_spec(networks=ON_ENCRYPTED))
    stage.run()
    assert stage.tasks() == []
    view = service_view(stage.store.tables, stage.service())
    assert problems(view) == ("no suitable node (encrypted networks not supported on 3 nodes)",)


def test_paused_update_reports_that_old_spec_has_no_eligible_node(stage: Stage) -> None:
    stage.create(global_spec(placement=ON_SSD))
    stage.run()
    stage.update(global_spec(image="v2", restart=RestartPolicy(condition=RestartCondition.NONE)))
    stage.run()
    stage.fail("web.n1")
    stage.fail("web.n2")
    stage.run()
    # New tasks would have the old spec.
    *_, problem = problems(service_view(stage.store.tables, stage.service()))
    assert problem == "no suitable node (scheduling constraints not satisfied on 2 nodes)"


def test_status_is_computed_while_only_node_returns_with_removed_task(stage: Stage) -> None:
    stage.label("n1", disk="ssd")
    start_service(stage, placement=ON_SSD)
    stage.mark_down("n1")
    stage.settle()
    stage.remove_task("web.n1")
    stage.register("n1")
    view = service_view(stage.store.tables, stage.service())
    assert (view.running, view.desired, view.problems) == (0, 0, ())
    stage.run()
    view = service_view(stage.store.tables, stage.service())
    assert (view.running, view.desired, view.is_converged) == (1, 1, True)


# Updates


def test_update_respects_parallelism_but_new_node_starts_immediately(stage: Stage) -> None:
    start_service(stage)
    stage.update(global_spec(image="v2", update=UpdatePolicy(delay_ns=10 * SECOND_NS)))
    stage.run()
    stage.register("n3")
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.n1b created, to be ready
        0.0 web.n1b assigned to n1
        0.0 web.n1b ready
        0.0 web.n1a to stop
        0.0 web.n2b created, to be ready
        0.0 web.n2b assigned to n2
        0.0 web.n1a shutdown
        0.0 web.n2b ready
        0.0 web.n1b to run
        0.0 web.n1b running
        0.0 web.n3a created, to be running
        0.0 web.n3a assigned to n3
        0.0 web.n3a running
        """,
    )
    stage.advance(10)
    stage.run()
    assert_events(
        stage,
        """
        10.0 web.n2a to stop
        10.0 web.n2a shutdown
        10.0 web.n2b to run
        10.0 web.n2b running
        """,
    )
    stage.advance(10)
    assert_events(
        stage,
        """
        20.0 web completed: update completed
        """,
    )


def test_update_skips_lost_node_until_it_returns(
    stage: Stage,
) -> None:
    start_service(stage)
    stage.mark_down("n1")
    stage.update(global_spec(image="v2"))
    stage.run()
    stage.advance(5)
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is down
        0.0 web updating: update in progress
        0.0 web.n1a to stop
        0.0 web.n1b created, to be running
        0.0 web.n2b created, to be ready
        0.0 web.n1b (no suitable node (1 node not available for new tasks))
        0.0 web.n2b assigned to n2
        0.0 web.n2b ready
        0.0 web.n2a to stop
        0.0 web.n2a shutdown
        0.0 web.n2b to run
        0.0 web.n2b running
        5.0 web completed: update completed
        """,
    )
    stage.register("n1")
    stage.run()
    assert_events(
        stage,
        """
        5.0 web.n1b assigned to n1
        5.0 web.n1a shutdown
        5.0 web.n1b running
        """,
    )


def test_a_node_lost_during_an_update_is_not_a_failure(stage: Stage) -> None:
    start_service(stage)
    stage.update(global_spec(image="v2", update=UpdatePolicy(monitor_ns=0)))
    stage.settle()
    stage.kill_node("n1")
    stage.run()
    stage.advance(400)
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.n1b created, to be ready
        0.0 web.n1b assigned to n1
        0.0 n1 is down
        0.0 web.n2b created, to be ready
        0.0 web.n1a to stop
        0.0 web.n2b assigned to n2
        0.0 web.n2b ready
        0.0 web.n2a to stop
        0.0 web.n2a shutdown
        0.0 web.n2b to run
        0.0 web.n2b running
        0.0 web completed: update completed
        """,
    )
    stage.register("n1")
    stage.run()
    assert_events(
        stage,
        """
        400.0 web.n1a failed (its machine died)
        400.0 web.n1b ready
        400.0 web.n1b to run
        400.0 web.n1b running
        """,
    )


def test_update_skips_paused_node_until_it_is_active(stage: Stage) -> None:
    start_service(stage)
    stage.set_availability("n1", Availability.PAUSE)
    stage.update(global_spec(image="v2"))
    stage.run()
    stage.advance(5)
    stage.run()
    assert_events(
        stage,
        """
        0.0 n1 is set to pause
        0.0 web updating: update in progress
        0.0 web.n1b created, to be ready
        0.0 web.n1b (no suitable node (1 node not available for new tasks))
        0.0 web.n2b created, to be ready
        0.0 web.n2b assigned to n2
        0.0 web.n2b ready
        0.0 web.n2a to stop
        0.0 web.n2a shutdown
        0.0 web.n2b to run
        0.0 web.n2b running
        5.0 web completed: update completed
        """,
    )
    stage.set_availability("n1", Availability.ACTIVE)
    stage.run()
    assert_events(
        stage,
        """
        5.0 n1 is set to active
        5.0 web.n1b assigned to n1
        5.0 web.n1b ready
        5.0 web.n1a to stop
        5.0 web.n1a shutdown
        5.0 web.n1b to run
        5.0 web.n1b running
        """,
    )


def test_task_with_host_port_stops_before_replacement_starts(stage: Stage) -> None:
    port = Port(target=80, published=8080, mode=PortMode.HOST)
    start_service(stage, ports=(port,))
    stage.update(global_spec(image="v2", ports=(port,), update=START_FIRST))
    stage.run()
    stage.advance(5)
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.n1b created, to be ready
        0.0 web.n1b assigned to n1
        0.0 web.n1b ready
        0.0 web.n1a to stop
        0.0 web.n2b created, to be ready
        0.0 web.n2b assigned to n2
        0.0 web.n1a shutdown
        0.0 web.n2b ready
        0.0 web.n1b to run
        0.0 web.n1b running
        5.0 web.n2a to stop
        5.0 web.n2a shutdown
        5.0 web.n2b to run
        5.0 web.n2b running
        """,
    )


def test_start_first_briefly_runs_two_tasks_on_node(stage: Stage) -> None:
    start_service(stage)
    stage.update(global_spec(image="v2", update=START_FIRST))
    stage.run()
    stage.advance(5)
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.n1b created, to be running
        0.0 web.n1b assigned to n1
        0.0 web.n1b running
        5.0 web.n2b created, to be running
        5.0 web.n2b assigned to n2
        5.0 web.n1a to stop
        5.0 web.n1a shutdown
        5.0 web.n2b running
        5.0 web.n2a to stop
        5.0 web.n2a shutdown
        """,
    )


def test_a_bad_release_is_rolled_back_on_the_first_node(stage: Stage) -> None:
    start_service(stage)
    stage.update(
        global_spec(image="v2", update=UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    )
    stage.settle()
    stage.fail("web.n1")
    stage.run()
    states = [line for line in stage.events().splitlines() if ".n2" in line or "rollback" in line]
    assert states[0].endswith("due to failure or early termination of task web.n1b: exit 1")
    # No task had been stopped yet.
    assert len(states) == 2
    assert "rollback completed" in states[1]
    assert [(task.name, task.revision) for task in stage.tasks() if task.is_wanted] == [
        ("web.n1", 1),
        ("web.n2", 1),
    ]


def test_nodes_excluded_by_new_spec_lose_task_during_rollout(stage: Stage) -> None:
    stage.label("n2", disk="ssd")
    start_service(stage)
    stage.update(global_spec(image="v2", placement=ON_SSD))
    stage.run()
    stage.advance(5)
    stage.run()
    assert_events(
        stage,
        """
        0.0 web updating: update in progress
        0.0 web.n2b created, to be ready
        0.0 web.n2b assigned to n2
        0.0 web.n2b ready
        0.0 web.n2a to stop
        0.0 web.n2a shutdown
        0.0 web.n2b to run
        0.0 web.n2b running
        5.0 web.n1a to be removed
        5.0 web completed: update completed
        5.0 web.n1a shutdown
        5.0 web.n1a forgotten
        """,
    )


def test_a_completed_task_is_not_repeated_when_its_node_returns(stage: Stage) -> None:
    start_service(stage, restart=RestartPolicy(condition=RestartCondition.ON_FAILURE))
    stage.fail("web.n1", TaskState.COMPLETE)
    stage.run()
    stage.set_availability("n1", Availability.DRAIN)
    stage.run()
    stage.set_availability("n1", Availability.ACTIVE)
    stage.run()
    assert_events(
        stage,
        """
        0.0 web.n1a complete
        0.0 web.n1a to stop
        0.0 n1 is set to drain
        0.0 n1 is set to active
        """,
    )


def test_a_global_service_converges_on_the_available_nodes(stage: Stage) -> None:
    def counts() -> tuple[int, int, bool]:
        view = service_view(stage.store.tables, stage.service())
        return view.running, view.desired, view.is_converged

    stage.register("n3")
    stage.create(global_spec())
    assert counts() == (0, 3, False)
    stage.run()
    assert counts() == (3, 3, True)
    stage.mark_down("n1")
    stage.settle()
    assert counts() == (2, 2, True)
    stage.set_availability("n2", Availability.PAUSE)
    stage.update(global_spec(image="v2"))
    stage.run()
    stage.advance(5)
    # The paused node's old task keeps running.
    assert counts() == (2, 2, True)
    [old] = [task for task in stage.tasks() if task.node_id == "n2"]
    stage.report(old, TaskState.FAILED)
    stage.run()
    assert counts() == (1, 1, True)
    stage.set_availability("n2", Availability.ACTIVE)
    assert counts() == (1, 2, False)
    stage.register("n1")
    stage.run()
    assert counts() == (3, 3, True)
    stage.set_availability("n1", Availability.DRAIN)
    assert counts() == (3, 2, False)
    stage.run()
    assert counts() == (2, 2, True)


# Nodes without capacity

GIB = 1 << 30
SMALL, LARGE = (Resources(memory_bytes=gib * GIB) for gib in (1, 4))
TWO_AT_ONCE = UpdatePolicy(parallelism=2, failure_action=FailureAction.ROLLBACK)


def stage_with_large_service(*, on: str = "n1") -> Stage:
    """Return a cluster of three 8 GiB nodes, one of which has only 2 GiB free."""
    stage = stage_with_nodes(3)
    placement = Placement(constraints=(f"node.hostname == {on}",))
    stage.create(spec("db", reservations=Resources(memory_bytes=6 * GIB), placement=placement))
    stage.run()
    return stage


def run_for(stage: Stage, seconds: float) -> None:
    for _ in range(int(seconds)):
        stage.run()
        stage.advance(1.0)


def running_revisions(stage: Stage) -> dict[str, int]:
    """Return the revision that is running on each node."""
    running = (task for task in stage.tasks() if is_running(task))
    return {str(task.node_id): task.revision for task in running}


@pytest.mark.parametrize("on", ["n1", "n2", "n3"])
@pytest.mark.parametrize("order", UpdateOrder)
@pytest.mark.parametrize("policy", [UpdatePolicy(), TWO_AT_ONCE])
def test_full_node_does_not_block_update_of_other_nodes(
    on: str, order: UpdateOrder, policy: UpdatePolicy
) -> None:
    stage = stage_with_large_service(on=on)
    stage.create(global_spec(reservations=SMALL))
    stage.run()
    stage.update(global_spec(reservations=LARGE, update=replace(policy, order=order)))
    run_for(stage, 30)
    updated = {"n1": 2, "n2": 2, "n3": 2}
    assert running_revisions(stage) == updated | {on: 1}
    assert status_of(stage).state is UpdateState.COMPLETED
    view = service_view(stage.store.tables, stage.service())
    assert (view.running, view.desired, view.is_converged) == (3, 3, True)
    problem = f"not yet applied on {on}: no suitable node (insufficient resources on 1 node)"
    assert status_line(view) == ("good", f"Converged: {problem}")
    run_for(stage, 600)
    assert status_of(stage).state is UpdateState.COMPLETED
    # The node is updated once it has capacity.
    stage.remove("db")
    run_for(stage, 30)
    assert running_revisions(stage) == updated
    assert not service_view(stage.store.tables, stage.service()).problems


def test_update_that_fits_on_no_node_fails() -> None:
    stage = stage_with_large_service()
    stage.create(global_spec(reservations=SMALL))
    stage.run()
    huge = Resources(memory_bytes=9 * GIB)
    stage.update(global_spec(reservations=huge, update=TWO_AT_ONCE))
    run_for(stage, 290)
    assert status_of(stage).state is UpdateState.UPDATING
    run_for(stage, 30)
    assert status_of(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert running_revisions(stage) == {"n1": 1, "n2": 1, "n3": 1}


def test_new_service_converges_despite_one_full_node() -> None:
    stage = stage_with_large_service()
    stage.create(global_spec(reservations=LARGE))
    stage.run()
    view = service_view(stage.store.tables, stage.service())
    assert (view.running, view.desired, view.is_converged) == (2, 2, True)
    problem = "not yet applied on n1: no suitable node (insufficient resources on 1 node)"
    assert problems(view) == (problem,)


def test_new_service_does_not_converge_if_all_nodes_are_full(stage: Stage) -> None:
    stage.create(global_spec(reservations=Resources(memory_bytes=9 * GIB)))
    stage.run()
    view = service_view(stage.store.tables, stage.service())
    assert (view.running, view.desired, view.is_converged) == (0, 2, False)


def test_host_port_conflict_on_one_node_does_not_block_others() -> None:
    stage = stage_with_nodes(3)
    port = Port(target=80, published=8080, mode=PortMode.HOST)
    placement = Placement(constraints=("node.hostname == n1",))
    stage.create(spec("db", ports=(port,), placement=placement))
    stage.create(global_spec())
    stage.run()
    stage.update(global_spec(ports=(port,)))
    run_for(stage, 30)
    assert running_revisions(stage) == {"n1": 1, "n2": 2, "n3": 2}
    assert status_of(stage).state is UpdateState.COMPLETED


def test_full_node_does_not_block_job_on_other_nodes() -> None:
    stage = stage_with_large_service()
    stage.create(spec(mode=ServiceMode.GLOBAL_JOB, reservations=LARGE))
    stage.run()
    assert running_revisions(stage) == {"n2": 1, "n3": 1}
    assert not service_view(stage.store.tables, stage.service()).is_converged
    for task in stage.tasks():
        if task.node_id is not None:
            stage.report(task, TaskState.COMPLETE)
    stage.run()
    # A client that waits for the job is told which node has not run it yet.
    view = service_view(stage.store.tables, stage.service())
    assert (view.is_converged, view.completed) == (True, 2)
    assert [problem.nodes for problem in view.problems] == [("n1",)]
    stage.remove("db")
    stage.run()
    assert running_revisions(stage) == {"n1": 1}


# Nodes that cannot start the new version


def rejecting_on(*nodes: str) -> Behavior:
    """Return a behavior in which these nodes reject later revisions, as if a device were
    missing.
    """

    def behave(task: Task, state: TaskState | None) -> TaskState | None:
        is_rejected = task.node_id in nodes and task.revision > 1 and state is TaskState.READY
        return TaskState.REJECTED if is_rejected else state

    return behave


def run_with(stage: Stage, seconds: float, behave: Behavior) -> None:
    for _ in range(int(seconds)):
        stage.settle()
        while stage.work(behave):
            stage.settle()
        stage.advance(1.0)


@pytest.mark.parametrize("node", ["n1", "n3"])
@pytest.mark.parametrize("policy", [UpdatePolicy(), TWO_AT_ONCE])
def test_node_that_rejects_update_does_not_block_other_nodes(
    stage: Stage, node: str, policy: UpdatePolicy
) -> None:
    stage.register("n3")
    start_service(stage)
    stage.update(global_spec(image="v2", update=policy))
    run_with(stage, 60, rejecting_on(node))
    assert running_revisions(stage) == {"n1": 2, "n2": 2, "n3": 2} | {node: 1}
    assert status_of(stage).state is UpdateState.COMPLETED
    view = service_view(stage.store.tables, stage.service())
    assert status_line(view) == ("good", f"Converged: not yet applied on {node}: exit 1")
    # The node retries.
    run_for(stage, 60)
    assert running_revisions(stage) == {"n1": 2, "n2": 2, "n3": 2}
    assert status_line(service_view(stage.store.tables, stage.service())) == ("good", "Converged")


def test_update_fails_when_two_nodes_reject_it(stage: Stage) -> None:
    stage.register("n3")
    start_service(stage)
    stage.update(
        global_spec(image="v2", update=UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    )
    run_with(stage, 20, rejecting_on("n1", "n2", "n3"))
    assert status_of(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert running_revisions(stage) == {"n1": 1, "n2": 1, "n3": 1}


def test_update_pauses_when_only_node_rejects_it() -> None:
    stage = Stage()
    stage.register("n1")
    start_service(stage)
    stage.update(global_spec(image="v2"))
    run_with(stage, 5, rejecting_on("n1"))
    assert status_of(stage).state is UpdateState.PAUSED
