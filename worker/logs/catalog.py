"""The summaries and losses of a node's retained logs, kept in step with their files."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import math
from collections.abc import Collection, Iterable, Sequence
from functools import partial

import msgspec

from skep.domain.base import TaskId
from skep.worker.logs import logfile
from skep.worker.logs.core import blocks
from skep.worker.logs.core.entries import Entry
from skep.worker.logs.core.eviction import Plan
from skep.worker.logs.core.losses import Losses, describe_deletion
from skep.worker.logs.files import LogFiles
from skep.worker.logs.protocol import LogLoss, LossReason

log = logging.getLogger(__name__)

LOSSES_FILE = "losses"
# Trimming needs space for a copy. On a disk without room, the copy is at most this large.
PRESSURE_TRIM_BYTES = 256 * 1024


class Catalog:
    """The logs and losses of a node. Calls of `apply` and `remove_owners` must not overlap."""

    def __init__(self, files: LogFiles) -> None:
        self.entries: dict[TaskId, Entry] = {}
        self.losses = Losses()
        self.size_bytes = 0
        self.oldest_at_ns: float = math.inf
        """No log was retained before this time."""
        self._files = files
        self._by_owner: dict[str, dict[TaskId, Entry]] = {}
        self._is_loaded = False
        self._is_saved = True
        self._lock = asyncio.Lock()

    async def load(self) -> None:
        """Read the summaries, once. Raises OSError if the directory cannot be read."""
        if self._is_loaded:
            return
        async with self._lock:
            if not self._is_loaded:
                entries, losses = await self._files.run(partial(_read_all, self._files))
                for entry in entries:
                    self.put(entry)
                self.losses.add(losses)
                self._is_loaded = True

    def select(self, owner_ids: Iterable[str]) -> list[Entry]:
        """Return the logs of these owners."""
        owners = sorted(set(owner_ids))
        return [entry for owner in owners for entry in self._by_owner.get(owner, {}).values()]

    def list_owners(self) -> list[str]:
        """Return the owners of all logs and losses."""
        return sorted({*self._by_owner, *(loss.owner_id for loss in self.losses)})

    def put(self, entry: Entry) -> None:
        """Add or replace the summary of a file."""
        task_id = entry.origin.task_id
        self._forget(task_id)
        self.entries[task_id] = entry
        self._by_owner.setdefault(entry.origin.owner_id, {})[task_id] = entry
        self.size_bytes += entry.size_bytes
        self.oldest_at_ns = min(self.oldest_at_ns, entry.retained_at_ns)

    def mark_corrupt(self, task_id: TaskId) -> None:
        """Note that a log has corrupt lines. After a restart, the next reader finds them again."""
        if entry := self.entries.get(task_id):
            times = entry.first_line_at_ns, entry.last_line_at_ns
            self.put(entry.with_gap(LossReason.CORRUPT, *times))

    async def record(self, losses: Sequence[LogLoss]) -> None:
        """Add losses, and try to save them."""
        if losses:
            self.losses.add(losses)
            self._is_saved = False
        await self.save()

    async def save(self) -> None:
        """Write the losses if they have changed. If that fails, the next call tries again."""
        async with self._lock:
            if self._is_saved:
                return
            self._is_saved = True
            data = blocks.encode_record(msgspec.msgpack.encode(list(self.losses)))
            try:
                draft = await self._files.run(partial(self._files.create, LOSSES_FILE))
                try:
                    await self._files.run(partial(draft.append, data))
                    await draft.commit()
                finally:
                    await self._files.run(draft.discard)
            except OSError as error:
                self._is_saved = False
                log.warning("cannot save the record of lost logs: %s", error)

    async def apply(self, plan: Plan, reason: LossReason) -> int:
        """Delete and trim logs, and return the number of bytes that this freed."""
        affected = [(self.entries[task_id], size) for task_id, size in plan.items()]
        freed_bytes = await self._evict([entry for entry, size in affected if not size], reason)
        for entry, size_bytes in affected:
            if size_bytes:
                try:
                    freed_bytes += await self._trim(entry, size_bytes, reason)
                except OSError as error:
                    log.warning("task=%s cannot trim the log: %s", entry.origin.task_id, error)
                    freed_bytes += await self._evict([entry], reason)
        times = (entry.retained_at_ns for entry in self.entries.values())
        self.oldest_at_ns = min(times, default=math.inf)
        return freed_bytes

    async def remove_owners(self, owner_ids: Collection[str]) -> None:
        """Delete the logs and losses of these owners."""
        await self._delete(self.select(owner_ids))
        if self.losses.remove_owners(owner_ids):
            self._is_saved = False
        await self.save()

    async def _evict(self, entries: Sequence[Entry], reason: LossReason) -> int:
        # Record first, so that a crash cannot hide a loss. On a full disk, only the second attempt
        # to save succeeds.
        await self.record(
            [describe_deletion(entry, reason) for entry in entries if entry.text_bytes]
        )
        await self._delete(entries)
        await self.save()
        if entries:
            log.info("deleted retained logs: count=%d why=%s", len(entries), reason.value)
        return sum(entry.size_bytes for entry in entries)

    async def _delete(self, entries: Sequence[Entry]) -> None:
        if entries:
            for entry in entries:
                self._forget(entry.origin.task_id)
            names = [logfile.name_file(entry.origin.task_id) for entry in entries]
            await self._files.run(partial(_remove_all, self._files, names))

    async def _trim(self, entry: Entry, size_bytes: int, reason: LossReason) -> int:
        files, name = self._files, logfile.name_file(entry.origin.task_id)
        if size_bytes > (room_bytes := await files.room_bytes()):
            size_bytes = min(size_bytes, max(room_bytes, PRESSURE_TRIM_BYTES))
        async with contextlib.AsyncExitStack() as stack:
            file = await files.run(partial(files.open, name))
            stack.push_async_callback(files.run, file.close)
            draft = await files.run(partial(files.create, name))
            stack.push_async_callback(files.run, draft.discard)
            steps = logfile.trim(file, draft, entry, size_bytes, reason)
            while (trimmed := await files.run(lambda: next(steps))) is None:
                pass
            await draft.commit()
            self.put(trimmed)
        return entry.size_bytes - trimmed.size_bytes

    def _forget(self, task_id: TaskId) -> None:
        if entry := self.entries.pop(task_id, None):
            self.size_bytes -= entry.size_bytes
            owned = self._by_owner[entry.origin.owner_id]
            del owned[task_id]
            if not owned:
                del self._by_owner[entry.origin.owner_id]


def _read_all(files: LogFiles) -> tuple[list[Entry], list[LogLoss]]:
    entries: list[Entry] = []
    losses: list[LogLoss] = []
    for name in files.recover():
        try:
            if name == LOSSES_FILE:
                with contextlib.closing(files.open(name)) as file:
                    payload = blocks.read_record(file, is_last=False) or b""
                losses = msgspec.msgpack.decode(payload, type=list[LogLoss])
            elif name.endswith(logfile.SUFFIX):
                if (entry := logfile.read_entry(files, name)) is None:
                    raise OSError(errno.EBADMSG, "its summary is corrupt")
                entries.append(entry)
        except (OSError, msgspec.DecodeError) as error:
            if isinstance(error, OSError) and error.errno in (
                errno.EMFILE,
                errno.ENFILE,
                errno.ENOMEM,
            ):
                raise
            # Without an owner, it could be neither served nor deleted with its stack.
            log.warning("deleting the unreadable file %s of the retained logs: %s", name, error)
            _remove_all(files, [name])
    return entries, losses


def _remove_all(files: LogFiles, names: Iterable[str]) -> None:
    for name in names:
        try:
            files.remove(name)
        except OSError as error:
            log.warning("cannot delete the file %s of the retained logs: %s", name, error)
