"""Traces of updates and moves in groups that already have a failing or missing member."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.problems import Phase
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    FailureAction,
    Placement,
    Resources,
    ServiceMode,
    ServiceSpec,
    UpdatePolicy,
)
from skep.domain.tasktext import reveal
from skep.errors import CallError
from skep.manager.api.control.core.lifecycle import restart_stack, stop_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.endpoints.core.projection import _with_incomplete_instances
from skep.manager.orchestration.orchestrator.core import snapshot
from skep.manager.orchestration.orchestrator.core.reconcile import reconcile
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.services.stopped import as_stopped
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support import moves
from tests.trace.support.copies import DIVERGED, copy, report
from tests.trace.support.events import stage, status_of
from tests.trace.support.groups import (
    GIB,
    NEVER,
    STOP_FIRST,
    app,
    assert_paired,
    live,
    update,
    versions,
    vpn,
    watch,
)
from tests.trace.support.members import set_status
from tests.trace.support.stacks import (
    CRASHING,
    DATA,
    START_FIRST,
    crash,
    deploy,
    request,
    roll_back,
    run,
    shop,
    version_of,
    workers,
)
from tests.trace.support.stage import Stage
from tests.trace.support.users import as_request

__all__ = ["stage"]

Action = Callable[[Stage], object]

REPLACEMENTS: dict[str, Action] = {
    "update": lambda stage: update(stage, vpn(2)),
    "drain": lambda stage: stage.set_availability("n1", Availability.DRAIN),
    "task restart": lambda stage: stage.restart_task(live(stage, "vpn")[0].id),
}
OWNER_STOPS: dict[str, Action] = {
    **REPLACEMENTS,
    "deploy": lambda stage: stage.deploy(shop(vpn(2), app(mounts=(DATA,)))),
    "restart": lambda stage: request(stage, restart_stack, "vpn"),
    "task removal": lambda stage: stage.remove_task(live(stage, "vpn")[0].id),
}


def phase_of(stage: Stage, name: str) -> Phase:
    return service_view(stage.store.tables, stage.service(name)).phase


def watch_endpoints(stage: Stage, dependent: TaskState | None) -> list[int]:
    """Return how many slots get traffic in each second, if dependents end in a state or hang."""

    def behave(task: Task, state: TaskState | None) -> TaskState | None:
        is_starting = task.service_name == "app" and state is TaskState.RUNNING
        return dependent if is_starting else state

    counts = []
    for _ in range(25):
        stage.advance(1)
        tasks = filter(is_serving, _with_incomplete_instances(live(stage, "vpn")))
        counts.append(len({task.slot for task in tasks}))
        stage.work(behave)
    return counts


def deploy_with_failed_sidecars(stage: Stage, replicas: int, **changes: Any) -> list[Task]:
    """Return the tasks of the owner, which all run on n1."""
    stage.set_availability("n2", Availability.PAUSE)
    sidecar = with_value(app(replicas=replicas), "task.run.health", None)
    deploy(stage, vpn(replicas=replicas, **changes), sidecar)
    stage.set_availability("n2", Availability.ACTIVE)
    for task in live(stage, "app"):
        stage.report(task, TaskState.FAILED, "exit 1")
    return [task for task in live(stage, "vpn") if task.node_id == "n1"]


@pytest.mark.parametrize("dependent", [TaskState.FAILED, None], ids=["crashing", "hanging"])
@pytest.mark.parametrize("name", ["update", "drain"])
def test_owner_with_a_failing_sidecar_serves_until_its_successor_does(
    stage: Stage, name: str, dependent: TaskState | None
) -> None:
    old = deploy_with_failed_sidecars(stage, 2)
    stage.settle()
    REPLACEMENTS[name](stage)
    assert set(watch_endpoints(stage, dependent)) == {2}
    assert old
    assert not {task.id for task in old} & {task.id for task in live(stage, "vpn")}


def test_stop_first_owners_with_failing_sidecars_take_turns(stage: Stage) -> None:
    deploy_with_failed_sidecars(stage, 2, update=replace(STOP_FIRST, monitor_ns=0))
    stage.settle()
    update(stage, vpn(2))
    counts = watch_endpoints(stage, TaskState.FAILED)
    assert (min(counts), counts[-1]) == (1, 2)
    assert [version_of(stage, task) for task in live(stage, "vpn")] == [2, 2]


def test_restarted_owner_with_a_failing_sidecar_waits_for_its_successor(stage: Stage) -> None:
    (old,) = deploy_with_failed_sidecars(stage, 1)
    REPLACEMENTS["task restart"](stage)
    stage.settle()
    assert live(stage, "vpn")[0].id == old.id
    assert watch_endpoints(stage, TaskState.FAILED)[-1] == 1
    assert live(stage, "vpn")[0].id != old.id


def test_dependent_has_not_given_up_while_its_owner_is_replaced(stage: Stage) -> None:
    deploy(stage, vpn(), app(restart=NEVER))
    phases = set()
    stage.store.subscribe(lambda _: phases.add(phase_of(stage, "app")))
    stage.report(live(stage, "vpn")[0], TaskState.FAILED, "exit 1")
    stage.work(workers(stage))
    run(stage, 10)
    assert phases == {Phase.STARTING, Phase.CONVERGED}


@pytest.mark.parametrize("name", ["vpn", "app"])
def test_dependent_has_given_up_if_it_or_its_owner_is_not_restarted(
    stage: Stage, name: str
) -> None:
    deploy(stage, vpn(restart=NEVER), app(restart=NEVER))
    stage.fail(f"{name}.1")
    run(stage, 4)
    assert phase_of(stage, "app") is Phase.GAVE_UP


@pytest.mark.parametrize(
    ("action", "state"),
    [
        (FailureAction.PAUSE, UpdateState.PAUSED),
        (FailureAction.ROLLBACK, UpdateState.ROLLBACK_COMPLETED),
        (FailureAction.CONTINUE, UpdateState.COMPLETED),
    ],
)
@pytest.mark.parametrize("is_stopped", [True, False])
def test_update_of_a_dependent_fails_if_its_owner_will_not_run(
    stage: Stage, action: FailureAction, state: UpdateState, is_stopped: bool
) -> None:
    deploy(stage, vpn(restart=NEVER), app(update=UpdatePolicy(failure_action=action)))
    stage.fail("vpn.1")
    update(stage, app(2))
    if is_stopped:
        stage.store.commit(lambda tx: tx.update(as_stopped(stage.service("vpn"), tx.now_ns)))
    run(stage, 4)
    assert status_of(stage, "app").state is state
    assert "skep restart service/vpn" in reveal(status_of(stage, "app").reason)
    request(stage, restart_stack, "vpn")
    run(stage, 10)
    assert_paired(stage, 1)


def test_rollback_of_a_stopped_dependent_starts_its_owner(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    deploy(stage, vpn(), app(2))
    request(stage, stop_stack)
    run(stage, 6)
    stage.roll_back("app")
    run(stage, 10)
    assert versions(stage, "app") == [1]


@pytest.mark.parametrize("parallelism", [0, 5])
def test_dependent_yields_to_its_owner_whatever_its_parallelism(
    stage: Stage, parallelism: int
) -> None:
    policy = UpdatePolicy(parallelism=parallelism)
    deploy(stage, vpn(replicas=3), app(replicas=3, update=policy))
    stage.deploy(shop(vpn(2, replicas=3), app(2, replicas=3, update=policy)))
    assert watch(stage) == 3
    assert versions(stage, "app") == [2, 2, 2]


def diverge(stage: Stage) -> list[Task]:
    deploy(stage, vpn(), app(mounts=(DATA,)))
    report(stage, copy())
    report(stage, DIVERGED)
    return [*live(stage, "vpn"), *live(stage, "app")]


@pytest.mark.parametrize("name", OWNER_STOPS)
def test_request_that_would_stop_the_owner_of_a_diverged_dependent_is_rejected(
    stage: Stage, name: str
) -> None:
    diverge(stage)
    with pytest.raises(CallError, match=r"app\.1 must keep running"):
        as_request(stage, OWNER_STOPS[name])


@pytest.mark.parametrize("name", REPLACEMENTS)
def test_owner_waits_until_the_copy_of_its_dependent_no_longer_diverges(
    stage: Stage, name: str
) -> None:
    old = {task.id for task in diverge(stage)}
    REPLACEMENTS[name](stage)
    run(stage, 10)
    assert old <= {task.id for task in (*live(stage, "vpn"), *live(stage, "app"))}
    report(stage, copy())
    run(stage, 10)
    assert not old & {task.id for task in (*live(stage, "vpn"), *live(stage, "app"))}


def test_scale_down_retains_anonymous_volumes_only_in_the_remaining_slot(stage: Stage) -> None:
    slotted = (replace(DATA, source="data-{{.Task.Slot}}"),)
    members = vpn(replicas=2, mounts=slotted), app(replicas=2, mounts=(replace(DATA, source=""),))
    deploy(stage, *members)
    set_status(stage, stage.task("app.2"), volumes=(("/data", "a" * 64),))
    stage.set_availability("n1", Availability.DRAIN)
    run(stage, 4)
    stage.update(replace(stage.service("app").spec, replicas=1))
    run(stage, 4)
    stage.set_availability("n1", Availability.ACTIVE)
    run(stage, 4)
    assert_paired(stage, 1)


def test_scale_down_during_a_move_leaves_scratch_volumes_behind(stage: Stage) -> None:
    slotted = (replace(DATA, source="data-{{.Task.Slot}}"),)
    members = vpn(replicas=2, mounts=slotted), app(replicas=2, mounts=(replace(DATA, source=""),))
    deploy(stage, *members)
    set_status(stage, stage.task("app.1"), volumes=(("/data", "a" * 64),))
    moves.start(stage, "data-1")
    moves.run_until(stage, OperationPhase.SYNCING)
    stage.update(replace(stage.service("app").spec, replicas=1))
    moves.run_until(stage, OperationPhase.STARTING)
    stage.settle()
    set_status(stage, stage.task("app.1"), volumes=(("/data", "b" * 64),))
    assert moves.nodes(stage, "app") == {"n2"}
    assert stage.task("app.1").volumes == (("/data", "b" * 64),)


@pytest.mark.parametrize("is_prepared", [False, True])
def test_joining_service_retains_no_volume_away_from_its_group(
    stage: Stage, is_prepared: bool
) -> None:
    owner = vpn(mounts=(DATA,), placement=Placement(constraints=("node.hostname == n1",)))
    away, scratch = Placement(constraints=("node.hostname == n2",)), (replace(DATA, source=""),)
    stage.deploy(
        shop(owner, vpn(1, "app", replicas=1 if is_prepared else 2, mounts=scratch, placement=away))
    )
    run(stage, stalled=["app"] * is_prepared)
    set_status(stage, stage.task("app.1"), volumes=(("/data", "a" * 64),))
    stage.deploy(shop(owner, app(mounts=scratch)))
    stage.settle()
    set_status(stage, live(stage, "app")[-1], volumes=(("/data", "b" * 64),))
    run(stage)
    assert_paired(stage, 1)
    assert live(stage, "app")[0].volumes == (("/data", "b" * 64),)


CONF = replace(DATA, source="conf")
SPLIT = "their data is on different nodes .* 'skep volume move data n2'"


@pytest.mark.parametrize(
    "undo", [roll_back, lambda stage: stage.roll_back("app")], ids=["stack", "service"]
)
def test_rollback_into_a_group_that_has_moved_is_rejected(stage: Stage, undo: Action) -> None:
    deploy(stage, vpn(mounts=(CONF,)), app(mounts=(DATA,)))
    deploy(stage, vpn(mounts=(CONF,)), vpn(1, "app", mounts=(DATA,)))
    moves.start(stage, "conf")
    moves.run_until(stage)
    with pytest.raises(CallError, match=SPLIT):
        undo(stage)
    moves.start(stage, "data")
    moves.run_until(stage)
    undo(stage)
    run(stage)
    assert_paired(stage, 1)


@pytest.mark.parametrize("owner", ["vpn", "logs"])
@pytest.mark.parametrize("source", ["conf", ""], ids=["named", "anonymous"])
def test_new_member_starts_where_a_joining_member_has_its_data(
    stage: Stage, source: str, owner: str
) -> None:
    deploy(stage, vpn(), vpn(1, "app", mounts=(DATA,)))
    assert moves.nodes(stage, "vpn", "app") == {"n1", "n2"}
    home = moves.nodes(stage, "app")
    logs = app(1, "logs", mounts=(replace(DATA, source=source, target="/c"),))
    deploy(stage, vpn(), logs, app(owner=owner, mounts=(DATA,)))
    assert {task.node_id for task in stage.tasks("logs") if task.node_id} == home
    assert_paired(stage, 1, owner)
    assert status_of(stage, "app").state is UpdateState.COMPLETED


def test_failed_release_pauses_if_its_rollback_would_split_a_group(stage: Stage) -> None:
    member = app(mounts=(DATA,), update=UpdatePolicy(failure_action=FailureAction.ROLLBACK))
    deploy(stage, vpn(mounts=(CONF,)), member)
    apart = vpn(1, "app", mounts=(DATA,), update=replace(member.update, monitor_ns=99 * SECOND_NS))
    deploy(stage, vpn(mounts=(CONF,)), apart)
    moves.start(stage, "conf")
    moves.run_until(stage)
    stage.fail("app.1")
    run(stage)
    status = stage.stack().update
    assert status is not None
    assert status.state is UpdateState.PAUSED
    assert re.search(SPLIT, reveal(status.message))
    assert moves.nodes(stage, "vpn", "app") == {"n1", "n2"}


def test_new_slot_of_a_service_that_failed_to_leave_its_group_is_never_unbound(
    stage: Stage,
) -> None:
    options: dict[str, Any] = {
        "mode": ServiceMode.GLOBAL,
        "update": replace(STOP_FIRST, failure_action=FailureAction.PAUSE),
    }
    stage.set_availability("n2", Availability.DRAIN)
    deploy(stage, vpn(**options), app(**options))
    deploy(stage, vpn(**options), app(labels=(("team", "blue"),), **options))
    deploy(stage, vpn(**options), vpn(CRASHING, "app", **options))
    assert status_of(stage, "app").state is UpdateState.PAUSED
    stage.set_availability("n1", Availability.DRAIN)
    run(stage)
    stage.register("n3")
    stage.settle()
    (task,) = live(stage, "app")
    assert (task.revision, task.owner_task_ids) == (stage.service("app").task_revision, ())


@pytest.mark.parametrize("way", ["deploy", "rollback", "failure"])
def test_member_that_is_removed_does_not_split_its_group(stage: Stage, way: str) -> None:
    deploy(stage, vpn(), app(mounts=(DATA,)))
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK, monitor_ns=0)
    deploy(
        stage,
        vpn(),
        app(1, "logs", mounts=(replace(CONF, target="/c"),), update=policy),
        prune=True,
    )
    moves.start(stage, "conf")
    moves.run_until(stage)
    if way == "deploy":
        deploy(stage, vpn(), app(mounts=(DATA,)), prune=True)
    elif way == "rollback":
        roll_back(stage)
    else:
        crash(stage, "logs.1", times=6)
    assert_paired(stage, 1)
    assert moves.nodes(stage, "app") == {"n1"}


def test_update_that_does_not_fit_fails_although_the_owner_changes(stage: Stage) -> None:
    policy = UpdatePolicy(healthy_deadline_ns=5 * SECOND_NS)
    deploy(stage, vpn(), vpn(1, "watcher"), app(owner="watcher", update=policy))
    stage.fail("app.1")
    huge = app(2, update=policy, reservations=Resources(memory_bytes=32 * GIB))
    stage.deploy(shop(vpn(), vpn(1, "watcher"), huge))
    run(stage)
    assert status_of(stage, "app").state.is_rollback


def test_slot_stays_failed_while_its_owner_is_replaced(stage: Stage) -> None:
    policy = UpdatePolicy(failure_action=FailureAction.CONTINUE, delay_ns=60 * SECOND_NS)
    deploy(stage, vpn(replicas=3, restart=NEVER), app(replicas=3, update=policy))
    update(stage, app(2))
    run(stage, 2)
    stage.fail("app.1")
    stage.settle()
    stage.fail("vpn.1")
    stage.settle()
    assert status_of(stage, "app").failed_slots == (1,)


def test_incomplete_successor_is_dropped_if_it_must_move(stage: Stage) -> None:
    deploy(stage, vpn(), app())
    update(stage, vpn(2))
    run(stage, 2, stalled=["app"])
    old, new = live(stage, "vpn")
    placement = Placement(constraints=(f"node.hostname != {new.node_id}",))
    stage.update(with_value(stage.service("app").spec, "task.placement", placement))
    assert watch(stage, 20) == 1
    assert_paired(stage, 1)
    assert stage.task("vpn.1").node_id == old.node_id


def test_instance_moves_while_its_owners_update_is_busy_elsewhere(stage: Stage) -> None:
    slow = replace(STOP_FIRST, delay_ns=200 * SECOND_NS)
    deploy(stage, vpn(replicas=3, update=slow), app(replicas=3))
    update(stage, vpn(2))
    run(stage, 10)
    (old,) = (task for task in live(stage, "vpn") if task.slot == 3)
    assert version_of(stage, old) == 1
    stage.set_availability(old.node_id or "", Availability.DRAIN)
    run(stage, 10)
    (moved,) = (task for task in live(stage, "app") if task.slot == old.slot)
    assert is_serving(moved)
    assert moved.node_id != old.node_id


def test_rollback_waits_for_a_slot_whose_earlier_task_was_never_placed(stage: Stage) -> None:
    deploy(stage, vpn(mounts=(DATA,)), app())
    stage.set_availability("n1", Availability.DRAIN)
    run(stage)
    update(stage, vpn(2, "app"))
    run(stage, 2, stalled=["app"])
    stage.set_availability("n1", Availability.ACTIVE)
    stage.roll_back("app")
    run(stage, 4, stalled=["app"])
    assert status_of(stage, "app").state is UpdateState.ROLLBACK_STARTED
    run(stage)
    assert status_of(stage, "app").state is UpdateState.ROLLBACK_COMPLETED
    assert_paired(stage, 1)


SECOND_NODE = Placement(constraints=("node.hostname == n2",))


def test_global_service_keeps_serving_on_each_node_while_it_joins(stage: Stage) -> None:
    owner, alone = vpn(mode=ServiceMode.GLOBAL), vpn(1, "app", mode=ServiceMode.GLOBAL)
    deploy(stage, owner, with_value(alone, "task.placement", SECOND_NODE))
    deploy(stage, owner, alone)
    counts: set[int] = set()
    stage.store.subscribe(
        lambda _: counts.add(len({t.node_id for t in live(stage, "app") if t.is_available}))
    )
    deploy(stage, owner, app(2, mode=owner.mode))
    assert_paired(stage, 2)
    assert counts == {2}


def test_plan_is_not_reused_after_another_global_service_has_numbered_nodes(stage: Stage) -> None:
    stage.deploy(shop(vpn(mode=ServiceMode.GLOBAL), vpn(1, "app", mode=ServiceMode.GLOBAL)))
    tables = stage.store.tables
    earlier = read_snapshot(tables, stage.service("app"), 0)
    assert reconcile(earlier).created
    tx = Transaction(tables, 0)
    assert read_snapshot(tx, earlier.service, 0).can_reuse_plan(earlier)
    tx.create(reconcile(read_snapshot(tx, stage.service("vpn"), 0, lambda: "t")).created[0])
    assert not read_snapshot(tx, earlier.service, 0).can_reuse_plan(earlier)


def deploy_with_swapped_slots(stage: Stage, spec: ServiceSpec) -> ServiceSpec:
    """Deploy a global service next to one that numbers the nodes differently, and return that."""
    owner = vpn(mode=ServiceMode.GLOBAL)
    with pytest.MonkeyPatch.context() as patch:
        # In 0.4.0, each service chose its numbers alone.
        patch.setattr(snapshot, "_read_stack_slots", lambda *_: {})
        deploy(stage, owner, with_value(spec, "task.placement", SECOND_NODE))
        deploy(stage, owner, spec)
    assert [t.node_id for t in live(stage, "vpn") + live(stage, "app")] == ["n1", "n2", "n2", "n1"]
    return owner


@pytest.mark.parametrize("has_data", [False, True])
def test_global_service_joins_an_owner_with_other_slot_numbers(
    stage: Stage, has_data: bool
) -> None:
    def check_writers(_: object) -> None:
        tasks = [t for t in live(stage, "app") if t.desired_state is DesiredState.RUNNING]
        nodes = [task.node_id for task in tasks if task.node_id]
        assert not has_data or len(nodes) == len(set(nodes))

    options: dict[str, Any] = {"mode": ServiceMode.GLOBAL, "mounts": (DATA,) if has_data else ()}
    owner = deploy_with_swapped_slots(stage, vpn(1, "app", **options))
    stage.store.subscribe(check_writers)
    deploy(stage, owner, app(2, **options))
    assert status_of(stage, "app").state is UpdateState.COMPLETED
    assert_paired(stage, 2)
    assert [task.name for task in live(stage, "app")] == ["app.n1", "app.n2"]


@pytest.mark.parametrize("version", [1, 3])
@pytest.mark.parametrize("delay_s", [0, 999], ids=["joined", "halfway"])
def test_global_service_has_one_slot_per_node_after_leaving_a_group(
    stage: Stage, delay_s: int, version: int
) -> None:
    owner = deploy_with_swapped_slots(stage, vpn(1, "app", mode=ServiceMode.GLOBAL))
    deploy(stage, owner, app(2, mode=owner.mode, update=UpdatePolicy(delay_ns=delay_s * SECOND_NS)))
    deploy(stage, owner, vpn(version, "app", mode=owner.mode))
    for availability in (Availability.DRAIN, Availability.ACTIVE):
        stage.set_availability("n2", availability)
        run(stage)
    assert sorted(task.name for task in live(stage, "app")) == ["app.n1", "app.n2"]


def test_global_service_takes_a_writer_along_into_a_group(stage: Stage) -> None:
    def check_writers(_: object) -> None:
        tasks = [t for t in live(stage, "logs") if t.desired_state is DesiredState.RUNNING]
        assert len(tasks) == len({task.name for task in tasks})

    alone = vpn(1, "app", mode=ServiceMode.GLOBAL)
    logs = vpn(
        1, "logs", mode=alone.mode, container=ContainerSpec(pid="service:app"), mounts=(DATA,)
    )
    owner = deploy_with_swapped_slots(stage, alone)
    deploy(stage, owner, alone, logs)
    stage.store.subscribe(check_writers)
    deploy(stage, owner, app(2, mode=alone.mode), logs)
    assert_paired(stage, 2)
    assert_paired(stage, 2, "app", "logs")


@pytest.mark.parametrize("event", ["drain", "crash"])
def test_global_service_gives_up_a_slot_while_its_new_owner_has_none(
    stage: Stage, event: str
) -> None:
    owner = vpn(mode=ServiceMode.GLOBAL, placement=SECOND_NODE)
    deploy(stage, owner, vpn(1, "app", mode=owner.mode))
    stage.set_availability("n2", Availability.DRAIN)
    run(stage)
    deploy(stage, owner, app(2, mode=owner.mode))
    assert versions(stage, "app") == [1]
    if event == "drain":
        stage.set_availability("n1", Availability.DRAIN)
    else:
        stage.fail("app.n1")
    run(stage)
    assert not stage.tasks("app")
    stage.set_availability("n2", Availability.ACTIVE)
    run(stage)
    assert_paired(stage, 1)


def test_missed_slot_is_updated_once_a_slow_slot_has_started(stage: Stage) -> None:
    def hang(task: Task, state: TaskState | None) -> TaskState | None:
        return None if task.service_name == "app" and state is TaskState.RUNNING else state

    policy = replace(START_FIRST, healthy_deadline_ns=8 * SECOND_NS)
    owner, container = vpn(mode=ServiceMode.GLOBAL), ContainerSpec(pid="service:vpn")
    old, new = (app(n, mode=owner.mode, update=policy, container=container) for n in (1, 2))
    deploy(stage, owner, old)
    stage.mark_down("n2")
    deploy(stage, owner, new)
    assert status_of(stage, "app").state is UpdateState.COMPLETED
    stage.remove_task(live(stage, "vpn")[0].id)
    for _ in range(30):
        stage.advance(4)
        stage.work(hang)
    stage.register("n2")
    while stage.settle() or stage.work(hang):
        assert len(live(stage, "app")) == 2
    run(stage)
    assert versions(stage, "app") == [2, 2]


def test_instance_that_has_not_taken_over_from_a_lost_one_is_replaced_at_once(stage: Stage) -> None:
    stage.label("n1", zone="a")
    stage.label("n2", zone="a")
    deploy(stage, vpn(placement=Placement(constraints=("node.labels.zone == a",))), app())
    stage.mark_down("n1")
    run(stage, 4, stalled=("app",))
    assert [task.status.is_up for task in live(stage, "vpn")] == [True, True]
    stage.label("n2")
    stage.settle()
    assert [task.node_id for task in live(stage, "vpn")] == ["n1", None]
