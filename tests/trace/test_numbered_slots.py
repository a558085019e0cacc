"""Traces of numbered services: slots keep their addresses, and the highest is removed first."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import pairs, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import AddressLease, Cluster, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    DOCKER,
    HealthCheck,
    NetworkSpec,
    NetworkUse,
    Port,
    RestartPolicy,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError, Rejected
from skep.manager.orchestration.allocator.core import slots
from skep.manager.orchestration.services.stopped import as_started, as_stopped
from tests.trace.support.group_stacks import deploy, member, vpn
from tests.trace.support.stage import Stage, spec

DATA = Mount(kind=MountKind.VOLUME, source="data-{{.Task.Slot}}", target="/data")
NODES = ("n1", "n2", "n3")


def db(release: str = "1", **changes: Any) -> ServiceSpec:
    defaults = {
        "replicas": 3,
        "mounts": (DATA,),
        "networks": (NetworkUse(network="back"),),
        "ports": (Port(target=80, published=8080),),
        "restart": RestartPolicy(delay_ns=0),
        "update": UpdatePolicy(monitor_ns=0),
        "env": pairs({"RELEASE": release}),
    }
    return spec("db", **defaults | changes)


def movable(release: str = "1", **changes: Any) -> ServiceSpec:
    """Return a numbered service that can run on any node."""
    container = ContainerSpec(hostname="db-{{.Task.Slot}}")
    return db(release, mounts=(), engine=DOCKER, image="db", container=container, **changes)


def start(service: ServiceSpec) -> Stage:
    stage = Stage()
    for node in NODES:
        stage.register(node)
    stage.create_network(NetworkSpec(name="back", subnet="10.1.0.0/28"))
    stage.create(service)
    stage.run()
    return stage


def running(stage: Stage) -> list[Task]:
    tasks = stage.tasks("db")
    return [task for task in tasks if task.is_wanted and task.status.state is TaskState.RUNNING]


def addresses(stage: Stage) -> dict[int, tuple[str, ...]]:
    return {task.slot: tuple(slots.addresses_of(task).values()) for task in running(stage)}


def fill_network(stage: Stage) -> None:
    """Request more addresses than the network has."""
    stage.create(spec("other", replicas=20, networks=(NetworkUse(network="back"),)))
    stage.run()


def _update(stage: Stage) -> None:
    stage.update(db("2"))


def _roll_back(stage: Stage) -> None:
    _update(stage)
    stage.run()
    stage.roll_back("db")


def _restart(stage: Stage) -> None:
    for task in running(stage):
        stage.restart_task(task.id)


def _kill_all(stage: Stage) -> None:
    for task in running(stage):
        stage.report(task, TaskState.FAILED, "exit 1")
    stage.lead()


def _reboot_all(stage: Stage) -> None:
    for node in NODES:
        stage.kill_node(node)
    stage.run()
    for node in NODES:
        stage.register(node)


def _drain_and_activate(stage: Stage) -> None:
    for node in NODES:
        stage.set_availability(node, Availability.DRAIN)
        stage.run()
        stage.set_availability(node, Availability.ACTIVE)
        stage.run()


def _stop_and_start(stage: Stage) -> None:
    stage.store.commit(lambda tx: tx.update(as_stopped(stage.service("db"), tx.now_ns)))
    stage.run()
    stage.lead()
    fill_network(stage)
    stage.store.commit(lambda tx: tx.update(as_started(stage.service("db"), tx.now_ns)))


@pytest.mark.parametrize(
    "replace_tasks",
    [_update, _roll_back, _restart, _kill_all, _reboot_all, _drain_and_activate, _stop_and_start],
)
def test_slots_keep_their_addresses(replace_tasks: Callable[[Stage], None]) -> None:
    stage = start(db())
    before, old_ids = addresses(stage), {task.id for task in running(stage)}
    assert all(len(slot) == 3 for slot in before.values())
    replace_tasks(stage)
    stage.run()
    stage.advance(5)
    stage.run()
    assert old_ids.isdisjoint(task.id for task in running(stage))
    assert addresses(stage) == before


@pytest.mark.parametrize("replicas", [2, 3])
@pytest.mark.parametrize("node", ["n1", "n2"])
def test_slot_keeps_its_addresses_when_a_drain_moves_it(replicas: int, node: str) -> None:
    stage = start(movable(replicas=replicas))
    before = addresses(stage)
    stage.set_availability(node, Availability.DRAIN)
    stage.run()
    assert node not in {task.node_id for task in running(stage)}
    assert addresses(stage) == before


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("parallelism", [0, 1])
def test_drain_never_stops_the_last_serving_task(replicas: int, parallelism: int) -> None:
    stage = start(movable(replicas=replicas, update=UpdatePolicy(parallelism=parallelism)))
    drained = {str(task.node_id) for task in running(stage)}
    for node in drained:
        stage.set_availability(node, Availability.DRAIN)
    for _ in range(10):
        stage.settle()
        assert running(stage)
        stage.work(lambda _, state: None if state is TaskState.RUNNING else state)
    stage.run()
    assert len(running(stage)) == replicas
    assert drained.isdisjoint(task.node_id for task in running(stage))


def test_read_only_volume_per_slot_does_not_cause_downtime_in_updates() -> None:
    def reader(release: str) -> ServiceSpec:
        mounts, health = (replace(DATA, is_read_only=True),), HealthCheck(test=("CMD", "true"))
        return db(release, replicas=1, mounts=mounts, engine=DOCKER, image="db", health=health)

    stage = start(reader("1"))
    stage.update(reader("2"))
    stage.run()
    events = stage.events()
    assert events.index("db.1b running") < events.index("db.1a to stop")


def test_slot_gets_new_addresses_while_its_task_may_still_run_and_then_keeps_those() -> None:
    stage = start(movable(replicas=1))
    before, node = addresses(stage), str(stage.task("db.1").node_id)
    stage.mark_down(node)
    stage.run()
    moved = addresses(stage)
    assert set(moved[1]).isdisjoint(before[1])
    stage.fail("db.1")
    stage.run()
    assert addresses(stage) == moved


def test_task_of_a_removed_node_does_not_pass_on_its_addresses() -> None:
    stage = start(movable(replicas=1))
    before, node = addresses(stage), str(stage.task("db.1").node_id)
    stage.mark_down(node)
    stage.remove_node(node)
    stage.run()
    assert set(addresses(stage)[1]).isdisjoint(before[1])


def test_abandoned_start_first_replacement_leaves_the_addresses_with_its_predecessor() -> None:
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST)
    stage = start(movable(replicas=1, update=policy))
    before = addresses(stage)
    stage.update(movable("2", replicas=1, update=policy))
    stage.settle()
    stage.report(stage.task("db.1"), TaskState.STARTING)
    stage.roll_back("db")
    stage.run()
    stage.report(running(stage)[0], TaskState.FAILED, "exit 1")
    stage.run()
    assert addresses(stage) == before


def test_dependent_starts_next_to_its_predecessor_when_its_owner_is_updated() -> None:
    """Both have the same revision and node, but the new task does not wait for the old one."""
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST, monitor_ns=0)
    numbered = member("shop_app", hostname="app-{{.Task.Slot}}", pid="service:shop_vpn")
    stage = Stage()
    stage.register("n1")
    for version in (1, 2):
        deploy(stage, StackSpec(name="shop", services=(vpn(version, update=policy), numbered)))
        stage.run()
    assert stage.service("shop_vpn").is_updated
    assert [task.status.state for task in stage.tasks("shop_app") if task.is_wanted] == [
        TaskState.RUNNING
    ]


def test_reaper_retains_the_task_that_reserves_the_addresses() -> None:
    stage = start(db(replicas=1))
    (cluster,) = stage.store.tables.all(Cluster)
    stage.store.commit(lambda tx: tx.update(replace(cluster, task_history_limit=0)))
    before = addresses(stage)
    stage.update(db("2", replicas=1))
    stage.settle()
    stage.report(stage.task("db.1"), TaskState.REJECTED, "no such image")
    stage.settle()
    _stop_and_start(stage)
    stage.update(db("3", replicas=1))
    stage.run()
    assert addresses(stage) == before


def test_tasks_that_predate_the_numbering_keep_their_addresses() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slots, "keeps_addresses", lambda _: False)
        stage = start(db())
    assert {task.address_lease for task in running(stage)} == {AddressLease.TASK}
    before = addresses(stage)
    stage.lead()
    _update(stage)
    stage.run()
    assert addresses(stage) == before


@pytest.mark.parametrize("is_removed", [False, True])
def test_addresses_are_released_with_their_slot(*, is_removed: bool) -> None:
    stage = start(db())
    third = stage.task("db.3").attachments[0]
    stage.remove("db") if is_removed else stage.update(db(replicas=2))
    stage.run()
    fill_network(stage)
    assert any(third in task.attachments for task in stage.tasks("other"))


def test_reserved_address_cannot_become_a_fixed_virtual_ip() -> None:
    stage = start(db(replicas=1))
    address = stage.task("db.1").attachments[0].address
    stage.store.commit(lambda tx: tx.update(as_stopped(stage.service("db"), tx.now_ns)))
    stage.run()
    with pytest.raises((CallError, Rejected), match=r"in use by db\.1"):
        stage.create(spec("dns", networks=(NetworkUse(network="back", address=address),)))


def test_numbered_service_scales_down_from_the_highest_slot() -> None:
    stage = start(movable(replicas=5, restart=RestartPolicy(delay_ns=10**12)))
    stage.fail("db.2")
    stage.run()
    stage.update(movable(replicas=3, restart=RestartPolicy(delay_ns=10**12)))
    stage.run()
    assert {task.slot for task in stage.tasks("db")} == {1, 2, 3}


def test_gaps_between_slots_are_filled_first_and_move_no_task() -> None:
    stage = start(db(replicas=5))

    def leave_gaps(tx: Any) -> None:
        service = stage.service("db")
        tx.update(replace(service, spec=replace(service.spec, replicas=3)))
        for name in ("db.2", "db.4"):
            tx.update(replace(stage.task(name), desired_state=DesiredState.REMOVE))

    stage.store.commit(leave_gaps)
    stage.run()
    assert list(addresses(stage)) == [1, 3, 5]
    for replicas, expected in ((4, [1, 2, 3, 5]), (3, [1, 2, 3])):
        stage.update(db(replicas=replicas))
        stage.run()
        assert list(addresses(stage)) == expected


def test_scaling_down_keeps_the_slot_with_retained_anonymous_volumes() -> None:
    stage = start(movable(replicas=2))
    # Slot 2 was left as the only replica, and the service was scaled up since.
    retained = replace(stage.task("db.2"), retains_volumes=True, volumes=(("/data", "f" * 64),))
    stage.store.commit(lambda tx: tx.update(retained))
    stage.update(movable(replicas=1))
    stage.run()
    assert [task.id for task in running(stage)] == [retained.id]
