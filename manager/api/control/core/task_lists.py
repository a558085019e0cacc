"""Paginated task listing.

Listing all tasks at once would block the leader of a large cluster for about a second.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.messages.control import ListTasksRequest, ListTasksResponse
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.errors import Rejected
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.identity.responses import too_large_error
from skep.manager.workloads.resources.core.find import find

# About as many as fit in one response.
PAGE_SIZE_LIMIT = 30_000

Position = tuple[str, int, int, str]


def list_tasks(view: View, request: ListTasksRequest, version: int) -> ListTasksResponse:
    """Return the matching tasks, sorted by service name and slot, newest first.

    Raises:
        Rejected: The page size or page token is invalid.
        CallError: Too many tasks match a request that does not accept pages.
    """
    if request.page_size < 0:
        raise Rejected("page_size: must not be negative", field="page_size")
    after = _parse_page_token(request.page_token) if request.page_token else None
    node_id = None if request.node is None else find(view, Node, request.node).id
    page_size = min(request.page_size or PAGE_SIZE_LIMIT, PAGE_SIZE_LIMIT)
    results: list[Task] = []
    for service in sorted(_services(view, request), key=lambda service: service.name):
        if after is not None and service.name < after[0]:
            continue
        tasks = [
            task
            for task in view.tasks_of_service(service.id, include_extra=request.include_extra)
            if (request.all or task.is_wanted or not task.is_terminal)
            and node_id in (None, task.node_id)
            and (after is None or _position(task) > after)
        ]
        results += sorted(tasks, key=_position)
        if page_size < len(results):
            if not (request.page_size or request.paginate):
                raise too_large_error("the list", "set 'paginate' in the request")
            tasks = results[:page_size]
            token = "/".join(map(str, _position(tasks[-1])))
            return ListTasksResponse(tasks=tuple(tasks), version=version, next_page_token=token)
    return ListTasksResponse(tasks=tuple(results), version=version)


def _services(view: View, request: ListTasksRequest) -> Iterable[Service]:
    services = view.all(Service)
    if request.service is not None:
        services = (find(view, Service, request.service),)
    if request.stack is not None:
        stack = find(view, Stack, request.stack)
        services = (service for service in services if service.stack_id == stack.id)
    return services


def _position(task: Task) -> Position:
    return task.service_name, task.slot, -task.created_at_ns, task.id


def _parse_page_token(token: str) -> Position:
    try:
        name, slot, created, id_ = token.split("/")
        return name, int(slot), int(created), id_
    except ValueError:
        raise Rejected(
            "page_token: invalid token; use the token returned with the previous page",
            field="page_token",
        ) from None
