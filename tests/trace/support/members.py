"""Helpers for traces of services with a disruption budget."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from skep.domain.base import replace
from skep.domain.messages.control import OverrideBudgetRequest, OverrideScope
from skep.domain.messages.session import TaskReport
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    DOCKER,
    DisruptionBudget,
    HealthCheck,
    Placement,
    ServiceSpec,
    StackSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.api.control.core.budgets import override_budget
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.events import stage_with_nodes
from tests.trace.support.stage import Stage, spec

ALL_AT_ONCE = UpdatePolicy(parallelism=0, monitor_ns=0)
GROUP_NAMES = ("shop_a", "shop_b", "shop_c")
GROUP = DisruptionBudget(group="etcd")


def members(version: str = "1", name: str = "db", **changes: Any) -> ServiceSpec:
    """Return a numbered service with three replicas, each on a separate node with its volume."""
    volume = Mount(kind=MountKind.VOLUME, source=f"{name}-{{{{.Task.Slot}}}}", target="/data")
    defaults = {
        "engine": DOCKER,
        "image": f"db:{version}",
        "replicas": 3,
        "health": HealthCheck(test=("CMD", "true")),
        "container": ContainerSpec(hostname=f"{name}-{{{{.Task.Slot}}}}"),
        "mounts": (volume,),
        "placement": Placement(max_replicas_per_node=1),
        "update": UpdatePolicy(monitor_ns=0),
    }
    return spec(name, **defaults | changes)


def serving(stage: Stage, *names: str) -> dict[str, Task]:
    """Return the available tasks of some services, or of "db", by slot name."""
    tasks = (task for name in names or ("db",) for task in stage.tasks(name))
    return {task.name: task for task in tasks if is_running(task)}


def node_of(stage: Stage, slot: str) -> str:
    """Return the node that last ran a slot such as "db.1"."""
    tasks = stage.tasks(slot.rpartition(".")[0])
    return [task.node_id for task in tasks if task.name == slot and task.node_id][-1]


def set_status(stage: Stage, task: Task, **changes: Any) -> None:
    """Report a change to a task's status that leaves its state unchanged."""
    assert task.node_id is not None
    status = replace(stage.status(task), counter=stage.status(task).counter + 1, **changes)
    stage.workers[task.node_id].statuses[task.id] = status
    stage.send(task.node_id, TaskReport(task_id=task.id, status=status))


def override(stage: Stage, scope: OverrideScope, ref: str, **options: Any) -> bool:
    """Override a budget, and return whether an operation was in progress."""
    request = OverrideBudgetRequest(request_id="r", ref=ref, scope=scope, **options)
    return stage.store.commit(lambda tx: override_budget(tx, request)).is_applied


def run_for(stage: Stage, seconds: int, *names: str) -> int:
    """Run the cluster, and return the lowest number of available slots at any point."""
    lowest = len(serving(stage, *names))
    for _ in range(seconds):
        while True:
            stage.settle()
            lowest = min(lowest, len(serving(stage, *names)))
            if not stage.work():
                break
        stage.clock.advance(1.0)
    return lowest


def start(service: ServiceSpec, nodes: int = 3) -> Stage:
    stage = stage_with_nodes(nodes)
    stage.create(service)
    run_for(stage, 1)
    stage.events()
    return stage


def state(stage: Stage) -> UpdateState | None:
    update = stage.service("db").update
    return None if update is None else update.state


def revisions(stage: Stage) -> list[int]:
    return [task.revision for task in serving(stage).values()]


def lose(stage: Stage, slot: str) -> str:
    node = node_of(stage, slot)
    stage.kill_node(node)
    stage.run()
    return node


def stop_order(stage: Stage) -> list[str]:
    return re.findall(r"(db\.\d)a to stop", stage.events())


DISRUPTIONS: dict[str, Callable[[Stage, Task], object]] = {
    "update": lambda stage, _: stage.update(members("2")),
    "restart": lambda stage, task: stage.restart_task(task.id),
    "drain": lambda stage, task: stage.set_availability(str(task.node_id), Availability.DRAIN),
}


def group_member(name: str, version: str, budget: DisruptionBudget | None = GROUP) -> ServiceSpec:
    return members(version, name, replicas=1, disruption_budget=budget)


def group_stack(version: str, *more: ServiceSpec, **changes: Any) -> StackSpec:
    services = (*(group_member(name, version) for name in GROUP_NAMES), *more)
    return StackSpec(name="shop", services=services, **changes)


def start_group(first: StackSpec) -> Stage:
    stage = stage_with_nodes(3)
    stage.deploy(first)
    run_for(stage, 3)
    return stage


def group_state(stage: Stage) -> UpdateState | None:
    update = stage.stack().update
    return None if update is None else update.state
