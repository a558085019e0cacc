"""Damage to any byte of a node's folder is harmless, or the node refuses to start."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Iterator
from typing import Any

import pytest

from skep.errors import Fatal
from skep.manager.raft.context import Context
from skep.manager.raft.core import snapshot
from skep.manager.raft.core.log import LogEntry
from skep.manager.raft.core.model import Settings, Stats
from skep.manager.raft.storage.journal import DIRECTORY, LABEL, Journal
from skep.manager.raft.storage.keystore import KeyStore
from skep.manager.raft.storage.snapshot_store import SnapshotMissing, SnapshotStore, write
from tests.support.members import members
from tests.unit.manager.raft.support import FakeEnv, SlowDisk, settle

SETTINGS = Settings(segment_bytes=1_000)
# Each byte is damaged in one way, its neighbours in others; `make test SUITE=fuzz-long` tries all.
MASKS = (0x01, 0x10, 0x80, 0xFF, 0x02)
IS_LONG = os.environ.get("SKEP_FUZZ") == "long"


class Text:
    """A state machine whose state is a text."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.loaded = b""

    def apply(self, index: int, command: bytes) -> object:
        raise AssertionError("nothing is committed here")

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"all up to ", b"here"])

    def start_loading(self) -> Text:
        return self

    def add(self, chunk: bytes) -> None:
        self.pieces.append(chunk)

    def finish(self, index: int) -> None:
        self.loaded = b"%d:" % index + b"".join(self.pieces)


async def opened(disk: SlowDisk) -> tuple[Journal, Text]:
    """A node's journal and state after a start. Raises Fatal errors."""
    env: Any = FakeEnv(disk)
    tasks: Any = None
    keys = KeyStore(env.disk, env.rng)
    context = Context(env, "c", 7, members(7), SETTINGS, Stats(), tasks)
    journal = Journal(context, keys)
    state = Text()
    await journal.open()
    await SnapshotStore(env, state, keys).recover(journal)
    return journal, state


def said(journal: Journal, state: Text) -> tuple[object, ...]:
    """What other nodes may rely on."""
    behind = journal.log.entries[5 - journal.log.first_index :]
    return journal.term, journal.voted_for, state.loaded, behind


async def folder() -> dict[str, bytes]:
    """The folder of a node that has ended cleanly: segments, and a snapshot within them."""
    disk = SlowDisk()
    journal, state = await opened(disk)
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


@pytest.mark.parametrize("shift", range(len(MASKS) if IS_LONG else 1))
def test_any_damaged_byte_is_harmless_or_refused(shift: int) -> None:
    async def body() -> None:
        files = await folder()
        truth = said(*await opened(SlowDisk(files)))
        assert truth[:3] == (8, 7, b"4:all up to here")
        assert len(files) == 6, "keys, a label, three segments, a snapshot"
        harmless = 0
        for path, data in files.items():
            for place in range(len(data)):
                damaged = bytearray(data)
                damaged[place] ^= MASKS[(place + shift) % len(MASKS)]
                try:
                    found = said(*await opened(SlowDisk({**files, path: bytes(damaged)})))
                except Fatal as error:
                    assert "join it again" in str(error)  # noqa: PT017 - both outcomes are right
                    continue
                assert found == truth, (path, place)
                harmless += path != LABEL
        # Only says that all before it is durable.
        assert harmless < 70

    asyncio.run(body())


def test_a_segment_that_is_missing_is_refused_unless_the_snapshot_has_all_of_it() -> None:
    async def body() -> None:
        files = await folder()
        truth = said(*await opened(SlowDisk(files)))
        first, second, _ = sorted(path for path in files if path.startswith(DIRECTORY))
        without = {path: data for path, data in files.items() if path != first}
        assert said(*await opened(SlowDisk(without))) == truth
        without = {path: data for path, data in files.items() if path != second}
        with pytest.raises(SnapshotMissing, match="ends at entry 4, but the journal starts at 7"):
            await opened(SlowDisk(without))

    asyncio.run(body())
