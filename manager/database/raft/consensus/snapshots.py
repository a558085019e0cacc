"""Snapshot creation, transfer, and installation, and journal compaction.

A snapshot is durable before anything relies on it, and it never replaces newer state. Only one
snapshot is written at a time, while the log continues to grow.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from functools import partial

from skep.manager.database.raft.adapters.engine import Engine
from skep.manager.database.raft.consensus.links import Links
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core import codec, guard, snapshot
from skep.manager.database.raft.core.log import Base
from skep.manager.database.raft.core.model import disk_errors_are_fatal, is_full
from skep.manager.database.raft.storage.journal import Journal
from skep.manager.database.raft.storage.snapshot_store import SnapshotStore
from skep.runtime.env import Reader

# How long a follower that has no space for a snapshot waits before requesting it again.
NO_SPACE_PAUSE_S = 5.0

logger = logging.getLogger(__name__)


class Snapshots:
    """Creates, sends and installs the snapshots of a running node."""

    def __init__(
        self, context: Context, engine: Engine, journal: Journal, store: SnapshotStore, links: Links
    ) -> None:
        self._env = context.env
        self._settings = context.settings
        self._stats = context.stats
        self._tasks = context.tasks
        self._engine = engine
        self._journal = journal
        self._store = store
        self._links = links
        self._last_index = store.index
        self._size_at_last = 0
        # The entries up to this index expire at this time.
        self._expiring = engine.applied_index, self._env.now() + self._settings.expiry_period_s
        self._writing = asyncio.Lock()
        self._is_installing = False
        self._assembly = snapshot.ChunkAssembler(context.settings.snapshot_limit_bytes)
        self._sending: dict[int, asyncio.Future[bool]] = {}
        self._sending_term = 0

    # ---------------------------------------------------------------------------------- creating

    def take_if_due(self) -> None:
        """Take a snapshot if the log has grown enough, or if enough of it has expired."""
        applied, log, settings = self._engine.applied_index, self._journal.log, self._settings
        entries = applied - self._last_index
        size = log.size_bytes - self._size_at_last
        # A peer that is receiving a snapshot will need the entries after it, so delay the next one,
        # but not indefinitely.
        factor = 4 if self._sending else 1
        is_due = (
            entries >= settings.snapshot_entries * factor
            or size >= settings.snapshot_bytes * factor
        )
        if self._writing.locked():
            return
        if is_due and entries > 0:
            self._take(self._compaction_index(applied))
        elif self._env.now() >= self._expiring[1] and not self._sending:
            self._expire(self._expiring[0])
            self._expiring = applied, self._env.now() + settings.expiry_period_s

    def _expire(self, index: int) -> None:
        """Remove the entries up to `index`, if that is worth the cost of a snapshot."""
        size = self._journal.log.size_through(index)
        if index <= self._store.index:
            self._journal.compact(index)
            self._size_at_last = max(self._size_at_last - size, 0)
        elif size >= max(self._store.size_bytes, self._settings.expiry_min_bytes):
            self._take(index)

    def _take(self, compaction_index: int) -> None:
        applied = self._engine.applied_index
        base = self._journal.log.base_at(applied)
        if not base.members.voters():
            return  # This node has just joined and has not received the membership entry yet.
        self._last_index = applied
        chunks = self._store.state.snapshot()
        self._tasks.spawn("raft-snapshot", partial(self._save, base, chunks, compaction_index))

    async def _save(self, base: Base, chunks: Iterator[bytes], compaction_index: int) -> None:
        async with self._writing:
            if base.index < self._store.index:
                return  # A newer snapshot was installed concurrently.
            if await self._write(base.index, snapshot.encode(base, chunks)):
                self._journal.compact(compaction_index)
                self._stats.snapshots_taken += 1
                logger.info("snapshot node=%s index=%s", self._env.node, base.index)
            # If there was no space, retry once the log has grown by the same amount again.
            self._size_at_last = self._journal.log.size_bytes

    async def _write(self, index: int, parts: Iterator[bytes]) -> bool:
        """Write a snapshot, or return False and keep the previous one if the disk is full."""
        with disk_errors_are_fatal(self._env.disk.directory, "writing a snapshot"):
            try:
                await self._store.replace(index, parts)
            except OSError as error:
                if not is_full(error):
                    raise
                logger.warning("snapshot node=%s index=%s why=%s", self._env.node, index, error)
                return False
        return True

    def _compaction_index(self, index: int) -> int:
        """Return the log compaction index, which leaves some trailing entries in the log."""
        log, retained_bytes = self._journal.log, 0
        lowest = max(log.first_index, index - self._settings.retained_entries)
        while index > lowest:
            retained_bytes += len(log.entries[index - log.first_index].command)
            if retained_bytes > self._settings.snapshot_bytes // 4:
                break
            index -= 1
        return index

    # --------------------------------------------------------------------------------- sending

    def send_to(self, peer: int) -> None:
        """Send the snapshot to a peer that needs entries that are no longer in the log."""
        if self._sending_term != self._engine.term:
            # Chunks sent in a previous term will get no response.
            self._sending_term = self._engine.term
            for receiver in self._sending:
                self._settle(receiver, is_installed=False)
        if peer not in self._sending:
            self._sending[peer] = asyncio.Future()
            self._tasks.spawn(f"raft-snapshot-{peer}", partial(self._send_within_deadline, peer))

    def link_lost(self, peer: int) -> None:
        """Abort any snapshot transfer to `peer`."""
        self._settle(peer, is_installed=False)

    def receive_response(self, peer: int, response: codec.SnapshotResponse) -> None:
        """Handle a follower's response that it installed the snapshot or needs it again."""
        if response.installed and response.index <= self._journal.log.last_index:
            self._engine.receive_append_response(peer, response.index + 1, matched=True, reset=True)
        self._settle(peer, is_installed=response.installed)

    def _settle(self, peer: int, *, is_installed: bool) -> None:
        outcome = self._sending.get(peer)
        if outcome is not None and not outcome.done():
            outcome.set_result(is_installed)

    async def _send_within_deadline(self, peer: int) -> None:
        try:
            deadline_s = self._settings.snapshot_deadline_s
            await self._env.clock.within(deadline_s, self._send(peer, self._sending[peer]))
        except TimeoutError:
            logger.warning("snapshot node=%s to=%s why=deadline", self._env.node, peer)
        finally:
            del self._sending[peer]

    async def _send(self, peer: int, outcome: asyncio.Future[bool]) -> None:
        reader = None
        try:
            with disk_errors_are_fatal(self._env.disk.directory, "reading the snapshot"):
                reader = await self._store.reader()
                assert reader is not None, "the log was compacted without a snapshot"
                is_sent = await self._send_file(peer, reader, outcome)
        except snapshot.SnapshotCorrupt as error:
            logger.error("snapshot node=%s why=%s Taking a new snapshot", self._env.node, error)
            self._last_index = -4 * self._settings.snapshot_entries  # Force a new snapshot.
            return
        finally:
            if reader is not None:
                reader.close()
        if is_sent and await outcome:
            self._stats.snapshots_sent += 1

    async def _send_file(self, peer: int, reader: Reader, outcome: asyncio.Future[bool]) -> bool:
        """Send a snapshot, and return False if the transfer was aborted.

        The snapshot is sent decrypted, because links are encrypted and the receiver has its own
        data key.

        Raises:
            SnapshotCorrupt: The local snapshot file is corrupt.
        """
        term, size, offset = self._engine.term, reader.size(), 0
        base = await self._store.base_of(reader)
        decoder = snapshot.Decoder()
        while data := await reader.read(offset, self._settings.chunk_bytes):
            for _ in decoder.feed(data):
                """Verify checksums here, so that a corrupt file is not resent forever."""
            is_leader = self._engine.is_leader and self._engine.term == term
            if not is_leader or outcome.done() or not await self._links.wait_drained(peer):
                return False
            chunk = codec.SnapshotChunk(term, base.index, base.term, size, offset, data)
            self._links.send(peer, chunk)
            offset += len(data)
        decoder.finish()
        logger.info("snapshot node=%s to=%s index=%s", self._env.node, peer, base.index)
        return True

    # ------------------------------------------------------------------------------ installing

    def receive_chunk(self, peer: int, chunk: codec.SnapshotChunk) -> None:
        """Handle a chunk of the leader's snapshot."""
        if self._is_covered(chunk.index, chunk.index_term):
            self._respond(peer, chunk.index, is_installed=True)
            return
        if self._is_installing:
            # A previous leader's snapshot is still being installed. Without a response, the sender
            # would wait until its deadline.
            if chunk.offset + len(chunk.data) == chunk.size:
                self._respond(peer, chunk.index, is_installed=False)
            return
        result = self._assembly.add(peer, chunk)
        if isinstance(result, str):
            logger.warning("snapshot node=%s from=%s why=%s", self._env.node, peer, result)
            self._respond(peer, chunk.index, is_installed=False)
        elif result is not None:
            self._is_installing = True
            self._tasks.spawn("raft-install", partial(self._install, peer, result))

    async def _install(self, peer: int, received: snapshot.ReceivedSnapshot) -> None:
        try:
            async with self._writing:
                is_installed = await self._install_if_new(received)
            self._respond(peer, received.index, is_installed=is_installed)
            self._journal.kick()
        finally:
            self._is_installing = False

    async def _install_if_new(self, received: snapshot.ReceivedSnapshot) -> bool:
        """Install a snapshot unless the log already covers it.

        Return False if it must be resent.
        """
        index, term = received.index, received.term
        if self._is_covered(index, term):
            return True
        # Load the snapshot while it is being written, but use it only once it is durable.
        written: asyncio.Future[bool] = asyncio.Future()
        self._tasks.spawn("raft-keep", partial(self._write_received, received, written))
        try:
            base, loading = await self._store.load_from(received.parts())
        except snapshot.SnapshotCorrupt as error:
            logger.warning("snapshot node=%s index=%s why=%s", self._env.node, index, error)
            await written
            return False
        if not await written:
            await self._env.clock.sleep(NO_SPACE_PAUSE_S)
            return False
        self._last_index = index
        await self._env.turn()
        if not self._is_covered(index, term):
            self._journal.reset(base)
            self._engine.install(index)
            loading.finish(index)
            self._size_at_last = 0
            self._stats.snapshots_installed += 1
            logger.info("snapshot node=%s installed=%s", self._env.node, index)
        return True

    async def _write_received(
        self, received: snapshot.ReceivedSnapshot, written: asyncio.Future[bool]
    ) -> None:
        try:
            written.set_result(await self._write(received.index, received.parts()))
        except snapshot.SnapshotCorrupt:
            written.set_result(False)  # Loading fails too, and logs the reason.

    def _is_covered(self, index: int, term: int) -> bool:
        return guard.is_covered(self._journal.log, self._engine.commit_index, index, term)

    def _respond(self, peer: int, index: int, *, is_installed: bool) -> None:
        response = codec.SnapshotResponse(self._engine.term, index, installed=is_installed)
        self._links.send(peer, response)
