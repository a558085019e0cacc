"""The journal's record format under truncation and corruption."""

from __future__ import annotations

import pytest

from skep.manager.database.raft.core import records
from skep.manager.database.raft.core.log import Base
from skep.manager.database.raft.core.records import (
    Appended,
    HardState,
    JournalCorrupt,
    Opened,
    Replay,
    Reset,
    Synced,
)

OPENED = Opened(records.FORMAT, "c", 7)
Batches = list[list[records.AnyRecord]]
BATCHES: Batches = [
    [HardState(2, 7), Appended(3, 2, b"third")],
    [Appended(4, 2, b"fourth"), Appended(5, 2, b"fifth")],
    [Reset(4, 2), HardState(3, None), Appended(5, 3, b"another fifth")],
]


def append_batches(batches: Batches, data: bytes = b"") -> bytes:
    """Return `data` with the batches appended."""
    for batch in batches:
        data += b"".join(records.encode_batch(map(records.encode_body, batch), len(data)))
    return data


def default_segment(base: Base | None = None) -> bytes:
    return empty_segment(HardState(1, None), base or Base(2, 1))


def empty_segment(hard_state: HardState, base: Base) -> bytes:
    """Return a segment without entries."""
    return records.encode_segment(
        OPENED, map(records.encode_body, (hard_state, records.reset(base)))
    )


def sample_segment() -> tuple[bytes, list[int]]:
    """Return a segment with three batches, and the offset of each batch."""
    data, starts = default_segment(), []
    for batch in BATCHES:
        starts.append(len(data))
        data = append_batches([batch], data)
    return data, starts


def summary(replay: Replay) -> tuple[object, ...]:
    replay.log.check_invariants()
    entries = tuple((e.index, e.term, e.command) for e in replay.log.entries)
    return replay.term, replay.voted_for, entries


def read(*segments: bytes) -> tuple[Replay, int]:
    """Replay the segments, and return the result with the valid size of the last segment."""
    replay = Replay(OPENED)
    size = 0
    for number, data in enumerate(segments, start=1):
        size = replay.read(data, is_last=number == len(segments))
    return replay, size


def prefixes() -> list[tuple[object, ...]]:
    """Return a summary of the log at each record boundary, starting with the empty segment."""
    data, _ = sample_segment()
    size = len(default_segment())
    summaries = [summary(read(data[:size])[0])]
    while size < len(data):
        record = records._record_at(data, size)
        assert record is not None
        size = record[2]
        summaries.append(summary(read(data[:size])[0]))
    return summaries


def test_replay_returns_recorded_state() -> None:
    data, _ = sample_segment()
    replay, size = read(data)
    assert size == len(data)
    assert replay.opened == OPENED
    assert replay.base_index == 2
    assert summary(replay)[:2] == (3, None)
    assert [(entry.index, entry.command) for entry in replay.log.entries[1:]] == [
        (3, b"third"),
        (4, b"fourth"),
        (5, b"another fifth"),
    ]


def test_truncation_at_any_byte_yields_the_complete_records() -> None:
    data, _ = sample_segment()
    allowed = prefixes()
    for cut in range(len(default_segment()), len(data)):
        replay, size = read(data[:cut])
        assert size <= cut
        assert summary(replay) in allowed


def test_truncated_segment_header_is_corruption() -> None:
    data, _ = sample_segment()
    for cut in range(len(default_segment())):
        with pytest.raises(JournalCorrupt):
            read(data[:cut])


def test_zeroed_tail_of_last_batch_is_truncated() -> None:
    data, starts = sample_segment()
    allowed = prefixes()
    for cut in range(starts[-1], len(data)):
        torn = data[:cut] + bytes(len(data) - cut)
        replay, size = read(torn)
        assert size >= starts[-1]
        assert torn[:size] == data[:size]
        assert summary(replay) in allowed


@pytest.mark.slow
@pytest.mark.parametrize("flip", [0x01, 0x80, 0xFF])
def test_corruption_is_truncated_in_last_batch_and_rejected_before_it(flip: int) -> None:
    data, starts = sample_segment()
    allowed = prefixes()
    for offset in range(len(data)):
        corrupt = bytearray(data)
        corrupt[offset] ^= flip
        if offset < starts[-1]:
            with pytest.raises(JournalCorrupt, match="corrupt at byte"):
                read(bytes(corrupt))
        else:
            replay, size = read(bytes(corrupt))
            assert starts[-1] <= size <= offset
            assert summary(replay) in allowed


