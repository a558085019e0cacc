"""Restrictions on system writes, which leader components make with no authenticated user.

These components write tasks, allocations, and status. A spec determines what runs and with which
privileges, so writing one requires an authenticated caller; see `skep.manager.services.authors`.
"""

from __future__ import annotations

from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.manager.store.core.transaction import Transaction

_WITH_SPECS = (Service, Revision, Stack, StackRevision)


def check_system_writes(tx: Transaction) -> None:
    """Raise AssertionError if a system transaction writes a spec without an author."""
    if tx.caller is not None or not any(kind in tx.kinds for kind in _WITH_SPECS):
        return
    for before, after in tx.rows():
        if isinstance(after, _WITH_SPECS):
            old = getattr(before, "spec", None)
            if old is not after.spec and old != after.spec:
                raise AssertionError(
                    f"{type(after).__name__} {after.id}: writing a spec requires an author"
                )
