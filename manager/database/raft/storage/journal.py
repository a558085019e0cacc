"""The journal, which persists the term, the vote, and log entries in batches.

Records accumulate in memory. A single task writes them, with one fsync for all records that arrived
while the disk was busy. `sequence` counts the records created, and `durable` counts the records on
disk. Frames that acknowledge state to another node are sent through `when_durable`. Disk errors are
fatal and never retried, because the disk's contents are unknown after a failed fsync.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import msgspec

from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core import records
from skep.manager.database.raft.core.encryption import Cipher, WrongKey
from skep.manager.database.raft.core.log import Base, Log, LogEntry
from skep.manager.database.raft.core.model import REJOIN, disk_errors_are_fatal
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.runtime.env import File

DIRECTORY = "raft/log"
# Marks that a journal was created. A node that mistook a lost journal for a new one could vote
# twice.
LABEL = "raft/journal"

# After this much idle time, the journal marks the last batch as durable, so that corruption in it
# is not mistaken for a torn write.
SEAL_AFTER_S = 0.5
# Maximum number of frames waiting for the disk, which has been stalled for minutes by then. Further
# frames are dropped, and the leader repeats its requests.
DEFERRED_SENDS_LIMIT = 10_000
# After this many consecutive single-record batches below this size, the manager is assumed to be
# otherwise idle. Such batches also occur under load, but not consecutively.
LONE_BATCHES, LONE_BYTES = 8, 16 * 1024

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Segment:
    """A journal file, with its number and the index that its log continues from."""

    number: int
    base_index: int = 1

    @property
    def path(self) -> str:
        """The file's path."""
        return f"{DIRECTORY}/{self.number:016d}"


