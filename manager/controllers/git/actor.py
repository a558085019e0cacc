"""Polls the repositories that stacks follow, and deploys their commits. Runs on the leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import TypeVar

from skep.client.errors import ClientError, to_call
from skep.domain.rows.git import AttemptState, GitSource
from skep.errors import Rejected, Retryable
from skep.manager.cluster.delegation import Connect
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.controllers.git.core import attempts
from skep.manager.controllers.git.core.attempts import Failure, Lookup
from skep.manager.controllers.git.core.deploys import DeployOptions, compute_digest, deploy_options
from skep.manager.controllers.git.core.repositories import Head, ReadResult, Repositories
from skep.manager.controllers.git.core.schedule import Schedule, SourceKey, key_of
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.authors import is_granted
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import OutcomeUnknown
from skep.manager.workloads.stacks.core.following import status
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

T = TypeVar("T")

TICK_S = 1.0
# Polls that found nothing new are stored together, at this interval.
FLUSH_PERIOD_S = 15.0
# A source's row can contain CA certificates, and this many must fit in one Raft command.
ROWS_PER_WRITE = 16
# Webhooks cannot make the leader read a repository more often than this.
READ_INTERVAL_S = 1.0
# `Repositories` and the client have shorter limits. This one applies if theirs do not work.
DEADLINE_S = 600.0
_PASS = "pass"


class GitController(Reconciler):
    """Runs each read and each batch of polls as a separate task, so that none delays another."""

    kinds = frozenset((GitSource,))

    def __init__(
        self,
        execs: ExecProxy,
        mailbox: Mailbox[Hashable],
        term: int,
        connect: Connect,
        repositories: Repositories,
    ) -> None:
        super().__init__(execs.env, mailbox, execs.store, term)
        self._leader = execs.leader
        self._connect = connect
        self._repositories = repositories
        self._schedule = Schedule()
        self._reads: dict[SourceKey, asyncio.Task[None]] = {}
        self._polls: set[asyncio.Task[None]] = set()
        self._results: dict[str, Lookup] = {}
        self._flush_at = 0.0

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the key of the pass over all sources."""
        return (_PASS,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the key of the pass over all sources."""
        return (_PASS,)

    async def stopped(self) -> None:
        """Cancel all work. The next leader derives what remains from the database."""
        await super().stopped()
        for task in (*self._reads.values(), *self._polls):
            task.cancel()

    async def reconcile(self, key: Hashable) -> None:
        """Start the reads and polls that are due, and store the results of polls."""
        view = self.store.tables
        if view.count(GitSource):
            self.requeue_after(key, TICK_S)
        is_waiting = self._leader.awaits_nodes() or status.is_awaiting_resume(view)
        rows = () if is_waiting else view.all(GitSource)
        sources = (row for row in rows if not row.paused_by and is_granted(view, row))
        due = self._schedule.select(sources, self.env.now(), self.store.wall_ns)
        for read_key, task in tuple(self._reads.items()):
            if task.done() or read_key not in self._schedule:
                self._reads.pop(read_key).cancel()
        for source in due.reads:
            self._reads[key_of(source)] = self.env.spawn(f"git/{source.id}", self._sync(source))
        self._polls = {task for task in self._polls if not task.done()}
        self._polls.update(self.env.spawn("git/poll", self._poll(batch)) for batch in due.polls)
        if self._results and self._flush_at <= self.env.now():
            await self._flush()

    async def _flush(self) -> None:
        self._flush_at = self.env.now() + FLUSH_PERIOD_S
        while names := list(self._results)[:ROWS_PER_WRITE]:
            # If the write fails, the next polls replace these results.
            write = partial(attempts.record_polls, polls=[self._results.pop(n) for n in names])
            await self.store.update(write, term=self.term, can_wait=True)

    async def _poll(self, batch: Sequence[GitSource]) -> None:
        view, started_at_ns = self.store.tables, self.store.wall_ns

        async def poll() -> dict[str, Head]:
            remotes = [attempts.build_remote(view, row) for row in batch]
            results = await self._repositories.poll(remotes)
            return {row.id: head for row, head in zip(batch, results, strict=True)}

        heads = await self._guard(poll, lambda error: {row.id: Head(error=error) for row in batch})
        now, wall_ns = self.env.now(), self.store.wall_ns
        for source in batch:
            result = self._results[source.id] = Lookup(source, heads[source.id], started_at_ns)
            self._schedule.finish_poll(source, now, wall_ns, is_ok=not result.head.error)
            if result.is_news:
                log.info(
                    "stack=%s head=%s why=%s", source.id, result.head.commit, result.head.error
                )
                self._flush_at = now
        self.mailbox.send(_PASS)

    async def _sync(self, source: GitSource) -> None:
        """Read a source's commit, deploy it if it is due, and schedule the next read."""
        next_read_at, is_recorded = self.env.now() + READ_INTERVAL_S, False
        try:
            await self._read_and_deploy(source)
            is_recorded = True
        except (Retryable, OutcomeUnknown) as error:
            log.info("stack=%s retry why=%s", source.id, error)
        except Exception:
            log.exception("stack=%s failed", source.id)
        # A poll may change the row during the pause, and its commit must not get the backoff.
        source = attempts.find_current(self.store.tables, source) or source
        await self.env.clock.sleep(max(next_read_at - self.env.now(), 0.0))
        self._schedule.finish_read(source, self.env.now(), is_recorded=is_recorded)
        self.mailbox.send(_PASS)

    async def _read_and_deploy(self, source: GitSource) -> None:
        started_at_ns = self.store.wall_ns
        result = await self._guard(
            partial(self._read, source), lambda error: ReadResult(head=Head(error=error))
        )
        read, options = Lookup(source, result.head, started_at_ns, result.committed_at_s), None
        outcome: bytes | Failure | None = None
        if result.stack is not None:
            try:
                options = deploy_options(source.id, source.spec, result.stack)
                outcome = compute_digest(options)
            except Rejected as error:
                outcome = attempts.reject_files(str(error))
        record = partial(attempts.record_read, read=read, result=outcome)
        if not await self.store.update(record, term=self.term) or options is None:
            return
        deploy = partial(self._deploy, read, options, result.subject)
        failure = await self._guard(deploy, partial(Failure, AttemptState.RETRYING))
        why = "deployed" if failure is None else failure.error
        log.info("stack=%s commit=%s why=%s", source.id, read.head.commit, why)
        if failure is not None:
            write = partial(attempts.record_failure, read=read, failure=failure)
            await self.store.update(write, term=self.term)

    async def _read(self, source: GitSource) -> ReadResult:
        return await self._repositories.read(attempts.build_request(self.store.tables, source))

    async def _deploy(self, read: Lookup, options: DeployOptions, subject: str) -> Failure | None:
        source = read.source
        stacks = self._connect(source.principal, source.delegation).stacks
        try:
            # The transaction checks the confirmation that is stored in the source instead.
            await stacks.deploy(
                **options,
                message=subject,
                git_commit=read.head.commit,
                accept_new_storage=True,
                accept_public_ports=True,
            )
        except ClientError as error:
            return attempts.classify_error(to_call(error), options["spec"])
        return None

    async def _guard(self, work: Callable[[], Awaitable[T]], on_error: Callable[[str], T]) -> T:
        """Run work that reports failures in its result, and report a hang or a bug likewise."""
        try:
            return await self.env.clock.within(DEADLINE_S, work())
        except TimeoutError:
            return on_error(f"timed out after {DEADLINE_S:g} s")
        except Exception:
            log.exception("actor=%s failed", self.mailbox.name)
            return on_error("internal error; see the leader's log")
