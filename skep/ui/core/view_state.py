"""The view state shared by all viewers, and its pending updates.

Objects come from a snapshot and the watch events that follow it. Service status is not part of
watch events and has to be polled. Between polls, running tasks are counted locally so that the UI
updates immediately.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from zlib import crc32

import msgspec

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import (
    ServiceView,
    StackVerdict,
    StackView,
    WatchAction,
    WatchEvent,
)
from skep.domain.messages.managers import ListManagersResponse, ManagerView
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import FAILURES
from skep.explain.changes import AnyRow, ClusterSnapshot
from skep.ui.core import viewmodels
from skep.ui.core.metrics import Usage
from skep.ui.core.viewmodels import ClusterModel, EventModel, ViewModel

# Service colors are indexes that the browser maps to hues.
#
# A service's color is derived from its name, so it is the same for all viewers and across restarts.
# On a collision, the service gets the next free color if there is one.

# About as many hues as users can distinguish on one page.
COLOR_COUNT = 12


class Palette:
    """Assigns colors to services."""

    def __init__(self) -> None:
        self._colors: dict[str, int] = {}

    def assign(self, service_id: str, name: str) -> None:
        """Assign a color to a service, unless it already has one."""
        if service_id in self._colors:
            return
        first = crc32(name.encode()) % COLOR_COUNT
        used = set(self._colors.values())
        order = [(first + step) % COLOR_COUNT for step in range(COLOR_COUNT)]
        self._colors[service_id] = next((n for n in order if n not in used), first)

    def release(self, service_id: str) -> None:
        """Release the color of a removed service."""
        self._colors.pop(service_id, None)

    def color_of(self, service_id: str) -> int:
        """Return a service's color index."""
        return self._colors.get(service_id, 0)


# About an hour of events in a busy cluster.
MAX_EVENTS = 1000
# Failed tasks stay visible long enough for users to notice them.
FAILED_TASK_DISPLAY_NS = 60 * SECOND_NS


