"""Only complete, uncorrupted snapshots are accepted."""

from __future__ import annotations

import pytest

from skep.manager.database.raft.core import snapshot
from skep.manager.database.raft.core.codec import SnapshotChunk
from skep.manager.database.raft.core.log import Base
from skep.manager.database.raft.core.snapshot import (
    ChunkAssembler,
    Decoder,
    ReceivedSnapshot,
    SnapshotCorrupt,
)
from tests.support.members import members

BASE = Base(9, 3, members(1, 2, learners=[3]))
PIECES = [bytes(range(100)), b"second", b"\0\0\0\0"]
FILE = b"".join(snapshot.encode(BASE, PIECES))


def decoded(data: bytes, part_bytes: int = 1_000) -> tuple[Base, list[bytes]]:
    decoder = Decoder()
    pieces: list[bytes] = []
    for start in range(0, len(data), part_bytes):
        pieces += decoder.feed(data[start : start + part_bytes])
    return decoder.finish(), pieces


@pytest.mark.parametrize("part_bytes", [1, 7, 64, 1_000])
def test_snapshot_decodes_with_any_read_size(part_bytes: int) -> None:
    assert decoded(FILE, part_bytes) == (BASE, PIECES)


@pytest.mark.slow
def test_any_bit_flip_or_truncation_is_rejected() -> None:
    for offset in range(len(FILE)):
        for bit in range(8):
            corrupt = bytearray(FILE)
            corrupt[offset] ^= 1 << bit
            with pytest.raises(SnapshotCorrupt, match="join it again"):
                decoded(bytes(corrupt))
        with pytest.raises(SnapshotCorrupt):
            decoded(FILE[:offset])


def test_chunk_is_valid_only_at_its_position() -> None:
    start = len(b"".join(snapshot.encode(BASE, ()))) - 8
    first, second = (b"".join(snapshot.encode(BASE, [piece]))[start:-8] for piece in PIECES[:2])
    header = FILE[:start]
    assert FILE.startswith(header + first)
    for middle in (second, first + first, b""):
        with pytest.raises(SnapshotCorrupt):
            decoded(header + middle + FILE[start + len(first) :])
    with pytest.raises(SnapshotCorrupt, match="unexpected trailing data"):
        decoded(FILE + b"x")


# -------------------------------------------------------------------------------- on the wire


def chunks(data: bytes = FILE, index: int = 9, size: int = 30) -> list[SnapshotChunk]:
    return [
        SnapshotChunk(5, index, 3, len(data), offset, data[offset : offset + size])
        for offset in range(0, len(data), size)
    ]


def test_chunks_are_reassembled() -> None:
    assembler = ChunkAssembler(1_000)
    *leading, last = [assembler.add(1, chunk) for chunk in chunks()]
    assert leading == [None] * len(leading)
    assert isinstance(last, ReceivedSnapshot)
    assert (last.index, last.term) == (9, 3)
    assert b"".join(last.parts()) == FILE


def test_received_snapshot_is_validated_before_it_is_written() -> None:
    corrupt = bytearray(FILE)
    corrupt[50] ^= 1
    for received in (
        ReceivedSnapshot(9, 3, (bytes(corrupt),)),
        ReceivedSnapshot(9, 3, (FILE[:-1],)),
        ReceivedSnapshot(8, 3, (FILE,)),
    ):
        with pytest.raises(SnapshotCorrupt):
            list(received.parts())


def test_a_lost_chunk_is_noticed_at_the_next_one() -> None:
    assembler = ChunkAssembler(1_000)
    first, _, third, fourth, *_ = chunks()
    assert assembler.add(1, first) is None
    assert isinstance(assembler.add(1, third), str)
    assert isinstance(assembler.add(1, fourth), str)


def test_chunks_from_different_senders_or_snapshots_are_not_mixed() -> None:
    assembler = ChunkAssembler(1_000)
    first, second, *_ = chunks()
    assembler.add(1, first)
    assert isinstance(assembler.add(2, second), str)
    assembler.add(1, first)
    assert isinstance(assembler.add(1, chunks(index=10)[1]), str)


def test_first_chunk_restarts_assembly() -> None:
    assembler = ChunkAssembler(1_000)
    assembler.add(1, chunks()[0])
    assert isinstance([assembler.add(1, chunk) for chunk in chunks()][-1], ReceivedSnapshot)


def test_wrong_size_is_rejected() -> None:
    assert isinstance(ChunkAssembler(99).add(1, chunks()[0]), str)
    too_long = SnapshotChunk(5, 9, 3, 10, 0, bytes(11))
    assert isinstance(ChunkAssembler(1_000).add(1, too_long), str)


# ---------------------------------------------------------------------------------- format 1
