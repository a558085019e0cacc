"""The leader's controller for all kinds of operations."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Hashable
from functools import partial
from typing import Any, NamedTuple

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.operations import ClaimResource, Operation
from skep.explain.operations import describe_status
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations import transitions
from skep.manager.operations.core import claims, history
from skep.manager.operations.core.step import LeaderFacts, Step
from skep.manager.operations.driver import Job, Superseded
from skep.manager.operations.registry import get_driver
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

# The pause before a job is attempted again.
JOB_RETRY_S = 1.0
# The time between two steps of an operation while it keeps services down.
URGENT_RECHECK_S = 0.2
# Each report of a job's progress is a write to the database.
PROGRESS_NS = 2 * SECOND_NS
# The other keys are operation IDs.
HISTORY = ("history",)


class _RunningJob(NamedTuple):
    key: Hashable
    job: Job[Any]
    task: asyncio.Task[None]


class OperationController(Reconciler):
    """Advances every unfinished operation, and runs at most one job for each."""

    kinds = frozenset((Operation, Service, Task))

    def __init__(
        self, execs: ExecProxy, mailbox: Mailbox[Hashable], term: int, elected_at: float
    ) -> None:
        """`elected_at` is the `Env.now()` of the term's start. This actor may start much later."""
        super().__init__(execs.env, mailbox, execs.store, term)
        self._execs = execs
        self._elected_at = elected_at
        self._jobs: dict[str, _RunningJob] = {}
        # The names of the services that each unfinished operation claims.
        self._services: dict[str, set[str]] = {}

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the IDs of all unfinished operations."""
        return HISTORY, *(operation.id for operation in claims.list_active(self.store.tables))

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the operations that a change may allow to continue."""
        row, old = change.row, change.old
        if isinstance(row, Service | Task):
            name = row.name if isinstance(row, Service) else row.service_name
            return tuple(id_ for id_, names in self._services.items() if name in names)
        assert isinstance(row, Operation), row
        if isinstance(old, Operation) and (old.phase, old.claims) == (row.phase, row.claims):
            return (row.id,)
        why = describe_status(row)
        log.info("operation=%s what=%r to=%s why=%.500r", row.id, row.title, row.phase.value, why)
        return row.id, *self._services, *((HISTORY,) if row.is_finished else ())

    async def reconcile(self, key: Hashable) -> None:
        """Take the next step of one operation, and start or cancel its job."""
        if key == HISTORY:
            await self.update_if_due(history.trim)
            return
        operation_id = str(key)
        await self.update_if_due(partial(self._advance, operation_id))
        operation = self.store.tables.get(Operation, operation_id)
        if operation is None or operation.is_finished:
            self._services.pop(operation_id, None)
            self._cancel_job(operation_id)
            return
        services = (claim for claim in operation.claims if claim.resource is ClaimResource.SERVICE)
        self._services[operation_id] = {claim.key for claim in services}
        step = self._open_step(Transaction(self.store.tables, self.store.wall_ns), operation_id)
        driver = get_driver(operation.kind)
        self.requeue_after(key, URGENT_RECHECK_S if driver.is_urgent(step) else driver.recheck_s)
        self._reconcile_job(step)

    async def stopped(self) -> None:
        """Cancel all jobs. The next leader starts them again."""
        await super().stopped()
        tasks = [running.task for running in self._jobs.values()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _open_step(self, tx: Transaction, operation_id: str) -> Step[Any]:
        leader, dispatcher = self._execs.leader, self._execs.leader.dispatcher
        facts = LeaderFacts(
            node_id=leader.node_id,
            unreachable=leader.unreachable_managers(),
            leading_ns=int((self.env.now() - self._elected_at) * SECOND_NS),
            silent_ns=(lambda task: None) if dispatcher is None else dispatcher.silent_ns,
            learners=leader.learners(),
            releases=leader.releases,
            is_connected=lambda node_id: bool(dispatcher and dispatcher.session_of(node_id)),
            has_reported=lambda node: bool(dispatcher and dispatcher.copies.has_recorded(node)),
            has_client=lambda operation_id: operation_id in self._execs.clients,
        )
        return Step(tx, operation_id, self.env.ids.new_id, facts)

    def _advance(self, operation_id: str, tx: Transaction) -> None:
        operation = tx.get(Operation, operation_id)
        if operation is None or operation.is_finished or not self._execs.leader.is_leader:
            return
        step, running = self._open_step(tx, operation_id), self._jobs.get(operation_id)
        is_due = tx.now_ns > operation.updated_at_ns + PROGRESS_NS
        if running is not None and is_due and running.key == transitions.find_job(step):
            step.write(done_bytes=running.job.done_bytes, total_bytes=running.job.total_bytes)
        transitions.advance(step)

    def _reconcile_job(self, step: Step[Any]) -> None:
        operation_id = step.id
        key, running = transitions.find_job(step), self._jobs.get(operation_id)
        attempt = 0
        if running is not None and running.key == key:
            if not running.task.done():
                return
            attempt = running.job.attempt + 1
        self._cancel_job(operation_id)
        if key is None:
            return
        open_step = partial(self._open_job_step, operation_id, key)
        job = Job(self._execs, self.term, step.operation, step.state, attempt, open_step)
        task = self.env.spawn(f"operation/{operation_id}", self._run(job))
        task.add_done_callback(
            lambda done: None if done.cancelled() else self.mailbox.send(operation_id)
        )
        self._jobs[operation_id] = _RunningJob(key, job, task)

    def _cancel_job(self, operation_id: str) -> None:
        if (running := self._jobs.pop(operation_id, None)) is not None:
            running.task.cancel()

    def _open_job_step(self, operation_id: str, key: Hashable, tx: Transaction) -> Step[Any]:
        step = self._open_step(tx, operation_id)
        if tx.get(Operation, operation_id) is None or transitions.find_job(step) != key:
            raise Superseded
        return step

    async def _run(self, job: Job[Any]) -> None:
        driver = get_driver(job.operation.kind)
        assert driver.run_job is not None, job.operation.kind
        if job.attempt:
            await self.env.clock.sleep(JOB_RETRY_S)
        try:
            try:
                await driver.run_job(job)
            except Superseded:
                raise
            except Exception:
                log.exception("operation=%s job failed", job.operation.id)
                error = "internal error; see the leader's log"
                await job.commit(lambda step: driver.fail(step, error))
        except Superseded:
            log.debug("operation=%s job superseded", job.operation.id)
