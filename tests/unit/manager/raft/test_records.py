"""The journal's format, with every possible damage."""

from __future__ import annotations

import pytest

from skep.manager.raft.core import records
from skep.manager.raft.core.log import Base
from skep.manager.raft.core.records import (
    Appended,
    HardState,
    JournalCorrupt,
    Opened,
    Replay,
    Reset,
    Synced,
    Truncated,
)

OPENED = Opened(records.FORMAT, "c", 7)
Story = list[list[records.AnyRecord]]
BATCHES: Story = [
    [HardState(2, 7), Appended(3, 2, b"third")],
    [Appended(4, 2, b"fourth"), Appended(5, 2, b"fifth")],
    [Reset(4, 2), HardState(3, None), Appended(5, 3, b"another fifth")],
]


def written(story: Story, data: bytes = b"") -> bytes:
    """Append these batches."""
    for batch in story:
        data += b"".join(records.encode_batch(map(records.encode_body, batch), len(data)))
    return data


def begun(base: Base | None = None) -> bytes:
    return opening(HardState(1, None), base or Base(2, 1))


def opening(hard_state: HardState, base: Base) -> bytes:
    """A segment without entries."""
    return records.encode_segment(
        OPENED, map(records.encode_body, (hard_state, records.reset(base)))
    )


def whole() -> tuple[bytes, list[int]]:
    """A segment with three batches, and where each of them begins."""
    data, starts = begun(), []
    for batch in BATCHES:
        starts.append(len(data))
        data = written([batch], data)
    return data, starts


def summary(replay: Replay) -> tuple[object, ...]:
    replay.log.check_invariants()
    entries = tuple((e.index, e.term, e.command) for e in replay.log.entries)
    return replay.term, replay.voted_for, entries


def read(*segments: bytes) -> tuple[Replay, int]:
    """The log of these segments, and the sound size of the last one."""
    replay = Replay(OPENED)
    size = 0
    for place, data in enumerate(segments, start=1):
        size = replay.read(data, is_last=place == len(segments))
    return replay, size


def prefixes() -> list[tuple[object, ...]]:
    """The log after each record but the first."""
    data, _ = whole()
    size = len(begun())
    seen = [summary(read(data[:size])[0])]
    while size < len(data):
        found = records._record_at(data, size)
        assert found is not None
        size = found[2]
        seen.append(summary(read(data[:size])[0]))
    return seen


def test_a_journal_says_what_was_recorded() -> None:
    data, _ = whole()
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


def test_cut_at_any_byte_it_says_what_the_whole_records_say() -> None:
    data, _ = whole()
    allowed = prefixes()
    for cut in range(len(begun()), len(data)):
        replay, size = read(data[:cut])
        assert size <= cut
        assert summary(replay) in allowed


def test_no_crash_cuts_the_beginning_of_a_segment() -> None:
    data, _ = whole()
    for cut in range(len(begun())):
        with pytest.raises(JournalCorrupt):
            read(data[:cut])


def test_torn_into_zeros_at_any_byte_of_the_last_batch_it_is_cut() -> None:
    data, starts = whole()
    allowed = prefixes()
    for cut in range(starts[-1], len(data)):
        torn = data[:cut] + bytes(len(data) - cut)
        replay, size = read(torn)
        assert size >= starts[-1]
        assert torn[:size] == data[:size]
        assert summary(replay) in allowed


@pytest.mark.parametrize("flip", [0x01, 0x80, 0xFF])
def test_damage_before_the_last_batch_is_refused_and_in_it_cut(flip: int) -> None:
    data, starts = whole()
    allowed = prefixes()
    for place in range(len(data)):
        damaged = bytearray(data)
        damaged[place] ^= flip
        if place < starts[-1]:
            with pytest.raises(JournalCorrupt, match="corrupt at byte"):
                read(bytes(damaged))
        else:
            replay, size = read(bytes(damaged))
            assert starts[-1] <= size <= place
            assert summary(replay) in allowed


