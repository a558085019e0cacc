"""Copies the log of a finished task before its engine deletes it.

Normally, that is when the agent removes the task, which nothing waits for: the task has exited, and
the managers have deleted its row. Such a copy may therefore queue behind others. An engine that
deletes a log earlier, to remove a volume or to free disk space, allows it only a second.

Whatever cannot be copied in time is recorded as lost, and the task is removed regardless. The last
lines are read first, because they usually explain a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakValueDictionary

from skep.domain.base import TaskId, replace
from skep.domain.logs import LogOrigin
from skep.domain.messages.logs import LogLine
from skep.domain.rows.states import TaskState
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.agent.outages import Ping
from skep.worker.agent.retained_logs import RetainedLogs
from skep.worker.core.agent import AgentCore
from skep.worker.core.stopping import origin_of_orphan
from skep.worker.core.task import TaskMachine
from skep.worker.engine.core.log_origin import origin_of
from skep.worker.engine.protocol import Engine, LogQuery, LogsNotStored, LogsReclaimed
from skep.worker.logs.protocol import LossReason

log = logging.getLogger(__name__)

# Each copy parses lines on the event loop. An account has one copy at a time, so it cannot take
# both slots.
COPIES_LIMIT = 2
# Enough for millions of lines, unless the node is overloaded.
COPY_DEADLINE_S = 60.0
# Includes the wait for a slot. Until then, the task's files stay on the disk.
QUEUE_DEADLINE_S = 300.0
URGENT_DEADLINE_S = 1.0
# A slow disk must not hold up a removal while a loss is being recorded.
LOSS_DEADLINE_S = 0.5
# Enough for a stack trace. Every queued copy holds its last lines in memory.
LAST_LINES = 100
LAST_LINES_BYTES = 32 * 1024


@dataclass(eq=False)
class _Copy:
    origin: LogOrigin
    engine: Engine
    has_run: bool
    """Whether the task is known to have had a process, and therefore a log."""
    urgency: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when an engine is waiting for the copy."""
    last_lines: Sequence[LogLine] = ()
    is_in_store: bool = False
    """Whether the store has been given the log, so that it records a failure itself."""
    task: asyncio.Task[None] = field(init=False)


