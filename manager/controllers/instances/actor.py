"""The leader's actor that applies `skep.manager.orchestration.services.instances`."""

from __future__ import annotations

import itertools
from collections.abc import Hashable

from skep.domain.base import TaskId
from skep.domain.groups import owners_of
from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.manager.database.reconciler.loop import CHANGES_LIMIT, Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.services.instances import list_affected, update_instances
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

KEY = "instances"
# Each task may also change its owners.
BATCH_SIZE = CHANGES_LIMIT // 8


class InstanceTracker(Reconciler):
    """Maintains `Task.instance`. Its passes only make up for triggers whose writes were dropped."""

    kinds = frozenset((Task, Service, Stack))
    has_trigger = True

    def __init__(self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int) -> None:
        super().__init__(env, mailbox, store, term)
        self._due: dict[TaskId, None] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        tables = self.store.tables
        self._due = dict.fromkeys(task.id for task in tables.all(Task) if task.instance)
        dependents = (row for row in tables.all(Service) if owners_of(row.spec))
        for row in (*dependents, *tables.all(Stack)):
            self._due.update(dict.fromkeys(list_affected(tables, None, row)))
        return (KEY,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        old = None if change.action is WatchAction.CREATE else change.old
        self._due.update(dict.fromkeys(list_affected(self.store.tables, old, change.row)))
        return (KEY,) if self._due else ()

    def trigger(self, tx: Transaction) -> None:
        task_ids: list[TaskId] = []
        for (kind, id_), row in tx.base_writes.items():
            if kind in self.kinds:
                task_ids += list_affected(tx, self.store.tables.get(kind, id_), row)
        update_instances(tx, task_ids)

    async def reconcile(self, key: Hashable) -> None:
        batch = list(itertools.islice(self._due, BATCH_SIZE))
        for task_id in batch:
            del self._due[task_id]
        try:
            await self.update_if_due(lambda tx: update_instances(tx, batch))
        except BaseException:
            self._due.update(dict.fromkeys(batch))
            raise
        if self._due:
            self.mailbox.send(KEY)
