"""Changes of the database as Docker's events."""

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
from skep.manager.dockerapi.core.filters import Filters, has_labels
from skep.manager.dockerapi.core.nodes import node_availability, node_role
from skep.manager.dockerapi.core.tasks import container_id, container_labels
from skep.manager.store.core.command import Change

Event = dict[str, Any]
"""An event as Docker shows it."""

_TYPES: Mapping[type[Object], str] = {
    Service: "service",
    Node: "node",
    Network: "network",
    Config: "config",
    Secret: "secret",
}
# Filters by the name or id of an object.
_OBJECTS = (
    *("service", "node", "network", "config", "secret"),
    *("container", "image", "plugin", "volume", "daemon"),
)
_KNOWN = frozenset((*_OBJECTS, "type", "event", "scope", "label"))
_FRACTION_DIGITS = 9
# Times after the year 30,000 aren't times.
_SECONDS_DIGITS = 12


def parse_time(text: str) -> int | None:
    """The wall time in nanoseconds that `since` or `until` stands for: seconds, with or without a
    fraction, such as "1795402598.25". None for an empty text. Raises Rejected."""
    if not text:
        return None
    seconds, _, fraction = text.partition(".")
    digits = f"{seconds}{fraction}"
    is_number = digits.isascii() and digits.isdigit()
    if not (is_number and 0 < len(seconds) <= _SECONDS_DIGITS):
        raise Rejected(f"'{text[:40]}' is not a time in seconds since 1970, such as 1795402598.25")
    return int(seconds) * SECOND_NS + int(fraction[:_FRACTION_DIGITS].ljust(_FRACTION_DIGITS, "0"))


class Feed:
    """The events of one client, which pass its filters."""

    def __init__(self, filters: Filters) -> None:
        """Raises Rejected for an unknown filter."""
        for name in filters:
            if name not in _KNOWN:
                raise Rejected(f"invalid filter '{name[:80]}'", field="filters")
        self._filters = filters
        self._wall_ns = 0

    def taken(self, changes: Iterable[Change]) -> Iterator[Event]:
        """The events of changes, which must come in the order of their commits."""
        changes = tuple(changes)
        times = _times(changes)
        for change in changes:
            # A commit that only removes rows has no time of its own.
            self._wall_ns = max(self._wall_ns, times.get(change.version, 0))
            event = _event(change, self._wall_ns)
            if event is not None and self._passes(event):
                yield event

    def past(
        self, changes: Iterable[Change], since_ns: int, until_ns: int | None = None
    ) -> Iterator[Event]:
        """The events of former changes from `since_ns` until `until_ns` (wall times)."""
        for event in self.taken(changes):
            if since_ns <= event["timeNano"] and (
                until_ns is None or event["timeNano"] <= until_ns
            ):
                yield event

    def _passes(self, event: Event) -> bool:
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


def _times(changes: tuple[Change, ...]) -> dict[int, int]:
    """The wall time of each commit, which the rows have that it wrote."""
    found: dict[int, int] = {}
    for change in changes:
        if change.action is not WatchAction.REMOVE:
            found[change.version] = change.row.updated_ns
    return found


def _event(change: Change, wall_ns: int) -> Event | None:
    """The event of a change; None if Docker has none for it."""
    row, old = change.row, change.old
    if isinstance(row, Task):
        return _of_container(row, change, wall_ns)
    kind = _TYPES.get(type(row))
    if kind is None:
        return None
    if isinstance(row, Service | Network):
        # For Docker's clients it is gone once it is marked, while its tasks still stop.
        if getattr(old, "is_removing", False):
            return None
        if row.is_removing:
            return _shown(kind, "remove", row, {}, wall_ns)
    more = {}
    if change.action is WatchAction.UPDATE:
        more = _differences(_attributes(old), _attributes(row))
    return _shown(kind, change.action.value, row, more, wall_ns)


def _of_container(task: Task, change: Change, wall_ns: int) -> Event | None:
    """The event of a task's container. Web pages that list containers wait for these."""
    state = task.status.state
    before = change.old.status.state if isinstance(change.old, Task) else TaskState.NEW
    more = container_labels(task)
    if change.action is WatchAction.REMOVE:
        action = "destroy"
    elif state is TaskState.RUNNING and before is not state:
        action = "start"
    elif task.is_terminal and before is TaskState.RUNNING:
        action = "die"
        more["exitCode"] = str(task.status.exit_code or 0)
    else:
        return None
    actor = {"ID": container_id(task), "Attributes": {"name": task.full_name, **more}}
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


def _shown(kind: str, action: str, row: Any, more: Mapping[str, str], wall_ns: int) -> Event:
    return {
        "Type": kind,
        "Action": action,
        "Actor": {"ID": row.id, "Attributes": {"name": row.name, **more}},
        "scope": "swarm",
        "time": wall_ns // SECOND_NS,
        "timeNano": wall_ns,
    }


def _attributes(row: Object | None) -> dict[str, str]:
    """The attributes of an object in events about it."""
    match row:
        case Service():
            run = row.spec.task.run
            found = {"image": with_digest(run.image, run.image_digest)}
            if row.spec.mode is ServiceMode.REPLICATED:
                found["replicas"] = str(row.spec.replicas)
            if row.update is not None:
                found["updatestate"] = row.update.state.value
            return found
        case Node():
            return {
                "availability": node_availability(row).value,
                "role": node_role(row).value,
                "state": row.state.value,
            }
    return {}


def _differences(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    found = {}
    for name, value in new.items():
        if old.get(name) != value:
            found[f"{name}.new"] = value
            if name in old:
                found[f"{name}.old"] = old[name]
    return found
