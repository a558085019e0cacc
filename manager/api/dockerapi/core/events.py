"""Converts store changes to Docker events."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import WatchAction
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Network, Object, Secret, Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.imagename import with_digest
from skep.domain.spec.service import ServiceMode
from skep.errors import Rejected
from skep.manager.api.dockerapi.core.filters import Filters, has_labels
from skep.manager.api.dockerapi.core.nodes import node_availability, node_role
from skep.manager.api.dockerapi.core.tasks import container_id, container_labels
from skep.manager.database.store.core.command import Change

Event = dict[str, Any]
"""An event in Docker's format."""

_TYPES: Mapping[type[Object], str] = {
    Service: "service",
    Node: "node",
    Network: "network",
    Config: "config",
    Secret: "secret",
}
# Filters that match an object's name or ID.
_OBJECTS = (
    *("service", "node", "network", "config", "secret"),
    *("container", "image", "plugin", "volume", "daemon"),
)
_FILTERS = frozenset((*_OBJECTS, "type", "event", "scope", "label"))
_FRACTION_DIGITS = 9
# Reject timestamps beyond roughly the year 30,000.
_SECONDS_DIGITS = 12


def parse_time(text: str) -> int | None:
    """Parse a `since` or `until` value to Unix nanoseconds, or None if it is empty.

    The value is in seconds with an optional fraction, such as "1795402598.25".

    Raises:
        Rejected: The value is not a valid timestamp.
    """
    if not text:
        return None
    seconds, _, fraction = text.partition(".")
    digits = f"{seconds}{fraction}"
    is_number = digits.isascii() and digits.isdigit()
    if not (is_number and 0 < len(seconds) <= _SECONDS_DIGITS):
        raise Rejected(
            f"invalid timestamp '{text[:40]}': must be seconds since the Unix epoch, such as "
            "1795402598.25"
        )
    return int(seconds) * SECOND_NS + int(fraction[:_FRACTION_DIGITS].ljust(_FRACTION_DIGITS, "0"))


class EventFeed:
    """The filtered event stream of one client."""

    def __init__(self, filters: Filters) -> None:
        """Create a feed. Raises Rejected if a filter is not supported."""
        for name in filters:
            if name not in _FILTERS:
                raise Rejected(f"invalid filter '{name[:80]}'", field="filters")
        self._filters = filters
        self._wall_ns = 0

    def convert(self, changes: Iterable[Change]) -> Iterator[Event]:
        """Yield the events for `changes`, which must be in commit order."""
        changes = tuple(changes)
        times = _commit_times(changes)
        for change in changes:
            # A commit that only removes rows has no timestamp, so it inherits the previous one.
            self._wall_ns = max(self._wall_ns, times.get(change.version, 0))
            event = _event(change, self._wall_ns)
            if event is not None and self._matches_filters(event):
                yield event

    def replay(
        self, changes: Iterable[Change], since_ns: int, until_ns: int | None = None
    ) -> Iterator[Event]:
        """Yield the events of past changes between the wall times `since_ns` and `until_ns`."""
        for event in self.convert(changes):
            if since_ns <= event["timeNano"] and (
                until_ns is None or event["timeNano"] <= until_ns
            ):
                yield event

    def _matches_filters(self, event: Event) -> bool:
        exact = {"type": event["Type"], "event": event["Action"], "scope": event["scope"]}
        for name, values in self._filters.items():
            if name in exact:
                if exact[name] not in values:
                    return False
            elif name == "label":
                if not has_labels(event["Actor"]["Attributes"], values):
                    return False
            elif name != event["Type"]:
                return False
            else:
                actor = event["Actor"]
                if not (
                    actor["ID"].startswith(values) or actor["Attributes"]["name"].startswith(values)
                ):
                    return False
        return True


def _commit_times(changes: tuple[Change, ...]) -> dict[int, int]:
    """Return the wall time of each commit, taken from the rows it wrote."""
    times: dict[int, int] = {}
    for change in changes:
        if change.action is not WatchAction.REMOVE:
            times[change.version] = change.row.updated_at_ns
    return times


def _event(change: Change, wall_ns: int) -> Event | None:
    """Return the event for a change, or None if Docker has no equivalent."""
    row, old = change.row, change.old
    if isinstance(row, Task):
        return _container_event(row, change, wall_ns)
    kind = _TYPES.get(type(row))
    if kind is None:
        return None
    if isinstance(row, Service | Network):
        # To Docker clients, the object is gone once it is marked for removal, even while its tasks
        # are still stopping.
        if getattr(old, "is_removing", False):
            return None
        if row.is_removing:
            return _swarm_event(kind, "remove", row, {}, wall_ns)
    attributes = {}
    if change.action is WatchAction.UPDATE:
        attributes = _differences(_attributes(old), _attributes(row))
    return _swarm_event(kind, change.action.value, row, attributes, wall_ns)


def _container_event(task: Task, change: Change, wall_ns: int) -> Event | None:
    """Return the container event for a task. Web UIs use these to refresh container lists."""
    state = task.status.state
    previous_state = change.old.status.state if isinstance(change.old, Task) else TaskState.NEW
    attributes = container_labels(task)
    if change.action is WatchAction.REMOVE:
        action = "destroy"
    elif state is TaskState.RUNNING and previous_state is not state:
        action = "start"
    elif task.is_terminal and previous_state is TaskState.RUNNING:
        action = "die"
        attributes["exitCode"] = str(task.status.exit_code or 0)
    else:
        return None
    actor = {"ID": container_id(task), "Attributes": {"name": task.full_name, **attributes}}
    return {
        # Older clients read these.
        "status": action,
        "id": actor["ID"],
        "Type": "container",
        "Action": action,
        "Actor": actor,
        "scope": "local",
        "time": wall_ns // SECOND_NS,
        "timeNano": wall_ns,
    }


def _swarm_event(
    kind: str, action: str, row: Any, attributes: Mapping[str, str], wall_ns: int
) -> Event:
    return {
        "Type": kind,
        "Action": action,
        "Actor": {"ID": row.id, "Attributes": {"name": row.name, **attributes}},
        "scope": "swarm",
        "time": wall_ns // SECOND_NS,
        "timeNano": wall_ns,
    }


def _attributes(row: Object | None) -> dict[str, str]:
    """Return the attributes that events report for an object."""
    match row:
        case Service():
            run = row.spec.task.run
            attributes = {"image": with_digest(run.image, run.image_digest)}
            if row.spec.mode is ServiceMode.REPLICATED:
                attributes["replicas"] = str(row.spec.replicas)
            if row.update is not None:
                attributes["updatestate"] = row.update.state.value
            return attributes
        case Node():
            return {
                "availability": node_availability(row).value,
                "role": node_role(row).value,
                "state": row.state.value,
            }
    return {}


def _differences(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    differences = {}
    for name, value in new.items():
        if old.get(name) != value:
            differences[f"{name}.new"] = value
            if name in old:
                differences[f"{name}.old"] = old[name]
    return differences
