"""Drives stack updates, rollbacks and removals. Runs on the leader."""

from __future__ import annotations

import logging
from collections.abc import Hashable
from typing import ClassVar

from skep.domain.rows.objects import Object, Service, Task
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.releases.progress import continue_stack

log = logging.getLogger(__name__)

# Node changes also affect service status, but do not trigger a reconcile.
RECHECK_S = 5.0


class StackUpdater(Reconciler):
    """Updates a stack's services in dependency order, and rolls them all back on failure.

    Its keys are stack IDs.
    """

    kinds: ClassVar[frozenset[type[Object]]] = frozenset((Stack, Release, Service, Task))

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the IDs of the stacks that are being updated, watched or removed."""
        view = self.store.tables
        return tuple(row.id for row in view.all(Stack) if _is_active(view, row) or row.active_watch)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the ID of the changed row's stack, if it is being updated, watched or removed."""
        row, view = change.row, self.store.tables
        affects_watch = type(row) is not Task or row.is_terminal
        if type(row) is Task:
            row = view.get(Service, row.service_id) or row
        if isinstance(row, Service | Release) and row.stack_id is not None:
            row = view.get(Stack, row.stack_id) or row
        if type(row) is not Stack:
            return ()
        return (row.id,) if _is_active(view, row) or (affects_watch and row.active_watch) else ()

    async def reconcile(self, key: Hashable) -> None:
        """Advance the update of one stack."""
        stack_id, next_check = str(key), list[int | None]()
        before = self.store.tables.get(Stack, stack_id)
        update_before = None if before is None else before.update

        def write(tx: Transaction) -> None:
            next_check[:] = [continue_stack(tx, stack_id, self.env.ids.new_id)]

        await self.update_if_due(write)
        stack = self.store.tables.get(Stack, stack_id)
        if stack is None:
            return
        due_s = [(at_ns - self.store.wall_ns) / 1e9 for at_ns in next_check if at_ns]
        if _is_active(self.store.tables, stack):
            self.requeue_after(key, min((RECHECK_S, *due_s)))
            return
        if stack.update is not None and stack.update != update_before:
            log.info("stack=%s update=%s", stack.name, stack.update.message)
        if stack.active_watch is not None:
            self.requeue_after(key, min(due_s, default=RECHECK_S))


def _is_active(view: View, stack: Stack) -> bool:
    is_updating = any(release.is_advancing for release in view.releases_of(stack.id))
    return is_updating or stack.is_removing or bool(stack.leaving)