class Batch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A batch of document updates for a viewer."""

    is_complete: bool = False
    """Whether this is a full snapshot that replaces all previous documents."""
    put: tuple[ViewModel, ...] = ()
    """Documents to add or replace, by ID."""
    gone: tuple[str, ...] = ()
    """IDs of the documents to remove."""


class ViewState:
    """The documents that the web UI displays for one cluster."""

    def __init__(self) -> None:
        self._snapshot = ClusterSnapshot()
        self._snapshot_version = 0
        self._rows: dict[str, AnyRow] = {}
        self._tasks: dict[str, dict[str, Task]] = {}
        self._views: dict[str, ServiceView] = {}
        self._stack_views: dict[str, StackView] = {}
        self._managers: dict[str, ManagerView] = {}
        self._git_ids: set[str] = set()
        self._palette = Palette()
        self._cluster = ClusterModel(id="cluster")
        self._documents: dict[str, ViewModel] = {}
        self._events: deque[EventModel] = deque(maxlen=MAX_EVENTS)
        self._last_event_key: tuple[int, int] = (0, 0)
        self._dirty: set[str] = set()
        self._stale: set[str] = set()
        self._put: dict[str, ViewModel] = {}
        self._gone: dict[str, None] = {}
        self._failed_until_ns: dict[str, int] = {}
        self._last_failed: dict[tuple[str, int, int], str] = {}

    # -------------------------------------------------------------------------------------- input

    def reset(self, version: int, rows: Iterable[AnyRow]) -> None:
        """Replace all objects with a snapshot that is at least as recent as `version`."""
        rows_by_id = {row.id: row for row in rows}
        self._snapshot.reset(rows_by_id.values())
        self._snapshot_version = version
        for row in [row for row in self._rows.values() if row.id not in rows_by_id]:
            self._remove(row)
        for row in sorted(rows_by_id.values(), key=lambda row: (row.created_at_ns, row.id)):
            self._write(row)

    def apply(self, event: WatchEvent) -> None:
        """Apply a watch event. An event older than the snapshot is only added to the timeline."""
        change = self._snapshot.apply(event, include_steps=False)
        if change is not None and change.kind != "resync":
            version, number = self._last_event_key
            self._last_event_key = (change.version, number + 1 if version == change.version else 0)
            document = viewmodels.build_event(change, self._last_event_key[1])
            self._events.append(document)
            self._put[document.id] = document
        row: AnyRow | None = event.node or event.service or event.task or event.stack
        row = row or event.network or event.config or event.secret
        if row is None or event.version <= self._snapshot_version:
            return
        if event.action is WatchAction.REMOVE:
            self._remove(row)
        else:
            self._write(row)

    def set_status(self, views: Sequence[ServiceView], stacks: Sequence[StackView] = ()) -> None:
        """Update the status of the given services and stacks."""
        for stack_view in stacks:
            if stack_view.stack.id in self._rows:
                self._stack_views[stack_view.stack.id] = stack_view
                self._dirty.add(stack_view.stack.id)
        for view in views:
            row = self._rows.get(view.service.id)
            if isinstance(row, Service):
                self._views[view.service.id] = view
                if view.service.version > row.version:
                    self._write(view.service)
                self._dirty.add(view.service.id)

    def pop_stale_ids(self) -> set[str]:
        """Return the IDs of the stacks and standalone services that need a status refresh.

        These have changed since the last call or are still converging. A service that belongs to a
        stack is refreshed with its stack.
        """
        ids, self._stale = self._stale, set()
        ids |= {service_id for service_id, view in self._views.items() if _is_converging(view)}
        ids |= {
            stack_id
            for stack_id, view in self._stack_views.items()
            if view.verdict is StackVerdict.PENDING
        }
        return {self._refresh_id(row_id) for row_id in ids & self._rows.keys()}

    def is_stack(self, row_id: str) -> bool:
        """Return whether an ID belongs to a known stack."""
        return isinstance(self._rows.get(row_id), Stack)

    def _refresh_id(self, row_id: str) -> str:
        """Return the ID of a service's stack, or `row_id` if it has none."""
        row = self._rows[row_id]
        stack_id = row.stack_id if isinstance(row, Service) else None
        return stack_id if stack_id is not None and self.is_stack(stack_id) else row_id

    def set_managers(self, response: ListManagersResponse) -> None:
        """Update the status of the managers."""
        before, self._managers = (
            self._managers,
            {manager.node_id: manager for manager in response.managers},
        )
        self._dirty |= {
            node_id
            for node_id in before.keys() | self._managers.keys()
            if before.get(node_id) != self._managers.get(node_id)
        }
        leader = next(
            (
                manager.name
                for manager in response.managers
                if manager.node_id == response.leader_id
            ),
            "",
        )
        self._show(msgspec.structs.replace(self._cluster, leader=leader))

    def set_usage(self, usage: Usage) -> None:
        """Replace the resource usage shown for all nodes and services."""
        for row in self._rows.values():
            if isinstance(row, Node):
                is_ready = row.state is NodeState.READY
                self._show_or_hide(f"{row.id}/usage", usage.for_node(row) if is_ready else None)
            elif isinstance(row, Service):
                self._show_or_hide(f"{row.id}/usage", usage.for_service(row.id, row.name))

    def set_git(self, documents: Sequence[ViewModel]) -> None:
        """Replace the documents of the stacks that follow a repository."""
        before, self._git_ids = self._git_ids, {document.id for document in documents}
        for document_id in before - self._git_ids:
            self._hide(document_id)
        for document in documents:
            self._show(document)

    def set_cluster_info(self, *, name: str | None = None, release: str | None = None) -> None:
        """Set the cluster's name and Skep version."""
        fields = {"name": name, "release": release}
        changes = {key: value for key, value in fields.items() if value is not None}
        self._show(msgspec.structs.replace(self._cluster, **changes))

    def set_error(self, message: str) -> None:
        """Set the staleness warning. An empty string clears it."""
        self._show(msgspec.structs.replace(self._cluster, trouble=message))

    # ------------------------------------------------------------------------------------- output

    @property
    def has_changes(self) -> bool:
        """Whether there are unsent changes."""
        return bool(self._dirty or self._put or self._gone)

    def snapshot(self) -> Batch:
        """Return all documents as of the last call to `flush`."""
        return Batch(is_complete=True, put=(*self._documents.values(), *self._events))

    def flush(self, now_ns: int) -> Batch:
        """Return the changes since the last call. `now_ns` is the current wall-clock time."""
        for task_id in [
            row_id for row_id, until in self._failed_until_ns.items() if until <= now_ns
        ]:
            del self._failed_until_ns[task_id]
            self._hide(task_id)
        if not self._failed_until_ns:
            self._last_failed.clear()
        dirty, self._dirty = self._dirty, set()
        for row_id in dirty:
            self._rebuild(row_id, now_ns)
        put, gone = tuple(self._put.values()), tuple(self._gone)
        self._put, self._gone = {}, {}
        return Batch(put=put, gone=gone)

    def tasks_of(self, service_id: str) -> tuple[Task, ...]:
        """Return a service's tasks, including retained terminal tasks."""
        return tuple(self._tasks.get(service_id, {}).values())

    # ------------------------------------------------------------------------------------ helpers

    def _write(self, row: AnyRow) -> None:
        current = self._rows.get(row.id)
        if current is not None and current.version > row.version:
            return
        if (isinstance(row, Service) and row.one_off) or (isinstance(row, Task) and row.origin):
            return  # One-off runs are not part of any service or stack.
        if isinstance(row, Task) and row.is_extra:
            return
        self._rows[row.id] = row
        self._dirty.add(row.id)
        if isinstance(row, Task):
            self._tasks.setdefault(row.service_id, {})[row.id] = row
            self._dirty.add(row.service_id)
            self._stale.add(row.service_id)
        elif isinstance(row, Service):
            self._stale.add(row.id)
            self._palette.assign(row.id, row.name)
        elif isinstance(row, Stack):
            self._stale.add(row.id)
        elif (
            isinstance(row, Node)
            and isinstance(current, Node)
            and _list_conditions(row) != _list_conditions(current)
        ):
            self._stale.update(self._views)

    def _remove(self, row: AnyRow) -> None:
        if self._rows.pop(row.id, None) is None:
            return
        self._dirty.add(row.id)
        if isinstance(row, Task):
            service_tasks = self._tasks.get(row.service_id, {})
            service_tasks.pop(row.id, None)
            if not service_tasks:
                self._tasks.pop(row.service_id, None)
            self._dirty.add(row.service_id)
            self._stale.add(row.service_id)
        elif isinstance(row, Service):
            self._views.pop(row.id, None)
            self._palette.release(row.id)
            if row.stack_id is not None:
                self._stale.add(row.stack_id)
        elif isinstance(row, Stack):
            self._stack_views.pop(row.id, None)

    def _rebuild(self, row_id: str, now_ns: int) -> None:
        """Rebuild the document for an object."""
        row = self._rows.get(row_id)
        if row is None:
            self._hide(f"{row_id}/usage")
            if row_id not in self._failed_until_ns:
                self._hide(row_id)
        elif isinstance(row, Task):
            self._rebuild_task(row, now_ns)
        elif isinstance(row, Node):
            self._show(viewmodels.build_node(row, self._managers.get(row.id)))
        elif isinstance(row, Service):
            self._show(self._build_service(row))
        elif isinstance(row, Stack):
            self._show(viewmodels.build_stack(row, self._stack_views.get(row.id)))
        elif (document := viewmodels.build_resource(row, self._stack_of(row))) is not None:
            self._show(document)

    def _rebuild_task(self, task: Task, now_ns: int) -> None:
        if task.status.state in FAILURES and task.node_id is not None:
            until = (task.finished_at_ns or task.updated_at_ns) + FAILED_TASK_DISPLAY_NS
            if until > now_ns:
                self._replace_failed(task)
                self._failed_until_ns[task.id] = until
                self._show(viewmodels.build_task(task))
                return
        if task.is_terminal:
            self._hide(task.id)
        else:
            self._show(viewmodels.build_task(task))

    def _replace_failed(self, task: Task) -> None:
        """Hide the slot's previous failed task, so that only its latest failure is shown."""
        slot = (task.service_id, *task.run_slot)
        previous_id = self._last_failed.get(slot)
        self._last_failed[slot] = task.id
        if (
            previous_id is not None
            and previous_id != task.id
            and self._failed_until_ns.pop(previous_id, 0)
        ):
            self._hide(previous_id)

    def _build_service(self, service: Service) -> ViewModel:
        live = [task for task in self._tasks.get(service.id, {}).values() if not task.is_terminal]
        running = {task.run_slot for task in live if viewmodels.is_serving(task)}
        view = self._views.get(service.id) or ServiceView(
            service=service, desired=service.spec.replicas if service.spec.mode.is_counted else 0
        )
        view = replace(view, service=service, running=len(running))
        return viewmodels.build_service(
            view, live, self._stack_of(service), self._palette.color_of(service.id)
        )

    def _stack_of(self, row: AnyRow) -> str:
        stack = self._rows.get(getattr(row, "stack_id", None) or "")
        return stack.name if isinstance(stack, Stack) else ""

    def _show(self, document: ViewModel) -> None:
        if isinstance(document, ClusterModel):
            self._cluster = document
        if self._documents.get(document.id) != document:
            self._documents[document.id] = document
            self._put[document.id] = document
            self._gone.pop(document.id, None)

    def _show_or_hide(self, document_id: str, document: ViewModel | None) -> None:
        if document is None:
            self._hide(document_id)
        else:
            self._show(document)

    def _hide(self, row_id: str) -> None:
        if self._documents.pop(row_id, None) is not None:
            self._put.pop(row_id, None)
            self._gone[row_id] = None


def _is_converging(view: ServiceView) -> bool:
    return not view.is_converged and view.phase is not Phase.GAVE_UP


def _list_conditions(node: Node) -> tuple[object, ...]:
    """Return the parts of a node's row that can change a service's status without its tasks."""
    return node.current_path_faults, node.current_outages, node.is_unresponsive
