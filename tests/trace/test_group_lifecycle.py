"""Traces of services that share namespaces: following, moves, node loss and scaling."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.crashes import CrashFinder
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Cluster, Service, Task
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Placement, Resources, ServiceMode
from skep.manager.api.control.core.lifecycle import start_stack, stop_stack
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import assert_events, lose_at_once, stage, start_on_four_nodes
from tests.trace.support.groups import (
    GIB,
    NEVER,
    app,
    assert_paired,
    live,
    update,
    versions,
    vpn,
    watch,
)
from tests.trace.support.members import set_status
from tests.trace.support.stacks import CRASHING, DATA, deploy, request, run, shop
from tests.trace.support.stage import Stage
from tests.trace.support.storage import finish, hold

__all__ = ["stage"]


def test_dependent_follows_a_crashed_owner_without_using_an_attempt(stage: Stage) -> None:
    deploy(stage, vpn(), app(restart=NEVER))
    stage.fail("vpn.1")
    stage.settle()
    assert stage.task("app.1").desired_state is DesiredState.READY
    run(stage)
    assert_paired(stage, 1)
    assert [task.attempt for task in stage.tasks("app")] == [0, 0]


def test_dependent_restarts_without_its_owner(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    stage.fail("app.1")
    run(stage)
    stage.restart_task("app.1")
    run(stage)
    assert_paired(stage, 1)
    assert (len(stage.tasks("vpn")), len(stage.tasks("app"))) == (1, 3)


def test_restarted_owner_stops_once_its_dependents_are_prepared(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    old = stage.task("vpn.1")
    stage.restart_task("vpn.1")
    run(stage, 4, stalled=["app"])
    assert stage.tasks("vpn")[0].is_wanted
    run(stage)
    assert_paired(stage, 1)
    assert live(stage, "vpn")[0].id != old.id


def test_dependent_follows_an_owner_that_a_user_has_removed(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    stage.remove_task("vpn.1")
    stage.settle()
    assert not stage.tasks("app")[0].is_wanted
    run(stage)
    assert_paired(stage, 1)


def test_dependent_is_not_restarted_in_an_owner_that_is_being_killed(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    set_status(
        stage, stage.task("app.1"), state=TaskState.SHUTDOWN, reason=TaskReason.OWNER_STOPPED
    )
    stage.advance(5)
    assert len(stage.tasks("app")) == 1
    run(stage)
    assert_paired(stage, 1)


def test_chain_follows_the_root(stage: Stage) -> None:
    members = vpn(replicas=2), app(replicas=2)
    deploy(stage, *members, app(1, "tool", "app", replicas=2))
    for name in ("vpn.1", "app.2"):
        stage.fail(name)
        run(stage, 10)
        for owner, dependent in ("vpn", "app"), ("app", "tool"):
            assert_paired(stage, 2, owner, dependent)
    assert len(stage.tasks("vpn")) == 3


def test_exhausted_owner_leaves_its_dependents_stopped(stage: Stage) -> None:
    deploy(stage, vpn(restart=NEVER), app())
    stage.fail("vpn.1")
    run(stage)
    assert [task.is_terminal and not task.is_wanted for task in stage.tasks("app")] == [True]
    deploy(stage, vpn(2, restart=NEVER), app())
    assert_paired(stage, 1)


def test_one_shot_dependent_runs_once_in_each_instance(stage: Stage) -> None:
    cluster = stage.store.tables.get(Cluster, "c1")
    stage.store.commit(lambda tx: tx.update(replace(cluster, task_history_limit=1)))
    deploy(stage, vpn(), app(restart=NEVER))
    stage.fail("app.1", TaskState.COMPLETE)
    run(stage, 4)
    first = stage.task("app.1")
    # The task of an abandoned instance must not displace the record of the completion.
    deploy(stage, vpn(CRASHING), app(restart=NEVER))
    assert first.id in {task.id for task in stage.tasks("app")}
    assert live(stage, "app") == []
    stage.report(live(stage, "vpn")[0], TaskState.FAILED, "exit 1")
    run(stage, 10)
    assert_paired(stage, 1)
    assert live(stage, "app")[0].owner_task_ids != first.owner_task_ids


def test_drain_starts_a_whole_instance_first(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    stage.set_availability("n1", Availability.DRAIN)
    stage.events()
    stage.run()
    assert_events(
        stage,
        """
        30.0 vpn.1b created, to be running
        30.0 vpn.1b assigned to n2
        30.0 app.1b created, to be running
        30.0 app.1b assigned to n2
        30.0 vpn.1b running
        30.0 app.1b running
        30.0 vpn.1a to stop
        30.0 app.1a to stop
        30.0 app.1a shutdown
        30.0 vpn.1a shutdown
        """,
    )


def test_move_does_not_finish_with_a_dependent_that_an_update_has_just_stopped(
    stage: Stage,
) -> None:
    """The passes of both members can share a command, whose trigger runs only after them."""
    deploy(stage, vpn(), app())
    stage.set_availability("n1", Availability.DRAIN)
    run(stage, 5, stalled=("app",))
    stage.report(stage.task("app.1"), TaskState.RUNNING)
    stage.step("instances")
    update(stage, app(2))
    stage.share_command("app", "app", "vpn")
    assert watch(stage) == 1
    assert versions(stage, "app") == [2]


def test_drain_stops_first_if_a_dependent_must_not_run_twice(stage: Stage) -> None:
    deploy(stage, vpn(), app(stop_after_disconnect_ns=60 * 10**9))
    stage.set_availability("n1", Availability.DRAIN)
    stage.settle()
    assert [task.desired_state for task in live(stage, "vpn")][1:] == [DesiredState.READY]
    run(stage)
    assert_paired(stage, 1)
    assert stage.task("app.1").node_id == "n2"


def test_group_moves_for_the_constraint_of_a_dependent(stage: Stage) -> None:
    stage.label("n1", disk="ssd")
    deploy(stage, vpn(), app(placement=Placement(constraints=("node.labels.disk==ssd",))))
    stage.label("n1")
    run(stage)
    assert [task.node_id for task in stage.tasks("app") if is_running(task)] == ["n1"]
    stage.label("n2", disk="ssd")
    run(stage)
    assert_paired(stage, 1)
    assert stage.task("app.1").node_id == "n2"


def test_group_moves_for_a_new_dependent_that_does_not_fit(stage: Stage) -> None:
    deploy(stage, vpn())
    stage.register("big", memory_bytes=64 * GIB)
    deploy(stage, vpn(), app(reservations=Resources(memory_bytes=32 * GIB)))
    assert_paired(stage, 1)
    assert stage.task("app.1").node_id == "big"


def test_lost_instance_is_replaced_as_a_whole(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    stage.mark_down("n1")
    run(stage, 4, stalled=["app"])
    assert [task.lost_at_ns is not None for task in live(stage, "app")] == [True, False]
    run(stage)
    assert_paired(stage, 1)
    assert stage.task("app.1").node_id == "n2"


def test_returning_instance_is_kept(stage: Stage) -> None:
    deploy(stage, vpn(), app(mounts=(DATA,)))
    tasks = [task.id for task in (*stage.tasks("vpn"), *stage.tasks("app"))]
    stage.mark_down("n1")
    run(stage, 4)
    stage.register("n1")
    run(stage)
    assert [task.id for task in (*live(stage, "vpn"), *live(stage, "app"))] == tasks


def test_fenced_dependent_waits_for_its_lost_predecessor(stage: Stage) -> None:
    deploy(stage, vpn(), app(stop_after_disconnect_ns=600 * 10**9))
    stage.mark_down("n1")
    run(stage)
    assert stage.task("app.1").desired_state is DesiredState.READY


def test_all_members_lose_the_same_slots(stage: Stage) -> None:
    deploy(stage, vpn(replicas=3, restart=NEVER), app(replicas=3))
    stage.fail("vpn.1")
    run(stage, 4)
    deploy(stage, vpn(replicas=2, restart=NEVER), app(replicas=2))
    assert [task.slot for task in stage.tasks("app")] == [2, 3]
    deploy(stage, vpn(replicas=4, restart=NEVER), app(replicas=4))
    assert_paired(stage, 4)


def test_global_group_runs_where_all_members_may(stage: Stage) -> None:
    ssd = Placement(constraints=("node.labels.disk==ssd",))
    stage.label("n1", disk="ssd")
    deploy(stage, vpn(mode=ServiceMode.GLOBAL), app(mode=ServiceMode.GLOBAL, placement=ssd))
    assert_paired(stage, 1)
    stage.label("n2", disk="ssd")
    run(stage, 4)
    assert_paired(stage, 2)
    stage.set_availability("n1", Availability.DRAIN)
    run(stage, 4)
    assert_paired(stage, 1)


@pytest.mark.parametrize("is_updating", [False, True])
def test_global_group_survives_the_removal_of_a_node_with_pending_tasks(
    stage: Stage, is_updating: bool
) -> None:
    mode = ServiceMode.GLOBAL
    if is_updating:
        deploy(stage, vpn(mode=mode), app(mode=mode))
    stage.deploy(shop(vpn(mode=mode), app(2, mode=mode)))
    while not any(task.pinned_node_id and not task.node_id for task in stage.tasks("app")):
        assert stage.step("orchestrator") or stage.step("stacks")
    stage.mark_down("n1")
    stage.remove_node("n1")
    assert service_view(stage.store.tables, stage.service("app")).desired == 1
    run(stage)
    assert_paired(stage, 1)


def test_stopped_group_starts_again(stage: Stage) -> None:
    deploy(stage, vpn(replicas=2), app(replicas=2))
    request(stage, stop_stack)
    run(stage, 6)
    assert live(stage, "vpn") == live(stage, "app") == []
    request(stage, start_stack)
    run(stage, 6)
    assert_paired(stage, 2)


def test_held_dependent_does_not_disturb_its_owner(stage: Stage) -> None:
    deploy(stage, vpn(), app(mounts=(DATA,)))
    hold(stage)
    run(stage, 6)
    assert versions(stage, "app") == []
    finish(stage)
    run(stage, 6)
    assert_paired(stage, 1)
    assert len(stage.tasks("vpn")) == 1


def test_service_joins_and_leaves_a_group(stage: Stage) -> None:
    deploy(stage, vpn(replicas=2), vpn(1, "app", replicas=2))
    deploy(stage, vpn(replicas=2), app(2, replicas=2))
    assert_paired(stage, 2)
    deploy(stage, vpn(replicas=2), vpn(3, "app", replicas=2))
    assert versions(stage, "app") == [3, 3]
    assert not any(task.owner_task_ids for task in live(stage, "app"))


def test_removed_group_leaves_no_rows(stage: Stage) -> None:
    stage.deploy(shop(vpn(replicas=2), app(replicas=2)))
    run(stage, 4)
    stage.remove_stack()
    run(stage, 6)
    assert list(stage.store.tables.all(Task)) == []


def test_owner_is_retained_until_its_dependents_have_exited(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    stage.remove_stack()
    stage.settle()
    stage.fail("vpn.1")
    run(stage, 4, stalled=["app"])
    assert len(stage.tasks("vpn")) == 1
    run(stage, 4)
    assert stage.tasks("vpn") == []


def test_mass_loss_paces_whole_instances_unless_a_member_is_fenced(stage: Stage) -> None:
    start_on_four_nodes(stage)
    fenced = app(1, "writer", "proxy", replicas=4, stop_after_disconnect_ns=600 * 10**9)
    deploy(stage, vpn(replicas=4), app(replicas=4), vpn(1, "proxy", replicas=4), fenced)
    lose_at_once(stage, "n1", "n2", "n3")
    stage.settle()
    assert [len(live(stage, name)) for name in ("vpn", "app", "proxy")] == [4, 4, 7]
    assert sum(task.lost_at_ns is not None for task in live(stage, "app")) == 3


def test_crash_of_a_dependent_is_not_attributed_to_it_while_its_owner_is_down(stage: Stage) -> None:
    deploy(stage, vpn(restart=NEVER), app())
    tables = stage.store.tables
    finder = CrashFinder(
        stage.stack().spec,
        changed={"app"},
        since_ns=stage.clock.wall(),
        get_service=lambda name: tables.named(Service, name),
        get_tasks=tables.tasks_of_service,
        get_node=lambda node_id: tables.get(Node, node_id),
    )
    stage.fail("app.1")
    run(stage, 10)
    assert len(finder.find_crashes(stage.service("app"))) == 1
    stage.fail("vpn.1")
    stage.settle()
    assert finder.find_crashes(stage.service("app")) == []
