"""Only complete and sound snapshots are accepted."""

from __future__ import annotations

import struct
import zlib

import pytest

from skep.manager.raft.core import snapshot
from skep.manager.raft.core.codec import SnapshotChunk
from skep.manager.raft.core.log import Base
from skep.manager.raft.core.snapshot import (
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
def test_a_file_holds_it_however_it_is_read(part_bytes: int) -> None:
    assert decoded(FILE, part_bytes) == (BASE, PIECES)


def test_any_flipped_bit_and_any_cut_is_refused() -> None:
    for place in range(len(FILE)):
        for bit in range(8):
            damaged = bytearray(FILE)
            damaged[place] ^= 1 << bit
            with pytest.raises(SnapshotCorrupt, match="join it again"):
                decoded(bytes(damaged))
        with pytest.raises(SnapshotCorrupt):
            decoded(FILE[:place])


def test_a_piece_is_sound_only_in_its_place() -> None:
    begin = len(b"".join(snapshot.encode(BASE, ()))) - 8
    one, other = (b"".join(snapshot.encode(BASE, [piece]))[begin:-8] for piece in PIECES[:2])
    head = FILE[:begin]
    assert FILE.startswith(head + one)
    for middle in (other, one + one, b""):
        with pytest.raises(SnapshotCorrupt):
            decoded(head + middle + FILE[begin + len(one) :])
    with pytest.raises(SnapshotCorrupt, match="unexpected trailing data"):
        decoded(FILE + b"x")


# -------------------------------------------------------------------------------- on the wire


def chunks(data: bytes = FILE, index: int = 9, size: int = 30) -> list[SnapshotChunk]:
    return [
        SnapshotChunk(5, index, 3, len(data), 0, offset, data[offset : offset + size])
        for offset in range(0, len(data), size)
    ]


def test_pieces_make_the_whole() -> None:
    assembly = ChunkAssembler(1_000)
    *most, last = [assembly.add(1, chunk) for chunk in chunks()]
    assert most == [None] * len(most)
    assert isinstance(last, ReceivedSnapshot)
    assert (last.index, last.term) == (9, 3)
    assert b"".join(last.parts()) == FILE


def test_what_has_come_is_checked_before_it_is_a_file() -> None:
    damaged = bytearray(FILE)
    damaged[50] ^= 1
    for received in (
        ReceivedSnapshot(9, 3, 0, (bytes(damaged),)),
        ReceivedSnapshot(9, 3, 0, (FILE[:-1],)),
        ReceivedSnapshot(8, 3, 0, (FILE,)),
    ):
        with pytest.raises(SnapshotCorrupt):
            list(received.parts())


def test_a_lost_chunk_is_noticed_at_the_next_one() -> None:
    assembly = ChunkAssembler(1_000)
    first, _, third, fourth, *_ = chunks()
    assert assembly.add(1, first) is None
    assert isinstance(assembly.add(1, third), str)
    assert isinstance(assembly.add(1, fourth), str)


def test_pieces_of_another_sender_or_snapshot_do_not_mix() -> None:
    assembly = ChunkAssembler(1_000)
    first, second, *_ = chunks()
    assembly.add(1, first)
    assert isinstance(assembly.add(2, second), str)
    assembly.add(1, first)
    assert isinstance(assembly.add(1, chunks(index=10)[1]), str)


def test_it_starts_over_with_a_first_piece() -> None:
    assembly = ChunkAssembler(1_000)
    assembly.add(1, chunks()[0])
    assert isinstance([assembly.add(1, chunk) for chunk in chunks()][-1], ReceivedSnapshot)


def test_a_wrong_size_is_refused() -> None:
    assert isinstance(ChunkAssembler(99).add(1, chunks()[0]), str)
    too_long = SnapshotChunk(5, 9, 3, 10, 0, 0, bytes(11))
    assert isinstance(ChunkAssembler(1_000).add(1, too_long), str)


# ----------------------------------------------------------------------------- the one before


def old_file(state: bytes) -> bytes:
    """A file of format 1."""
    rest = struct.pack("<QQ", 9, 3) + state
    return b"SKEPSNP1" + struct.pack("<I", zlib.crc32(rest)) + rest


def test_a_file_of_format_1_is_read_and_refused_where_it_is_damaged() -> None:
    data = old_file(b"a state")
    assert snapshot.is_old(data)
    assert snapshot.decode_old(data) == (Base(9, 3), b"a state")
    for place in range(8, len(data)):
        damaged = bytearray(data)
        damaged[place] ^= 0x04
        with pytest.raises(SnapshotCorrupt):
            snapshot.decode_old(bytes(damaged))
        with pytest.raises(SnapshotCorrupt):
            snapshot.decode_old(data[:place])


def test_a_bare_state_of_an_older_release_is_accepted() -> None:
    received = ReceivedSnapshot(9, 3, zlib.crc32(b"a state"), (b"a st", b"ate"))
    assert decoded(b"".join(received.parts())) == (Base(9, 3), [b"a state"])
    with pytest.raises(SnapshotCorrupt):
        list(ReceivedSnapshot(9, 3, 1, (b"a st", b"ate")).parts())


def test_an_older_release_refuses_a_file_instead_of_a_state() -> None:
    """An older release expects the checksum of all bytes."""
    assert zlib.crc32(FILE) != chunks()[0].crc
