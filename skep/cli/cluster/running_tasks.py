"""Selects the running tasks that a command such as `skep exec` or `skep cp` works on."""

from __future__ import annotations

import contextlib

from skep import client
from skep.cli.cluster.project import Scope
from skep.cli.errors import Exit, Failure
from skep.client import Cluster
from skep.domain.rows.objects import Task


async def select_tasks(cluster: Cluster, scope: Scope, index: int | None) -> list[Task]:
    """Return the running tasks of a command's only argument, or its replica `index`."""
    (target,) = await scope.resolve(cluster)
    tasks = await find_running_tasks(cluster, target.ref)
    # Compose uses 0 for "not specified".
    selected = [task for task in tasks if task.slot == index] if index else tasks
    if not selected:
        raise Failure(f"{scope.words[0]} has no running task with index {index}", Exit.REFUSED)
    return selected


async def find_running_tasks(cluster: Cluster, ref: str) -> list[Task]:
    """Return the running tasks of the service or run `ref`, in slot order, or else that task.

    Unready tasks come last. Tasks that are stopping or lost are included only if there are no
    others.
    """
    try:
        tasks = await cluster.tasks.list(service=ref)
    except client.NotFound:
        return [await cluster.tasks.get(ref)]
    running = [task for task in tasks if task.status.is_up]
    if not running:
        raise await explain_no_task(cluster, ref)
    running.sort(key=lambda task: task.status.is_unready)
    return list(filter(is_staying, running)) or running


async def explain_no_task(cluster: Cluster, ref: str) -> Failure:
    """Return the error for a service without a running task."""
    message = f"service {ref} has no running task"
    steps: tuple[tuple[str, str], ...] = ()
    with contextlib.suppress(client.NotFound):
        if (service := (await cluster.services.get(ref)).service).is_sleeping:
            message += " because it is sleeping"
            steps = ((f"skep service scale {service.name}=1", "wake it"),)
        elif service.is_stopped:
            message += " because it is stopped"
            steps = ((f"skep start service/{service.name}", "start it"),)
    failure = Failure(message, Exit.REFUSED)
    # Steps get the flags that select the cluster.
    failure.steps = steps
    return failure


def is_staying(task: Task) -> bool:
    """Return whether a task is running, and is neither being stopped nor on a lost node."""
    return task.status.is_up and task.is_wanted and task.lost_at_ns is None
