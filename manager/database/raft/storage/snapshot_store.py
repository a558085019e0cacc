"""Storage of a node's latest snapshot, and loading it into the state machine."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.errors import Fatal
from skep.manager.database.raft.core import encryption, snapshot
from skep.manager.database.raft.core.encryption import DecryptingReader, WrongKey
from skep.manager.database.raft.core.log import Base
from skep.manager.database.raft.core.model import (
    REJOIN,
    SnapshotLoader,
    StateMachine,
    disk_errors_are_fatal,
)
from skep.manager.database.raft.storage.journal import Journal
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.runtime.env import Disk, Env, Reader

PATH = "raft/snapshot"
# Small enough that verifying one read's checksums does not block the event loop.
READ_BYTES = 256 * 1024


class SnapshotMissing(Fatal):
    """The snapshot on disk is missing or does not match the journal."""


class SnapshotStore:
    """The snapshot file of one node."""

    def __init__(self, env: Env, state: StateMachine, keys: KeyStore) -> None:
        self.state = state
        self.index = 1
        """The index of the last entry covered by the snapshot on disk."""
        self.size_bytes = 0
        """The size of that snapshot, before encryption."""
        self._clock = env.clock
        self._disk = env.disk
        self._keys = keys

    async def recover(self, journal: Journal) -> None:
        """Load the snapshot from disk, and reconcile the journal with it.

        Raises:
            SnapshotCorrupt: The snapshot is corrupt or cannot be decrypted.
            SnapshotMissing: There is a gap between the snapshot and the journal.
            DiskFailed: The disk cannot be read or written.
        """
        first_index = journal.log.first_index
        try:
            with disk_errors_are_fatal(self._disk.directory, "reading the snapshot"):
                loaded = await self._load()
                if loaded is not None:
                    await self._reencrypt()
                await self._keys.drop_old()
        except (snapshot.SnapshotCorrupt, WrongKey) as error:
            full_path = f"{self._disk.directory}/{PATH}"
            raise snapshot.SnapshotCorrupt(f"cannot use {full_path}: {error}") from error
        if loaded is None:
            if first_index > 1:
                raise _missing(
                    f"the journal starts after entry {first_index}, but there is no snapshot"
                )
            return
        base, loader = loaded
        if first_index > base.index:
            raise _missing(
                f"it ends at entry {base.index}, but the journal starts at {first_index}"
            )
        if journal.log.term_at(base.index) != base.term:
            # The node crashed after a snapshot was installed and before the journal was reset.
            journal.reset(base)
        loader.finish(base.index)
        self.index = base.index

    async def _load(self) -> tuple[Base, SnapshotLoader] | None:
        """Read the snapshot, and return its base and an unfinished loader.

        Return None if there is no snapshot.
        """
        reader = await self.reader()
        if reader is None:
            return None
        decoder, loader, offset = snapshot.Decoder(), self.state.start_loading(), 0
        try:
            while data := await reader.read(offset, READ_BYTES):
                offset += len(data)
                await self._feed(data, decoder, loader)
        finally:
            reader.close()
        self.size_bytes = offset
        return decoder.finish(), loader

    async def load_from(self, parts: Iterable[bytes]) -> tuple[Base, SnapshotLoader]:
        """Load a snapshot from the parts of its file. Raises SnapshotCorrupt if it is invalid."""
        decoder, loader = snapshot.Decoder(), self.state.start_loading()
        for data in parts:
            await self._feed(data, decoder, loader)
        return decoder.finish(), loader

    async def _feed(self, data: bytes, decoder: snapshot.Decoder, loader: SnapshotLoader) -> None:
        for chunk in decoder.feed(data):
            loader.add(chunk)
            await self._clock.sleep(0)

    async def reader(self) -> DecryptingReader | None:
        """Open the snapshot for reading with decryption, or return None if there is none.

        Raises:
            SnapshotCorrupt: The file header is corrupt.
            OSError: The file cannot be read.
        """
        reader = self._disk.reader(PATH)
        if reader is None:
            return None
        try:
            header = await reader.read(0, encryption.HEADER_BYTES)
            key, salt = encryption.parse_header(header)
            return DecryptingReader(reader, key, self._keys.cipher(key, salt))
        except BaseException:
            reader.close()
            raise

    async def base_of(self, reader: Reader) -> Base:
        """Return the last entry that a snapshot covers. Raises SnapshotCorrupt if it is invalid."""
        decoder = snapshot.Decoder()
        for _ in decoder.feed(await reader.read(0, READ_BYTES)):
            """Only the start of the file matters here."""
        return decoder.base()

    async def replace(self, index: int, parts: Iterable[bytes]) -> None:
        """Durably replace the snapshot. Errors from the disk or `parts` propagate."""
        assert index >= self.index, (index, self.index)
        size_bytes = 0

        def count() -> Iterator[bytes]:
            nonlocal size_bytes
            for part in parts:
                size_bytes += len(part)
                yield part

        await write(self._disk, self._keys, count())
        self.index, self.size_bytes = index, size_bytes

    async def _reencrypt(self) -> None:
        """Re-encrypt the snapshot unless it already uses the latest data key."""
        reader = await self.reader()
        assert reader is not None, "the snapshot was already loaded"
        parts, offset = [], 0
        try:
            if reader.key == self._keys.latest_key_id:
                return
            while data := await reader.read(offset, READ_BYTES):
                parts.append(data)
                offset += len(data)
        finally:
            reader.close()
        await write(self._disk, self._keys, parts)


async def write(disk: Disk, keys: KeyStore, parts: Iterable[bytes]) -> None:
    """Encrypt a snapshot and write it atomically. Errors from the disk or `parts` propagate."""
    await disk.write(PATH, encryption.encrypt_file(parts, *keys.new_cipher()))


def _missing(reason: str) -> SnapshotMissing:
    return SnapshotMissing(f"the snapshot does not match the journal: {reason}. {REJOIN}")
