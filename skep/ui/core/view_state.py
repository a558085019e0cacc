"""The state shared by all viewers, and the changes not yet sent to them.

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
from skep.ui.core.viewmodels import Shown, ShownCluster, ShownEvent

# Service colors are indexes that the browser maps to hues.
#
# A service's color is derived from its name, so it is the same for all viewers and across restarts.
# On a collision, the service gets the next free color if there is one.

# About as many hues as users can distinguish on one page.
COLOURS = 12


class Palette:
    """Assigns colors to services."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}

    def take(self, service_id: str, name: str) -> None:
        """Assign a color to a service, unless it already has one."""
        if service_id in self._numbers:
            return
        first = crc32(name.encode()) % COLOURS
        used = set(self._numbers.values())
        order = [(first + step) % COLOURS for step in range(COLOURS)]
        self._numbers[service_id] = next((n for n in order if n not in used), first)

    def give_back(self, service_id: str) -> None:
        """Release the color of a removed service."""
        self._numbers.pop(service_id, None)

    def number(self, service_id: str) -> int:
        """Return a service's color index."""
        return self._numbers.get(service_id, 0)


# About an hour of events in a busy cluster.
EVENTS_KEPT = 1000
# Failed tasks stay visible long enough for users to notice them.
FAILED_SHOWN_NS = 60 * SECOND_NS


