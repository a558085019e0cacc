"""Looks up rows the way dockerd does: by `filters`, or by a name or ID in the path.

An object must match every filter. Multiple values of one filter are alternatives, except for
labels, which must all match. Services and networks that are being removed are hidden from Docker
clients, even though their tasks may still be stopping.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar, cast

import msgspec

from skep.domain.base import ID_SHOWN, matches_id
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Config, Network, Object, Secret, Service, Task, Volume
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import SERVICE_LABELS
from skep.errors import CallError, Code, Rejected
from skep.manager.api.dockerapi.core.facts import Facts
from skep.manager.api.dockerapi.core.networks import scope_of, stack_of
from skep.manager.api.dockerapi.core.nodes import engine_labels, node_role
from skep.manager.api.dockerapi.core.predefined_networks import (
    NODE_NETWORKS,
    find_predefined_network,
    is_predefined,
)
from skep.manager.api.dockerapi.core.specs import with_stack_label
from skep.manager.api.dockerapi.core.tasks import desired_state
from skep.manager.api.dockerapi.core.volumes import driver_of, is_unused, volume_labels
from skep.manager.database.store.core.tables import KINDS, NAMED, View
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.resources.core.volume_users import VolumeUsers
from skep.runtime.env import ID_LENGTH

R = TypeVar("R", bound=Object)

Filters = Mapping[str, tuple[str, ...]]
"""Filter values, keyed by filter name."""

Predicate = Callable[[View, Any, tuple[str, ...]], bool]
"""Returns whether a row matches one filter with the given values."""

# More than any reasonable client sends. Every value is compared with every row.
VALUES_LIMIT = 1000


def parse_filters(text: str) -> Filters:
    """Parse the `filters` parameter: {"name": {"web": true}} or {"name": ["web"]}.

    Raises:
        Rejected: The parameter is malformed or has too many values.
    """
    if not text:
        return {}
    try:
        data = msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        raise Rejected(f"invalid filter: {error}", field="filters") from None
    if not isinstance(data, dict):
        raise Rejected("invalid filter: must be a JSON object", field="filters")
    filters = {name: _parse_values(name, values) for name, values in data.items()}
    if sum(map(len, filters.values())) > VALUES_LIMIT:
        raise Rejected(
            f"invalid filter: at most {VALUES_LIMIT} values are allowed", field="filters"
        )
    return {name: values for name, values in filters.items() if values}


def select(view: View, kind: type[R], filters: Filters, facts: Facts | None = None) -> list[R]:
    """Return the rows of a kind that match all filters.

    Raises:
        Rejected: The kind does not support one of the filters.
        CallError: A task filter names a service or node that does not exist.
    """
    return [row for row in scan(view, kind, filters, facts) if row is not None]


def scan(
    view: View, kind: type[R], filters: Filters, facts: Facts | None = None
) -> Iterator[R | None]:
    """Like `select`, but yield None for each row that is filtered out, so callers can pause."""
    predicates = dict(_PREDICATES[kind])
    if "dangling" in filters and kind in _DANGLING:
        predicates["dangling"] = _DANGLING[kind](view)
    for name in filters:
        if name not in predicates:
            raise Rejected(f"invalid filter '{name[:80]}'", field="filters")
    if kind is Task:
        filters = _resolve_task_filters(view, filters, facts)
    rows = _candidates(view, kind, filters)
    for name, values in filters.items():
        validate = _VALIDATORS.get((kind, name))
        if validate is not None:
            validate(values)
    for row in rows:
        is_match = all(predicates[name](view, row, values) for name, values in filters.items())
        yield row if is_match else None


def resolve_for_removal(view: View, kind: type[R], ref: str) -> R:
    """Like `resolve`, but reject an ID prefix that is shorter than the one that Docker displays."""
    row = resolve(view, kind, ref)
    if row.id.startswith(ref) and not matches_id(ref, row.id) and getattr(row, "name", "") != ref:
        hint = f"an ID prefix must have at least {ID_SHOWN} characters"
        raise CallError(Code.NOT_FOUND, f"{KINDS[kind]} {ref} not found; {hint}")
    return row


def resolve(view: View, kind: type[R], ref: str) -> R:
    """Return the row with the given ID, name or ID prefix.

    Raises:
        CallError: NOT_FOUND if no row matches, or INVALID_ARGUMENT if several do.
    """
    match = view.get(kind, ref)
    if match is None:
        match = _find_by_name(view, kind, ref)
    if match is not None and not _is_hidden(match):
        return match
    if kind is Network and (predefined := find_predefined_network(ref)) is not None:
        return cast("R", predefined)
    # A full-length ID that was not found cannot be a prefix of another ID.
    is_prefix = 0 < len(ref) < ID_LENGTH
    matches = _visible(row for row in view.all(kind) if row.id.startswith(ref)) if is_prefix else []
    if len(matches) == 1:
        return matches[0]
    kind_name, short_ref = KINDS[kind], ref[:80]
    if matches:
        message = f"{kind_name} {short_ref} is ambiguous ({len(matches)} matches found)"
        raise CallError(Code.INVALID_ARGUMENT, message)
    if kind is Volume:
        raise CallError(Code.NOT_FOUND, f"get {short_ref}: no such volume")
    raise CallError(Code.NOT_FOUND, f"{kind_name} {short_ref} not found")


def _find_by_name(view: View, kind: type[R], ref: str) -> R | None:
    if kind in NAMED:
        return view.named(kind, ref)
    # A task's name ends with its ID.
    row: Any = view.get(kind, ref.rpartition(".")[2])
    is_same = isinstance(row, Task) and row.full_name == ref
    return row if is_same else None


def _parse_values(name: str, values: Any) -> tuple[str, ...]:
    if not isinstance(values, dict | list) or not all(isinstance(value, str) for value in values):
        raise Rejected(f"invalid filter '{name[:80]}': values must be strings", field="filters")
    return tuple(dict.fromkeys(values))


def _is_hidden(row: Object) -> bool:
    if isinstance(row, Volume):
        return row.is_bind
    if isinstance(row, Service) and row.one_off is not None:
        return True
    return isinstance(row, Service | Network) and row.is_removing


def _visible(rows: Iterable[R]) -> list[R]:
    return [row for row in rows if not _is_hidden(row)]


def _resolve_task_filters(view: View, filters: Filters, facts: Facts | None) -> Filters:
    """Return the task filters with service and node references resolved to IDs."""
    resolved = dict(filters)
    if "service" in resolved:
        ids = (resolve(view, Service, ref).id for ref in resolved["service"])
        resolved["service"] = tuple(dict.fromkeys(ids))
    if "node" in resolved:
        local_id = "" if facts is None else facts.node_id
        refs = (local_id if ref == "self" and local_id else ref for ref in resolved["node"])
        resolved["node"] = tuple(dict.fromkeys(_node_id(view, ref) for ref in refs))
    return resolved


def _node_id(view: View, ref: str) -> str:
    """Resolve a node reference. Tasks may still refer to a node that was removed."""
    return ref if any(True for _ in view.tasks_of_node(ref)) else resolve(view, Node, ref).id


def _candidates(view: View, kind: type[R], filters: Filters) -> list[R]:
    """Return the rows to apply the filters to, using an index where possible."""
    rows: list[Any]
    if kind is Task and "service" in filters:
        rows = [row for id_ in filters["service"] for row in view.tasks_of_service(id_)]
    elif kind is Task and "node" in filters:
        rows = [row for id_ in filters["node"] for row in view.tasks_of_node(id_)]
    elif kind is Task and "label" in filters:
        # `docker stack rm` polls this list in a tight loop until it is empty. It would wait forever
        # if it saw a terminated task that then disappeared.
        labeled = (
            row for row in view.all(Service) if _by_service_label(view, row, filters["label"])
        )
        rows = [
            row
            for service in labeled
            if service.one_off is None
            for row in view.tasks_of_service(service.id)
            if not (service.is_removing and row.is_terminal)
        ]
    else:
        rows = _visible(view.all(kind))
        if kind is Network:
            rows += NODE_NETWORKS.values()
    return [row for row in rows if not row.is_extra] if kind is Task else rows


# ---------------------------------------------------------------------------------------- filters


def has_labels(labels: Mapping[str, str], selectors: tuple[str, ...]) -> bool:
    """Return whether the labels match every selector, given as "key" or "key=value"."""
    for selector in selectors:
        key, _, value = selector.partition("=")
        if key not in labels or (value and labels[key] != value):
            return False
    return True


def matches_pattern(text: str, patterns: tuple[str, ...]) -> bool:
    """Return whether `text` matches any of the patterns.

    dockerd accepts regular expressions. Only "^", "$" and ".*" are supported here, because
    arbitrary expressions could take unbounded time.
    """
    return any(_contains(f"^{text}$", pattern.split(".*")) for pattern in patterns)


def _contains(text: str, parts: list[str]) -> bool:
    """Return whether `text` contains all the parts in order."""
    position = 0
    for part in parts:
        position = text.find(part, position) + len(part)
        if position < len(part):
            return False
    return True


def _by_prefix(_: View, row: Any, values: tuple[str, ...]) -> bool:
    return bool(row.name.startswith(values))


def _by_id(_: View, row: Any, values: tuple[str, ...]) -> bool:
    return bool(row.id.startswith(values))


def _by_id_pattern(_: View, row: Any, values: tuple[str, ...]) -> bool:
    return matches_pattern(row.id, values)


def _by_name_pattern(_: View, row: Any, values: tuple[str, ...]) -> bool:
    return matches_pattern(row.name, values)


def _service_labels(view: View, service: Service) -> dict[str, str]:
    # A filter must not confirm a guess of a confidential label's value.
    return with_stack_label(SERVICE_LABELS.apply(service.spec.labels), stack_name(view, service))


def _by_service_label(view: View, row: Service, values: tuple[str, ...]) -> bool:
    return has_labels(_service_labels(view, row), values)


def _by_task_service_label(view: View, row: Task, values: tuple[str, ...]) -> bool:
    service = view.get(Service, row.service_id)
    return service is not None and _by_service_label(view, service, values)


def _by_file_label(_: View, row: Any, values: tuple[str, ...]) -> bool:
    return has_labels(with_stack_label(row.spec.labels, row.stack), values)


def _by_network_label(view: View, row: Network, values: tuple[str, ...]) -> bool:
    return has_labels(with_stack_label(row.spec.labels, stack_of(view, row)), values)


def _is_up_to_date(view: View, row: Task, values: tuple[str, ...]) -> bool:
    service = view.get(Service, row.service_id)
    return service is not None and row.revision == service.task_revision


def _has_type(view: View, row: Network, values: tuple[str, ...]) -> bool:
    """Return whether a network matches a `type` filter.

    As in Swarm, predefined networks are "builtin".
    """
    return ("builtin" if is_predefined(row) else "custom") in values


def _dangling_network_predicate(view: View) -> Predicate:
    """Return a predicate for the `dangling` filter, based on whether tasks use a network."""
    live = (task for task in view.all(Task) if not task.is_terminal)
    used = {attachment.network_id for task in live for attachment in task.attachments}
    # Predefined networks are never dangling.
    return _bool_predicate(lambda row: row.id not in used and not is_predefined(row))


def _dangling_volume_predicate(view: View) -> Predicate:
    users = VolumeUsers(view)
    # Docker would bind-mount a project path, so no cleanup of volumes may select it.
    return _bool_predicate(lambda row: not row.project_path and is_unused(view, users, row))


def _bool_predicate(condition: Callable[[Any], bool]) -> Predicate:
    return lambda _, row, values: str(condition(row)).lower() in normalize_bools(values)


def normalize_bools(values: tuple[str, ...]) -> set[str]:
    """Normalize the accepted spellings of booleans to "true" and "false"."""
    return {{"1": "true", "0": "false"}.get(value, value.lower()) for value in values}


def _one_of(value_of: Callable[[Any], str]) -> Predicate:
    return lambda _, row, values: value_of(row) in values


_NAMES_AND_IDS: dict[str, Predicate] = {"name": _by_prefix, "id": _by_id}
_PREDICATES: Mapping[type[Object], Mapping[str, Predicate]] = {
    Service: {
        **_NAMES_AND_IDS,
        "label": _by_service_label,
        "mode": _one_of(lambda row: row.spec.mode.value),
        "runtime": _one_of(lambda _: "container"),
    },
    Task: {
        "id": _by_id,
        "name": lambda _, row, values: row.full_name.startswith(values),
        "service": _one_of(lambda row: row.service_id),
        "node": _one_of(lambda row: row.node_id or ""),
        "desired-state": _one_of(desired_state),
        "label": _by_task_service_label,
        "_up-to-date": _is_up_to_date,
        "runtime": _one_of(lambda _: "container"),
    },
    Node: {
        **_NAMES_AND_IDS,
        "label": lambda _, row, values: has_labels(engine_labels(row), values),
        "node.label": lambda _, row, values: has_labels(dict(row.labels), values),
        "role": _one_of(lambda row: node_role(row).value),
        "membership": _one_of(lambda _: "accepted"),
    },
    Network: {
        "name": _by_name_pattern,
        "id": _by_id_pattern,
        "label": _by_network_label,
        "driver": _one_of(lambda row: row.spec.driver),
        "scope": _one_of(scope_of),
        "type": _has_type,
    },
    Config: {**_NAMES_AND_IDS, "label": _by_file_label},
    Secret: {**_NAMES_AND_IDS, "label": _by_file_label},
    Volume: {
        "name": _by_name_pattern,
        "label": lambda _, row, values: has_labels(volume_labels(row), values),
        "driver": _one_of(driver_of),
    },
}
# These predicates are built per request, because they first index all tasks or services.
_DANGLING: Mapping[type[Object], Callable[[View], Predicate]] = {
    Network: _dangling_network_predicate,
    Volume: _dangling_volume_predicate,
}


def _choice_validator(name: str, choices: Iterable[str]) -> Callable[[tuple[str, ...]], None]:
    """Return a function that rejects filter values that are not among the choices."""
    allowed = frozenset(choices)

    def validate(values: tuple[str, ...]) -> None:
        for value in values:
            if value not in allowed:
                text = f"invalid {name} filter: '{value[:80]}'"
                raise Rejected(
                    f"{text}; valid values: {', '.join(sorted(allowed))}", field="filters"
                )

    return validate


_VALIDATORS: Mapping[tuple[type[Object], str], Callable[[tuple[str, ...]], None]] = {
    (Task, "desired-state"): _choice_validator(
        "desired-state", {state.value for state in (*TaskState, *DesiredState)}
    ),
    (Node, "role"): _choice_validator("role", (role.value for role in NodeRole)),
    (Node, "membership"): _choice_validator("membership", ("accepted", "pending")),
    (Network, "type"): _choice_validator("type", ("builtin", "custom")),
}
