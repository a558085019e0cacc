"""Stores the task status reports from workers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from skep.domain.base import SECOND_NS, NodeId, SessionId, TaskId
from skep.domain.messages.session import StatusBatch, TaskReport
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.explain.conditions import describe_status
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.statuses import store_reports

log = logging.getLogger(__name__)

# Maximum statuses per command. More might not fit if their messages have the maximum length.
REPORTS_PER_COMMAND = 150


@dataclass(frozen=True)
class Reports:
    """Writer for status reports during one term.

    `on_scheduled_s` is called with the seconds that each task took from creation to running.
    `on_stored` is called with each transaction, and the previous versions of its tasks.
    """

    store: Store
    term: int
    on_scheduled_s: Callable[[float], None]
    on_stored: Callable[[Transaction, Sequence[Task]], None]

    async def commit(
        self, node_id: NodeId, session_id: SessionId, batch: StatusBatch
    ) -> list[TaskId]:
        """Commit a batch of statuses and log the changes.

        Returns:
            The reported tasks that keep a status from an earlier session.
        """
        previous: list[Task] = []
        for start in range(0, len(batch.reports), REPORTS_PER_COMMAND):
            reports = batch.reports[start : start + REPORTS_PER_COMMAND]
            previous += await self.store.update(
                partial(self._store, node_id=node_id, session_id=session_id, reports=reports),
                term=self.term,
                can_wait=True,
            )
        for old in previous:
            new = self.store.tables.get(Task, old.id)
            if new is None:
                continue
            states = old.status.state.value, new.status.state.value
            reason = new.status.error or describe_status(new.status)
            log.info("task=%s slot=%s from=%s to=%s why=%s", new.id, new.name, *states, reason)
            was_running = old.status.state is TaskState.RUNNING
            if not was_running and new.status.state is TaskState.RUNNING:
                self.on_scheduled_s((self.store.wall_ns - new.created_at_ns) / SECOND_NS)
        tasks = (self.store.tables.get(Task, report.task_id) for report in batch.reports)
        return [
            task.id
            for task in tasks
            if task is not None and task.node_id == node_id and task.status.session_id != session_id
        ]

    def _store(
        self, tx: Transaction, node_id: NodeId, session_id: SessionId, reports: Sequence[TaskReport]
    ) -> list[Task]:
        previous = store_reports(tx, node_id, session_id, reports)
        self.on_stored(tx, previous)
        return previous
