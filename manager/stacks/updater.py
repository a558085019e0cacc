"""Continues the updates of stacks, on the leader."""

from __future__ import annotations

import logging
from collections.abc import Hashable
from typing import ClassVar

from skep.domain.rows.objects import Object, Service, Task
from skep.domain.rows.stacks import Stack
from skep.manager.reconciler.loop import Reconciler
from skep.manager.resources.core import quotas
from skep.manager.stacks.core.continuation import continue_stack
from skep.manager.store.core.command import Change
from skep.manager.store.core.transaction import Transaction

log = logging.getLogger(__name__)

# Nodes that come and go change how services are as well.
RECHECK_S = 5.0


class StackUpdater(Reconciler):
    """Gives the services of a stack their new specs in order, and takes all of them back after a
    failure. Its keys are the ids of stacks."""

    kinds: ClassVar[frozenset[type[Object]]] = frozenset((Stack, Service, Task))

    def all_keys(self) -> tuple[Hashable, ...]:
        """The stacks whose update is under way."""
        return tuple(stack.id for stack in self.store.tables.all(Stack) if _is_active(stack))

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """The stack that a row belongs to, while its update is under way."""
        row, view = change.row, self.store.tables
        if type(row) is Task:
            row = view.get(Service, row.service_id) or row
        if type(row) is Service and row.stack_id is not None:
            row = view.get(Stack, row.stack_id) or row
        return (row.id,) if type(row) is Stack and _is_active(row) else ()

    async def reconcile(self, key: Hashable) -> None:
        """Continue the update of one stack."""
        stack_id, again_ns = str(key), list[int | None]()

        def write(tx: Transaction) -> None:
            stack = tx.get(Stack, stack_id)
            again_ns[:] = [continue_stack(tx, stack_id, self.env.ids.new_id)]
            if not tx.is_empty and stack is not None:
                quotas.set_owner(tx, stack.owner)

        await self.update_if_due(write)
        stack = self.store.tables.get(Stack, stack_id)
        if stack is None or not _is_active(stack):
            if stack is not None and stack.update is not None:
                log.info("stack=%s update=%s", stack.name, stack.update.message)
            return
        due_s = [RECHECK_S, *((at - self.store.wall_ns) / 1e9 for at in again_ns if at)]
        self.requeue_after(key, min(due_s))


def _is_active(stack: Stack) -> bool:
    return stack.is_removing or (stack.update is not None and stack.update.state.is_active)
