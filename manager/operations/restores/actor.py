"""Drives restores to completion. Runs on the leader, once a restore exists."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Hashable
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from skep.domain.rows.objects import Object
from skep.domain.rows.restores import Restore, RestorePhase
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store
from skep.manager.operations.restores.core import steps
from skep.manager.operations.restores.jobs import run_current_job
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

if TYPE_CHECKING:
    from skep.manager.cluster.nodeproxy.exec import ExecProxy

log = logging.getLogger(__name__)

# Services are down while a restore waits for tasks, so it checks them often at first.
FAST_POLL_S, SLOW_POLL_S, FAST_POLL_LIMIT_S = 0.2, 2.0, 30.0
# An interrupted job is retried for about a minute, which covers the restart of an agent.
RETRY_S, ATTEMPTS_LIMIT = 2.0, 30
# Concurrent downloads per node. Each restic process takes about 100 MB of memory.
DOWNLOADS_LIMIT = 2


@dataclass(frozen=True)
class _Job:
    work: steps.Work
    task: asyncio.Task[steps.JobResult]
    attempt: int


class RestoreReconciler(Reconciler):
    """Applies `steps` to each restore, and runs its jobs in the background. Keys are their IDs."""

    kinds: ClassVar[frozenset[type[Object]]] = frozenset((Restore,))

    def __init__(
        self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int, execs: ExecProxy
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._execs = execs
        self._jobs: dict[str, _Job] = {}
        self._downloads: dict[str | None, asyncio.Semaphore] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the IDs of all active restores."""
        return tuple(row.id for row in self.store.tables.all(Restore) if not row.is_finished)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the ID of the changed restore."""
        return (change.row.id,)

    async def stopped(self) -> None:
        """Cancel all jobs. The next leader repeats them."""
        await super().stopped()
        for job in self._jobs.values():
            job.task.cancel()

    async def reconcile(self, key: Hashable) -> None:
        """Record a finished job, make the next transition, and start the next job."""
        restore_id = str(key)
        job = self._jobs.get(restore_id)
        is_recorded = job is not None and job.task.done()
        if job is not None and is_recorded:
            await self._record(restore_id, job)
        await self.update_if_due(lambda tx: steps.advance(tx, restore_id, self.env.ids.new_id))
        restore = self.store.tables.get(Restore, restore_id)
        work = None if restore is None else steps.find_work(self.store.tables, restore)
        if job is not None and job.work != work:
            self._jobs.pop(restore_id).task.cancel()
            job = None
        if restore is None or restore.is_finished:
            return
        if work is not None and (job is None or is_recorded):
            await self._start(restore, work, 0 if job is None else job.attempt + 1)
        is_recent = (self.store.wall_ns - restore.phase_at_ns) / 1e9 < FAST_POLL_LIMIT_S
        is_urgent = is_recent and work is None and restore.phase is not RestorePhase.PENDING
        self.requeue_after(key, FAST_POLL_S if is_urgent else SLOW_POLL_S)

    async def _record(self, restore_id: str, job: _Job) -> None:
        if (error := job.task.exception()) is not None:
            log.error("restore=%s job failed", restore_id, exc_info=error)
            result = steps.JobResult(error="internal error; see the leader's log")
        else:
            result = job.task.result()
        if job.attempt >= ATTEMPTS_LIMIT:
            result = result._replace(is_interrupted=False)
        await self.update_if_due(lambda tx: steps.record_result(tx, restore_id, job.work, result))

    async def _start(self, restore: Restore, work: steps.Work, attempt: int) -> None:
        if work.phase is RestorePhase.LOADING and not await self.store.update(
            lambda tx: steps.claim_load(tx, restore.id), term=self.term
        ):
            return
        log.info(
            "restore=%s phase=%s volume=%s attempt=%d",
            *(restore.id, work.phase.value, restore.parts[work.part_index].volume, attempt),
        )
        task = self.env.spawn(f"restore/{restore.id}", self._run(restore, attempt))
        task.add_done_callback(
            lambda done: None if done.cancelled() else self.mailbox.send(restore.id)
        )
        self._jobs[restore.id] = _Job(work, task, attempt)

    async def _run(self, restore: Restore, attempt: int) -> steps.JobResult:
        if attempt:
            await self.env.clock.sleep(RETRY_S)
        if restore.phase is not RestorePhase.STAGING:
            return await run_current_job(self._execs, restore)
        async with self._downloads.setdefault(restore.node_id, asyncio.Semaphore(DOWNLOADS_LIMIT)):
            return await run_current_job(self._execs, restore)
