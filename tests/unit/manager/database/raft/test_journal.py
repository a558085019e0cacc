"""The journal, on a disk where the test controls syncs and errors."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from skep.manager.database.raft.core import records
from skep.manager.database.raft.core.encryption import OVERHEAD_BYTES
from skep.manager.database.raft.core.log import MEMBERS, Base, LogEntry
from skep.manager.database.raft.core.members import encode
from skep.manager.database.raft.core.model import DiskFailed
from skep.manager.database.raft.core.records import JournalCorrupt
from skep.manager.database.raft.storage import journal as journal_module
from tests.support.members import members
from tests.unit.manager.database.raft.journals import INITIAL_MEMBERS, JournalHarness
from tests.unit.manager.database.raft.support import SlowDisk, settle


def with_journal(
    test: Callable[[JournalHarness], Coroutine[Any, Any, None]], segment_bytes: int = 1_000_000
) -> None:
    async def main() -> None:
        harness = await JournalHarness(SlowDisk(), segment_bytes).open()
        await test(harness)
        assert harness.writer is not None
        harness.writer.cancel()

    asyncio.run(main())


def test_nothing_is_acknowledged_before_it_is_durable() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.add(2, 1)
        harness.acknowledge(2)
        await settle()
        assert harness.sent == []
        assert harness.journal.durable_index == 1
        harness.disk.gate.release()
        await settle()
        assert harness.sent == [2]
        assert harness.journal.durable_index == 2
        harness.acknowledge(2)
        assert harness.sent == [2, 2]

    with_journal(test)


def test_records_added_during_a_sync_are_batched() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.add(2, 1)
        await settle()
        for index in range(3, 50):
            harness.add(index, 1)
            harness.acknowledge(index)
        await settle()
        assert harness.disk.syncs == 1
        harness.disk.gate.release()
        await settle()
        assert (harness.disk.syncs, harness.journal.durable_index, harness.sent) == (2, 2, [])
        harness.disk.gate.release()
        await settle()
        assert (harness.disk.syncs, harness.journal.durable_index) == (2, 49)
        assert harness.sent == list(range(3, 50))

    with_journal(test)


def test_entry_replaced_during_write_is_not_durable() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.add(2, 1)
        harness.add(3, 1)
        await settle()
        harness.journal.truncate(3)
        harness.add(3, 2)
        harness.disk.gate.release()
        await settle()
        assert harness.journal.durable_index == 2
        harness.disk.gate.release()
        await settle()
        assert harness.journal.durable_index == 3
        assert [entry.term for entry in harness.replayed().log.entries] == [0, 1, 2]

    with_journal(test)


def test_compaction_removes_only_segments_covered_by_snapshot() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.journal.set_hard_state(3, 7)
        await harness.write(*range(2, 20))
        before = harness.segments
        assert len(before) > 5
        harness.add(20, 1)
        harness.journal.compact(10)
        await settle()
        assert harness.segments == before, "the previous batch is not durable yet"
        harness.disk.gate.release()
        await settle()
        retained = harness.segments
        assert before[0] not in retained
        assert retained[-1] >= before[-1]
        replayed = harness.replayed()
        assert replayed.log.first_index in (8, 9, 10)
        assert replayed.log.last_index == 20
        assert (replayed.term, replayed.voted_for) == (3, 7)
        assert harness.journal.durable_index == 20

    with_journal(test, segment_bytes=300)


def test_restart_replays_all_segments_and_appends_to_the_last() -> None:
    async def test(harness: JournalHarness) -> None:
        await harness.write(*range(2, 20))
        reopened = await JournalHarness(harness.disk, 300).open()
        assert [entry.index for entry in reopened.journal.log.entries] == list(range(1, 20))
        before = reopened.segments
        await reopened.write(20)
        assert reopened.segments[: len(before)] == before
        assert reopened.replayed().log.last_index == 20

    with_journal(test, segment_bytes=300)


def test_removed_segments_that_reappear_are_harmless() -> None:
    async def test(harness: JournalHarness) -> None:
        await harness.write(*range(2, 20))
        original = dict(harness.disk.files)
        harness.journal.compact(15)
        await settle()
        retained = harness.segments
        deleted = sorted(original.keys() - harness.disk.files.keys())
        for restored in (deleted[:1], deleted[-1:], deleted[:-1], deleted):
            files = {**harness.disk.files, **{path: original[path] for path in restored}}
            reopened = await JournalHarness(SlowDisk(files)).open()
            assert reopened.journal.log.last_index == 19
            assert reopened.segments[-len(retained) :] == retained
            assert reopened.journal.log.first_index <= 15

    with_journal(test, segment_bytes=300)


def test_installed_snapshot_supersedes_all_earlier_segments() -> None:
    async def test(harness: JournalHarness) -> None:
        await harness.write(*range(2, 20))
        base = Base(100, 2, members(7, 8))
        harness.journal.reset(base)
        harness.journal.add(LogEntry(b"x", 101, 2))
        harness.journal.kick()
        harness.disk.gate.release()
        await settle()
        assert len(harness.segments) <= 2
        log = (await JournalHarness(harness.disk).open()).journal.log
        assert (log.base_at(100), log.last_index) == (base, 101)

    with_journal(test, segment_bytes=300)


def test_membership_survives_removal_of_its_segment() -> None:
    async def test(harness: JournalHarness) -> None:
        async def change(*voters: int) -> None:
            index = harness.journal.log.last_index + 1
            harness.journal.add(LogEntry(MEMBERS + encode(members(*voters)), index, 1))
            await harness.write(index + 1)

        await change(7, 8)
        await harness.write(*range(4, 20))
        await change(7)
        harness.journal.truncate(20)
        await harness.write(*range(20, 30))
        harness.journal.compact(25)
        await settle()
        assert harness.replayed().log.first_index > 3
        reopened = await JournalHarness(harness.disk).open()
        assert reopened.journal.log.members == members(7, 8)

    with_journal(test, segment_bytes=300)


def test_idle_journal_is_sealed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal_module, "SEAL_AFTER_S", 0.0)

    async def test(harness: JournalHarness) -> None:
        await harness.write(2)
        harness.disk.gate.release()
        await settle()
        [path] = harness.segments
        data = harness.disk.files[path]
        synced = len(b"".join(records.synced(0)))
        corrupt = bytearray(data)
        corrupt[-synced - 1] ^= 1
        with pytest.raises(JournalCorrupt, match=f"cannot use journal /data/{path}.*join it again"):
            await JournalHarness(SlowDisk({path: bytes(corrupt)})).open()

    with_journal(test)


def test_a_clean_stop_seals_the_journal() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.add(2, 1)
        harness.disk.gate.release()
        harness.disk.gate.release()
        await harness.journal.finish()
        [path] = harness.segments
        data = harness.disk.files[path]
        synced = len(b"".join(records.synced(0, harness.keys.new_cipher()[2]))) + OVERHEAD_BYTES
        # The entry is followed by a separate batch with the size of a `Synced` record.
        assert data.rindex(b"\xf5SKj") == len(data) - synced

    with_journal(test)


def test_journal_with_missing_segments_is_rejected() -> None:
    async def test(harness: JournalHarness) -> None:
        [path] = harness.segments
        harness.disk.remove(path)
        with pytest.raises(JournalCorrupt, match=r"/data/raft/log is gone.*join it again"):
            await JournalHarness(harness.disk).open()

    with_journal(test)


def test_restart_recovers_hard_state_and_entries() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.journal.set_hard_state(4, None)
        harness.add(2, 4)
        harness.disk.gate.release()
        await settle()
        reopened = (await JournalHarness(harness.disk).open()).journal
        assert (reopened.term, reopened.voted_for, reopened.log.last_index) == (4, None, 2)
        assert reopened.durable_index == 2

    with_journal(test)


def test_journal_id_is_stable_and_differs_on_an_empty_disk() -> None:
    async def test(harness: JournalHarness) -> None:
        assert harness.journal.log.members == INITIAL_MEMBERS
        await harness.write(*range(2, 20))
        harness.journal.compact(15)
        await settle()
        reopened = await JournalHarness(harness.disk).open()
        assert reopened.journal.identity == harness.journal.identity
        other = await JournalHarness(SlowDisk()).open()
        assert other.journal.identity not in ("", harness.journal.identity)

    with_journal(test, segment_bytes=300)


def test_torn_write_is_truncated_on_restart() -> None:
    async def test(harness: JournalHarness) -> None:
        await harness.write(2)
        [path] = harness.segments
        harness.disk.files[path] += b"\xf5SKj and then the lights went out"
        reopened = await JournalHarness(harness.disk).open()
        assert b"lights" not in harness.disk.files[path]
        await reopened.write(3)
        assert reopened.replayed().log.last_index == 3

    with_journal(test)


def test_failed_sync_is_fatal_and_not_retried() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.disk.error = OSError(errno.EIO, "Input/output error")
        harness.add(2, 1)
        harness.acknowledge(2)
        harness.disk.gate.release()
        assert harness.writer is not None
        with pytest.raises(DiskFailed, match=r"disk error in /data .*Input/output error"):
            await harness.writer
        assert (harness.sent, harness.disk.syncs) == ([], 1)

    with_journal(test)


def test_full_disk_is_fatal_and_error_suggests_a_fix() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.disk.error = OSError(errno.ENOSPC, "No space left on device")
        harness.add(2, 1)
        harness.disk.gate.release()
        assert harness.writer is not None
        with pytest.raises(
            DiskFailed, match=r"no space left in /data .*: free some space and restart"
        ):
            await harness.writer

    with_journal(test)


@pytest.mark.parametrize("by", ["several records", "a large one", "several writers"])
def test_consecutive_small_writes_use_low_latency_mode_until_load_increases(by: str) -> None:
    async def test(harness: JournalHarness) -> None:
        count = journal_module.LONE_BATCHES
        await harness.write(*range(2, count + 3))
        assert harness.disk.low_latency_flags == [False] * count + [True]
        index = count + 3
        if by == "several writers":
            harness.journal.expect_more()
        size = journal_module.LONE_BYTES if by == "a large one" else 1
        harness.journal.add(LogEntry(bytes(size), index, 1))
        if by == "several records":
            index += 1
            harness.journal.add(LogEntry(b"", index, 1))
        harness.journal.kick()
        harness.disk.gate.release()
        await settle()
        await harness.write(index + 1)
        assert harness.disk.low_latency_flags[count + 1 :] == [False, False]

    with_journal(test)


def test_next_segment_waits_until_padding_removal_is_durable() -> None:
    async def test(harness: JournalHarness) -> None:
        harness.disk.may_sync.clear()
        index = 2
        while not harness.disk.unpadded:
            assert len(harness.segments) == 1
            await harness.write(index)
            index += 1
        assert harness.disk.unpadded == harness.segments
        harness.disk.may_sync.set()
        await settle()
        assert len(harness.segments) == 2

    with_journal(test, segment_bytes=2_000)


@pytest.mark.parametrize("torn", [b"", b"torn"])
def test_padding_is_not_a_torn_write(torn: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async def test(harness: JournalHarness) -> None:
        await harness.write(2, 3)
        disk = SlowDisk(harness.disk.files)
        disk.files[harness.segments[-1]] += torn + bytes(1000)
        reopened = JournalHarness(disk).journal
        await reopened.open()
        assert reopened.log.last_index == 3
        assert ("cut=4 why=unfinished write" in caplog.text, len(caplog.records)) == (
            (True, 1) if torn else (False, 0)
        )

    with_journal(test)
