"""Lists tasks as containers, like `docker ps` on a Swarm node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from skep.domain.rows.objects import Task, default_hostname
from skep.errors import CallError, Code
from skep.manager.api.dockerapi.core.container_filters import parse_container_filters
from skep.manager.api.dockerapi.core.container_objects import container_summary
from skep.manager.api.dockerapi.core.container_state import container_status
from skep.manager.api.dockerapi.core.filters import Filters
from skep.manager.api.dockerapi.core.tasks import container_id, placeholder_id
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.find import find


def container_list(
    view: View, filters: Filters, now_ns: int, *, include_stopped: bool, limit: int = 0
) -> Iterator[dict[str, Any] | None]:
    """Yield the running tasks of all nodes as containers, most recent first.

    With `include_stopped`, a `status` filter or a positive `limit`, stopped tasks are included.
    Yields None for each task that is filtered out, so that callers can pause between tasks.

    Raises:
        Rejected: A filter is invalid.
        CallError: The container in a `before` or `since` filter does not exist.
    """
    predicates = parse_container_filters(view, filters)
    include_stopped = include_stopped or "status" in filters or limit > 0
    count = 0
    for task in _select_range(view, filters):
        if include_stopped or container_status(task) == "running":
            summary = container_summary(view, task, now_ns)
            if not all(predicate(task, summary) for predicate in predicates):
                yield None
                continue
            yield summary
            count += 1
            if count == limit:
                return


def _select_range(view: View, filters: Filters) -> list[Task]:
    """Return the tasks that the `before` and `since` filters select, most recent first."""

    def position(task: Task) -> tuple[int, str]:
        return -task.created_at_ns, task.id

    tasks = sorted(view.all(Task), key=position)
    for ref in filters.get("before", ())[-1:]:
        before = position(find_task_by_container(view, ref))
        tasks = [task for task in tasks if position(task) > before]
    for ref in filters.get("since", ())[-1:]:
        since = position(find_task_by_container(view, ref))
        tasks = [task for task in tasks if position(task) < since]
    return tasks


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
        task = find(view, Task, ref, any_prefix=True)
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
