"""The state and health of a task's container, as a Docker engine reports them.

A task is STARTING until its health check passes, but its container is already running.
"""

from __future__ import annotations

from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Task
from skep.domain.rows.problems import ProblemCode
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ServiceSpec
from skep.domain.tasktext import reveal
from skep.listing.docker import timestamp
from skep.manager.api.dockerapi.core.specs import spec_of_task
from skep.manager.database.store.core.tables import View

NO_HEALTH = "none"
HEALTH_STATUSES = frozenset(("starting", "healthy", "unhealthy", NO_HEALTH))
_NEVER = "0001-01-01T00:00:00Z"
_MINUTE_S, _HOUR_S, _DAY_S = 60, 3_600, 86_400
# A unit is used from twice its length. Source: HumanDuration in github.com/docker/go-units.
_LONG_UNITS = (("years", 365), ("months", 30), ("weeks", 7), ("days", 1))


def container_status(task: Task) -> str:
    """Return "created", "running" or "exited"."""
    if task.is_terminal:
        return "exited"
    has_process = task.status.state is TaskState.STARTING and task.status.pid is not None
    return "running" if has_process or task.status.state is TaskState.RUNNING else "created"


def health_status(view: View, task: Task) -> str:
    """Return one of `HEALTH_STATUSES`. As in Docker, an exited container is unhealthy."""
    status = container_status(task)
    if status == "created" or not _has_health_check(task, spec_of_task(view, task)):
        return NO_HEALTH
    if status == "exited" or not task.status.is_healthy:
        return "unhealthy"
    # Tools restart unhealthy containers, so an unready container is reported as starting.
    return "healthy" if task.status.is_available else "starting"


def _has_health_check(task: Task, spec: ServiceSpec | None) -> bool:
    return task.status.has_image_check or (spec is not None and spec.task.run.has_startup_test)


def state_object(view: View, task: Task) -> dict[str, Any]:
    """Return the `State` of a container. Managers do not store individual health check results."""
    status, cause = container_status(task), task.status.cause
    is_running = status == "running"
    started_at_ns = task.healthy_at_ns or (task.status.since_ns if is_running else 0)
    state = {
        "Status": status,
        "Running": is_running,
        "Paused": False,
        "Restarting": False,
        "OOMKilled": cause is not None and cause.code is ProblemCode.OUT_OF_MEMORY,
        "Dead": False,
        "Pid": (task.status.pid or 0) if is_running else 0,
        "ExitCode": task.status.exit_code or 0,
        # An engine reports only failures to start here.
        "Error": reveal(task.status.error) if task.status.exit_code is None else "",
        "StartedAt": timestamp(started_at_ns) if started_at_ns else _NEVER,
        "FinishedAt": timestamp(task.status.since_ns) if task.is_terminal else _NEVER,
    }
    if (health := health_status(view, task)) != NO_HEALTH:
        state["Health"] = {"Status": health, "FailingStreak": 0, "Log": []}
    return state


def describe_state(view: View, task: Task, now_ns: int) -> str:
    """Return the STATUS column of `docker ps`, such as "Up 5 minutes (healthy)"."""
    since_ns = task.status.since_ns or task.created_at_ns
    age = _format_duration(max(now_ns - since_ns, 0) // SECOND_NS)
    match container_status(task), health_status(view, task):
        case "created", _:
            return "Created"
        case "exited", _:
            return f"Exited ({task.status.exit_code or 0}) {age} ago"
        case _, "starting":
            return f"Up {age} (health: starting)"
        case _, health:
            return f"Up {age}" if health == NO_HEALTH else f"Up {age} ({health})"


def _format_duration(seconds: int) -> str:
    if seconds < _MINUTE_S:
        return {0: "Less than a second", 1: "1 second"}.get(seconds, f"{seconds} seconds")
    if seconds < _HOUR_S:
        minutes = seconds // _MINUTE_S
        return "About a minute" if minutes == 1 else f"{minutes} minutes"
    hours = (seconds + _HOUR_S // 2) // _HOUR_S
    days = hours * _HOUR_S // _DAY_S
    for unit, length in _LONG_UNITS:
        if days >= 2 * length:
            return f"{days // length} {unit}"
    return "About an hour" if hours == 1 else f"{hours} hours"
