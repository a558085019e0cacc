"""Finds rows as dockerd does: by `filters`, and by a name or id in a path.

Values of one filter are alternatives, except labels, which must all be there. An object has to pass
every filter. Services and networks that are being removed are gone for Docker's clients, although
their tasks may still be stopping.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar, cast

import msgspec

from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Config, Network, Object, Secret, Service, Task, Volume
from skep.domain.rows.states import DesiredState, TaskState
from skep.errors import CallError, Code, Rejected
from skep.manager.dockerapi.core.facts import Facts
from skep.manager.dockerapi.core.networks import scope_of, stack_of
from skep.manager.dockerapi.core.nodenetworks import NODE_NETWORKS, is_of_nodes, node_network
from skep.manager.dockerapi.core.nodes import engine_labels, node_role
from skep.manager.dockerapi.core.specs import labels_of
from skep.manager.dockerapi.core.tasks import desired_state
from skep.manager.dockerapi.core.volumes import driver_of, is_unused, labels_of_volume
from skep.manager.resources.core.volume_users import VolumeUsers
from skep.manager.services.revisions import stack_name
from skep.manager.store.core.tables import KINDS, NAMED, View
from skep.runtime.env import ID_LENGTH

R = TypeVar("R", bound=Object)

Filters = Mapping[str, tuple[str, ...]]
"""Values by the name of the filter."""

Test = Callable[[View, Any, tuple[str, ...]], bool]
"""Whether a row passes one filter with these values."""

# As many as a client may sensibly name; each is compared with each row.
VALUES_LIMIT = 1000


def parse_filters(text: str) -> Filters:
    """Read the parameter `filters`: {"name": {"web": true}}, or {"name": ["web"]}. Raises
    Rejected."""
    if not text:
        return {}
    try:
        data = msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        raise Rejected(f"invalid filter: {error}", field="filters") from None
    if not isinstance(data, dict):
        raise Rejected("invalid filter: it must be a JSON object", field="filters")
    found = {name: _values(name, values) for name, values in data.items()}
    if sum(map(len, found.values())) > VALUES_LIMIT:
        raise Rejected(f"invalid filter: at most {VALUES_LIMIT} values", field="filters")
    return {name: values for name, values in found.items() if values}


def select(view: View, kind: type[R], filters: Filters, facts: Facts | None = None) -> list[R]:
    """The rows of a kind that pass all filters. Raises Rejected for a filter that the kind doesn't
    have, and CallError if tasks are asked for by a service or node that doesn't exist."""
    return [row for row in sift(view, kind, filters, facts) if row is not None]


def sift(
    view: View, kind: type[R], filters: Filters, facts: Facts | None = None
) -> Iterator[R | None]:
    """Like `select`, but yields None for a row that does not pass, so that callers can pause."""
    tests = dict(_TESTS[kind])
    if "dangling" in filters and kind in _DANGLING:
        tests["dangling"] = _DANGLING[kind](view)
    for name in filters:
        if name not in tests:
            raise Rejected(f"invalid filter '{name[:80]}'", field="filters")
    if kind is Task:
        filters = _with_ids(view, filters, facts)
    rows = _candidates(view, kind, filters)
    for name, values in filters.items():
        check = _CHECKS.get((kind, name))
        if check is not None:
            check(values)
    for row in rows:
        passes = all(tests[name](view, row, values) for name, values in filters.items())
        yield row if passes else None


def resolve(view: View, kind: type[R], ref: str) -> R:
    """The row with this id, this name, or an id that begins so. Raises CallError: NOT_FOUND, or
    INVALID_ARGUMENT if several do."""
    found = view.get(kind, ref)
    if found is None:
        found = _named(view, kind, ref)
    if found is not None and not _is_hidden(found):
        return found
    if kind is Network and (of_nodes := node_network(ref)) is not None:
        return cast("R", of_nodes)
    # An id can't begin with a whole one that doesn't exist.
    is_part = 0 < len(ref) < ID_LENGTH
    fits = _shown(row for row in view.all(kind) if row.id.startswith(ref)) if is_part else []
    if len(fits) == 1:
        return fits[0]
    what, shown = KINDS[kind], ref[:80]
    if fits:
        text = f"{what} {shown} is ambiguous ({len(fits)} matches found)"
        raise CallError(Code.INVALID_ARGUMENT, text)
    if kind is Volume:
        raise CallError(Code.NOT_FOUND, f"get {shown}: no such volume")
    raise CallError(Code.NOT_FOUND, f"{what} {shown} not found")


