"""Checks the spec that a service's rollback produces, setting by setting.

It is the target revision's spec, with two exceptions. Later changes that replaced no tasks stay.
And when a stack undoes a deploy, a service keeps its later changes but loses those of the deploy.
The checker derives both from the specs that it has seen. `ReleaseChecker` checks the choice of the
target and of the deploy.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from skep.domain.base import Struct
from skep.domain.releases import is_same_version
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.stacks import StackRevision
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import has_writable_storage

Setting = tuple[str, object]
"""The path of a field, and its value or one of its items."""


def find_mismatch(
    service: Service, history: Sequence[Revision], undone: Sequence[StackRevision]
) -> str:
    """Return how the spec of a service that starts a rollback is wrong, or "" if it is correct.

    Args:
        service: The service after the change.
        history: All of its revisions before the rollback, oldest first.
        undone: The deploys that its stack has undone, if the rollback is part of the stack's.
    """
    status = service.update
    assert status is not None, service
    base = next(row for row in history if row.number == status.base_revision)
    if not is_same_version(base.spec, service.spec):
        return "it runs another version"
    restored, actual = _read(base.spec), _read(service.spec)
    edited: set[Setting] = set()
    in_place: set[Setting] = set()
    for old, new in itertools.pairwise(row for row in history if row.number >= base.number):
        changed = _read(old.spec) ^ _read(new.spec)
        is_in_place = new.task_revision == old.task_revision
        edited |= changed if is_in_place or undone else set()
        in_place = in_place | changed if is_in_place else in_place - changed
        if "rollback" in new.note:
            in_place.clear()
    unexplained = (restored ^ actual) - edited - _list_undone(service, history, undone, actual)
    # A later change that has edited the same list keeps the whole list.
    latest, paths = _read(history[-1].spec), {path for path, _ in in_place}
    unexplained -= {s for s in unexplained if s[0] in paths and (s in actual) == (s in latest)}
    if unexplained:
        return f"it differs in {_describe(unexplained)}"
    # A user may name the target, and the protection of storage may choose another one.
    is_exempt = status.is_requested or undone or has_writable_storage(service.spec)
    lost = set() if is_exempt else in_place & (_read(history[-1].spec) ^ actual)
    return f"it has lost the later changes to {_describe(lost)}" if lost else ""


def _list_undone(
    service: Service,
    history: Sequence[Revision],
    undone: Sequence[StackRevision],
    actual: set[Setting],
) -> set[Setting]:
    """Return the settings of undone deploys that are gone, and the earlier ones that are back."""
    settings: set[Setting] = set()
    for deploy in undone:
        for spec in (spec for spec in deploy.spec.services if spec.name == service.name):
            earlier = {s for row in history if row.number < deploy.number for s in _read(row.spec)}
            settings |= (_read(spec) - actual) | ((earlier & actual) - _read(spec))
    return settings


def _read(spec: ServiceSpec) -> set[Setting]:
    """Return a spec's settings, except the replica count, which has its own rules."""
    return {setting for setting in _flatten("", spec) if setting[0] != ".replicas"}


def _flatten(path: str, value: object) -> Iterator[Setting]:
    if isinstance(value, Struct):
        for name in value.__struct_fields__:
            yield from _flatten(f"{path}.{name}", getattr(value, name))
    elif isinstance(value, tuple):
        yield from ((path, item) for item in value)
    else:
        yield path, value


def _describe(settings: set[Setting]) -> str:
    return ", ".join(sorted({path[1:] for path, _ in settings}))
