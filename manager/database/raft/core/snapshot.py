"""The snapshot format. Snapshots are sent in this format, and encrypted on disk.

A file is a magic number followed by chunks. Each chunk has a length, that many bytes, and a running
checksum of all lengths and bytes so far, so it is accepted only in its original position. The first
chunk is the entry that the log continues from, and an empty chunk ends the file.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from skep.errors import Fatal
from skep.manager.database.raft.core.codec import SnapshotChunk
from skep.manager.database.raft.core.log import Base
from skep.manager.database.raft.core.model import REJOIN

_MAGIC = b"SKEPSNP2"
_NUMBER = struct.Struct("<I")


class SnapshotCorrupt(Fatal):
    """A snapshot is corrupt. Nothing was modified."""


def encode(base: Base, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the parts of a snapshot file that holds the state as of the entry `base`."""
    checksum = zlib.crc32(_MAGIC)
    yield _MAGIC
    for chunk in _with_ends(msgspec.msgpack.encode(base), chunks):
        length = _NUMBER.pack(len(chunk))
        # Checksums are excluded from the running checksum, because the CRC of any data followed by
        # its own CRC is a constant.
        checksum = zlib.crc32(chunk, zlib.crc32(length, checksum))
        yield length
        yield chunk
        yield _NUMBER.pack(checksum)


def _with_ends(header: bytes, chunks: Iterable[bytes]) -> Iterator[bytes]:
    yield header
    for chunk in chunks:
        assert chunk, "an empty chunk would end the file"
        yield chunk
    yield b""


class Decoder:
    """An incremental decoder that accepts a snapshot file in parts of any size."""

    def __init__(self) -> None:
        self._base: Base | None = None
        self._buffer = bytearray()
        self._checksum = 0
        self._is_started = False
        self._is_finished = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Decode more bytes, and yield the state chunks that are now complete.

        The caller must exhaust the iterator.

        Raises:
            SnapshotCorrupt: The data is invalid.
        """
        self._buffer += data
        offset = 0
        if not self._is_started and len(self._buffer) >= len(_MAGIC):
            offset = len(_MAGIC)
            if self._buffer[:offset] != _MAGIC:
                raise corrupt("unrecognized file header")
            self._checksum, self._is_started = zlib.crc32(_MAGIC), True
        while self._is_started and (chunk := self._chunk_at(offset)) is not None:
            offset += len(chunk) + 2 * _NUMBER.size
            if self._base is None:
                self._base = msgspec.msgpack.decode(chunk, type=Base)
            elif chunk:
                yield chunk
            else:
                self._is_finished = True
        del self._buffer[:offset]

    def base(self) -> Base:
        """Return the snapshot's last entry. Raises SnapshotCorrupt if not yet decoded."""
        if self._base is None:
            raise corrupt("the file is truncated")
        return self._base

    def finish(self) -> Base:
        """Return the snapshot's last entry. Raises SnapshotCorrupt unless the file is complete."""
        if not self._is_finished or self._buffer:
            raise corrupt("the file is truncated")
        return self.base()

    def _chunk_at(self, offset: int) -> bytes | None:
        """Return the verified chunk at `offset`, or None if it is incomplete."""
        if self._is_finished and len(self._buffer) > offset:
            raise corrupt("unexpected trailing data")
        if len(self._buffer) < offset + _NUMBER.size:
            return None
        start = offset + _NUMBER.size
        (length,) = _NUMBER.unpack_from(self._buffer, offset)
        end = start + length
        if len(self._buffer) < end + _NUMBER.size:
            return None
        with memoryview(self._buffer) as view:
            self._checksum = zlib.crc32(view[offset:end], self._checksum)
            if _NUMBER.unpack_from(view, end) != (self._checksum,):
                raise corrupt("checksum mismatch")
            return bytes(view[start:end])


def corrupt(reason: str) -> SnapshotCorrupt:
    """Return the error for a corrupt snapshot."""
    return SnapshotCorrupt(f"the snapshot is corrupt: {reason}. {REJOIN}")


# ---------------------------------------------------------------------------------- receiving


@dataclass(frozen=True, slots=True)
class ReceivedSnapshot:
    """A fully received snapshot, which is verified as its parts are read."""

    index: int
    term: int
    data: Sequence[bytes] = field(repr=False)

    def parts(self) -> Iterator[bytes]:
        """Yield the parts of the snapshot file.

        Raises:
            SnapshotCorrupt: The data is invalid. This may only be detected after the last part.
        """
        decoder = Decoder()
        for data in self.data:
            for _ in decoder.feed(data):
                """Only the checksums matter here."""
            yield data
        base = decoder.finish()
        if (base.index, base.term) != (self.index, self.term):
            raise corrupt(f"it ends at entry {base.index}, but {self.index} was announced")


@dataclass(slots=True)
class ChunkAssembler:
    """A buffer that reassembles the chunks of one leader's snapshot."""

    limit_bytes: int
    _head: tuple[int, int, int, int] | None = None
    _parts: list[bytes] = field(default_factory=list)
    _received: int = 0

    def add(self, sender: int, chunk: SnapshotChunk) -> ReceivedSnapshot | str | None:
        """Add a chunk.

        Returns:
            The complete snapshot, an error message, or None if more chunks are needed.
        """
        head = (sender, chunk.index, chunk.index_term, chunk.size)
        if chunk.offset == 0:
            self.clear()
            self._head = head
        if head != self._head or chunk.offset != self._received:
            self.clear()
            return f"the chunk at offset {chunk.offset} does not follow the previous chunk"
        if chunk.size > self.limit_bytes or self._received + len(chunk.data) > chunk.size:
            self.clear()
            return f"invalid snapshot size: {chunk.size} bytes (limit: {self.limit_bytes})"
        self._parts.append(chunk.data)
        self._received += len(chunk.data)
        if self._received < chunk.size:
            return None
        parts = self._parts
        self.clear()
        return ReceivedSnapshot(chunk.index, chunk.index_term, parts)

    def clear(self) -> None:
        """Drop all chunks."""
        self._head, self._parts, self._received = None, [], 0
