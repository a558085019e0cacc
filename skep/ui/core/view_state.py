"""The state that all viewers see, and what has changed since it was last sent.

Objects come from a reading and from the changes after it; the progress of services, which is no
part of changes, comes from readings alone. Between these, running tasks are counted here, so that
the page doesn't wait for managers.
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
from skep.explain.changes import AnyRow, Sight
from skep.ui.core import viewmodels
from skep.ui.core.metrics import Usage
from skep.ui.core.viewmodels import Shown, ShownCluster, ShownEvent

# Colours of services: numbers that viewers turn into hues.
#
# A service's colour follows from its name, so that it is the same for all viewers and after a
# restart. Services whose names lead to the same one get the next free one, as long as there are
# any.

# As many hues as people can tell apart on one page.
COLOURS = 12


class Palette:
    """The colours that services have."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}

    def take(self, service_id: str, name: str) -> None:
        """Give a service its colour; repeated, it changes nothing."""
        if service_id in self._numbers:
            return
        first = crc32(name.encode()) % COLOURS
        taken = set(self._numbers.values())
        order = [(first + step) % COLOURS for step in range(COLOURS)]
        self._numbers[service_id] = next((n for n in order if n not in taken), first)

    def give_back(self, service_id: str) -> None:
        """Free the colour of a service that is gone."""
        self._numbers.pop(service_id, None)

    def number(self, service_id: str) -> int:
        """A service's colour."""
        return self._numbers.get(service_id, 0)


# The last hour of a busy cluster; a quiet one has far fewer.
EVENTS_KEPT = 1000
# Failed tasks stay visible for as long as it takes to look up from other work.
FAILED_SHOWN_NS = 60 * SECOND_NS


class Batch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Instructions for a viewer: forget everything if it `is_whole`, take these documents, which
    replace earlier ones of the same id, and drop those that are `gone`."""

    is_whole: bool = False
    put: tuple[Shown, ...] = ()
    gone: tuple[str, ...] = ()


class Picture:
    """The documents of one cluster."""

    def __init__(self) -> None:
        self._sight = Sight()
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

    # ------------------------------------------------------------------------------ what comes in

    def read(self, version: int, rows: Iterable[AnyRow]) -> None:
        """Take in a reading of all objects, at least as new as `version`; earlier ones are void."""
        found = {row.id: row for row in rows}
        self._sight.read(found.values())
        self._read_at = version
        for row in [row for row in self._rows.values() if row.id not in found]:
            self._remove(row)
        for row in sorted(found.values(), key=lambda row: (row.created_ns, row.id)):
            self._write(row)

    def take(self, event: WatchEvent) -> None:
        """Take in a change. One from before the reading only adds to the events."""
        change = self._sight.take(event, has_steps=False)
        if change is not None and change.kind != "resync":
            version, number = self._numbers
            self._numbers = (change.version, number + 1 if version == change.version else 0)
            described = viewmodels.of_event(change, self._numbers[1])
            self._events.append(described)
            self._put[described.id] = described
        row: AnyRow | None = event.node or event.service or event.task or event.stack
        row = row or event.network or event.config or event.secret
        if row is None or event.version <= self._read_at:
            return
        if event.action is WatchAction.REMOVE:
            self._remove(row)
        else:
            self._write(row)

    def progress(self, views: Sequence[ServiceView], stacks: Sequence[StackView] = ()) -> None:
        """Take in the progress of some services and stacks."""
        for stack_view in stacks:
            if stack_view.stack.id in self._rows:
                self._stack_views[stack_view.stack.id] = stack_view
                self._due.add(stack_view.stack.id)
        for view in views:
            known = self._rows.get(view.service.id)
            if isinstance(known, Service):
                self._views[view.service.id] = view
                if view.service.version > known.version:
                    self._write(view.service)
                self._due.add(view.service.id)

    def take_unread(self) -> set[str]:
        """Return the IDs of the stacks and standalone services that have changed since the last
        call or are still converging. A service that belongs to a stack is read with its stack."""
        found, self._unread = self._unread, set()
        found |= {each for each, view in self._views.items() if _is_under_way(view)}
        found |= {
            stack_id
            for stack_id, view in self._stack_views.items()
            if view.verdict is StackVerdict.PENDING
        }
        return {self._read_with(row_id) for row_id in found & self._rows.keys()}

    def is_stack(self, row_id: str) -> bool:
        """Return whether an ID is that of a known stack."""
        return isinstance(self._rows.get(row_id), Stack)

    def _read_with(self, row_id: str) -> str:
        """Return the ID of a service's stack, or `row_id` if it has none."""
        row = self._rows[row_id]
        stack_id = row.stack_id if isinstance(row, Service) else None
        return stack_id if stack_id is not None and self.is_stack(stack_id) else row_id

    def managers(self, found: ListManagersResponse) -> None:
        """Take in the state of the managers."""
        before, self._managers = self._managers, {each.node_id: each for each in found.managers}
        self._due |= {
            node_id
            for node_id in before.keys() | self._managers.keys()
            if before.get(node_id) != self._managers.get(node_id)
        }
        leader = next((each.name for each in found.managers if each.node_id == found.leader_id), "")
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
        """Take in what never changes."""
        said = {"name": name, "release": release}
        changes = {key: value for key, value in said.items() if value is not None}
        self._show(msgspec.structs.replace(self._cluster, **changes))

    def trouble(self, why: str) -> None:
        """Say why the picture may be outdated; "" when it is current."""
        self._show(msgspec.structs.replace(self._cluster, trouble=why))

    # ------------------------------------------------------------------------------ what goes out

    @property
    def is_changed(self) -> bool:
        """Whether there is something to send."""
        return bool(self._due or self._put or self._gone)

    def whole(self) -> Batch:
        """Everything, as of the last `changes`."""
        return Batch(is_whole=True, put=(*self._shown.values(), *self._events))

    def changes(self, now_ns: int) -> Batch:
        """Changes since the last call, at the wall time `now_ns`."""
        for task_id in [each for each, until in self._failed.items() if until <= now_ns]:
            del self._failed[task_id]
            self._hide(task_id)
        if not self._failed:
            self._last_failed.clear()
        due, self._due = self._due, set()
        for each in due:
            self._compose(each, now_ns)
        put, gone = tuple(self._put.values()), tuple(self._gone)
        self._put, self._gone = {}, {}
        return Batch(put=put, gone=gone)

    def tasks_of(self, service_id: str) -> tuple[Task, ...]:
        """The tasks of a service, also those that have ended and are kept."""
        return tuple(self._tasks.get(service_id, {}).values())

    # ----------------------------------------------------------------------------------- the rest

    def _write(self, row: AnyRow) -> None:
        known = self._rows.get(row.id)
        if known is not None and known.version > row.version:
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
            of = self._tasks.get(row.service_id, {})
            of.pop(row.id, None)
            if not of:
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
        """Make the document of an object again."""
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
        elif (other := viewmodels.of_other(row, self._stack_of(row))) is not None:
            self._show(other)

    def _compose_task(self, task: Task, now_ns: int) -> None:
        if task.status.state in FAILURES and task.node_id is not None:
            until = (task.ended_ns or task.updated_ns) + FAILED_SHOWN_NS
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
        """Of each slot, only the last failure is shown."""
        slot = (task.service_id, *task.run_slot)
        before = self._last_failed.get(slot)
        self._last_failed[slot] = task.id
        if before is not None and before != task.id and self._failed.pop(before, 0):
            self._hide(before)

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
