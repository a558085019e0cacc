"""Turns watch events into human-readable descriptions. Performs no I/O.

A watch event contains only the new state of an object, so the description comes from comparing it
with the previous state. That state comes from an earlier event or, for an object's first event,
from the initial listing if the listing is older than the event.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

import msgspec

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import WatchAction, WatchEvent
from skep.domain.messages.files import SecretView
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Network, Service, Task
from skep.domain.rows.stacks import Stack
from skep.explain import transitions
from skep.explain.text import short_id

AnyRow = Node | Service | Task | Stack | Network | Config | SecretView
R = TypeVar("R", Node, Service, Task, Stack, Network, Config, SecretView)

KINDS: dict[type[AnyRow], str] = {
    Node: "node",
    Service: "service",
    Task: "task",
    Stack: "stack",
    Network: "network",
    Config: "config",
    SecretView: "secret",
}


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """A human-readable event about one object."""

    version: int
    time: float
    """Unix time in seconds."""
    kind: str
    """The kind of object, or "resync" if events were missed."""
    id: str
    name: str
    message: str
    """Description of the change."""
    service: str | None = None
    """Name of the affected service, or of the service that owns the object. `node` and `stack` are
    analogous.
    """
    node: str | None = None
    stack: str | None = None
    is_failure: bool = False
    """Whether the event reports a failure."""

    @property
    def subject(self) -> str:
        """The display name of the object, such as "service web"."""
        if self.kind != "task":
            return f"{self.kind} {self.name}".strip()
        location = f" on {self.node}" if self.node else ""
        return f"task {self.name} ({short_id(self.id)}){location}"


class ClusterSnapshot:
    """The cluster's state, built from an initial listing and the watch events since."""

    def __init__(self, rows: Iterable[AnyRow] = ()) -> None:
        self._rows: dict[str, AnyRow] = {}
        self._reported: dict[str, AnyRow] = {}
        self._last_event_at_ns = 0
        self.reset(rows)

    def reset(self, rows: Iterable[AnyRow]) -> None:
        """Replace all known state with a new listing."""
        self._rows = {row.id: row for row in rows}
        self._reported = {}

    def all(self, kind: type[R]) -> list[R]:
        """Return the latest known state of all objects of one kind."""
        return [row for row in self._rows.values() if isinstance(row, kind)]

    def apply(self, event: WatchEvent, *, include_steps: bool = True) -> Change | None:
        """Apply a watch event and describe it. Return None if it is not of interest to users.

        Unless `include_steps` is set, a task's intermediate startup states are omitted.
        """
        if event.is_resync:
            return Change(
                version=event.version,
                time=self._last_event_at_ns / SECOND_NS,
                kind="resync",
                id="",
                name="",
                message=(
                    "events were missed: the cluster no longer retains all changes up to version "
                    f"{event.version}; resuming with newer events"
                ),
            )
        row: AnyRow | None = event.node or event.service or event.task or event.stack
        row = row or event.network or event.config or event.secret
        if row is None or event.action is None:
            return None
        old = self._previous(row, event.version)
        is_removed = event.action is WatchAction.REMOVE
        # Removals have no timestamp, so reuse the latest one. Timestamps never decrease in a
        # stream.
        self._last_event_at_ns = max(self._last_event_at_ns, row.updated_at_ns)
        description = _describe_removal(row) if is_removed else _describe(old, row)
        if event.action is WatchAction.CREATE and not isinstance(row, Task):
            verb = "joined" if isinstance(row, Node) else "created"
            description = f"{verb}, {description}" if description else verb
        self._record(row, event.version, is_removed=is_removed)
        if not include_steps and event.action is WatchAction.UPDATE:
            description = "" if isinstance(row, Task) and transitions.is_step(row) else description
        is_failure = not is_removed and transitions.has_new_failure(old, row)
        return (
            None
            if not description
            else self._build_change(row, event.version, description, is_failure=is_failure)
        )

    def _previous(self, row: AnyRow, version: int) -> AnyRow | None:
        reported = self._reported.get(row.id)
        if reported is not None:
            return reported
        # A listing that is newer than the event does not show the previous state.
        listed = self._rows.get(row.id)
        return listed if listed is not None and listed.version < version else None

    def _record(self, row: AnyRow, version: int, *, is_removed: bool) -> None:
        current = self._rows.get(row.id)
        if is_removed:
            self._reported.pop(row.id, None)
            if current is not None and current.version <= version:
                del self._rows[row.id]
            return
        self._reported[row.id] = row
        if current is None or current.version <= version:
            self._rows[row.id] = row

    def _build_change(
        self, row: AnyRow, version: int, description: str, *, is_failure: bool
    ) -> Change:
        service, node, stack = self._owners(row)
        return Change(
            version=version,
            time=self._last_event_at_ns / SECOND_NS,
            kind=KINDS[type(row)],
            id=row.id,
            name=row.name,
            message=description,
            service=service,
            node=node,
            stack=stack,
            is_failure=is_failure,
        )

    def _owners(self, row: AnyRow) -> tuple[str | None, str | None, str | None]:
        """Return the names of an object's service, node and stack."""
        if isinstance(row, Node):
            return None, row.name, None
        if isinstance(row, Stack):
            return None, None, row.name
        if isinstance(row, Network):
            return None, None, self._name(row.stack_id)
        if isinstance(row, Config | SecretView):
            return None, None, row.stack or None
        if isinstance(row, Service):
            return row.name, None, self._name(row.stack_id)
        service = self._rows.get(row.service_id)
        stack_id = service.stack_id if isinstance(service, Service) else None
        return row.service_name, self._name(row.node_id), self._name(stack_id)

    def _name(self, object_id: str | None) -> str | None:
        if object_id is None:
            return None
        row = self._rows.get(object_id)
        return short_id(object_id) if row is None else row.name


def _describe(old: AnyRow | None, row: AnyRow) -> str:
    match row:
        case Task():
            phrases = transitions.describe_task(old if isinstance(old, Task) else None, row)
        case Service():
            phrases = transitions.describe_service(old if isinstance(old, Service) else None, row)
        case Node():
            phrases = transitions.describe_node(old if isinstance(old, Node) else None, row)
        case Stack():
            phrases = transitions.describe_stack(old if isinstance(old, Stack) else None, row)
        case Network():
            phrases = transitions.describe_network(old if isinstance(old, Network) else None, row)
        case Config():
            old_labels = old.spec.labels if isinstance(old, Config) else None
            phrases = transitions.describe_file(old_labels, row.spec.labels)
        case SecretView():
            old_labels = old.labels if isinstance(old, SecretView) else None
            phrases = transitions.describe_file(old_labels, row.labels)
    return "; ".join(phrases)


def _describe_removal(row: AnyRow) -> str:
    is_history = isinstance(row, Task) and row.is_terminal
    return "pruned" if is_history else "removed"


def matches(change: Change, filters: dict[str, list[str]]) -> bool:
    """Return whether an event matches at least one value of every filter key.

    A resync always matches, so that users learn that they missed events.
    """
    return change.kind == "resync" or all(
        _matches_any(key, getattr(change, key), values) for key, values in filters.items()
    )


def _matches_any(key: str, name: str | None, values: list[str]) -> bool:
    if name is None:
        return False
    # As elsewhere, a stack's service can be referenced by its short name.
    return any(
        name == value or (key == "service" and name.endswith(f"_{value}")) for value in values
    )
