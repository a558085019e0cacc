"""Keeps the retained logs of a node, with the summary of each in memory.

The files are the truth: each appears atomically and describes itself, so a crash at any point
leaves nothing to repair. Changes run in tasks of their own, which a canceled caller does not stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import weakref
from collections.abc import Callable, Collection, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVar

from skep.domain.base import TaskId
from skep.domain.log_patterns import LineMatcher
from skep.domain.logs import LogFilter, LogOrigin, LogRetention
from skep.domain.messages.logs import LogLine
from skep.errors import Fatal, Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.protocol import LogChunk, LogReader
from skep.worker.logs.catalog import Catalog
from skep.worker.logs.core import eviction
from skep.worker.logs.core.blocks import BLOCK_BYTES
from skep.worker.logs.core.entries import Entry, Gap
from skep.worker.logs.core.losses import Losses, describe_gaps, describe_loss
from skep.worker.logs.files import LogFiles
from skep.worker.logs.logfile import LogWriter
from skep.worker.logs.protocol import LogLoss, LossReason, RetainedLog
from skep.worker.logs.reader import RetainedLogReader, Search

T = TypeVar("T")
log = logging.getLogger(__name__)

# Bounds the inodes, and the memory for summaries at about 5 MB.
MAX_FILES = 10_000
# Eviction frees this much more than it must, so that it does not run for every new log.
SLACK_PERCENT = 3
# On a disk with little room, eviction keeps up to this much available for the next log. Otherwise,
# the services that filled the room would keep all others out.
HEADROOM_BYTES = 16 << 20


class FileLogStore:
    """Implements `LogStore`."""

    def __init__(self, env: Env, files: LogFiles, retention: LogRetention | None = None) -> None:
        self._env = env
        self._files = files
        self._retention = retention
        self._catalog = Catalog(files)
        self._evicting = asyncio.Lock()
        self._copies: dict[TaskId, tuple[LogOrigin, asyncio.Event]] = {}
        self._abandoned: set[TaskId] = set()
        self._matchers = weakref.WeakValueDictionary[str, LineMatcher]()

    async def retain(
        self, origin: LogOrigin, reader: LogReader | None, last_lines: Sequence[LogLine] = ()
    ) -> None:
        with contextlib.nullcontext() if reader is None else contextlib.closing(reader):
            await self._catalog.load()
            limits = self._retention or LogRetention()
            if not limits.max_age_ns or not limits.max_size_bytes:
                reason = LossReason.SIZE_LIMIT if limits.max_age_ns else LossReason.EXPIRED
                await self.record_loss(origin, reason)
                return
            if not await self._claim(origin):
                return
            now_ns = self._env.wall()
            at_ns = origin.finished_at_ns or now_ns
            entry = Entry(
                origin=origin, retained_at_ns=now_ns, first_line_at_ns=at_ns, last_line_at_ns=at_ns
            )
            writer = LogWriter(self._files, entry, limits.max_size_bytes, last_lines)
            is_complete, failure = False, None
            try:
                is_complete = reader is not None and await self._copy(reader, writer)
            except OSError as error:
                failure = error
            finally:
                finishing = self._spawn(self._finish(writer, is_complete, failure))
            await asyncio.shield(finishing)

    async def record_loss(self, origin: LogOrigin, reason: LossReason) -> None:
        await self._catalog.load()
        is_known = origin.task_id in self._catalog.entries or origin.task_id in self._copies
        if not is_known or reason is LossReason.ROTATED:
            await asyncio.shield(self._spawn(self._record_loss(origin, reason)))

    async def list_logs(self, owner_ids: Collection[str]) -> Sequence[RetainedLog]:
        await self._catalog.load()
        logs = [
            RetainedLog(
                origin=entry.origin,
                first_line_at_ns=entry.first_line_at_ns,
                last_line_at_ns=entry.last_line_at_ns,
                retained_at_ns=entry.retained_at_ns,
                size_bytes=entry.size_bytes,
            )
            for entry in self._catalog.select(owner_ids)
        ]
        return sorted(logs, key=lambda item: (item.first_line_at_ns, item.origin.task_id))

    async def list_losses(self, owner_ids: Collection[str]) -> Sequence[LogLoss]:
        await self._catalog.load()
        owners = set(owner_ids)
        deleted = [loss for loss in self._catalog.losses if loss.owner_id in owners]
        return [*deleted, *Losses(describe_gaps(self._catalog.select(owners)))]

    async def list_owners(self) -> Collection[str]:
        await self._catalog.load()
        return self._catalog.list_owners()

    async def has_log(self, task_id: TaskId) -> bool:
        await self._catalog.load()
        return task_id in self._catalog.entries

    async def run_search(self, work: Callable[[], T]) -> T:
        return await self._files.search(work)

    async def compile(self, pattern: str) -> LineMatcher:
        if (matcher := self._matchers.get(pattern)) is None:
            matcher = await self._files.search(partial(LineMatcher, pattern))
            self._matchers[pattern] = matcher
        return matcher

    async def open(
        self, task_id: TaskId, lines: LogFilter, *, tail: int | None = None, position: str = ""
    ) -> LogReader:
        await self._catalog.load()
        matcher = await self.compile(lines.pattern)
        if (entry := self._catalog.entries.get(task_id)) is None:
            raise Rejected(f"the log of task {task_id} is not retained on this node")
        search = Search(self._files, entry, lines, matcher, self._env.uptime)
        return RetainedLogReader(
            search, tail, position, partial(self._catalog.mark_corrupt, task_id)
        )

    async def enforce(self, retention: LogRetention) -> None:
        self._retention = retention
        await self._catalog.load()
        await asyncio.shield(self._spawn(self._enforce()))

    async def remove_owners(self, owner_ids: Collection[str]) -> None:
        await self._catalog.load()
        owners = set(owner_ids)
        for task_id, (origin, _) in self._copies.items():
            if origin.owner_id in owners:
                self._abandoned.add(task_id)
        await asyncio.shield(self._spawn(self._remove_owners(owners)))

    async def reclaim(self, size_bytes: int) -> int:
        await self._catalog.load()
        return await asyncio.shield(self._spawn(self._reclaim(size_bytes)))

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        return self._env.spawn("retained-logs", work)

    async def _claim(self, origin: LogOrigin) -> bool:
        """Become the only writer of a task's file. Return False if it is already complete."""
        while copy := self._copies.get(origin.task_id):
            await copy[1].wait()
        known = self._catalog.entries.get(origin.task_id)
        if known is not None and not known.is_interrupted:
            return False
        self._copies[origin.task_id] = origin, asyncio.Event()
        return True

    def _list_evictable(self) -> list[Entry]:
        """Return the logs, except for interrupted copies that are being replaced."""
        return [entry for key, entry in self._catalog.entries.items() if key not in self._copies]

    async def _copy(self, reader: LogReader, writer: LogWriter) -> bool:
        """Return whether all lines could be read. Raises OSError if they cannot be written."""
        if writer.entry.origin.task_id in self._catalog.entries:
            # An eviction that started before the claim may still change the interrupted copy.
            async with self._evicting:
                pass
        while True:
            chunks, is_readable = await _read_batch(reader, writer.entry.origin)
            room_bytes = await self._files.room_bytes()
            if room_bytes <= 0:
                raise OSError(errno.ENOSPC, "the disk is under pressure")
            await self._files.run(partial(writer.add, chunks, room_bytes))
            if not is_readable or chunks[-1].is_end:
                return is_readable

    async def _finish(self, writer: LogWriter, is_complete: bool, failure: OSError | None) -> None:
        origin = writer.entry.origin
        try:
            try:
                is_stored = failure is None and await self._commit(writer, is_complete)
            except OSError as error:
                is_stored, failure = False, error
            await self._files.run(writer.discard)
            if origin.task_id in self._abandoned:
                await self._remove_owners({origin.owner_id})
            elif not is_stored and origin.task_id not in self._catalog.entries:
                is_full = failure is not None and failure.errno in (errno.ENOSPC, errno.EDQUOT)
                reason = LossReason.DISK_PRESSURE if is_full else LossReason.NOT_COPIED
                log.warning("task=%s log not retained: %s", origin.task_id, failure or reason.value)
                await self._record_loss(origin, reason)
        finally:
            self._abandoned.discard(origin.task_id)
            self._copies.pop(origin.task_id)[1].set()
        if is_stored:
            await self._enforce(make_room=True)

    async def _commit(self, writer: LogWriter, is_complete: bool) -> bool:
        """Make a copy durable, and return True. An incomplete copy does not replace another."""
        if not is_complete and writer.entry.origin.task_id in self._catalog.entries:
            return False
        if not is_complete and not await self._files.run(writer.skip_to_end):
            return False
        await self._files.run(partial(writer.flush, await self._files.room_bytes()))
        entry = writer.entry
        others = self._catalog.select([entry.origin.owner_id])
        entry = await self._files.run(lambda: writer.finish(eviction.classify(entry, others)))
        assert writer.draft is not None
        await writer.draft.commit()
        self._catalog.put(entry)
        return True

    async def _record_loss(self, origin: LogOrigin, reason: LossReason) -> None:
        # When the task wrote its first line is unknown.
        at_ns = origin.finished_at_ns or self._env.wall()
        gap = Gap(reason=reason, first_line_at_ns=0, last_line_at_ns=at_ns)
        # Rotation only removes part of a log.
        await self._catalog.record(
            [describe_loss(origin, gap, is_partial=reason is LossReason.ROTATED)]
        )

    async def _remove_owners(self, owner_ids: Collection[str]) -> None:
        async with self._evicting:
            await self._catalog.remove_owners(owner_ids)

    async def _reclaim(self, size_bytes: int) -> int:
        async with self._evicting:
            limit = self._catalog.size_bytes - size_bytes
            return await self._evict(eviction.fit_size, limit, LossReason.DISK_PRESSURE)

    async def _enforce(self, *, make_room: bool = False) -> None:
        catalog = self._catalog
        async with self._evicting:
            if (limits := self._retention) is not None:
                now_ns = self._env.wall()
                if not limits.max_age_ns or catalog.oldest_at_ns <= now_ns - limits.max_age_ns:
                    plan = eviction.find_expired(self._list_evictable(), now_ns, limits.max_age_ns)
                    await catalog.apply(plan, LossReason.EXPIRED)
                if catalog.size_bytes > limits.max_size_bytes:
                    limit = _add_slack(limits.max_size_bytes)
                    await self._evict(eviction.fit_size, limit, LossReason.SIZE_LIMIT)
            if len(catalog.entries) > MAX_FILES:
                await self._evict(eviction.fit_count, _add_slack(MAX_FILES), LossReason.SIZE_LIMIT)
            if make_room:
                with contextlib.suppress(OSError):
                    await self._make_room()
            await catalog.save()

    async def _make_room(self) -> None:
        room_bytes = max(await self._files.room_bytes(), 0)
        capacity_bytes = self._catalog.size_bytes + room_bytes
        headroom_bytes = min(HEADROOM_BYTES, capacity_bytes // 4)
        if room_bytes < headroom_bytes:
            limit = _add_slack(capacity_bytes - headroom_bytes)
            await self._evict(eviction.fit_size, limit, LossReason.DISK_PRESSURE)

    async def _evict(
        self, fit: Callable[[Sequence[Entry], int], eviction.Plan], limit: int, reason: LossReason
    ) -> int:
        plan = await self._files.run(partial(fit, self._list_evictable(), limit))
        return await self._catalog.apply(plan, reason)


def _add_slack(limit: int) -> int:
    return limit - limit * SLACK_PERCENT // 100


async def _read_batch(reader: LogReader, origin: LogOrigin) -> tuple[list[LogChunk], bool]:
    """Return about a block of lines, and whether the reader still works."""
    chunks: list[LogChunk] = []
    size_bytes = 0
    try:
        while size_bytes < BLOCK_BYTES:
            chunks.append(chunk := await reader.read())
            if chunk.is_end:
                break
            if not chunk.lines:
                await reader.more()
            size_bytes += 1024 + sum([len(line.text) + 32 for line in chunk.lines])
    except (Rejected, Retryable, Fatal, OSError) as error:
        log.warning("task=%s cannot read the log to retain it: %s", origin.task_id, error)
        return chunks, False
    return chunks, True