def _named(view: View, kind: type[R], ref: str) -> R | None:
    if kind in NAMED:
        return view.named(kind, ref)
    # A task's name ends with its id.
    row: Any = view.get(kind, ref.rpartition(".")[2])
    is_same = isinstance(row, Task) and row.full_name == ref
    return row if is_same else None


def _values(name: str, values: Any) -> tuple[str, ...]:
    if not isinstance(values, dict | list) or not all(isinstance(each, str) for each in values):
        raise Rejected(f"invalid filter '{name[:80]}': its values must be texts", field="filters")
    return tuple(dict.fromkeys(values))


def _is_hidden(row: Object) -> bool:
    if isinstance(row, Volume):
        return row.is_bind
    return isinstance(row, Service | Network) and row.is_removing


def _shown(rows: Iterable[R]) -> list[R]:
    return [row for row in rows if not _is_hidden(row)]


def _with_ids(view: View, filters: Filters, facts: Facts | None) -> Filters:
    """Filters of tasks, with the ids of the services and nodes that they name."""
    found = dict(filters)
    if "service" in found:
        ids = (resolve(view, Service, ref).id for ref in found["service"])
        found["service"] = tuple(dict.fromkeys(ids))
    if "node" in found:
        me = "" if facts is None else facts.node_id
        refs = (me if ref == "self" and me else ref for ref in found["node"])
        found["node"] = tuple(dict.fromkeys(_node_id(view, ref) for ref in refs))
    return found


def _node_id(view: View, ref: str) -> str:
    """Tasks may name a node that was removed."""
    return ref if any(True for _ in view.tasks_of_node(ref)) else resolve(view, Node, ref).id


def _candidates(view: View, kind: type[R], filters: Filters) -> list[R]:
    """The rows among which the filters choose, by an index where there is one."""
    found: list[Any]
    if kind is Task and "service" in filters:
        found = [row for id_ in filters["service"] for row in view.tasks_of_service(id_)]
    elif kind is Task and "node" in filters:
        found = [row for id_ in filters["node"] for row in view.tasks_of_node(id_)]
    elif kind is Task and "label" in filters:
        # `docker stack rm` asks for them again and again without a pause, until there are none. It
        # would wait forever if it saw one that has ended, and is then gone.
        labelled = (
            row for row in view.all(Service) if _by_service_label(view, row, filters["label"])
        )
        found = [
            row
            for service in labelled
            for row in view.tasks_of_service(service.id)
            if not (service.is_removing and row.is_terminal)
        ]
    else:
        found = _shown(view.all(kind))
        if kind is Network:
            found += NODE_NETWORKS.values()
    return found


# ---------------------------------------------------------------------------------------- filters


def has_labels(labels: Mapping[str, str], wanted: tuple[str, ...]) -> bool:
    """Whether all of these are there: "key", or "key=value"."""
    for each in wanted:
        key, _, value = each.partition("=")
        if key not in labels or (value and labels[key] != value):
            return False
    return True


def _matches(text: str, patterns: tuple[str, ...]) -> bool:
    """Whether a text contains one of these. dockerd takes regular expressions. Of those, "^" for
    the beginning, "$" for the end and ".*" are known here; others could take forever."""
    return any(_contains(f"^{text}$", pattern.split(".*")) for pattern in patterns)


def _contains(text: str, parts: list[str]) -> bool:
    """Whether a text contains these parts, one after the other."""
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


def _by_part_of_id(_: View, row: Any, values: tuple[str, ...]) -> bool:
    return _matches(row.id, values)


def _by_part_of_name(_: View, row: Any, values: tuple[str, ...]) -> bool:
    return _matches(row.name, values)


