"""Removes expired previews. Runs on the leader."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Hashable
from typing import ClassVar

from skep.domain.messages.control import RemoveRequest
from skep.domain.rows.objects import Object, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.storage import SHARED
from skep.errors import CallError
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.authors import act_for, audit_deferred
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.workloads.resources.core.volumes import remove_volume
from skep.manager.workloads.stacks.core import previews
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Tasks usually exit within seconds.
RECHECK_S = 5.0
# Removal is blocked until a user changes the other stack.
IN_USE_RECHECK_S = 60.0

DeleteFiles = Callable[[Volume], Awaitable[None]]
"""Callback that deletes the data of a shared volume. It may raise CallError or StreamBroken."""


class PreviewReaper(Reconciler):
    """Removes expired previews, and their volumes once no task uses them.

    Its keys are stack IDs and volume IDs.
    """

    kinds: ClassVar[frozenset[type[Object]]] = frozenset((Stack, Volume))

    def __init__(
        self,
        env: Env,
        mailbox: Mailbox[Hashable],
        store: Store,
        term: int,
        delete_files: DeleteFiles,
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._delete_files = delete_files

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the IDs of all previews and expired volumes."""
        tables = self.store.tables
        stacks = (row.id for row in tables.all(Stack) if row.expires_at_ns is not None)
        return (*stacks, *(row.id for row in tables.all(Volume) if row.is_expired))

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the IDs of the previews and expired volumes that a change affects."""
        row = change.row
        if type(row) is Volume:
            if row.is_expired:
                return (row.id,)
            row = self.store.tables.named(Stack, row.stack) or row
        return (row.id,) if type(row) is Stack and row.expires_at_ns is not None else ()

    async def reconcile(self, key: Hashable) -> None:
        """Remove a preview or volume if it has expired."""
        stack = self.store.tables.get(Stack, str(key))
        volume = self.store.tables.get(Volume, str(key))
        if stack is not None and stack.expires_at_ns is not None:
            remaining_s = (stack.expires_at_ns - self.store.wall_ns) / 1e9
            if remaining_s > 0:
                self.requeue_after(key, remaining_s)
            else:
                await self._expire(stack)
        elif volume is not None and volume.is_expired:
            if previews.find_expiry_blocker(self.store.tables, volume):
                self.requeue_after(key, RECHECK_S)
            else:
                await self._remove(volume)

    async def _expire(self, stack: Stack) -> None:
        def write(tx: Transaction) -> None:
            row = tx.get(Stack, stack.id)
            if row is not None:
                act_for(tx, "" if row.update is None else row.update.author)
                previews.expire(tx, row)
                if not tx.is_empty:
                    audit_deferred(tx, "ExpirePreview", row.name)

        try:
            await self.update_if_due(write)
        except CallError as error:
            # Another stack uses one of its networks, configs or secrets.
            log.info(
                "stack=%s failed to remove expired preview, will retry why=%s", stack.name, error
            )
            self.requeue_after(stack.id, IN_USE_RECHECK_S)
            return
        log.info("stack=%s removed expired preview", stack.name)

    async def _remove(self, volume: Volume) -> None:
        if volume.driver == SHARED:
            try:
                await self._delete_files(volume)
            except CallError as error:
                log.info("volume=%s failed to delete data, will retry why=%s", volume.name, error)
                self.requeue_after(volume.id, RECHECK_S)
                return

        def write(tx: Transaction) -> None:
            row = tx.get(Volume, volume.id)
            if row is not None and row.is_expired and not previews.find_expiry_blocker(tx, row):
                remove_volume(tx, RemoveRequest(request_id="", ref=row.id))

        await self.update_if_due(write)
        log.info("volume=%s removed with its stack", volume.name)
