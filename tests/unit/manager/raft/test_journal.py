"""The journal, on a disk whose syncs and errors the test controls."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from skep.manager.raft.context import Context
from skep.manager.raft.core import records
from skep.manager.raft.core.encryption import OVERHEAD_BYTES
from skep.manager.raft.core.log import MEMBERS, Base, LogEntry
from skep.manager.raft.core.members import encode
from skep.manager.raft.core.model import DiskFailed, Settings, Stats
from skep.manager.raft.core.records import JournalCorrupt
from skep.manager.raft.storage import journal as journal_module
from skep.manager.raft.storage.journal import DIRECTORY, LABEL, Journal
from skep.manager.raft.storage.keystore import KeyStore
from tests.support.members import members
from tests.unit.manager.raft.support import FakeEnv, SlowDisk, settle

FOUNDING = members(7, 8, 9)


class Desk:
    """An open journal, its writer, and the promises that were sent once they were durable."""

    def __init__(self, disk: SlowDisk, segment_bytes: int = 1_000_000) -> None:
        self.disk = disk
        self.sent: list[int] = []
        env: Any = FakeEnv(disk)
        tasks: Any = None
        settings = Settings(segment_bytes=segment_bytes)
        self.keys = KeyStore(env.disk, env.rng)
        context = Context(env, "c", 7, FOUNDING, settings, Stats(), tasks)
        self.journal = Journal(context, self.keys)
        self.writer: asyncio.Task[None] | None = None

    def promise(self, index: int) -> None:
        """Promise another node that the entry at `index` is here."""
        self.journal.when_durable(lambda: self.sent.append(index))

    async def open(self) -> Desk:
        await self.journal.open()
        self.writer = asyncio.create_task(self.journal.run())
        return self

    def add(self, index: int, term: int) -> None:
        self.journal.add(LogEntry(b"%d" % index, index, term))
        self.journal.kick()

    @property
    def segments(self) -> list[str]:
        return [path for path in sorted(self.disk.files) if path.startswith(DIRECTORY)]

    def replayed(self) -> records.Replay:
        replay = records.Replay(
            records.Opened(records.FORMAT, "c", 7),
            lambda opened: self.keys.cipher(opened.key, opened.salt),
        )
        for path in self.segments:
            replay.read(self.disk.files[path], is_last=path == self.segments[-1])
        return replay

    async def write(self, *indexes: int) -> None:
        """Entries of term 1, each in a batch of its own."""
        for index in indexes:
            self.add(index, 1)
            self.disk.gate.release()
            await settle()


def with_desk(
    test: Callable[[Desk], Coroutine[Any, Any, None]], segment_bytes: int = 1_000_000
) -> None:
    async def main() -> None:
        desk = await Desk(SlowDisk(), segment_bytes).open()
        await test(desk)
        assert desk.writer is not None
        desk.writer.cancel()

    asyncio.run(main())


def test_nothing_is_promised_before_it_is_durable() -> None:
    async def test(desk: Desk) -> None:
        desk.add(2, 1)
        desk.promise(2)
        await settle()
        assert desk.sent == []
        assert desk.journal.durable_index == 1
        desk.disk.gate.release()
        await settle()
        assert desk.sent == [2]
        assert desk.journal.durable_index == 2
        desk.promise(2)
        assert desk.sent == [2, 2]

    with_desk(test)


def test_records_that_gather_during_a_sync_are_written_together() -> None:
    async def test(desk: Desk) -> None:
        desk.add(2, 1)
        await settle()
        for index in range(3, 50):
            desk.add(index, 1)
            desk.promise(index)
        await settle()
        assert desk.disk.syncs == 1
        desk.disk.gate.release()
        await settle()
        assert (desk.disk.syncs, desk.journal.durable_index, desk.sent) == (2, 2, [])
        desk.disk.gate.release()
        await settle()
        assert (desk.disk.syncs, desk.journal.durable_index) == (2, 49)
        assert desk.sent == list(range(3, 50))

    with_desk(test)


def test_an_entry_that_was_replaced_while_it_was_written_is_not_durable() -> None:
    async def test(desk: Desk) -> None:
        desk.add(2, 1)
        desk.add(3, 1)
        await settle()
        desk.journal.truncate(3)
        desk.add(3, 2)
        desk.disk.gate.release()
        await settle()
        assert desk.journal.durable_index == 2
        desk.disk.gate.release()
        await settle()
        assert desk.journal.durable_index == 3
        assert [entry.term for entry in desk.replayed().log.entries] == [0, 1, 2]

    with_desk(test)


def test_compaction_removes_the_segments_that_a_snapshot_covers_and_no_more() -> None:
    async def test(desk: Desk) -> None:
        desk.journal.set_hard_state(3, 7)
        await desk.write(*range(2, 20))
        before = desk.segments
        assert len(before) > 5
        desk.add(20, 1)
        desk.journal.compact(10)
        await settle()
        assert desk.segments == before, "the batch before isn't durable yet"
        desk.disk.gate.release()
        await settle()
        kept = desk.segments
        assert before[0] not in kept
        assert kept[-1] >= before[-1]
        replayed = desk.replayed()
        assert replayed.log.first_index in (8, 9, 10)
        assert replayed.log.last_index == 20
        assert (replayed.term, replayed.voted_for) == (3, 7)
        assert desk.journal.durable_index == 20

    with_desk(test, segment_bytes=300)


def test_a_restart_reads_all_segments_and_goes_on_in_the_last_one() -> None:
    async def test(desk: Desk) -> None:
        await desk.write(*range(2, 20))
        again = await Desk(desk.disk, 300).open()
        assert [entry.index for entry in again.journal.log.entries] == list(range(1, 20))
        before = again.segments
        await again.write(20)
        assert again.segments[: len(before)] == before
        assert again.replayed().log.last_index == 20

    with_desk(test, segment_bytes=300)


def test_segments_that_return_after_removal_are_harmless() -> None:
    async def test(desk: Desk) -> None:
        await desk.write(*range(2, 20))
        removed = dict(desk.disk.files)
        desk.journal.compact(15)
        await settle()
        kept = desk.segments
        gone = sorted(removed.keys() - desk.disk.files.keys())
        for back in (gone[:1], gone[-1:], gone[:-1], gone):
            files = {**desk.disk.files, **{path: removed[path] for path in back}}
            again = await Desk(SlowDisk(files)).open()
            assert again.journal.log.last_index == 19
            assert again.segments[-len(kept) :] == kept
            assert again.journal.log.first_index <= 15

    with_desk(test, segment_bytes=300)


def test_a_snapshot_that_was_installed_covers_all_segments_before() -> None:
    async def test(desk: Desk) -> None:
        await desk.write(*range(2, 20))
        base = Base(100, 2, members(7, 8))
        desk.journal.reset(base)
        desk.journal.add(LogEntry(b"x", 101, 2))
        desk.journal.kick()
        desk.disk.gate.release()
        await settle()
        assert len(desk.segments) <= 2
        log = (await Desk(desk.disk).open()).journal.log
        assert (log.base_at(100), log.last_index) == (base, 101)

    with_desk(test, segment_bytes=300)


def test_members_outlive_the_segments_that_brought_them() -> None:
    async def test(desk: Desk) -> None:
        async def change(*voters: int) -> None:
            index = desk.journal.log.last_index + 1
            desk.journal.add(LogEntry(MEMBERS + encode(members(*voters)), index, 1))
            await desk.write(index + 1)

        await change(7, 8)
        await desk.write(*range(4, 20))
        await change(7)
        desk.journal.truncate(20)
        await desk.write(*range(20, 30))
        desk.journal.compact(25)
        await settle()
        assert desk.replayed().log.first_index > 3
        again = await Desk(desk.disk).open()
        assert again.journal.log.members == members(7, 8)

    with_desk(test, segment_bytes=300)


def test_a_quiet_journal_is_sealed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal_module, "SEAL_AFTER_S", 0.0)

    async def test(desk: Desk) -> None:
        await desk.write(2)
        desk.disk.gate.release()
        await settle()
        [path] = desk.segments
        data = desk.disk.files[path]
        synced = len(b"".join(records.synced(0)))
        damaged = bytearray(data)
        damaged[-synced - 1] ^= 1
        with pytest.raises(JournalCorrupt, match=f"cannot use journal /data/{path}.*join it again"):
            await Desk(SlowDisk({path: bytes(damaged)})).open()

    with_desk(test)


def test_a_clean_stop_seals_the_journal() -> None:
    async def test(desk: Desk) -> None:
        desk.add(2, 1)
        desk.disk.gate.release()
        desk.disk.gate.release()
        await desk.journal.finish()
        [path] = desk.segments
        data = desk.disk.files[path]
        synced = len(b"".join(records.synced(0, desk.keys.new_cipher()[2]))) + OVERHEAD_BYTES
        # A batch of its own after the entry, as long as a `Synced` record.
        assert data.rindex(b"\xf5SKj") == len(data) - synced

    with_desk(test)


def test_a_journal_of_format_1_goes_on_as_segments() -> None:
    async def test(_: Desk) -> None:
        old = records.Opened(1, "c", 7), records.Reset(1, 0), records.Appended(2, 1, b"2")
        data = b"".join(records.encode_batch([records.encode_body(record) for record in old], 0))
        data += b"".join(
            records.encode_batch([records.encode_body(records.HardState(3, 9))], len(data))
        )
        disk = SlowDisk({LABEL: data})
        identities = set()
        for _life in range(2):
            desk = await Desk(disk).open()
            journal = desk.journal
            assert (journal.term, journal.voted_for, journal.log.last_index) == (3, 9, 2)
            assert len(desk.segments) == 2
            identities.add(journal.identity)
            # A release that knows only format 1 reads this, and refuses it.
            assert disk.files[LABEL] == records.label(records.Opened(records.FORMAT, "c", 7))
            # A crash before the label was written leaves this.
            disk.files[LABEL] = data
        assert len(identities) == 1

    with_desk(test)


def test_a_journal_without_its_segments_is_refused() -> None:
    async def test(desk: Desk) -> None:
        [path] = desk.segments
        desk.disk.remove(path)
        with pytest.raises(JournalCorrupt, match=r"/data/raft/log is gone.*join it again"):
            await Desk(desk.disk).open()

    with_desk(test)


def test_a_restart_finds_everything() -> None:
    async def test(desk: Desk) -> None:
        desk.journal.set_hard_state(4, None)
        desk.add(2, 4)
        desk.disk.gate.release()
        await settle()
        again = (await Desk(desk.disk).open()).journal
        assert (again.term, again.voted_for, again.log.last_index) == (4, None, 2)
        assert again.durable_index == 2

    with_desk(test)


def test_a_journal_keeps_its_id_and_an_empty_disk_gets_another() -> None:
    async def test(desk: Desk) -> None:
        assert desk.journal.log.members == FOUNDING
        await desk.write(*range(2, 20))
        desk.journal.compact(15)
        await settle()
        again = await Desk(desk.disk).open()
        assert again.journal.identity == desk.journal.identity
        other = await Desk(SlowDisk()).open()
        assert other.journal.identity not in ("", desk.journal.identity)

    with_desk(test, segment_bytes=300)


def test_an_unfinished_write_is_cut_off_at_a_restart() -> None:
    async def test(desk: Desk) -> None:
        await desk.write(2)
        [path] = desk.segments
        desk.disk.files[path] += b"\xf5SKj and then the lights went out"
        again = await Desk(desk.disk).open()
        assert b"lights" not in desk.disk.files[path]
        await again.write(3)
        assert again.replayed().log.last_index == 3

    with_desk(test)


def test_a_failed_sync_is_fatal_and_never_repeated() -> None:
    async def test(desk: Desk) -> None:
        desk.disk.error = OSError(errno.EIO, "Input/output error")
        desk.add(2, 1)
        desk.promise(2)
        desk.disk.gate.release()
        assert desk.writer is not None
        with pytest.raises(DiskFailed, match=r"disk error in /data .*Input/output error"):
            await desk.writer
        assert (desk.sent, desk.disk.syncs) == ([], 1)

    with_desk(test)


def test_a_full_disk_ends_the_journal_and_says_what_to_do() -> None:
    async def test(desk: Desk) -> None:
        desk.disk.error = OSError(errno.ENOSPC, "No space left on device")
        desk.add(2, 1)
        desk.disk.gate.release()
        assert desk.writer is not None
        with pytest.raises(
            DiskFailed, match=r"no space left in /data .*: free some space and restart"
        ):
            await desk.writer

    with_desk(test)


@pytest.mark.parametrize("by", ["several records", "a large one", "several writers"])
def test_small_single_records_in_a_row_are_alone_until_more_comes(by: str) -> None:
    async def test(desk: Desk) -> None:
        count = journal_module.LONE_BATCHES
        await desk.write(*range(2, count + 3))
        assert desk.disk.were_alone == [False] * count + [True]
        index = count + 3
        if by == "several writers":
            desk.journal.expect_more()
        size = journal_module.LONE_BYTES if by == "a large one" else 1
        desk.journal.add(LogEntry(bytes(size), index, 1))
        if by == "several records":
            index += 1
            desk.journal.add(LogEntry(b"", index, 1))
        desk.journal.kick()
        desk.disk.gate.release()
        await settle()
        await desk.write(index + 1)
        assert desk.disk.were_alone[count + 1 :] == [False, False]

    with_desk(test)


def test_the_next_segment_waits_until_this_one_has_lost_its_padding_for_good() -> None:
    async def test(desk: Desk) -> None:
        desk.disk.may_sync.clear()
        index = 2
        while not desk.disk.unpadded:
            assert len(desk.segments) == 1
            await desk.write(index)
            index += 1
        assert desk.disk.unpadded == desk.segments
        desk.disk.may_sync.set()
        await settle()
        assert len(desk.segments) == 2

    with_desk(test, segment_bytes=2_000)


@pytest.mark.parametrize("torn", [b"", b"torn"])
def test_padding_is_no_unfinished_write(torn: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async def test(desk: Desk) -> None:
        await desk.write(2, 3)
        disk = SlowDisk(desk.disk.files)
        disk.files[desk.segments[-1]] += torn + bytes(1000)
        again = Desk(disk).journal
        await again.open()
        assert again.log.last_index == 3
        assert ("cut=4 why=unfinished write" in caplog.text, len(caplog.records)) == (
            (True, 1) if torn else (False, 0)
        )

    with_desk(test)
