"""Database snapshots: the rows of all tables, split into chunks.

Each chunk is a list of rows with the database's version and timestamp. Format 1 had a single chunk.
Rows are immutable, so taking a snapshot only copies references, and chunks are encoded as they are
written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from skep.domain.base import Struct
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.rows.objects import Object
from skep.manager.database.store.core.command import (
    Database,
    WireChange,
    check_format,
    decode_row,
    encode_row,
    wire_size,
)
from skep.manager.database.store.core.features import get_level
from skep.manager.database.store.core.tables import KINDS

# Encoding or decoding a chunk blocks the event loop for well under a millisecond.
CHUNK_BYTES = 32 * 1024


class Piece(Struct, frozen=True, kw_only=True):
    """One chunk of a snapshot: a subset of the rows at one version."""

    format: int
    """One more than the feature level in whose form the rows are."""
    version: int
    wall_ns: int
    rows: tuple[WireChange, ...]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Piece)


def snapshot_chunks(database: Database) -> Iterator[bytes]:
    """Capture the database's current state as chunks, which another thread may consume later."""
    rows = [row for kind in KINDS for row in database.tables.all(kind)]
    return _encoded(rows, database.version, database.wall_ns, get_level(database.tables))


def _encoded(rows: list[Object], version: int, wall_ns: int, level: int) -> Iterator[bytes]:
    batch: list[WireChange] = []
    size = 0

    def encode_chunk() -> bytes:
        whole = Piece(format=level + 1, version=version, wall_ns=wall_ns, rows=tuple(batch))
        return _encoder.encode(whole)

    for row in rows:
        wire = encode_row(row, level)
        batch.append(wire)
        size += wire_size(wire)
        if size >= CHUNK_BYTES:
            yield encode_chunk()
            batch, size = [], 0
    yield encode_chunk()


class Loader:
    """A loader that builds a database from snapshot chunks and passes the result to `finished`."""

    def __init__(self, finished: Callable[[Database], None] = lambda database: None) -> None:
        self._database = Database()
        self._finished = finished

    def add(self, chunk: bytes) -> None:
        """Load the next chunk. Raises WrittenByNewer if it comes from a newer release."""
        decoded = _decoder.decode(chunk)
        level = max(decoded.format - 1, 1)
        check_format(level, FEATURE_LEVEL)
        for wire in decoded.rows:
            self._database.tables.put(decode_row(wire, level))
        self._database.version, self._database.wall_ns = decoded.version, decoded.wall_ns

    def finish(self, index: int) -> Database:
        """Return the complete database, as of the commit `index`."""
        self._database.version = max(index, self._database.version)
        self._finished(self._database)
        return self._database
