"""Builds Raft logs, and opens journals on a disk that the test controls."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core import records
from skep.manager.database.raft.core.log import Log, LogEntry
from skep.manager.database.raft.core.model import Settings, Stats
from skep.manager.database.raft.storage.journal import DIRECTORY, Journal
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.raft.storage.snapshot_store import SnapshotStore
from tests.support.members import members
from tests.unit.manager.database.raft.support import FakeEnv, SlowDisk, settle

INITIAL_MEMBERS = members(7, 8, 9)
SETTINGS = Settings(segment_bytes=1_000)


def log_of(*terms: int) -> Log:
    """Return a log with these terms from index 2 on. Entry 5 in term 2 holds b"5:2"."""
    log = Log()
    for index, term in enumerate(terms, start=2):
        log.add(LogEntry(b"%d:%d" % (index, term), index, term))
    log.check_invariants()
    return log


class JournalHarness:
    """A journal, its writer task, and the acknowledgments sent once entries were durable."""

    def __init__(self, disk: SlowDisk, segment_bytes: int = 1_000_000) -> None:
        self.disk = disk
        self.sent: list[int] = []
        env: Any = FakeEnv(disk)
        tasks: Any = None
        settings = Settings(segment_bytes=segment_bytes)
        self.keys = KeyStore(env.disk, env.rng)
        context = Context(env, "c", 7, INITIAL_MEMBERS, settings, Stats(), tasks)
        self.journal = Journal(context, self.keys)
        self.writer: asyncio.Task[None] | None = None

    def acknowledge(self, index: int) -> None:
        """Acknowledge the entry at `index` to another node once it is durable."""
        self.journal.when_durable(lambda: self.sent.append(index))

    async def open(self) -> JournalHarness:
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
        """Write entries in term 1, one batch per entry."""
        for index in indexes:
            self.add(index, 1)
            self.disk.gate.release()
            await settle()


class FakeStateMachine:
    """A state machine with a byte string as its state."""

    def __init__(self) -> None:
        self.chunks: list[bytes] = []
        self.loaded = b""

    def apply(self, index: int, command: bytes) -> object:
        raise AssertionError("nothing is committed here")

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"all up to ", b"here"])

    def start_loading(self) -> FakeStateMachine:
        return self

    def add(self, chunk: bytes) -> None:
        self.chunks.append(chunk)

    def finish(self, index: int) -> None:
        self.loaded = b"%d:" % index + b"".join(self.chunks)


async def open_node(disk: SlowDisk) -> tuple[Journal, FakeStateMachine]:
    """Open and recover a node's journal and state. Raises `Fatal` if the files are unusable."""
    env: Any = FakeEnv(disk)
    tasks: Any = None
    keys = KeyStore(env.disk, env.rng)
    context = Context(env, "c", 7, members(7), SETTINGS, Stats(), tasks)
    journal = Journal(context, keys)
    state = FakeStateMachine()
    await journal.open()
    await SnapshotStore(env, state, keys).recover(journal)
    return journal, state
