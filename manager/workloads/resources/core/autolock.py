"""Manages autolock, which makes managers require an unlock key at startup."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.messages.autolock import SetAutolockRequest, SetAutolockResponse, UnlockKeyView
from skep.domain.rows.objects import UnlockKey
from skep.errors import Rejected
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

ROW_ID = "unlock-key"


def set_autolock(
    tx: Transaction, request: SetAutolockRequest, new_key: Callable[[], str]
) -> SetAutolockResponse:
    """Enable or disable autolock, or rotate the unlock key.

    Raises:
        Rejected: A rotation was requested while autolock is off.
    """
    row = tx.get(UnlockKey, ROW_ID)
    is_on = row is not None and bool(row.key)
    if request.rotate and not (is_on and request.enabled):
        raise Rejected(
            "cannot rotate the unlock key because autolock is off; enable it with: skep cluster "
            "update --autolock",
            field="rotate",
        )
    if request.enabled != is_on or request.rotate:
        new = UnlockKey(id=ROW_ID, key=new_key() if request.enabled else "")
        (tx.create if row is None else tx.update)(new)
    return SetAutolockResponse()


def unlock_key(view: View) -> UnlockKeyView:
    """Return the current unlock key, which is empty if autolock is off."""
    row = view.get(UnlockKey, ROW_ID)
    return UnlockKeyView(unlock_key="" if row is None else row.key)