class Journal:
    """One node's journal. Call `open`, then start `run` as a task."""

    def __init__(
        self, context: Context, keys: KeyStore, on_durable: Callable[[], None] = lambda: None
    ) -> None:
        self.log = Log()
        self.term = 0
        self.voted_for: int | None = None
        self.sequence = 0
        self.durable = 0
        self.durable_index = 1
        self._env = context.env
        self._stats = context.stats
        self._initial_members = context.initial_members
        self._segment_bytes = context.settings.segment_bytes
        self._keys = keys
        self._opened = records.Opened(records.FORMAT, context.cluster, context.me)
        self._key = ""
        self._cipher: Cipher | None = None
        self._on_durable = on_durable
        self._deferred_sends: deque[tuple[int, Callable[[], None]]] = deque()
        self._segments: deque[Segment] = deque()
        self._file: File | None = None
        self._pending: list[bytes] = []
        self._lone_batches = 0
        self._is_padded = False
        self._covered_index = 0
        self._writing_index = 1
        self._is_sealed = True
        self._work = asyncio.Event()
        self._is_finishing = False
        self._is_finished = asyncio.Event()

    @property
    def identity(self) -> str:
        """The journal's unique ID. A manager that loses its disk gets a new one."""
        return self._opened.journal

    # --------------------------------------------------------------------------------- opening

    async def open(self) -> None:
        """Load the journal from disk, discarding any torn write.

        Errors from opening the key store are propagated.

        Raises:
            JournalCorrupt: The journal is corrupt or belongs to another node.
            DiskFailed: The disk cannot be read or written.
        """
        with disk_errors_are_fatal(self._env.disk.directory, "opening the journal"):
            await self._keys.open()
            await self._read()
        self.durable_index = self._writing_index = self.log.last_index

    async def _read(self) -> None:
        """Read all segments, and rewrite the last one.

        The last segment's data may exist only in the page cache: after a failed fsync, the kernel
        returns pages that it will never write. Earlier segments are durable, because a segment is
        started only after the previous one is.
        """
        disk, opened = self._env.disk, self._opened
        label, new_label = disk.read(LABEL), records.label(opened)
        stale, numbers = _split_at_gap(disk.list(DIRECTORY))
        files = [(Segment(number).path, Segment(number)) for number in numbers]
        if not files and label == new_label:
            raise records.JournalCorrupt(
                f"the journal directory {disk.directory}/{DIRECTORY} is gone: entries that other "
                f"managers rely on may be missing. {REJOIN}"
            )
        replay = records.Replay(opened, self._cipher_of)
        outdated: list[Segment] = []
        for path, segment in files:
            self._read_file(replay, path, is_last=path == files[-1][0])
            segment.base_index = replay.base_index
            self._segments.append(segment)
            if replay.opened is not None and replay.opened.key != self._keys.latest_key_id:
                outdated.append(segment)
            await self._env.clock.sleep(0)
        self.log, self.term, self.voted_for = replay.log, replay.term, replay.voted_for
        self.log.set_initial_members(self._initial_members)
        for segment in outdated:
            if segment is not self._segments[-1]:
                await self._reencrypt(segment)
        identity = ""
        if replay.opened is not None:
            identity = replay.opened.journal
            await self._start_segment(self._segments[-1], replay.opened, replay.bodies)
        self._opened = msgspec.structs.replace(opened, journal=identity or self._env.ids.new_id())
        if not identity:
            await self._start_next_segment(
                self._hard_state(), self.log.base_at(self.log.last_index)
            )
        if label != new_label:
            await disk.replace(LABEL, new_label)
        for number in stale:
            await disk.discard(Segment(number).path)

    def _read_file(self, replay: records.Replay, path: str, *, is_last: bool) -> None:
        data = self._env.disk.read(path) or b""
        try:
            size = replay.read(data, is_last=is_last)
        except (records.JournalCorrupt, WrongKey) as error:
            full_path = f"{self._env.disk.directory}/{path}"
            raise records.JournalCorrupt(f"cannot use journal {full_path}: {error}") from error
        if discarded := len(data[size:].rstrip(b"\0")):
            logger.warning("journal node=%s cut=%d why=unfinished write", self._env.node, discarded)

    # ------------------------------------------------------------------------------ encryption

    def _cipher_of(self, opened: records.Opened) -> Cipher:
        return self._keys.cipher(opened.key, opened.salt)

    def _encrypt_segment(
        self, opened: records.Opened, bodies: Iterable[bytes]
    ) -> tuple[bytes, Cipher]:
        """Return a new encrypted segment with the given records, and its cipher."""
        key, salt, cipher = self._keys.new_cipher()
        opened = msgspec.structs.replace(opened, format=records.FORMAT, key=key, salt=salt)
        return records.encode_segment(opened, bodies, cipher), cipher

    async def _reencrypt(self, segment: Segment) -> None:
        """Re-encrypt a segment with the latest data key."""
        replay = records.Replay(self._opened, self._cipher_of)
        self._read_file(replay, segment.path, is_last=False)
        assert replay.opened is not None, "the segment was already read successfully"
        data, _ = self._encrypt_segment(replay.opened, replay.bodies)
        await self._env.disk.replace(segment.path, data)

    # ------------------------------------------------------------------------------- recording

    def add(self, entry: LogEntry) -> None:
        """Record the next entry."""
        self.log.add(entry)
        self._record(records.Appended(entry.index, entry.term, entry.command))

    def truncate(self, index: int) -> None:
        """Record the removal of the entry at `index` and all later entries."""
        if index > self.log.last_index:
            return
        self._record(records.reset(self.log.base_at(index - 1)))
        self.log.truncate(index)
        self.durable_index = min(self.durable_index, index - 1)
        self._writing_index = min(self._writing_index, index - 1)

    def set_hard_state(self, term: int, voted_for: int | None) -> None:
        """Record the term and the vote."""
        if (term, voted_for) != (self.term, self.voted_for):
            self.term, self.voted_for = term, voted_for
            self._record(self._hard_state())

    def reset(self, base: Base) -> None:
        """Record that a durable snapshot replaces all entries."""
        self.log.reset(base)
        self._record(records.reset(self.log.base_at(base.index)))
        self.durable_index = self._writing_index = self._covered_index = base.index

    def compact(self, index: int) -> None:
        """Remove all entries up to `index`, which a durable snapshot must cover."""
        if index > self.log.first_index:
            self.log.drop_before(index)
            self._covered_index = index
            self._work.set()

    def when_durable(self, send: Callable[[], None]) -> None:
        """Call `send` once everything recorded so far is durable."""
        if self.durable >= self.sequence:
            send()
        elif len(self._deferred_sends) < DEFERRED_SENDS_LIMIT:
            self._deferred_sends.append((self.sequence, send))

    def _hard_state(self) -> records.HardState:
        return records.HardState(self.term, self.voted_for)

    def _record(self, record: records.AnyRecord) -> None:
        self._pending.append(records.encode_body(record))
        self.sequence += 1

    # --------------------------------------------------------------------------------- writing

    def expect_more(self) -> None:
        """Signal that the event loop is busy, so that upcoming writes skip low-latency mode."""
        self._lone_batches = 0

    def kick(self) -> None:
        """Wake the writer task if there are pending records."""
        if self.sequence > self.durable:
            self._work.set()

    async def run(self) -> None:
        """Write batches until canceled. Raises DiskFailed if a write fails."""
        while True:
            is_quiet = await self._wait()
            self._work.clear()
            with disk_errors_are_fatal(self._env.disk.directory, "writing the journal"):
                while self.sequence > self.durable:
                    await self._write_batch()
                await self._remove_covered()
                if (is_quiet or self._is_finishing) and not self._is_sealed:
                    await self._seal()
            if self._is_finishing and self.sequence == self.durable:
                self._is_finished.set()

    async def flush(self) -> None:
        """Write pending records without the `run` task. Raises DiskFailed if a write fails."""
        with disk_errors_are_fatal(self._env.disk.directory, "writing the journal"):
            while self.sequence > self.durable:
                await self._write_batch()
            await self._seal()

    async def finish(self) -> None:
        """Wait until nothing is left to write."""
        self._is_finishing = True
        self._work.set()
        await self._is_finished.wait()

    def close(self) -> None:
        """Close the file. Unsynced data may be lost."""
        if self._file is not None:
            self._file.close()
            self._file = None

    async def _wait(self) -> bool:
        """Wait for work. Return True if the journal has been idle long enough to be sealed."""
        try:
            wait = self._work.wait()
            await (wait if self._is_sealed else self._env.clock.within(SEAL_AFTER_S, wait))
        except TimeoutError:
            return True
        return False

    async def _write_batch(self) -> None:
        assert self._file is not None
        started = self._env.now()
        bodies, self._pending = self._pending, []
        sequence, self._writing_index = self.sequence, self.log.last_index
        hard_state, base = self._hard_state(), self.log.base_at(self.log.last_index)
        is_lone = len(bodies) == 1 and len(bodies[0]) < LONE_BYTES
        self._lone_batches = self._lone_batches + 1 if is_lone else 0
        parts = records.encode_batch(bodies, self._file.size(), self._cipher)
        is_alone = self._lone_batches > LONE_BATCHES
        self._is_padded |= is_alone
        await self._file.write(parts, low_latency=is_alone)
        self._is_sealed = False
        await self._env.turn()
        self._stats.on_fsync_s(self._env.now() - started)
        self._mark_durable(sequence, self._writing_index)
        if self._file.size() >= self._segment_bytes or self._key != self._keys.latest_key_id:
            await self._start_next_segment(hard_state, base)

    def _mark_durable(self, sequence: int, index: int) -> None:
        """Advance the durable position, and send the frames that were waiting for it."""
        self.durable = sequence
        self.durable_index = max(self.durable_index, index)
        while self._deferred_sends and self._deferred_sends[0][0] <= sequence:
            self._deferred_sends.popleft()[1]()
        self._on_durable()

    async def _start_next_segment(self, hard_state: records.HardState, base: Base) -> None:
        """Start a new segment that continues from `base`."""
        await self._remove_padding()
        number = self._segments[-1].number + 1 if self._segments else 1
        self._segments.append(Segment(number, base.index))
        bodies = records.encode_body(hard_state), records.encode_body(records.reset(base))
        await self._start_segment(self._segments[-1], self._opened, bodies)

    async def _remove_padding(self) -> None:
        """Remove trailing zeros, which count as corruption in any segment but the latest."""
        if self._is_padded:
            assert self._file is not None
            self._file.truncate(self._file.size())
            await self._file.sync()
            self._is_padded = False

    async def _start_segment(
        self, segment: Segment, opened: records.Opened, bodies: Iterable[bytes]
    ) -> None:
        """Write a segment atomically, and open it for appending."""
        self.close()
        self._key = self._keys.latest_key_id
        data, self._cipher = self._encrypt_segment(opened, bodies)
        await self._env.disk.replace(segment.path, data)
        self._file = self._env.disk.open(segment.path)
        self._is_sealed = True

    async def _seal(self) -> None:
        """Record that the last batch is durable."""
        assert self._file is not None
        if self._key != self._keys.latest_key_id and self.sequence == self.durable:
            # Starting a new segment with the new data key has the same effect.
            await self._start_next_segment(
                self._hard_state(), self.log.base_at(self.log.last_index)
            )
            return
        await self._file.write(records.synced(self._file.size(), self._cipher))
        self._is_sealed = True

    async def _remove_covered(self) -> None:
        """Delete the segments that a snapshot has made obsolete.

        These are the segments before the last segment that starts at an entry covered by the
        snapshot.
        """
        base_indexes = [segment.base_index for segment in self._segments]
        covered = [
            position for position, index in enumerate(base_indexes) if index <= self._covered_index
        ]
        for _ in range(covered[-1] if covered else 0):
            await self._env.disk.discard(self._segments[0].path)
            self._segments.popleft()


def _split_at_gap(names: Sequence[str]) -> tuple[list[int], list[int]]:
    """Return the segment numbers before the last gap, and those after it.

    Segments before the gap were deleted and reappeared after a power failure. If a segment were
    missing for another reason, the log would start after the end of the snapshot, which recovery
    rejects.
    """
    numbers = sorted(int(name) for name in names if name.isdecimal())
    gaps = [
        position
        for position in range(1, len(numbers))
        if numbers[position - 1] + 1 < numbers[position]
    ]
    split = gaps[-1] if gaps else 0
    return numbers[:split], numbers[split:]
