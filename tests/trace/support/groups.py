"""A group in which "app" uses the network of "vpn", and checks of its instances."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from skep.domain.base import replace
from skep.domain.rows.objects import Task
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    DOCKER,
    RestartCondition,
    RestartPolicy,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.stacks import service, version_of, workers
from tests.trace.support.stage import Stage

GIB = 1 << 30
NEVER = RestartPolicy(condition=RestartCondition.NONE)
STOP_FIRST = UpdatePolicy(order=UpdateOrder.STOP_FIRST)


def vpn(version: int = 1, name: str = "vpn", **changes: Any) -> ServiceSpec:
    return service(name, version, **{"engine": DOCKER, "image": name, **changes})


def app(version: int = 1, name: str = "app", owner: str = "vpn", **changes: Any) -> ServiceSpec:
    container = ContainerSpec(network_mode=f"service:{owner}")
    return vpn(version, name, **{"container": container, **changes})


def live(stage: Stage, name: str) -> list[Task]:
    return [task for task in stage.tasks(name) if task.is_wanted and not task.is_terminal]


def versions(stage: Stage, name: str) -> list[int]:
    return [version_of(stage, task) for task in stage.tasks(name) if is_running(task)]


def assert_paired(stage: Stage, count: int, owner: str = "vpn", name: str = "app") -> None:
    """Assert that each of `count` slots has one serving instance, and no other task."""
    owners, dependents = live(stage, owner), live(stage, name)
    assert [is_running(task) for task in (*owners, *dependents)] == [True] * 2 * count
    assert all(o.id in d.owner_task_ids for o, d in zip(owners, dependents, strict=True))


def count_serving(stage: Stage) -> int:
    """Count the slots in which an owner and all of its dependents are desired and running."""
    names = {task.service_name for task in stage.store.tables.all(Task)}
    slots = set()
    for owner in live(stage, "vpn"):
        tasks = owner, *stage.store.tables.tasks_bound_to(owner.id)
        if {t.service_name for t in tasks if t.is_wanted and t.status.is_available} == names:
            slots.add(owner.slot)
    return len(slots)


def watch(stage: Stage, seconds: int = 40, stalled: Collection[str] = ()) -> int:
    """Run the cluster one report per task and second, and return the fewest serving slots."""
    lowest = count_serving(stage)
    for _ in range(seconds):
        stage.advance(1)
        lowest = min(lowest, count_serving(stage))
        stage.work(workers(stage, stalled))
    stage.settle()
    return lowest


def update(stage: Stage, spec: ServiceSpec) -> None:
    """Update a service of the stack directly."""
    current = stage.service(spec.name).spec
    stage.update(replace(current, task=replace(current.task, run=spec.task.run)))
