"""Corrupting any byte of a node's data directory is either harmless or prevents startup."""

from __future__ import annotations

import asyncio
import random

import pytest

from skep.errors import Fatal
from skep.manager.database.raft.core import snapshot
from skep.manager.database.raft.core.log import LogEntry
from skep.manager.database.raft.storage.journal import DIRECTORY, LABEL, Journal
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.raft.storage.snapshot_store import SnapshotMissing, write
from tests.support.settings import IS_LONG
from tests.unit.manager.database.raft.journals import FakeStateMachine, open_node
from tests.unit.manager.database.raft.support import SlowDisk, settle

# Each byte gets one mask, and its neighbors get others. `make test SUITE=fuzz` tries all.
MASKS = (0x01, 0x10, 0x80, 0xFF, 0x02)


def durable_state(journal: Journal, state: FakeStateMachine) -> tuple[object, ...]:
    """Return the state that other nodes rely on."""
    entries = journal.log.entries[5 - journal.log.first_index :]
    return journal.term, journal.voted_for, state.loaded, entries


async def build_data_directory() -> dict[str, bytes]:
    """Return the files of a cleanly stopped node: several segments and a snapshot."""
    disk = SlowDisk()
    journal, state = await open_node(disk)
    writing = asyncio.create_task(journal.run())
    for index in range(2, 9):
        journal.set_hard_state(index, 7)
        journal.add(LogEntry(b"command %d" % index, index, index))
        journal.kick()
        disk.gate.release()
        await settle()
    disk.gate.release()
    await journal.finish()
    writing.cancel()
    parts = snapshot.encode(journal.log.base_at(4), state.snapshot())
    keys = KeyStore(disk, random.Random())
    await keys.open()
    await write(disk, keys, parts)
    return disk.files


@pytest.mark.slow
@pytest.mark.parametrize("shift", range(len(MASKS) if IS_LONG else 1))
def test_any_corrupt_byte_is_harmless_or_detected(shift: int) -> None:
    async def body() -> None:
        files = await build_data_directory()
        expected = durable_state(*await open_node(SlowDisk(files)))
        assert expected[:3] == (8, 7, b"4:all up to here")
        assert len(files) == 6, "keys, a label, three segments, a snapshot"
        harmless = 0
        for path, data in files.items():
            for offset in range(len(data)):
                corrupt = bytearray(data)
                corrupt[offset] ^= MASKS[(offset + shift) % len(MASKS)]
                try:
                    recovered = durable_state(
                        *await open_node(SlowDisk({**files, path: bytes(corrupt)}))
                    )
                except Fatal as error:
                    assert "join it again" in str(error)  # noqa: PT017 - both outcomes are right
                    continue
                assert recovered == expected, (path, offset)
                harmless += path != LABEL
        # The final record only marks everything before it as durable.
        assert harmless < 70

    asyncio.run(body())


def test_missing_segment_is_fatal_unless_snapshot_covers_it() -> None:
    async def body() -> None:
        files = await build_data_directory()
        expected = durable_state(*await open_node(SlowDisk(files)))
        first, second, _ = sorted(path for path in files if path.startswith(DIRECTORY))
        remaining = {path: data for path, data in files.items() if path != first}
        assert durable_state(*await open_node(SlowDisk(remaining))) == expected
        remaining = {path: data for path, data in files.items() if path != second}
        with pytest.raises(SnapshotMissing, match="ends at entry 4, but the journal starts at 7"):
            await open_node(SlowDisk(remaining))

    asyncio.run(body())
