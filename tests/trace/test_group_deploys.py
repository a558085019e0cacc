"""Deploys, rollbacks and one-off runs of services that share namespaces never deadlock."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import RemoveRequest
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.messages.planning import PlannedChange
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    Placement,
    Port,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.updates import KERNEL
from skep.errors import CallError
from skep.manager.api.control.core import lifecycle
from skep.manager.api.control.core.services import remove_service, update_service
from skep.manager.api.dockerapi.core.container_objects import container_object
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.stacks.core.oneoffs import start_one_off
from tests.trace.support.group_stacks import ADMIN, app, counts, deploy, member, vpn
from tests.trace.support.stacks import CRASHING, DATA, run, shop, stack_update, version_of
from tests.trace.support.stage import Stage
from tests.trace.support.users import ANNA, FAILED_S, call, operate
from tests.unit.manager.api.control.deployers import update_request

STOP_FIRST = UpdatePolicy(order=UpdateOrder.STOP_FIRST)
HTTP = (Port(target=80, published=80),)


@pytest.fixture
def stage() -> Stage:
    """Return a cluster with two empty nodes that can attach containers to networks."""
    stage = Stage(plane=KERNEL)
    stage.register("n1")
    stage.register("n2")
    return stage


def stack(*specs: ServiceSpec, needs: str = "", **changes: Any) -> StackSpec:
    """Return a stack with the dependencies that a file implies, and with those like "app>db"."""
    modes = ((spec.name, spec.task.run.container.network_mode) for spec in specs)
    edges = [(name, mode.removeprefix("service:")) for name, mode in modes if mode]
    edges += (("shop_" + e.partition(">")[0], "shop_" + e.partition(">")[2]) for e in needs.split())
    order = tuple(Dependency(service=a, on=b, condition=Condition.HEALTHY) for a, b in edges)
    return shop(*specs, dependencies=order, **changes)


def release(stage: Stage, spec: StackSpec, state: UpdateState = UpdateState.COMPLETED) -> None:
    deploy(stage, spec, prune=True)
    for _ in range(FAILED_S // 10):
        run(stage, 10)
        if not stack_update(stage).state.is_active:
            break
    assert stack_update(stage).state is state, stack_update(stage).message


def serving(stage: Stage) -> dict[str, int]:
    """Return the version that each service runs, asserting that all services run."""
    tasks = (task for task in stage.store.tables.all(Task) if task.is_wanted and task.is_available)
    versions = {task.service_name: version_of(stage, task) for task in tasks}
    assert versions.keys() == {row.name for row in stage.store.tables.all(Service)}
    return {name.removeprefix("shop_"): version for name, version in versions.items()}


def other(name: str, version: int = 1, owner: str = "", **changes: Any) -> ServiceSpec:
    return member(f"shop_{name}", version, owner and f"shop_{owner}", **changes)


@pytest.mark.parametrize(
    "needs", ["", "app>db", "db>app", "app>db db>vpn", "app>log", "app>peer peer>vpn"]
)
def test_any_valid_order_is_deployed_and_updated(stage: Stage, needs: str) -> None:
    for v in (1, 2):
        specs = (app(v), other("log", v, "vpn"), vpn(v, ports=HTTP), other("db", v))
        release(stage, stack(*specs, other("peer", v, "db"), needs=needs))
        assert set(serving(stage).values()) == {v}


def test_group_does_not_wait_for_a_member_behind_another_dependent(stage: Stage) -> None:
    for v in (1, 2):
        specs = vpn(v), app(v), other("log", v, "vpn"), other("db", v, "log", mounts=(DATA,))
        release(stage, stack(*specs, needs="log>app"))


def test_groups_that_need_each_other_s_owners_are_deployed(stage: Stage) -> None:
    specs = vpn(), app(), other("db"), other("peer", 1, "db")
    release(stage, stack(*specs, needs="app>db peer>vpn"))


def test_new_owner_never_meets_the_old_version_of_a_changed_dependent(stage: Stage) -> None:
    release(stage, stack(vpn(), app(mounts=(DATA,)), other("db"), needs="app>db"))
    release(stage, stack(vpn(2), app(2, mounts=(DATA,)), other("db", 2), needs="app>db"))
    owners = {task.id: version_of(stage, task) for task in stage.tasks("shop_vpn")}
    started = (task for task in stage.tasks("shop_app") if task.healthy_at_ns)
    pairs = [(owners[task.owner_task_ids[0]], version_of(stage, task)) for task in started]
    assert pairs == [(1, 1), (2, 2)]


def test_dependents_come_and_go_without_restarting_their_owner(stage: Stage) -> None:
    for specs in ((), (app(),), (app(2),), ()):
        release(stage, stack(vpn(), *specs))
    assert len(stage.tasks("shop_vpn")) == 1


def test_service_moves_into_between_and_out_of_groups_with_its_port(stage: Stage) -> None:
    release(stage, stack(app(owner="", ports=HTTP)))
    release(stage, stack(vpn(ports=HTTP), app()))
    assert serving(stage) == {"vpn": 1, "app": 1}
    release(stage, stack(other("gw", ports=HTTP), app(owner="shop_gw")))
    assert serving(stage) == {"gw": 1, "app": 1}
    release(stage, stack(app(owner="", ports=HTTP)))
    assert serving(stage) == {"app": 1}


def test_owner_with_storage_is_renamed(stage: Stage) -> None:
    release(stage, stack(vpn(ports=HTTP, mounts=(DATA,)), app()))
    release(stage, stack(other("gw", ports=HTTP, mounts=(DATA,)), app(owner="shop_gw")))
    assert serving(stage) == {"gw": 1, "app": 1}


@pytest.mark.parametrize("owner", ["", "shop_gw"])
@pytest.mark.parametrize(
    "changes", [{"mounts": (DATA,)}, {"replicas": 3}, {"replicas": 3, "update": STOP_FIRST}]
)
def test_new_owner_is_fixed_while_a_service_waits_to_join_it(
    stage: Stage, owner: str, changes: dict[str, Any]
) -> None:
    count = changes.get("replicas", 1)
    gateway = other("gw", replicas=count)
    release(stage, stack(gateway, app(owner=owner, **changes)))
    deploy(stage, stack(gateway, vpn(replicas=count), app(2, **changes)))
    run(stage, 4, stalled=("shop_vpn",))
    release(stage, stack(gateway, vpn(2, replicas=count), app(2, **changes)))
    assert serving(stage) == {"gw": 1, "vpn": 2, "app": 2}


REGROUPINGS = pytest.mark.parametrize(
    ("old", "new"),
    [
        (stack(vpn(), app(owner="")), stack(vpn(2), app())),
        (stack(vpn(), app()), stack(vpn(2), app(owner=""))),
        (stack(vpn(), app()), stack(other("vpn", 1, "app"), app(owner=""))),
        (
            stack(vpn(), other("gw", 1, "vpn"), app(owner="")),
            stack(vpn(2), other("gw", 1, "vpn"), app(owner="shop_gw")),
        ),
    ],
    ids=["join", "leave", "swap", "chain"],
)


@REGROUPINGS
@pytest.mark.parametrize("is_rollback", [False, True])
def test_service_cannot_join_or_leave_while_its_owner_changes(
    stage: Stage, old: StackSpec, new: StackSpec, is_rollback: bool
) -> None:
    release(stage, old)
    with pytest.raises(CallError, match=r"group of 'shop_vpn' .* the two changes separately"):
        deploy(stage, new, rollback=is_rollback)


@REGROUPINGS
def test_fix_of_a_stuck_release_may_change_both(
    stage: Stage, old: StackSpec, new: StackSpec
) -> None:
    release(stage, old)
    deploy(stage, stack(vpn(3), *old.services[1:]))
    run(stage, 4, stalled=("shop_vpn",))
    release(stage, new)
    assert serving(stage)["vpn"] != 3


@REGROUPINGS
def test_watch_rolls_back_a_release_that_changed_both(
    stage: Stage, old: StackSpec, new: StackSpec
) -> None:
    release(stage, old)
    stage.fail("shop_vpn.1")
    stage.fail("shop_app.1")
    release(stage, stack(*new.services, other("web"), watch_ns=600 * SECOND_NS))
    for _ in range(3):
        stage.fail("shop_web.1")
        run(stage, 30)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED, stack_update(stage).message
    assert set(serving(stage).values()) == {1}


def test_release_of_another_service_does_not_make_a_join_a_fix(stage: Stage) -> None:
    release(stage, stack(vpn(), app(owner="")))
    stage.deploy(stack(vpn(), app(owner=""), other("web")))
    with pytest.raises(CallError, match="'shop_app' cannot join the group of 'shop_vpn'"):
        release(stage, stack(vpn(2), app(), other("web")))


def test_service_joins_only_after_the_update_of_its_owner(stage: Stage) -> None:
    release(stage, stack(vpn(), app(owner="")))
    call(stage, update_service, update_request(vpn(2)))
    with pytest.raises(CallError, match="'shop_app' cannot join the group of 'shop_vpn'"):
        call(stage, update_service, update_request(app()))
    run(stage)
    call(stage, update_service, update_request(app()))
    run(stage)
    assert stage.task("shop_app.1").owner_task_ids == (stage.task("shop_vpn.1").id,)


def test_stored_service_with_two_owners_runs_until_it_is_fixed(stage: Stage) -> None:
    def add_second_owner(tx: Transaction) -> None:
        root, second, task = (stage.task(f"shop_{name}.1") for name in ("vpn", "watch", "app"))
        tx.update(replace(stage.service("shop_app"), spec=app(pid="service:shop_watch")))
        tx.update(replace(second, owner_task_ids=(root.id,)))
        tx.update(replace(task, owner_task_ids=(root.id, second.id)))

    at = Placement(constraints=("node.id==n1",))
    owners = vpn(placement=at), other("watch", placement=at)
    release(stage, stack(*owners, app()))
    stage.store.commit(add_second_owner)
    run(stage)
    assert len(serving(stage)) == stage.store.tables.count(Task) == 3
    release(stage, stack(*owners, app(2)))
    assert serving(stage)["app"] == 2


@pytest.mark.parametrize(("owner", "changes"), [("", {"mounts": (DATA,)}), ("shop_gw", {})])
def test_service_keeps_running_if_its_new_owner_never_becomes_healthy(
    stage: Stage, owner: str, changes: dict[str, Any]
) -> None:
    release(stage, stack(other("gw"), app(owner=owner, **changes)))
    (before,) = stage.tasks("shop_app")
    release(stage, stack(vpn(CRASHING), app(**changes)), UpdateState.ROLLBACK_COMPLETED)
    assert [task.id for task in stage.tasks("shop_app") if task.is_wanted] == [before.id]


def test_dependent_outlasts_a_failed_rename_of_its_owner(stage: Stage) -> None:
    release(stage, stack(vpn(ports=HTTP), app()))
    (before,) = stage.tasks("shop_app")
    renamed = stack(other("gw", CRASHING, ports=HTTP), app(owner="shop_gw"))
    release(stage, renamed, UpdateState.ROLLBACK_COMPLETED)
    assert [task.id for task in stage.tasks("shop_app") if task.is_wanted] == [before.id]


def test_slot_that_a_new_owner_lacks_runs_until_it_is_replaced(stage: Stage) -> None:
    release(stage, stack(app(owner="", replicas=2), other("log", 1, "app", replicas=2)))
    stage.fail("shop_app.1")
    release(stage, stack(app(owner=""), other("log", 1, "app")))
    deploy(stage, stack(vpn(), app(), other("log", 1, "app")))
    for stalled, slots in ((("shop_vpn",), [2]), ((), [1])):
        run(stage, 20, stalled)
        assert [task.slot for task in stage.tasks("shop_app") if task.is_available] == slots
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_new_dependent_creates_its_data_next_to_the_new_version_of_its_owner(stage: Stage) -> None:
    release(stage, stack(vpn()))
    release(stage, stack(vpn(2), app(mounts=(DATA,))))
    (task,) = stage.tasks("shop_app")
    assert task.owner_task_ids == (stage.task("shop_vpn.1").id,)


def test_dependent_that_stopped_with_its_owner_does_not_pause_a_rollback(stage: Stage) -> None:
    def build(owner: int, last: int) -> StackSpec:
        common: dict[str, Any] = {"replicas": 2, "update": STOP_FIRST}
        log = other("log", last, "app", **common)
        return stack(vpn(owner, **common), app(**common), log, needs="log>vpn")

    release(stage, build(1, 1))
    release(stage, build(2, CRASHING), UpdateState.ROLLBACK_COMPLETED)


@pytest.mark.parametrize("owner", ["", "gw"])
def test_server_that_changes_owners_starts_first_and_is_drained(stage: Stage, owner: str) -> None:
    front: dict[str, Any] = {"ports": HTTP, "replicas": 2}
    old = (other("gw", **front), other("app", 1, "gw", replicas=2)) if owner else ()
    release(stage, stack(*old or (other("app", **front),)))
    deploy(stage, stack(vpn(**front), app(replicas=2)), prune=True)
    stage.settle()
    while stage.work():
        stage.settle()
        servers = [task for task in stage.tasks("shop_app") if task.is_available and task.is_wanted]
        assert {task.slot for task in servers} == {1, 2}
        backed = {id_ for task in servers for id_ in task.owner_task_ids}
        assert {task.id for task in stage.tasks("shop_gw") if task.is_available} <= backed
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_deadline_of_a_joining_service_starts_after_its_old_task_has_stopped(stage: Stage) -> None:
    policy = replace(STOP_FIRST, healthy_deadline_ns=8 * SECOND_NS)
    release(stage, stack(app(owner="", update=policy)))
    deploy(stage, stack(vpn(), app(update=policy)))
    while stage.tasks("shop_app")[0].is_wanted:
        stage.work()
        stage.settle()
    run(stage, 10, stalled=("shop_app",))
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_group_moves_although_one_dependent_depends_on_another(stage: Stage) -> None:
    for version, node in ((1, "n1"), (2, "n2")):
        at = Placement(constraints=(f"node.hostname=={node}",))
        specs = (other(name, version, "vpn", placement=at) for name in ("app", "log"))
        release(stage, stack(vpn(placement=at), *specs, needs="log>app"))
    assert {task.node_id for task in stage.store.tables.all(Task) if task.is_wanted} == {"n2"}


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(
    ("architecture", "state", "nodes"),
    [
        ("arm64", UpdateState.COMPLETED, ["n2"]),
        ("s390x", UpdateState.ROLLBACK_COMPLETED, ["n1", "n2"]),
    ],
)
def test_global_group_leaves_the_nodes_that_a_working_dependent_cannot_use(
    stage: Stage, exists: bool, architecture: str, state: UpdateState, nodes: list[str]
) -> None:
    def write(tx: Transaction) -> None:
        for node, arch in zip(tx.all(Node), ("amd64", "arm64"), strict=True):
            tx.update(replace(node, description=replace(node.description, arch=arch)))

    stage.store.commit(write)
    mode = ServiceMode.GLOBAL
    release(stage, stack(vpn(mode=mode), *((app(mode=mode),) if exists else ())))
    narrow = app(2, mode=mode, image_platforms=((architecture, ""),))
    release(stage, stack(vpn(mode=mode), narrow), state)
    assert sorted(t.node_id or "" for t in stage.tasks("shop_vpn") if t.is_wanted) == nodes
    assert all(task.is_available for task in stage.store.tables.all(Task) if task.is_wanted)


def test_docker_client_removes_an_owner_before_its_dependent(stage: Stage) -> None:
    def remove(name: str) -> None:
        call(stage, remove_service, RemoveRequest(request_id="r", ref=name, stack="shop"))
        run(stage, 2)

    release(stage, stack(vpn(), app()))
    remove("shop_vpn")
    assert not any(task.status.is_up for task in stage.tasks("shop_app"))
    (problem,) = service_view(stage.store.tables, stage.service("shop_app")).problems
    assert problem.text == "waiting for its owner shop_vpn to be deployed"
    release(stage, stack(vpn(), app()))
    assert serving(stage) == {"vpn": 1, "app": 1}
    for name in ("shop_vpn", "shop_app"):
        remove(name)
    assert not stage.store.tables.count(Service)


def test_renamed_dependent_frees_its_ports_and_is_restored_by_a_rollback(stage: Stage) -> None:
    release(stage, stack(vpn(), app()))
    deploy(stage, stack(vpn(), other("web", CRASHING, "vpn")), prune=True)
    stage.settle()
    assert not any(task.is_wanted for task in stage.tasks("shop_app"))
    run(stage, 2 * FAILED_S)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert serving(stage) == {"vpn": 1, "app": 1}


@pytest.mark.parametrize("is_rollback", [False, True])
def test_pruned_dependent_does_not_follow_its_owner_to_an_earlier_version(
    stage: Stage, is_rollback: bool
) -> None:
    release(stage, stack(vpn()))
    release(stage, stack(vpn(2), app()))
    deploy(stage, stack(vpn()), prune=True, rollback=is_rollback)
    stage.settle()
    assert not any(task.is_wanted for task in stage.tasks("shop_app"))


@pytest.mark.parametrize(("owner", "dependent"), [(CRASHING, 2), (2, CRASHING)])
def test_failed_member_rolls_back_the_group_and_its_count(
    stage: Stage, owner: int, dependent: int
) -> None:
    release(stage, stack(vpn(), app()))
    failing = stack(vpn(owner, replicas=2), app(dependent, replicas=2))
    release(stage, failing, UpdateState.ROLLBACK_COMPLETED)
    assert (serving(stage), counts(stage)) == ({"vpn": 1, "app": 1}, [1, 1])


def test_partial_rollback_leaves_a_spec_that_can_be_deployed_again(stage: Stage) -> None:
    data = (replace(DATA, source="data{{.Task.Slot}}"),)
    release(stage, stack(vpn(), app(mounts=data), other("web")))
    group = vpn(2, replicas=2), app(2, mounts=data, replicas=2)
    failing = stack(*group, other("web", CRASHING), needs="web>app")
    release(stage, failing, UpdateState.ROLLBACK_COMPLETED)
    release(stage, stage.stack().spec)
    assert counts(stage) == [1, 1, 1]


def test_dependent_that_keeps_its_version_keeps_its_new_owner(stage: Stage) -> None:
    release(stage, stack(app(owner="", mounts=(DATA,)), other("web")))
    failing = stack(vpn(), app(2, mounts=(DATA,)), other("web", CRASHING), needs="web>app")
    release(stage, failing, UpdateState.PAUSED)
    assert serving(stage) == {"vpn": 1, "app": 2, "web": 1}


def test_failed_attempt_to_add_a_vpn_restores_a_deployer_s_service(stage: Stage) -> None:
    deploy(stage, stack(app(owner="")), ANNA)
    run(stage)
    release(stage, stack(vpn(CRASHING, **ADMIN), app()), UpdateState.ROLLBACK_COMPLETED)
    assert serving(stage) == {"app": 1}


def test_plan_shows_that_dependents_restart_with_their_owner(stage: Stage) -> None:
    first = stage.plan(stack(vpn(replicas=2), app(replicas=2))).services
    assert [(item.tasks, item.unplaced) for item in first] == [(2, 0), (2, 0)]
    release(stage, stack(vpn(), app()))
    plan = stage.plan(stack(vpn(2), app())).services
    assert [(item.change, item.waits_for, item.unplaced) for item in plan] == [
        (PlannedChange.REPLACE, (), 0),
        (PlannedChange.RESTART, ("shop_vpn",), 0),
    ]
    plan = stage.plan(stack(vpn(), app(2))).services
    assert [(item.change, item.unplaced, item.is_interrupted) for item in plan] == [
        (PlannedChange.NONE, 0, False),
        (PlannedChange.REPLACE, 0, True),
    ]


def test_group_stops_starts_restarts_and_is_removed(stage: Stage) -> None:
    release(stage, stack(vpn(ports=HTTP), app(), other("db"), needs="app>db db>vpn"))
    for mutation in (lifecycle.stop_stack, lifecycle.start_stack, lifecycle.restart_stack):
        operate(stage, mutation)
        run(stage)
    assert serving(stage) == {"vpn": 1, "app": 1, "db": 1}
    assert len(stage.tasks("shop_app")) == 3
    stage.remove_stack()
    run(stage)
    assert not stage.store.tables.count(Service)


def test_docker_api_shows_the_owner_s_container(stage: Stage) -> None:
    release(stage, stack(vpn(), app(pid="service:shop_vpn")))
    owner, dependent = (
        container_object(stage.store.tables, stage.task(f"shop_{name}.1"))
        for name in ("vpn", "app")
    )
    modes = {dependent["HostConfig"][key] for key in ("NetworkMode", "PidMode")}
    assert modes == {f"container:{owner['Id']}"}


def test_run_of_a_dependent_joins_a_running_owner(stage: Stage) -> None:
    release(stage, stack(vpn(), app()))
    request = StartOneOffRequest(request_id="r", ref="shop_app", spec=OneOffSpec())
    name = call(stage, start_one_off, request).service.name
    stage.run()
    (task,), owner = stage.tasks(name), stage.task("shop_vpn.1")
    assert (task.status.state, task.node_id) == (TaskState.RUNNING, owner.node_id)
    assert task.owner_task_ids == (owner.id,)
    operate(stage, lifecycle.stop_stack, "vpn")
    run(stage)
    assert not any(task.status.is_up for task in stage.store.tables.all(Task))
    with pytest.raises(CallError, match="needs the namespaces of shop_vpn"):
        call(stage, start_one_off, request)
