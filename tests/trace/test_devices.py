"""Traces of tasks that reserve and share devices."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.releases import step_jobs
from skep.domain.rows.devices import DeviceInventory
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.container import ContainerSpec, Device, DeviceRequest, GenericResource
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.explain.devices import list_device_states
from skep.explain.slots import diagnose_slot
from skep.manager.workloads.resources.core.drains import list_drain_warnings
from skep.manager.workloads.resources.core.replica_capacity import CapacitySearch
from tests.support.cdi import amd, gpus, intel, inventory_of, nvidia
from tests.trace.support.events import run_for, running, status_of
from tests.trace.support.stage import Stage, spec

HOOK = DeviceInventory(has_gpu_hook=True)


def cluster(*inventories: DeviceInventory) -> Stage:
    """Return a cluster with a node n1 that has no devices, and a node for each inventory."""
    stage = Stage()
    for number, inventory in enumerate((DeviceInventory(lists_paths=True), *inventories), 1):
        stage.register(f"n{number}", inventory=inventory)
    return stage


def cards(count: int) -> DeviceInventory:
    return inventory_of(nvidia(count))


def using(container: ContainerSpec, name: str = "web", **changes: Any) -> ServiceSpec:
    return spec(name, **{"engine": DOCKER, "image": "v1", "container": container, **changes})


def listed(*sources: str) -> ContainerSpec:
    return ContainerSpec(devices=tuple(Device(source=source) for source in sources))


def resource(kind: str, value: int) -> ContainerSpec:
    return ContainerSpec(generic_resources=(GenericResource(kind=kind, value=value),))


def start(stage: Stage, container: ContainerSpec, name: str = "web", **changes: Any) -> Task:
    stage.create(using(container, name, **changes))
    run_for(stage, 1)
    return stage.tasks(name)[-1]


def held(stage: Stage, name: str = "web") -> list[str]:
    """Return the IDs of the devices of each running task."""
    tasks = (task for task in stage.tasks(name) if task.status.state is TaskState.RUNNING)
    return sorted(" ".join(g.name.rpartition("=")[2] for g in task.devices) for task in tasks)


def why(stage: Stage, slot: int) -> str:
    history = [task for task in stage.tasks() if task.slot == slot]
    nodes = {node.id: node for node in map(stage.node, stage.workers)}
    problem = diagnose_slot(history, stage.service(), nodes, stage.clock.wall())
    assert problem is not None
    return f"{problem[0]}: {problem[1] if isinstance(problem[1], str) else problem[1].render()}"


def states(stage: Stage, node: str = "n2") -> list[str]:
    inventory, tasks = (
        stage.node(node).description.inventory,
        stage.store.tables.tasks_of_node(node),
    )
    return [f"{state.label}: {state.text}" for state in list_device_states(inventory, tasks)]


def test_each_replica_reserves_another_card_and_the_rest_wait() -> None:
    stage = cluster(cards(2))
    start(stage, gpus(1), replicas=3)
    assert held(stage) == ["GPU-a", "GPU-b"]
    assert stage.task("web.3").status.error == (
        "no suitable node (device not found on 1 node; no free device on 1 node; on n2, "
        "nvidia.com/gpu=GPU-a is reserved by web.1, nvidia.com/gpu=GPU-b is reserved by web.2)"
    )
    assert "count: all" in why(stage, 3)
    assert states(stage)[0] == "nvidia.com/gpu=GPU-a (0): reserved by web.1"
    assert len(stage.tasks()) == 3
    stage.lead()
    run_for(stage, 1)
    assert len(held(stage)) == 2
    stage.register("n2", inventory=cards(3))
    run_for(stage, 1)
    assert held(stage) == ["GPU-a", "GPU-b", "GPU-c"]


@pytest.mark.parametrize(
    ("container", "expected"),
    [
        (gpus(2), "GPU-a GPU-b"),
        (gpus(), "GPU-a GPU-b"),
        (gpus(0, "1"), "1"),
        (gpus(0, "0,GPU-b", driver="nvidia"), "0 GPU-b"),
        (gpus(0, "nvidia.com/gpu=1", driver="cdi"), "1"),
        (gpus(1, driver="cdi"), "GPU-a"),
        (gpus(1, driver="intel"), "0000-03-00-0-0x56a0"),
        (gpus(0), ""),
        (
            ContainerSpec(device_requests=(DeviceRequest(count=1, capabilities=("compute",)),)),
            "GPU-a",
        ),
        (listed("nvidia.com/gpu=all"), "GPU-a GPU-b"),
        (resource("NVIDIA-GPU", 1), "GPU-a"),
        (resource("gpu", 0), "GPU-a GPU-b"),
        (resource("intel.com/gpu", 1), "0000-03-00-0-0x56a0"),
        (gpus(3), None),
        (gpus(0, "2"), None),
        (gpus(1, driver="amd"), None),
        (resource("ssd", 1), None),
    ],
)
def test_the_meaning_of_requests(container: ContainerSpec, expected: str | None) -> None:
    stage = cluster(inventory_of(nvidia(2), intel(1)))
    task = start(stage, container)
    assert held(stage) == ([] if expected is None else [expected])
    assert ("; it needs " in str(task.status.error)) is (expected is None)


@pytest.mark.parametrize(
    "sharing",
    [
        gpus(),
        gpus(0, "0"),
        listed("nvidia.com/gpu=GPU-a"),
        listed("/dev/nvidia0"),
        listed("/dev//dri/"),
        ContainerSpec(runtime="nvidia", network_mode="none"),
    ],
)
def test_a_device_is_either_shared_or_reserved(sharing: ContainerSpec) -> None:
    stage = cluster(cards(1))
    stage.set_availability("n1", Availability.DRAIN)
    assert all(start(stage, sharing, name).node_id for name in ("one", "two"))
    assert "is used by one.1, two.1" in str(start(stage, gpus(1)).status.error)
    stage.remove("one")
    run_for(stage, 1)
    stage.remove("two")
    stage.settle()
    assert stage.task("web.1").node_id is None
    run_for(stage, 1)
    assert held(stage) == ["GPU-a"]
    assert "is reserved by web.1" in str(start(stage, sharing, "late").status.error)


def test_all_means_the_unreserved_cards_at_the_time() -> None:
    stage = cluster(cards(2))
    start(stage, gpus(1))
    start(stage, gpus(), "all")
    stage.register("n2", inventory=cards(3))
    start(stage, gpus(1), "late")
    assert [held(stage, name) for name in ("web", "all", "late")] == [
        ["GPU-a"],
        ["GPU-b"],
        ["GPU-c"],
    ]


def test_all_includes_the_card_that_the_predecessor_releases() -> None:
    stage = cluster(cards(3))
    start(stage, gpus(1))
    start(stage, gpus(1), "other")
    stage.update(using(gpus()))
    run_for(stage, 20)
    assert (held(stage), held(stage, "other")) == (["GPU-a GPU-c"], ["GPU-b"])


def test_a_node_that_all_cards_need_does_not_use_any_of_them() -> None:
    stage = cluster(inventory_of(amd(2), paths=("/dev/kfd", "/dev/dri/renderD128")))
    start(stage, listed("/dev/kfd", "/dev/dri/renderD128"), "plain")
    start(stage, gpus(1), replicas=2)
    assert held(stage) == ["1"]


def test_a_dongle_can_be_plugged_in_later_and_moved() -> None:
    without, dongle = inventory_of(paths=()), inventory_of(paths=("/dev/ttyUSB0",))
    stage = cluster(without)
    assert "it needs /dev/ttyUSB0" in str(start(stage, listed("/dev/ttyUSB0")).status.error)
    stage.register("n2", inventory=dongle)
    run_for(stage, 1)
    start(stage, listed("/dev/ttyUSB0"), "each", mode=ServiceMode.GLOBAL)
    assert [task.node_id for task in stage.tasks("each")] == ["n2"]
    stage.remove("each")
    run_for(stage, 1)
    stage.register("n2", inventory=without)
    stage.register("n1", inventory=dongle)
    run_for(stage, 1)
    assert states(stage) == ["/dev/ttyUSB0: missing: it does not exist; held by web.1"]
    stage.fail("web.1")
    run_for(stage, 7)
    assert [task.node_id for task in stage.tasks()] == ["n2", "n1"]


def test_a_missing_device_keeps_its_task_and_gets_no_other() -> None:
    stage = cluster(cards(2))
    task = start(stage, gpus(1), mode=ServiceMode.GLOBAL)
    assert [task.node_id for task in stage.tasks()] == ["n2"]
    devices = tuple(replace(device, problem="gone") for device in cards(2).devices)
    stage.register("n2", inventory=DeviceInventory(devices=devices, has_gpu_hook=True))
    assert "GPU-b is missing" in str(start(stage, gpus(1), "late").status.error)
    stage.register("n2")
    run_for(stage, 1)
    assert stage.tasks() == [task]
    assert "missing: the node no longer reports it; held by web." in states(stage)[0]


def test_the_hook_provides_gpus_without_counting_until_cdi_appears() -> None:
    stage = cluster(HOOK)
    start(stage, gpus(1), replicas=3)
    assert held(stage) == ["nvidia.com/gpu"] * 3
    assert start(stage, listed("nvidia.com/gpu=0"), "named").node_id is None
    stage.remove("named")
    stage.register("n2", inventory=replace(cards(2), has_gpu_hook=True))
    assert "is used by web.1" in str(start(stage, gpus(1), "late").status.error)


@pytest.mark.parametrize("order", [None, UpdateOrder.STOP_FIRST])
def test_updates_rollbacks_and_restarts_pass_the_cards_on(order: UpdateOrder | None) -> None:
    stage = cluster(cards(2))
    start(stage, gpus(1), replicas=2)
    start(stage, gpus(1), "waiting")
    stage.update(using(gpus(1), image="v2", replicas=2, update=UpdatePolicy(order=order)))
    assert run_for(stage, 20) == 1
    assert (running(stage)[:2], held(stage)) == ([2, 2], ["GPU-a", "GPU-b"])
    stage.roll_back("web")
    run_for(stage, 20)
    assert status_of(stage).state is UpdateState.ROLLBACK_COMPLETED
    stage.restart_task(stage.task("web.2").id)
    run_for(stage, 2)
    assert (held(stage), held(stage, "waiting")) == (["GPU-a", "GPU-b"], [])


def test_a_successor_waits_for_its_card_without_a_timeout() -> None:
    stage = cluster(cards(1))
    old = start(stage, gpus(1))
    stage.update(using(gpus(1), image="v2"))
    for _ in range(12):
        stage.settle()
        stage.work(lambda task, state: None if task.id == old.id else state)
        stage.advance(10.0)
    assert [task.desired_state for task in stage.tasks()] == [
        DesiredState.SHUTDOWN,
        DesiredState.READY,
    ]


def test_start_first_pauses_without_a_spare() -> None:
    stage = cluster(cards(2))
    start(stage, gpus(1), replicas=2)
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST, healthy_deadline_ns=5 * SECOND_NS)
    stage.update(using(gpus(1), image="v2", replicas=2, update=policy))
    assert run_for(stage, 8) == 2
    assert status_of(stage).state is UpdateState.PAUSED
    assert "GPU-a is reserved by web.1" in str(status_of(stage).message)
    assert "start-first needs a spare device" in str(status_of(stage).message)
    assert "--update-order stop-first" in why(stage, 1)
    stage.update(
        using(gpus(1), image="v2", replicas=2, update=replace(policy, order=UpdateOrder.STOP_FIRST))
    )
    run_for(stage, 20)
    assert running(stage) == [2, 2]
    stage.register("n2", inventory=cards(3))
    stage.update(using(gpus(1), image="v3", replicas=2, update=policy))
    assert run_for(stage, 20) == 2
    assert status_of(stage).state is UpdateState.COMPLETED


@pytest.mark.parametrize(
    ("action", "state"),
    [(None, UpdateState.PAUSED), (FailureAction.ROLLBACK, UpdateState.ROLLBACK_COMPLETED)],
)
def test_a_deploy_pauses_without_a_spare(action: FailureAction | None, state: UpdateState) -> None:
    stage = cluster(cards(1))

    def deploy(image: str, order: UpdateOrder) -> UpdateState | None:
        policy = UpdatePolicy(
            order=order, failure_action=action, healthy_deadline_ns=5 * SECOND_NS, monitor_ns=0
        )
        web = using(gpus(1), "shop_web", image=image, update=policy)
        stage.deploy(StackSpec(name="shop", services=(web,)))
        run_for(stage, 12)
        assert held(stage, "shop_web") == ["GPU-a"]
        return update.state if (update := stage.stack().update) else None

    deploy("v1", UpdateOrder.START_FIRST)
    assert deploy("v2", UpdateOrder.START_FIRST) is state
    assert deploy("v2", UpdateOrder.STOP_FIRST) is UpdateState.COMPLETED


def test_a_canary_never_takes_the_card_of_a_stable_task() -> None:
    stage = cluster(cards(1))
    canary = CanaryPolicy(strategy=UpdateStrategy.CANARY)
    old = start(stage, gpus(1), canary=canary)
    policy = UpdatePolicy(healthy_deadline_ns=5 * SECOND_NS)
    stage.update(using(gpus(1), image="v2", canary=canary, update=policy))
    run_for(stage, 8)
    assert stage.tasks()[0] == old
    assert "no free device" in str(status_of(stage).message)


def test_drains_and_the_autoscaler_count_devices() -> None:
    stage = cluster(cards(2), cards(1))
    start(stage, gpus(1), replicas=2)
    search = CapacitySearch(stage.store.tables, stage.service(), 5)
    while not search.is_finished:
        search.fill_next_node()
    assert (search.replicas, "no free device" in search.limit) == (3, True)
    assert "no free device" in list_drain_warnings(stage.store.tables, [stage.node("n2")])[0]
    assert list_drain_warnings(stage.store.tables, [stage.node("n3")]) == []
    stage.set_availability("n3", Availability.DRAIN)
    assert run_for(stage, 2) == 2
    assert held(stage) == ["GPU-a", "GPU-b"]


def test_the_tasks_of_a_job_take_turns() -> None:
    stage = cluster(cards(1))
    start(stage, gpus(1), mode=ServiceMode.REPLICATED_JOB, replicas=2)
    for _ in range(2):
        (task,) = (task for task in stage.tasks() if task.status.state is TaskState.RUNNING)
        stage.report(task, TaskState.COMPLETE)
        run_for(stage, 1)
    assert [task.status.state for task in stage.tasks()] == [TaskState.COMPLETE] * 2


def test_a_step_does_not_wait_for_the_cards_of_the_service_that_waits_for_it() -> None:
    step = (Hook(command=("migrate",), is_per_replica=False),)
    for container, inherited in ((gpus(1), ContainerSpec()), (gpus(), gpus())):
        (job,) = step_jobs(using(container, pre_start=step))
        assert job.task.run.container == inherited


def test_a_group_needs_the_devices_of_all_members() -> None:
    stage = cluster(cards(1), cards(3))

    def deploy(owner_image: str, image: str) -> None:
        joined = replace(gpus(1), pid="service:shop_owner")
        services = (
            using(gpus(1), "shop_owner", replicas=2, image=owner_image),
            using(joined, "shop_member", replicas=2, image=image),
        )
        stage.deploy(StackSpec(name="shop", services=services))
        run_for(stage, 15)
        assert len({*held(stage, "shop_owner"), *held(stage, "shop_member")}) == 2

    deploy("v1", "v1")
    assert stage.task("shop_owner.1").node_id == "n3"
    assert "shop_member: no free device on 2 nodes" in str(stage.task("shop_owner.2").status.error)
    for images in (("v1", "v2"), ("v2", "v2"), ("v3", "v3")):
        deploy(*images)
        running_tasks = (t for t in stage.store.tables.all(Task) if t.is_available)
        assert sorted(t.revision for t in running_tasks) == sorted(
            stage.service(name).task_revision for name in ("shop_owner", "shop_member")
        )
