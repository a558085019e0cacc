"""Restrictions on system writes, which leader components make with no authenticated user.

These components write tasks, allocations, and status. A spec determines what runs and with which
privileges, so writing one requires an authenticated caller; see
`skep.manager.database.store.core.authors`. The replica count is exempt, because it grants no
privileges.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.transaction import Transaction

_WITH_SPECS = (Service, Revision, Stack, StackRevision)


def check_system_writes(tx: Transaction) -> None:
    """Raise AssertionError if a system transaction writes a spec without an author."""
    if tx.caller is not None or not any(kind in tx.kinds for kind in _WITH_SPECS):
        return
    for before, after in tx.rows():
        if isinstance(after, _WITH_SPECS):
            old = getattr(before, "spec", None)
            if old is not after.spec and not _is_same_or_scaled(old, after.spec):
                raise AssertionError(
                    f"{type(after).__name__} {after.id}: writing a spec requires an author"
                )


def _is_same_or_scaled(old: object, new: object) -> bool:
    if isinstance(old, ServiceSpec) and isinstance(new, ServiceSpec):
        return replace(old, replicas=new.replicas) == new
    return old == new