def _service_labels(view: View, service: Service) -> dict[str, str]:
    return labels_of(service.spec.labels, stack_name(view, service))


def _by_service_label(view: View, row: Service, values: tuple[str, ...]) -> bool:
    return has_labels(_service_labels(view, row), values)


def _by_label_of_tasks_service(view: View, row: Task, values: tuple[str, ...]) -> bool:
    service = view.get(Service, row.service_id)
    return service is not None and _by_service_label(view, service, values)


def _by_file_label(_: View, row: Any, values: tuple[str, ...]) -> bool:
    return has_labels(labels_of(row.spec.labels, row.stack), values)


def _by_network_label(view: View, row: Network, values: tuple[str, ...]) -> bool:
    return has_labels(labels_of(row.spec.labels, stack_of(view, row)), values)


def _is_up_to_date(view: View, row: Task, values: tuple[str, ...]) -> bool:
    service = view.get(Service, row.service_id)
    return service is not None and row.revision == service.task_revision


def _has_type(view: View, row: Network, values: tuple[str, ...]) -> bool:
    """Whether a network has the wanted type: "builtin" are those of nodes, also for a Swarm."""
    return ("builtin" if is_of_nodes(row) else "custom") in values


def _test_dangling_networks(view: View) -> Test:
    """Return a test of whether no task is on a network, or whether one is."""
    live = (task for task in view.all(Task) if not task.is_terminal)
    used = {attachment.network_id for task in live for attachment in task.attachments}
    # Those of nodes are always there.
    return _test_truth(lambda row: row.id not in used and not is_of_nodes(row))


def _test_dangling_volumes(view: View) -> Test:
    users = VolumeUsers(view)
    return _test_truth(lambda row: is_unused(view, users, row))


def _test_truth(holds: Callable[[Any], bool]) -> Test:
    return lambda _, row, values: str(holds(row)).lower() in truths(values)


def truths(values: tuple[str, ...]) -> set[str]:
    """The words "true" and "false" for all spellings of them."""
    return {{"1": "true", "0": "false"}.get(value, value.lower()) for value in values}


def _one_of(value_of: Callable[[Any], str]) -> Test:
    return lambda _, row, values: value_of(row) in values


_NAMES_AND_IDS: dict[str, Test] = {"name": _by_prefix, "id": _by_id}
_TESTS: Mapping[type[Object], Mapping[str, Test]] = {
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
        "label": _by_label_of_tasks_service,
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
        "name": _by_part_of_name,
        "id": _by_part_of_id,
        "label": _by_network_label,
        "driver": _one_of(lambda row: row.spec.driver),
        "scope": _one_of(scope_of),
        "type": _has_type,
    },
    Config: {**_NAMES_AND_IDS, "label": _by_file_label},
    Secret: {**_NAMES_AND_IDS, "label": _by_file_label},
    Volume: {
        "name": _by_part_of_name,
        "label": lambda _, row, values: has_labels(labels_of_volume(row), values),
        "driver": _one_of(driver_of),
    },
}
# These tests first index all tasks or services.
_DANGLING: Mapping[type[Object], Callable[[View], Test]] = {
    Network: _test_dangling_networks,
    Volume: _test_dangling_volumes,
}


def _among(name: str, known: Iterable[str]) -> Callable[[tuple[str, ...]], None]:
    """A check of a filter's values."""
    words = frozenset(known)

    def check(values: tuple[str, ...]) -> None:
        for value in values:
            if value not in words:
                text = f"invalid {name} filter: '{value[:80]}'"
                raise Rejected(f"{text}; known are {', '.join(sorted(words))}", field="filters")

    return check


_CHECKS: Mapping[tuple[type[Object], str], Callable[[tuple[str, ...]], None]] = {
    (Task, "desired-state"): _among(
        "desired-state", {each.value for each in (*TaskState, *DesiredState)}
    ),
    (Node, "role"): _among("role", (role.value for role in NodeRole)),
    (Node, "membership"): _among("membership", ("accepted", "pending")),
    (Network, "type"): _among("type", ("builtin", "custom")),
}