class Batch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An update for a viewer."""

    is_whole: bool = False
    """Whether this is a full snapshot that replaces all previous documents."""
    put: tuple[Shown, ...] = ()
    """Documents to add or replace, by ID."""
    gone: tuple[str, ...] = ()
    """IDs of the documents to remove."""


class Picture:
    """The documents that the web UI displays for one cluster."""

    def __init__(self) -> None:
        self._sight = ClusterSnapshot()
        self._read_at = 0
        self._rows: dict[str, AnyRow] = {}
        self._tasks: dict[str, dict[str, Task]] = {}
        self._views: dict[str, ServiceView] = {}
        self._stack_views: dict[str, StackView] = {}
        self._managers: dict[str, ManagerView] = {}
        self._colours = Palette()
        self._cluster = ShownCluster(id="cluster")
        self._shown: dict[str, Shown] = {}
        self._events: deque[ShownEvent] = deque(maxlen=EVENTS_KEPT)
        self._numbers: tuple[int, int] = (0, 0)
        self._due: set[str] = set()
        self._unread: set[str] = set()
        self._put: dict[str, Shown] = {}
        self._gone: dict[str, None] = {}
        self._failed: dict[str, int] = {}
        self._last_failed: dict[tuple[str, int, int], str] = {}

    # -------------------------------------------------------------------------------------- input

    def read(self, version: int, rows: Iterable[AnyRow]) -> None:
        """Replace all objects with a snapshot that is at least as recent as `version`."""
        rows_by_id = {row.id: row for row in rows}
        self._sight.reset(rows_by_id.values())
        self._read_at = version
        for row in [row for row in self._rows.values() if row.id not in rows_by_id]:
            self._remove(row)
        for row in sorted(rows_by_id.values(), key=lambda row: (row.created_at_ns, row.id)):
            self._write(row)

    def take(self, event: WatchEvent) -> None:
        """Apply a watch event. An event older than the snapshot is only added to the timeline."""
        change = self._sight.apply(event, include_steps=False)
        if change is not None and change.kind != "resync":
            version, number = self._numbers
            self._numbers = (change.version, number + 1 if version == change.version else 0)
            document = viewmodels.of_event(change, self._numbers[1])
            self._events.append(document)
            self._put[document.id] = document
        row: AnyRow | None = event.node or event.service or event.task or event.stack
        row = row or event.network or event.config or event.secret
        if row is None or event.version <= self._read_at:
            return
        if event.action is WatchAction.REMOVE:
            self._remove(row)
        else:
            self._write(row)

    def progress(self, views: Sequence[ServiceView], stacks: Sequence[StackView] = ()) -> None:
        """Update the status of the given services and stacks."""
        for stack_view in stacks:
            if stack_view.stack.id in self._rows:
                self._stack_views[stack_view.stack.id] = stack_view
                self._due.add(stack_view.stack.id)
        for view in views:
            row = self._rows.get(view.service.id)
            if isinstance(row, Service):
                self._views[view.service.id] = view
                if view.service.version > row.version:
                    self._write(view.service)
                self._due.add(view.service.id)

    def take_unread(self) -> set[str]:
        """Return the IDs of the stacks and standalone services that need a status refresh.

        These have changed since the last call or are still converging. A service that belongs to a
        stack is refreshed with its stack.
        """
        ids, self._unread = self._unread, set()
        ids |= {service_id for service_id, view in self._views.items() if _is_under_way(view)}
        ids |= {
            stack_id
            for stack_id, view in self._stack_views.items()
            if view.verdict is StackVerdict.PENDING
        }
        return {self._read_with(row_id) for row_id in ids & self._rows.keys()}

    def is_stack(self, row_id: str) -> bool:
        """Return whether an ID belongs to a known stack."""
        return isinstance(self._rows.get(row_id), Stack)

    def _read_with(self, row_id: str) -> str:
        """Return the ID of a service's stack, or `row_id` if it has none."""
        row = self._rows[row_id]
        stack_id = row.stack_id if isinstance(row, Service) else None
        return stack_id if stack_id is not None and self.is_stack(stack_id) else row_id

    def managers(self, found: ListManagersResponse) -> None:
        """Update the status of the managers."""
        before, self._managers = (
            self._managers,
            {manager.node_id: manager for manager in found.managers},
        )
        self._due |= {
            node_id
            for node_id in before.keys() | self._managers.keys()
            if before.get(node_id) != self._managers.get(node_id)
        }
        leader = next(
            (manager.name for manager in found.managers if manager.node_id == found.leader_id), ""
        )
        self._show(msgspec.structs.replace(self._cluster, leader=leader))

    def set_usage(self, usage: Usage) -> None:
        """Replace the resource usage shown for all nodes and services."""
        for row in self._rows.values():
            if isinstance(row, Node):
                is_ready = row.state is NodeState.READY
                self._show_or_hide(f"{row.id}/figures", usage.for_node(row) if is_ready else None)
            elif isinstance(row, Service):
                self._show_or_hide(f"{row.id}/figures", usage.for_service(row.id, row.name))

    def about(self, *, name: str | None = None, release: str | None = None) -> None:
        """Set the cluster's name and release."""
        fields = {"name": name, "release": release}
        changes = {key: value for key, value in fields.items() if value is not None}
        self._show(msgspec.structs.replace(self._cluster, **changes))

    def trouble(self, why: str) -> None:
        """Set the reason why the state may be stale, or clear it with ""."""
        self._show(msgspec.structs.replace(self._cluster, trouble=why))

    # ------------------------------------------------------------------------------------- output

    @property
    def is_changed(self) -> bool:
        """Whether there are unsent changes."""
        return bool(self._due or self._put or self._gone)

    def whole(self) -> Batch:
        """Return all documents as of the last call to `flush`."""
        return Batch(is_whole=True, put=(*self._shown.values(), *self._events))

    def changes(self, now_ns: int) -> Batch:
        """Return the changes since the last call. `now_ns` is the current wall-clock time."""
        for task_id in [row_id for row_id, until in self._failed.items() if until <= now_ns]:
            del self._failed[task_id]
            self._hide(task_id)
        if not self._failed:
            self._last_failed.clear()
        dirty, self._due = self._due, set()
        for row_id in dirty:
            self._compose(row_id, now_ns)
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
        self._rows[row.id] = row
        self._due.add(row.id)
        if isinstance(row, Task):
            self._tasks.setdefault(row.service_id, {})[row.id] = row
            self._due.add(row.service_id)
            self._unread.add(row.service_id)
        elif isinstance(row, Service):
            self._unread.add(row.id)
            self._colours.take(row.id, row.name)
        elif isinstance(row, Stack):
            self._unread.add(row.id)

    def _remove(self, row: AnyRow) -> None:
        if self._rows.pop(row.id, None) is None:
            return
        self._due.add(row.id)
        if isinstance(row, Task):
            service_tasks = self._tasks.get(row.service_id, {})
            service_tasks.pop(row.id, None)
            if not service_tasks:
                self._tasks.pop(row.service_id, None)
            self._due.add(row.service_id)
            self._unread.add(row.service_id)
        elif isinstance(row, Service):
            self._views.pop(row.id, None)
            self._colours.give_back(row.id)
            if row.stack_id is not None:
                self._unread.add(row.stack_id)
        elif isinstance(row, Stack):
            self._stack_views.pop(row.id, None)

    def _compose(self, row_id: str, now_ns: int) -> None:
        """Rebuild the document for an object."""
        row = self._rows.get(row_id)
        if row is None:
            self._hide(f"{row_id}/figures")
            if row_id not in self._failed:
                self._hide(row_id)
        elif isinstance(row, Task):
            self._compose_task(row, now_ns)
        elif isinstance(row, Node):
            self._show(viewmodels.of_node(row, self._managers.get(row.id)))
        elif isinstance(row, Service):
            self._show(self._service(row))
        elif isinstance(row, Stack):
            self._show(viewmodels.of_stack(row, self._stack_views.get(row.id)))
        elif (document := viewmodels.of_other(row, self._stack_of(row))) is not None:
            self._show(document)

    def _compose_task(self, task: Task, now_ns: int) -> None:
        if task.status.state in FAILURES and task.node_id is not None:
            until = (task.finished_at_ns or task.updated_at_ns) + FAILED_SHOWN_NS
            if until > now_ns:
                self._replace_failed(task)
                self._failed[task.id] = until
                self._show(viewmodels.of_task(task))
                return
        if task.is_terminal:
            self._hide(task.id)
        else:
            self._show(viewmodels.of_task(task))

    def _replace_failed(self, task: Task) -> None:
        """Hide the slot's previous failed task, so that only its latest failure is shown."""
        slot = (task.service_id, *task.run_slot)
        previous_id = self._last_failed.get(slot)
        self._last_failed[slot] = task.id
        if previous_id is not None and previous_id != task.id and self._failed.pop(previous_id, 0):
            self._hide(previous_id)

    def _service(self, service: Service) -> Shown:
        live = [task for task in self._tasks.get(service.id, {}).values() if not task.is_terminal]
        running = {task.run_slot for task in live if viewmodels.is_serving(task)}
        view = self._views.get(service.id) or ServiceView(
            service=service, desired=service.spec.replicas if service.spec.mode.is_counted else 0
        )
        view = replace(view, service=service, running=len(running))
        return viewmodels.of_service(
            view, live, self._stack_of(service), self._colours.number(service.id)
        )

    def _stack_of(self, row: AnyRow) -> str:
        stack = self._rows.get(getattr(row, "stack_id", None) or "")
        return stack.name if isinstance(stack, Stack) else ""

    def _show(self, document: Shown) -> None:
        if isinstance(document, ShownCluster):
            self._cluster = document
        if self._shown.get(document.id) != document:
            self._shown[document.id] = document
            self._put[document.id] = document
            self._gone.pop(document.id, None)

    def _show_or_hide(self, document_id: str, document: Shown | None) -> None:
        if document is None:
            self._hide(document_id)
        else:
            self._show(document)

    def _hide(self, row_id: str) -> None:
        if self._shown.pop(row_id, None) is not None:
            self._put.pop(row_id, None)
            self._gone[row_id] = None


def _is_under_way(view: ServiceView) -> bool:
    return not view.is_converged and view.phase is not Phase.GAVE_UP
