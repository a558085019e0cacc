"""Helpers for traces of services with a disruption budget."""

from __future__ import annotations

from typing import Any

from skep.domain.base import replace
from skep.domain.messages.control import OverrideBudgetRequest, OverrideScope
from skep.domain.messages.session import TaskReport
from skep.domain.rows.objects import Task
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import DOCKER, HealthCheck, Placement, ServiceSpec, UpdatePolicy
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.api.control.core.budgets import override_budget
from skep.manager.orchestration.orchestrator.core.slots import is_running
from tests.trace.support.stage import Stage, spec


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
