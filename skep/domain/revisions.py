"""Distinguishes the releases of a service from changes to its replica count."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.rows.objects import Revision, Service
from skep.domain.spec.service import ServiceSpec


def is_same_release(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs are equal apart from their replica counts."""
    return replace(old, replicas=new.replicas) == new


def find_previous_release(service: Service, revisions: Iterable[Revision]) -> int | None:
    """Return the default target of a manual rollback, or None if there is none.

    Revisions that Skep 0.2.0 created by scaling are skipped.
    """
    by_number = {row.number: row for row in revisions}
    number = service.previous_revision
    while number is not None:
        row = by_number.get(number)
        if row is None or not is_same_release(row.spec, service.spec):
            break
        is_first = number == 1 or row.note.startswith("automatic rollback")
        number = None if is_first else number - 1
    return number
