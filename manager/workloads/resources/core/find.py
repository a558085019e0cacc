"""Looks up objects by name, ID, or the ID prefix that Skep displays.

A stack's services and their tasks can also be found without the stack prefix, if the match is
unique.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar, cast

from skep.domain.base import ID_SHOWN, matches_id
from skep.domain.project import parse_volume
from skep.domain.rows.objects import Object, Service, Task, Volume
from skep.domain.spec.stacklabel import labeled_stack
from skep.errors import CallError, Code
from skep.manager.database.store.core.tables import KINDS, NAMED, View

R = TypeVar("R", bound=Object)

# Limits on the number of matches and the length of a name in error messages.
SHOWN_LIMIT = 5
SHOWN_CHARACTERS = 80


def find(view: View, kind: type[R], ref: str, *, any_prefix: bool = False) -> R:
    """Return the object that `ref` refers to.

    Clients look an object up and then change it by its ID, so even reads reject a short ID prefix.
    Set `any_prefix` only for a result that cannot lead to a change.

    Raises:
        CallError: NOT_FOUND if nothing matches, with the detail "id" if `ref` is a unique prefix
            that is too short; INVALID_ARGUMENT if `ref` is empty or ambiguous.
    """
    kind_name = KINDS[kind]
    if not ref:
        raise CallError(
            Code.INVALID_ARGUMENT, f"ref: the {kind_name} name or ID is required", {"field": "ref"}
        )
    exact = view.get(kind, ref)
    if exact is not None:
        return exact
    if kind in NAMED:
        named = view.named(kind, parse_volume(ref) if kind is Volume else ref)
        if named is not None:
            return named
    prefixed = [row for row in view.all(kind) if row.id.startswith(ref)]
    matches = [row for row in prefixed if any_prefix or matches_id(ref, row.id)]
    if kind is Service:
        matches = [row for row in view.all(kind) if _matches_short_name(row, ref)] or matches
    if kind is Task and not matches:
        matches = cast("list[R]", _tasks_named(view, ref))
    if len(matches) == 1:
        return matches[0]
    if matches:
        names = sorted(str(getattr(row, "name", row.id)) for row in matches)
        shown = ", ".join(names[:SHOWN_LIMIT]) + (", ..." if len(names) > SHOWN_LIMIT else "")
        raise CallError(
            Code.INVALID_ARGUMENT,
            f"{kind_name} {ref!r} is ambiguous: it matches {shown}; use the full name or a longer "
            "ID prefix",
            {"field": "ref"},
        )
    message = f"{kind_name} {ref[:SHOWN_CHARACTERS]!r} not found"
    if len(prefixed) == 1:
        message += f"; an ID prefix must have at least {ID_SHOWN} characters"
        raise CallError(Code.NOT_FOUND, message, {"id": prefixed[0].id})
    raise CallError(Code.NOT_FOUND, message)


def find_volume_or_service(view: View, ref: str) -> Volume | Service:
    """Return the volume that `ref` refers to, or else the service. Raises CallError like `find`."""
    for kind in (Volume, Service):
        try:
            return cast("Volume | Service", find(view, kind, ref))
        except CallError as error:
            if error.code is not Code.NOT_FOUND:
                raise
    raise CallError(Code.NOT_FOUND, f"volume or service {ref[:SHOWN_CHARACTERS]!r} not found")


def _matches_short_name(row: Object, ref: str) -> bool:
    if not isinstance(row, Service) or not row.name.endswith(f"_{ref}"):
        return False
    return bool(row.stack_id or labeled_stack(row.spec.labels))


def _tasks_named(view: View, ref: str) -> list[Task]:
    """Return the current tasks with this name, trying the stack prefix if there are none.

    Services are matched first, because scanning the names of all tasks would block the manager.
    """
    name, _, slot = ref.rpartition(".")
    services = list(view.all(Service)) if name else []

    def tasks_of(matches: Iterable[Service]) -> list[Task]:
        tasks = (task for service in matches for task in view.tasks_of_service(service.id))
        return [t for t in tasks if t.slot_name == slot and t.is_wanted]

    return tasks_of(candidate for candidate in services if candidate.name == name) or tasks_of(
        candidate for candidate in services if candidate.name.endswith(f"_{name}")
    )
