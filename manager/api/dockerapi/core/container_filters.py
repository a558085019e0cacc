"""The filters of `docker ps`.

Source: the ContainerList operation of the Docker Engine API, and the responses of dockerd. A
container must match every filter. The values of a filter are alternatives, except for labels.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from typing import Any

from skep.domain.rows.objects import Task
from skep.errors import Rejected
from skep.manager.api.dockerapi.core.container_state import HEALTH_STATUSES, health_status
from skep.manager.api.dockerapi.core.filters import Filters, has_labels, matches_pattern
from skep.manager.api.dockerapi.core.specs import ALGORITHM
from skep.manager.api.dockerapi.core.tasks import placeholder_id
from skep.manager.database.store.core.tables import View

Summary = dict[str, Any]
Predicate = Callable[[Task, Summary], bool]
"""Returns whether a task, with its item in the container list, matches."""

_STATES = frozenset(("created", "running", "exited", "paused", "restarting", "removing", "dead"))
_BOOLEANS = frozenset(("true", "1", "false", "0"))
_PORT_RANGE = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?(?:/(tcp|udp|sctp))?", re.ASCII)
_EXIT_CODE = re.compile(r"-?\d{1,10}", re.ASCII)
# Regular expression syntax that `matches_pattern` would take literally.
_UNSUPPORTED_SYNTAX = re.compile(r"[][(){}+?]|(?<!\.)\*|\\[^.]")
POSITION_FILTERS = ("before", "since")
"""Filters that select part of the ordered list, rather than individual containers."""


def parse_container_filters(view: View, filters: Filters) -> list[Predicate]:
    """Return a predicate for each filter, except for `POSITION_FILTERS`.

    Raises:
        Rejected: A filter is unknown, or one of its values is invalid.
    """
    parsers: dict[str, Callable[[tuple[str, ...]], Predicate]] = {
        "ancestor": _ancestor,
        "exited": _exited,
        "expose": lambda values: _port("expose", "PrivatePort", values),
        "health": lambda values: _health(view, values),
        "id": _id,
        "is-task": _is_task,
        # Docker ignores this filter on Linux.
        "isolation": lambda values: lambda task, summary: True,
        "label": lambda values: lambda task, summary: has_labels(summary["Labels"], values),
        "name": _name,
        "network": _network,
        "publish": lambda values: _port("publish", "PublicPort", values),
        "status": _status,
        "volume": _volume,
    }
    for name in filters:
        if name not in parsers and name not in POSITION_FILTERS:
            supported = ", ".join(sorted((*parsers, *POSITION_FILTERS)))
            raise Rejected(
                f"invalid filter '{name[:80]}'; supported filters: {supported}", field="filters"
            )
    return [parsers[name](values) for name, values in filters.items() if name in parsers]


def _invalid(name: str, value: str, expected: str) -> Rejected:
    return Rejected(f"invalid filter '{name}={value[:80]}': must be {expected}", field="filters")


def _check_choices(name: str, values: tuple[str, ...], choices: Collection[str]) -> None:
    for value in values:
        if value not in choices:
            raise _invalid(name, value, f"one of {', '.join(sorted(choices))}")


def _status(values: tuple[str, ...]) -> Predicate:
    _check_choices("status", values, _STATES)
    return lambda task, summary: summary["State"] in values


def _health(view: View, values: tuple[str, ...]) -> Predicate:
    _check_choices("health", values, HEALTH_STATUSES)
    return lambda task, summary: health_status(view, task) in values


def _is_task(values: tuple[str, ...]) -> Predicate:
    _check_choices("is-task", values, _BOOLEANS)
    return lambda task, summary: "true" in values or "1" in values


def _exited(values: tuple[str, ...]) -> Predicate:
    for value in values:
        if not _EXIT_CODE.fullmatch(value):
            raise _invalid("exited", value, "an exit code")
    codes = set(map(int, values))
    return lambda task, summary: task.status.exit_code in codes


def _id(values: tuple[str, ...]) -> Predicate:
    return lambda task, summary: (
        summary["Id"].startswith(values) or placeholder_id(task).startswith(values)
    )


def _name(values: tuple[str, ...]) -> Predicate:
    for value in values:
        if _UNSUPPORTED_SYNTAX.search(value):
            raise _invalid("name", value, "text with only the operators ^, $, | and .*")
    patterns = tuple(part.replace("\\.", ".") for value in values for part in value.split("|"))
    return lambda task, summary: (
        matches_pattern(task.full_name, patterns) or matches_pattern(summary["Names"][0], patterns)
    )


def _ancestor(values: tuple[str, ...]) -> Predicate:
    """Match an image by name or ID. Managers do not know which images it was built from."""
    prefixes = tuple(value.removeprefix(ALGORITHM) for value in values if value)
    references = {*values, *(f"{value}:latest" for value in values)}

    def matches(task: Task, summary: Summary) -> bool:
        name = summary["Image"].partition("@")[0]
        if references & {summary["Image"], name, name.removesuffix(":latest")}:
            return True
        return bool(summary["ImageID"].removeprefix(ALGORITHM).startswith(prefixes))

    return matches


def _network(values: tuple[str, ...]) -> Predicate:
    return lambda task, summary: any(
        name in values or endpoint["NetworkID"].startswith(values)
        for name, endpoint in summary["NetworkSettings"]["Networks"].items()
    )


def _volume(values: tuple[str, ...]) -> Predicate:
    return lambda task, summary: any(
        mount.get("Name", mount["Source"]) in values or mount["Destination"] in values
        for mount in summary["Mounts"]
    )


def _port(name: str, field: str, values: tuple[str, ...]) -> Predicate:
    ranges = []
    for value in values:
        if (match := _PORT_RANGE.fullmatch(value)) is None:
            raise _invalid(name, value, "PORT[-PORT][/PROTOCOL]")
        first, last, protocol = match.groups()
        ranges.append((range(int(first), int(last or first) + 1), protocol or "tcp"))
    return lambda task, summary: any(
        port.get(field, 0) in numbers and port["Type"] == protocol
        for port in summary["Ports"]
        for numbers, protocol in ranges
    )