def test_corruption_of_sealed_data_is_rejected() -> None:
    data, _ = sample_segment()
    sealed = records.seal(data)
    for offset in range(len(data)):
        corrupt = bytearray(sealed)
        corrupt[offset] ^= 0x10
        with pytest.raises(JournalCorrupt):
            read(bytes(corrupt))
    for offset in range(len(data), len(sealed)):
        corrupt = bytearray(sealed)
        corrupt[offset] ^= 0x10
        replay, size = read(bytes(corrupt))
        assert (size, summary(replay)) == (len(data), summary(read(data)[0]))


def test_zeros_in_the_middle_are_rejected() -> None:
    """A lost page reads as zeros."""
    data, starts = sample_segment()
    for start in range(starts[-1]):
        end = min(start + 64, starts[-1])
        with pytest.raises(JournalCorrupt):
            read(data[:start] + bytes(end - start) + data[end:])


def test_journal_embedded_in_an_entry_is_treated_as_data() -> None:
    """A torn entry that contains a journal must not look like corruption before valid records."""
    inner, _ = sample_segment()
    data = default_segment(Base())
    torn = append_batches([[Appended(2, 1, inner), Appended(3, 1, b"x")]], data)[:-200]
    replay, size = read(torn)
    assert (replay.log.last_index, size) == (1, len(data))


@pytest.mark.parametrize(
    "batches",
    [
        [[Appended(2, 1, b"before the beginning")]],
        [[OPENED, Appended(4, 1, b"a gap")]],
        [[OPENED, OPENED]],
        [[OPENED, HardState(3, None), HardState(2, None)]],
    ],
)
def test_inconsistent_records_are_rejected(batches: Batches) -> None:
    with pytest.raises(JournalCorrupt, match="invalid record"):
        read(append_batches(batches))


@pytest.mark.parametrize(
    ("opened", "reason"),
    [
        (Opened(records.FORMAT, "other", 7), "belongs to node 7 of cluster 'other'"),
        (Opened(records.FORMAT, "c", 8), "belongs to node 8"),
        (Opened(records.FORMAT + 1, "c", 7), "unsupported format 5"),
    ],
)
def test_journal_of_another_node_is_rejected(opened: Opened, reason: str) -> None:
    with pytest.raises(JournalCorrupt, match=reason):
        read(append_batches([[opened], [Synced()]]))


# ----------------------------------------------------------------------------------- segments


def segments() -> list[bytes]:
    """Return three consecutive segments. The last one truncates entries from the second."""
    second = empty_segment(HardState(3, None), Base(5, 3))
    third = empty_segment(HardState(3, None), Base(7, 3))
    return [
        sample_segment()[0],
        append_batches([[Appended(6, 3, b"sixth")], [Appended(7, 3, b"seventh")]], second),
        append_batches([[HardState(4, 7), Reset(5, 3), Appended(6, 4, b"another sixth")]], third),
    ]


def test_segments_are_replayed_in_sequence() -> None:
    replay, _ = read(*segments())
    assert replay.base_index == 7
    assert (replay.term, replay.voted_for) == (4, 7)
    commands = [entry.command for entry in replay.log.entries[1:]]
    assert commands == [b"third", b"fourth", b"another fifth", b"another sixth"]


@pytest.mark.parametrize("removed", [1, 2])
def test_later_entries_survive_removal_of_oldest_segments(removed: int) -> None:
    complete, _ = read(*segments())
    replay, _ = read(*segments()[removed:])
    assert (replay.term, replay.voted_for) == (complete.term, complete.voted_for)
    assert replay.log.first_index == 5
    assert replay.log.entries[1:] == complete.log.entries[-1:]


def test_corruption_before_the_last_segment_is_always_rejected() -> None:
    first, *rest = segments()
    for offset in range(len(first)):
        corrupt = bytearray(first)
        corrupt[offset] ^= 0x10
        with pytest.raises(JournalCorrupt):
            read(bytes(corrupt), *rest)