def test_what_is_known_to_be_durable_is_refused_where_it_is_damaged() -> None:
    data, _ = whole()
    sealed = records.seal(data)
    for place in range(len(data)):
        damaged = bytearray(sealed)
        damaged[place] ^= 0x10
        with pytest.raises(JournalCorrupt):
            read(bytes(damaged))
    for place in range(len(data), len(sealed)):
        damaged = bytearray(sealed)
        damaged[place] ^= 0x10
        replay, size = read(bytes(damaged))
        assert (size, summary(replay)) == (len(data), summary(read(data)[0]))


def test_zeros_in_the_middle_are_refused() -> None:
    """A lost page reads as zeros."""
    data, starts = whole()
    for begin in range(starts[-1]):
        end = min(begin + 64, starts[-1])
        with pytest.raises(JournalCorrupt):
            read(data[:begin] + bytes(end - begin) + data[end:])


def test_a_journal_inside_an_entry_is_only_data() -> None:
    """A torn entry that contains a whole journal must not look like damage before sound records."""
    inner, _ = whole()
    data = begun(Base())
    torn = written([[Appended(2, 1, inner), Appended(3, 1, b"x")]], data)[:-200]
    replay, size = read(torn)
    assert (replay.log.last_index, size) == (1, len(data))


@pytest.mark.parametrize(
    "story",
    [
        [[Appended(2, 1, b"before the beginning")]],
        [[OPENED, Appended(4, 1, b"a gap")]],
        [[OPENED, Truncated(1)]],
        [[OPENED, OPENED]],
        [[OPENED, HardState(3, None), HardState(2, None)]],
    ],
)
def test_records_that_make_no_sense_are_refused(story: Story) -> None:
    with pytest.raises(JournalCorrupt, match="invalid record"):
        read(written(story))


@pytest.mark.parametrize(
    ("opened", "why"),
    [
        (Opened(records.FORMAT, "other", 7), "belongs to node 7 of cluster 'other'"),
        (Opened(records.FORMAT, "c", 8), "belongs to node 8"),
        (Opened(records.FORMAT + 1, "c", 7), "unsupported format 4"),
    ],
)
def test_another_nodes_journal_is_refused(opened: Opened, why: str) -> None:
    with pytest.raises(JournalCorrupt, match=why):
        read(written([[opened], [Synced()]]))


# ----------------------------------------------------------------------------------- segments


def segments() -> list[bytes]:
    """Three segments, as a journal writes them; the last one removes entries of the second."""
    second = opening(HardState(3, None), Base(5, 3))
    third = opening(HardState(3, None), Base(7, 3))
    return [
        whole()[0],
        written([[Appended(6, 3, b"sixth")], [Appended(7, 3, b"seventh")]], second),
        written([[HardState(4, 7), Reset(5, 3), Appended(6, 4, b"another sixth")]], third),
    ]


def test_segments_go_on_from_each_other() -> None:
    replay, _ = read(*segments())
    assert replay.base_index == 7
    assert (replay.term, replay.voted_for) == (4, 7)
    commands = [entry.command for entry in replay.log.entries[1:]]
    assert commands == [b"third", b"fourth", b"another fifth", b"another sixth"]


@pytest.mark.parametrize("removed", [1, 2])
def test_without_the_oldest_segments_all_behind_their_end_is_there(removed: int) -> None:
    every, _ = read(*segments())
    replay, _ = read(*segments()[removed:])
    assert (replay.term, replay.voted_for) == (every.term, every.voted_for)
    assert replay.log.first_index == 5
    assert replay.log.entries[1:] == every.log.entries[-1:]


def test_damage_to_a_segment_that_another_one_follows_is_always_refused() -> None:
    first, *others = segments()
    for place in range(len(first)):
        damaged = bytearray(first)
        damaged[place] ^= 0x10
        with pytest.raises(JournalCorrupt):
            read(bytes(damaged), *others)


def test_a_journal_of_format_1_reads_as_a_first_segment() -> None:
    """A file as format 1 was rewritten, with one more batch."""
    old = Opened(1, "c", 7)
    rewritten: Story = [[old, Reset(2, 1), Appended(3, 1, b"third")], [HardState(2, 7)]]
    data = written([*rewritten, [Truncated(3), Appended(3, 2, b"another third")]])
    replay, size = read(records.seal(data))
    assert size == len(records.seal(data))
    assert summary(replay) == (2, 7, ((2, 1, b"\x01"), (3, 2, b"another third")))
