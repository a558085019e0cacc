"""Lists tasks as containers, like `docker ps` on a Swarm node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Task, default_hostname
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Code, Rejected
from skep.manager.dockerapi.core.filters import Filters, has_labels
from skep.manager.dockerapi.core.tasks import container_id, container_object, placeholder_id
from skep.manager.resources.core.find import find
from skep.manager.store.core.tables import View

_UNITS = (("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1))
_STATES = frozenset(("created", "running", "exited", "paused", "restarting", "removing", "dead"))
_FILTERS = frozenset(("ancestor", "id", "is-task", "label", "name", "network", "status"))


def container_list(
    view: View, filters: Filters, now_ns: int, *, include_stopped: bool
) -> Iterator[dict[str, Any] | None]:
    """Yield the running tasks of all nodes as containers, most recent first.

    With `include_stopped`, all retained tasks are included. Yields None for each task that is
    filtered out, so that callers can pause between tasks.

    Raises:
        Rejected: A filter is not supported.
    """
    for name in filters:
        if name not in _FILTERS:
            supported = ", ".join(sorted(_FILTERS))
            raise Rejected(
                f"invalid filter '{name[:80]}'; supported filters: {supported}", field="filters"
            )
    for state in filters.get("status", ()):
        if state not in _STATES:
            raise Rejected(f"invalid filter 'status={state[:80]}'", field="filters")
    include_stopped = include_stopped or "status" in filters
    for task in sorted(view.all(Task), key=lambda task: -task.created_at_ns):
        if include_stopped or task.status.state is TaskState.RUNNING:
            summary = _summary(container_object(view, task), task, now_ns)
            yield summary if _matches_filters(summary, task, filters) else None


def find_task_by_container(view: View, ref: str, *, match_hostname: bool = True) -> Task:
    """Find a task by container name, container ID prefix or default hostname.

    The placeholder ID that the task had before the engine assigned one also matches.

    Raises:
        CallError: No container matches, or several do.
    """
    matches = _match_name(view, ref) or _match_id_prefix(view, ref)
    if len(matches) == 1:
        return matches[0]
    if matches:
        message = f"multiple containers found with the provided prefix: {ref[:80]}"
        raise CallError(Code.INVALID_ARGUMENT, message)
    not_found = CallError(Code.NOT_FOUND, f"No such container: {ref[:80]}")
    try:
        task = find(view, Task, ref)
    except CallError as error:
        raise not_found if error.code is Code.NOT_FOUND else error from None
    if task.id.startswith(ref) and not (match_hostname and ref == default_hostname(task.id)):
        # `docker inspect` uses the first object type that matches an ID, so a task ID must resolve
        # to the task rather than to a container.
        raise not_found
    return task


def _match_name(view: View, ref: str) -> list[Task]:
    """Return the task with this container name, as a list of at most one."""
    task = view.get(Task, ref.rpartition(".")[2])
    return [task] if task is not None and task.full_name == ref.removeprefix("/") else []


def _match_id_prefix(view: View, ref: str) -> list[Task]:
    """Return the tasks with a container ID that starts with `ref`.

    Clients look up every container in a list, so most tasks are ruled out with a cheap comparison
    of raw bytes.
    """
    try:
        prefix = bytes.fromhex(ref[: len(ref) // 2 * 2])
    except ValueError:
        return []
    if not ref:
        return []
    tasks = [task for task in view.all(Task) if task.status.container_id.startswith(prefix)]
    if matches := [task for task in tasks if container_id(task).startswith(ref)]:
        return matches
    task_prefix = prefix.rstrip(b"\0").decode(errors="replace")
    tasks = [task for task in view.all(Task) if task.id.startswith(task_prefix)]
    return [task for task in tasks if placeholder_id(task).startswith(ref)]


def _matches_filters(summary: dict[str, Any], task: Task, filters: Filters) -> bool:
    [name] = summary["Names"]
    networks = summary["NetworkSettings"]["Networks"]
    exact = {
        "status": (summary["State"],),
        "is-task": ("true", "1"),
        "ancestor": (summary["Image"], summary["Image"].partition("@")[0]),
        "network": (*networks, *(item["NetworkID"] for item in networks.values())),
    }
    ids = filters.get("id", ("",))
    return (
        (summary["Id"].startswith(ids) or placeholder_id(task).startswith(ids))
        and any(item.lstrip("^/").rstrip("$") in name for item in filters.get("name", ("",)))
        and all(set(filters[key]) & set(exact[key]) for key in exact if key in filters)
        and has_labels(summary["Labels"], filters.get("label", ()))
    )


def _summary(container: dict[str, Any], task: Task, now_ns: int) -> dict[str, Any]:
    state, since_ns = container["State"], task.status.since_ns or task.created_at_ns
    ago = _format_duration(max(now_ns - since_ns, 0) // SECOND_NS)
    status = {
        "running": f"Up {ago}",
        "exited": f"Exited ({state['ExitCode']}) {ago} ago",
    }.get(state["Status"], "Created")
    return {
        "Id": container["Id"],
        "Names": [container["Name"]],
        "Image": container["Config"]["Image"],
        "ImageID": container["Image"],
        "Command": " ".join((*container["Config"]["Entrypoint"], *container["Config"]["Cmd"])),
        "Created": task.created_at_ns // SECOND_NS,
        "Ports": [],
        "Labels": container["Config"]["Labels"],
        "State": state["Status"],
        "Status": status,
        "HostConfig": {"NetworkMode": "default"},
        "NetworkSettings": container["NetworkSettings"],
        "Mounts": container["Mounts"],
    }


def _format_duration(seconds: int) -> str:
    """Format a duration in its largest unit, such as "5 minutes"."""
    for unit, length in _UNITS:
        if seconds >= length:
            count = seconds // length
            return f"{count} {unit}" if count == 1 else f"{count} {unit}s"
    return "less than a second"
