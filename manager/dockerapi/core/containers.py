"""Tasks in the list of containers, as `docker ps` shows it on a machine of a Swarm."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Task, default_hostname
from skep.domain.rows.states import TaskState
from skep.errors import CallError, Code, Rejected
from skep.manager.dockerapi.core.filters import Filters, has_labels
from skep.manager.dockerapi.core.tasks import container_id, container_object, invented_id
from skep.manager.resources.core.find import find
from skep.manager.store.core.tables import View

_UNITS = (("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1))
_STATES = frozenset(("created", "running", "exited", "paused", "restarting", "removing", "dead"))
_KNOWN = frozenset(("ancestor", "id", "is-task", "label", "name", "network", "status"))


def container_list(
    view: View, filters: Filters, now_ns: int, *, is_all: bool
) -> Iterator[dict[str, Any] | None]:
    """The tasks of all nodes that run, or all that are kept, newest first; None for each that
    doesn't pass the filters, so that callers can pause. Raises Rejected for a filter that isn't
    supported."""
    for name in filters:
        if name not in _KNOWN:
            known = ", ".join(sorted(_KNOWN))
            raise Rejected(f"invalid filter '{name[:80]}'; known are {known}", field="filters")
    for state in filters.get("status", ()):
        if state not in _STATES:
            raise Rejected(f"invalid filter 'status={state[:80]}'", field="filters")
    is_all = is_all or "status" in filters
    for task in sorted(view.all(Task), key=lambda task: -task.created_ns):
        if is_all or task.status.state is TaskState.RUNNING:
            shown = _summary(container_object(view, task), task, now_ns)
            yield shown if _passes(shown, task, filters) else None


def task_of_container(view: View, ref: str, *, has_hostnames: bool = True) -> Task:
    """The task of a container, by its name, the beginning of its id, or the hostname that it has by
    default. It is also found by the id that it had before the engine's was known. Raises
    CallError."""
    fits = _named(view, ref) or _with_id(view, ref)
    if len(fits) == 1:
        return fits[0]
    if fits:
        text = f"multiple containers found with the provided prefix: {ref[:80]}"
        raise CallError(Code.INVALID_ARGUMENT, text)
    missing = CallError(Code.NOT_FOUND, f"No such container: {ref[:80]}")
    try:
        task = find(view, Task, ref)
    except CallError as error:
        raise missing if error.code is Code.NOT_FOUND else error from None
    if task.id.startswith(ref) and not (has_hostnames and ref == default_hostname(task.id)):
        # `docker inspect` takes whatever has the id first, and must find a task by its own.
        raise missing
    return task


def _named(view: View, ref: str) -> list[Task]:
    """The task whose container has this name, if there is one."""
    task = view.get(Task, ref.rpartition(".")[2])
    return [task] if task is not None and task.full_name == ref.removeprefix("/") else []


def _with_id(view: View, ref: str) -> list[Task]:
    """The tasks whose containers' ids begin with `ref`. Lists of containers ask for each of them:
    most tasks are ruled out by a look at their bytes."""
    try:
        whole = bytes.fromhex(ref[: len(ref) // 2 * 2])
    except ValueError:
        return []
    if not ref:
        return []
    tasks = [task for task in view.all(Task) if task.status.container_id.startswith(whole)]
    if fits := [task for task in tasks if container_id(task).startswith(ref)]:
        return fits
    start = whole.rstrip(b"\0").decode(errors="replace")
    tasks = [task for task in view.all(Task) if task.id.startswith(start)]
    return [task for task in tasks if invented_id(task).startswith(ref)]


def _passes(shown: dict[str, Any], task: Task, filters: Filters) -> bool:
    [name] = shown["Names"]
    networks = shown["NetworkSettings"]["Networks"]
    exact = {
        "status": (shown["State"],),
        "is-task": ("true", "1"),
        "ancestor": (shown["Image"], shown["Image"].partition("@")[0]),
        "network": (*networks, *(each["NetworkID"] for each in networks.values())),
    }
    ids = filters.get("id", ("",))
    return (
        (shown["Id"].startswith(ids) or invented_id(task).startswith(ids))
        and any(each.lstrip("^/").rstrip("$") in name for each in filters.get("name", ("",)))
        and all(set(filters[key]) & set(exact[key]) for key in exact if key in filters)
        and has_labels(shown["Labels"], filters.get("label", ()))
    )


def _summary(container: dict[str, Any], task: Task, now_ns: int) -> dict[str, Any]:
    state, since_ns = container["State"], task.status.since_ns or task.created_ns
    ago = _duration(max(now_ns - since_ns, 0) // SECOND_NS)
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
        "Created": task.created_ns // SECOND_NS,
        "Ports": [],
        "Labels": container["Config"]["Labels"],
        "State": state["Status"],
        "Status": status,
        "HostConfig": {"NetworkMode": "default"},
        "NetworkSettings": container["NetworkSettings"],
        "Mounts": container["Mounts"],
    }


def _duration(seconds: int) -> str:
    """A time in its largest unit, such as "5 minutes"."""
    for unit, length in _UNITS:
        if seconds >= length:
            count = seconds // length
            return f"{count} {unit}" if count == 1 else f"{count} {unit}s"
    return "less than a second"
