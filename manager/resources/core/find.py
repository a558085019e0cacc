"""Finds objects by what people type: an id, a name, or a unique prefix of an id.

Services of a stack, and their tasks, are also found without the stack's prefix if only one fits.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar, cast

from skep.domain.rows.objects import Object, Service, Task
from skep.domain.spec.stacklabel import labelled_stack
from skep.errors import CallError, Code
from skep.manager.store.core.tables import KINDS, NAMED, View

R = TypeVar("R", bound=Object)

# What messages show of an ambiguous or a very long name.
SHOWN_LIMIT = 5
SHOWN_CHARACTERS = 80


def find(view: View, kind: type[R], ref: str) -> R:
    """The object that `ref` names. Raises CallError: NOT_FOUND, or INVALID_ARGUMENT when several
    fit."""
    what = KINDS[kind]
    if not ref:
        raise CallError(
            Code.INVALID_ARGUMENT, f"ref: the {what}'s name or id is required", {"field": "ref"}
        )
    exact = view.get(kind, ref)
    if exact is not None:
        return exact
    if kind in NAMED:
        named = view.named(kind, ref)
        if named is not None:
            return named
    fits = [row for row in view.all(kind) if row.id.startswith(ref)]
    if kind is Service:
        fits = [row for row in view.all(kind) if _is_short(row, ref)] or fits
    if kind is Task and not fits:
        fits = cast("list[R]", _tasks_named(view, ref))
    if len(fits) == 1:
        return fits[0]
    if fits:
        names = sorted(str(getattr(row, "name", row.id)) for row in fits)
        shown = ", ".join(names[:SHOWN_LIMIT]) + (", ..." if len(names) > SHOWN_LIMIT else "")
        raise CallError(
            Code.INVALID_ARGUMENT,
            f"{what} {ref!r} may be any of {shown}; give the full name, or more of the id",
            {"field": "ref"},
        )
    raise CallError(Code.NOT_FOUND, f"there is no {what} {ref[:SHOWN_CHARACTERS]!r}")


def _is_short(row: Object, ref: str) -> bool:
    if not isinstance(row, Service) or not row.name.endswith(f"_{ref}"):
        return False
    return bool(row.stack_id or labelled_stack(row.spec.labels))


def _tasks_named(view: View, ref: str) -> list[Task]:
    """The wanted tasks with this name, or else with the stack's prefix before it. Their services
    are found first: to look at the names of all tasks would hold up a manager."""
    name, _, slot = ref.rpartition(".")
    services = list(view.all(Service)) if name else []

    def tasks_of(found: Iterable[Service]) -> list[Task]:
        tasks = (task for service in found for task in view.tasks_of_service(service.id))
        return [task for task in tasks if task.slot_name == slot and task.is_wanted]

    return tasks_of(each for each in services if each.name == name) or tasks_of(
        each for each in services if each.name.endswith(f"_{name}")
    )