class LogCapture:
    """The copies of one node. `core` returns None until the agent has recovered its tasks."""

    def __init__(
        self,
        env: Env,
        logs: RetainedLogs,
        engines: Mapping[str, Engine],
        pings: Mapping[str, Ping],
        core: Callable[[], AgentCore | None],
    ) -> None:
        self._env = env
        self.logs = logs
        self._engines = engines
        self._pings = pings
        self._core = core
        self._copies: dict[TaskId, _Copy] = {}
        self._done: set[TaskId] = set()
        self._slots = asyncio.Semaphore(COPIES_LIMIT)
        self._turns = WeakValueDictionary[tuple[str, str], asyncio.Lock]()
        logs.cancel_copies = self._cancel

    async def save(self, task_id: TaskId) -> None:
        """Copy the log of a task that is about to be removed, or record its loss.

        Raises:
            Retryable: The engine is unavailable, so it could not remove the task either.
        """
        if (copy := self._start(task_id)) is not None:
            await asyncio.wait((copy.task,))
            if task_id not in self._done:
                raise Retryable("the engine is unavailable")

    async def save_now(self, task_ids: Sequence[TaskId]) -> None:
        """Copy logs that an engine is about to delete. See `SaveLogs`."""
        copies = [copy for copy in map(self._start, task_ids) if copy is not None]
        for copy in copies:
            copy.urgency.set()
        if copies:
            with contextlib.suppress(TimeoutError):
                waiting = asyncio.wait([copy.task for copy in copies])
                await self._env.clock.within(URGENT_DEADLINE_S + LOSS_DEADLINE_S, waiting)

    async def record_truncation(self, task_id: TaskId) -> None:
        """Record that a running task's rotated log files were deleted under disk pressure."""
        if (copy := self._describe(task_id)) is not None:
            await self._record_loss(copy.origin, LossReason.ROTATED)

    def list_pending(self, owner_ids: Collection[str]) -> list[LogOrigin]:
        """Return the tasks that the leader may no longer list, but that are still in an engine."""
        core = self._core()
        origins = (
            _find_origin(machine)
            for machine in (() if core is None else core.tasks)
            # A request for logs can overtake the assignments that drop a finished task.
            if machine.is_dropped or machine.is_finished
        )
        return [origin for origin in origins if origin and origin.owner_id in owner_ids]

    def forget(self, task_id: TaskId) -> None:
        """Forget a task that its engine has removed."""
        self._done.discard(task_id)

    def stop(self) -> None:
        """Cancel all copies. Their tasks have not been removed, so the next agent repeats them."""
        for copy in self._copies.values():
            copy.task.cancel()

    def _start(self, task_id: TaskId) -> _Copy | None:
        """Return the copy of a task's log, or None if none is needed."""
        if task_id in self._copies or task_id in self._done:
            return self._copies.get(task_id)
        copy = self._describe(task_id)
        if copy is None or self.logs.is_removed(copy.origin.owner_id):
            return None
        self._copies[task_id] = copy
        copy.task = self._env.spawn(f"logs/copy/{task_id}", self._run(copy))
        copy.task.add_done_callback(lambda _: self._copies.pop(task_id))
        return copy

    def _describe(self, task_id: TaskId) -> _Copy | None:
        if (core := self._core()) is None:
            return None
        if (machine := core.task(task_id)) is not None:
            # A prepared task may be removed in order to be prepared again.
            origin = _find_origin(machine) if machine.is_finished or machine.may_run else None
            name, status = machine.assignment.spec.task.engine, machine.status
            has_run = status.exit_code is not None or bool(status.container_id)
        elif orphan := next((task for task in core.orphans if task.task_id == task_id), None):
            origin, name = origin_of_orphan(orphan), orphan.engine
            has_run = orphan.started is not None
        else:
            return None
        engine = self._engines.get(name)
        return None if origin is None or engine is None else _Copy(origin, engine, has_run)

    async def _cancel(self, owner_ids: Collection[str]) -> None:
        copies = [copy for copy in self._copies.values() if copy.origin.owner_id in owner_ids]
        for copy in copies:
            self._done.add(copy.origin.task_id)
            copy.task.cancel()
        if copies:
            await asyncio.wait([copy.task for copy in copies])

    async def _run(self, copy: _Copy) -> None:
        task_id = copy.origin.task_id
        error = await self._attempt(copy)
        # The store does not raise if the engine fails during a copy.
        may_have_failed = copy.is_in_store or isinstance(error, Retryable | OSError)
        if may_have_failed and await self._is_engine_down(copy):
            return
        if error is not None and _is_loss(copy, error):
            log.warning("task=%s log=lost why=%s", task_id, type(error).__name__)
            if not copy.is_in_store:
                await self._record_loss(copy.origin, LossReason.NOT_COPIED, copy.last_lines)
        self._done.add(task_id)

    async def _attempt(self, copy: _Copy) -> Exception | None:
        """Copy a log and return the error. The deadline is shortened if the copy becomes urgent."""
        env, name = self._env, f"logs/copy/{copy.origin.task_id}"
        working = env.spawn(f"{name}/work", _catch(copy, partial(self._copy, copy)))
        urgency = env.spawn(f"{name}/urgency", copy.urgency.wait())
        try:
            either = asyncio.wait((working, urgency), return_when=asyncio.FIRST_COMPLETED)
            await env.clock.within(QUEUE_DEADLINE_S, either)
            return await env.clock.within(URGENT_DEADLINE_S, asyncio.shield(working))
        except TimeoutError as error:
            return error
        finally:
            urgency.cancel()
            working.cancel()
            await asyncio.wait((working,))

    async def _copy(self, copy: _Copy) -> None:
        origin = copy.origin
        copy.last_lines = await _read_last_lines(copy.engine, origin.task_id)
        if not copy.last_lines:
            return
        self.logs.watch((origin.owner_id,))
        if not copy.urgency.is_set():
            await self.logs.wait_for_leader(origin.owner_id)
        # Locks are first come, first served, so accounts take turns, as do an account's owners.
        owner = self._turns.setdefault(("owner", origin.owner_id), asyncio.Lock())
        account = self._turns.setdefault(("account", origin.user), asyncio.Lock())
        async with owner, account, self._slots:
            if not self.logs.is_removed(origin.owner_id):
                await self._env.clock.within(COPY_DEADLINE_S, self._retain(copy))

    async def _retain(self, copy: _Copy) -> None:
        reader = await copy.engine.logs(copy.origin.task_id, LogQuery(counts_earlier_rotation=True))
        copy.is_in_store = True
        await self.logs.store.retain(copy.origin, reader, copy.last_lines)

    async def _record_loss(
        self, origin: LogOrigin, reason: LossReason, last_lines: Sequence[LogLine] = ()
    ) -> None:
        self.logs.watch((origin.owner_id,))
        if not self.logs.is_removed(origin.owner_id):
            with contextlib.suppress(OSError):  # Includes TimeoutError.
                store = self.logs.store
                if last_lines:
                    recording = store.retain(origin, None, last_lines)
                else:
                    recording = store.record_loss(origin, reason)
                await self._env.clock.within(LOSS_DEADLINE_S, recording)

    async def _is_engine_down(self, copy: _Copy) -> bool:
        ping = self._pings.get(copy.engine.name)
        try:
            if ping is not None and not copy.urgency.is_set():
                await ping()
        except Retryable:
            return True
        return False


async def _catch(copy: _Copy, work: Callable[[], Awaitable[None]]) -> Exception | None:
    try:
        await work()
    except (Rejected, Retryable, OSError) as error:
        return error
    except Exception as error:
        # A bug must not keep a task from being removed. Its message may quote the log.
        frames = "".join(traceback.format_tb(error.__traceback__))
        name = type(error).__name__
        log.error("task=%s copy crashed why=%s\n%s", copy.origin.task_id, name, frames)
        return error
    return None


async def _read_last_lines(engine: Engine, task_id: TaskId) -> list[LogLine]:
    lines, size_bytes = deque[LogLine](), 0
    with contextlib.closing(await engine.logs(task_id, LogQuery(tail=LAST_LINES))) as reader:
        while page := (await reader.read()).lines:
            lines += page
            size_bytes += sum(len(line.text) for line in page)
            while size_bytes > LAST_LINES_BYTES and len(lines) > 1:
                size_bytes -= len(lines.popleft().text)
    return list(lines)


def _is_loss(copy: _Copy, error: Exception) -> bool:
    # A log that was reclaimed has been copied before. An unknown task may never have had one.
    if isinstance(error, LogsNotStored | LogsReclaimed):
        return False
    return copy.has_run or not isinstance(error, Rejected)


def _find_origin(machine: TaskMachine) -> LogOrigin | None:
    origin, status = origin_of(machine.assignment), machine.status
    if origin is None or origin.finished_at_ns or not machine.is_finished:
        return origin
    has_failed = status.state is TaskState.FAILED
    return replace(origin, has_failed=has_failed, finished_at_ns=status.since_ns)
