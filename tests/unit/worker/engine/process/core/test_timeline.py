"""Tests for output timestamps, including corrupt timeline files."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.worker.engine.process.core import timeline
from skep.worker.engine.process.core.timeline import RECORD_BYTES, Base, Mark, Timeline, Tracker

# Polls of a live file that grows, is truncated, or is rotated, while the clock may step back.
ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(("grow", "truncate", "rotate", "still")),
        st.integers(1, 5000),
        st.integers(-50, 1000),
    ),
    max_size=40,
)


def replay(actions: list[tuple[str, int, int]]) -> tuple[list[timeline.Entry], Tracker]:
    tracker = timeline.resume_tracker(Timeline())
    notes: list[timeline.Entry] = []
    size, now = 0, 10_000
    for action, amount, elapsed in actions:
        now += elapsed
        match action:
            case "grow":
                size += amount
            case "truncate":
                size = min(amount, size) - 1 if size else 0
            case "rotate":
                cut = min(amount, max(0, size - 1))
                notes += tracker.record_rotation(cut, cut)
                size -= cut
        before = tracker.end
        notes += tracker.observe(size, now, now, is_same=action != "truncate")
        assert tracker.end >= before
        assert tracker.base + tracker.size == tracker.end or not tracker.size
    return notes, tracker


def test_a_line_has_the_time_of_the_first_mark_that_reaches_its_end() -> None:
    line = Timeline()
    for note in (Mark(100, 10), Mark(200, 25)):
        line.add(note)
    assert [line.time_of(end, 0) for end in (1, 10, 11, 25)] == [100, 100, 200, 200]
    assert line.time_of(26, 150) == 200
    assert line.time_of(26, 250) == 250
    assert [line.offset_at(at) for at in (0, 100, 101, 200, 201)] == [0, 0, 10, 10, 25]


def test_poll_uses_file_mtime_unless_clock_was_changed() -> None:
    tracker = timeline.resume_tracker(Timeline())
    assert poll(tracker, 5, 100, 150) == [Mark(100, 5)]
    assert poll(tracker, 5, 100, 160) == []
    assert poll(tracker, 9, 999, 200) == [Mark(200, 9)]
    assert poll(tracker, 12, 50, 60) == [Mark(200, 12)]


def poll(
    tracker: Tracker, size: int, changed_ns: int, now_ns: int, *, is_same: bool = True
) -> list[timeline.Entry]:
    return tracker.observe(size, changed_ns, now_ns, is_same=is_same)


def test_a_truncated_stream_continues_after_the_last_known_byte() -> None:
    tracker = timeline.resume_tracker(Timeline())
    poll(tracker, 5, 100, 150)
    assert poll(tracker, 2, 200, 200) == [Base(5, 0), Mark(200, 7)]
    # `echo $i > /dev/stderr` truncates the file each time, even if the line becomes longer.
    assert poll(tracker, 2, 300, 300, is_same=False) == [Base(7, 0), Mark(300, 9)]
    assert poll(tracker, 3, 400, 400, is_same=False) == [Base(9, 0), Mark(400, 12)]
    # A write that is in progress or has failed changes the file's mtime but not its size.
    assert poll(tracker, 3, 500, 500) == []


def test_rotation_is_not_treated_as_truncation() -> None:
    tracker = timeline.resume_tracker(Timeline())
    poll(tracker, 5000, 100, 100)
    tracker.tail = b"x" * 64
    assert tracker.record_rotation(4096, 4096) == [Base(4096, 4096)]
    assert tracker.tail == b"x" * 64
    assert poll(tracker, 904, 110, 120) == []
    assert poll(tracker, 1000, 130, 140) == [Mark(130, 5096)]
    # A hole replaces the moved bytes, and the file keeps its size.
    assert tracker.record_rotation(990, 0) == [Base(4096, 5086)]
    assert tracker.tail == b"x" * 10
    assert poll(tracker, 1000, 150, 160) == []
    # The file grew before it was rotated.
    tracker.record_rotation(1010, 1010)
    assert (tracker.tail, tracker.size) == (b"", 0)


@pytest.mark.slow
@given(ACTIONS)
def test_timeline_round_trip_resumes_tracking(actions: list[tuple[str, int, int]]) -> None:
    notes, tracker = replay(actions)
    line = timeline.decode(timeline.header() + timeline.encode(notes))
    assert line is not None
    resumed = timeline.resume_tracker(line)
    assert (resumed.end, resumed.base, resumed.moved) == (tracker.end, tracker.base, tracker.moved)
    assert list(line.walls) == sorted(line.walls)
    assert list(line.ends) == sorted(set(line.ends))
    compact = timeline.decode(timeline.header() + timeline.encode(line.entries()))
    assert compact == line


@pytest.mark.slow
@given(ACTIONS, st.data())
def test_corrupt_entries_are_skipped(
    actions: list[tuple[str, int, int]], data: st.DataObject
) -> None:
    notes, _ = replay(actions)
    encoded = bytearray(timeline.header() + timeline.encode(notes))
    for _ in range(data.draw(st.integers(0, 3))):
        encoded[data.draw(st.integers(0, len(encoded) - 1))] ^= data.draw(st.integers(1, 255))
    torn = bytes(encoded[: data.draw(st.integers(0, len(encoded)))])
    line = timeline.decode(torn)
    if line is None:
        assert torn[:RECORD_BYTES] != timeline.header()
        return
    expected = {note.end: note.wall_ns for note in notes if isinstance(note, Mark)}
    # All remaining entries are correct.
    assert all(expected[end] == wall for wall, end in zip(line.walls, line.ends, strict=True))


@given(st.binary(max_size=300))
def test_any_file_can_be_read(data: bytes) -> None:
    timeline.decode(data)
    timeline.decode(timeline.header() + data)


@pytest.mark.slow
@given(ACTIONS, st.integers(0, 100_000))
def test_thinning_makes_times_later_never_earlier(
    actions: list[tuple[str, int, int]], offset: int
) -> None:
    notes, _ = replay(actions)
    line, thin = Timeline(), Timeline()
    for note in notes:
        line.add(note)
        thin.add(note)
    thin.thin()
    assert len(thin.walls) == len(line.walls) - (len(line.walls) // 2 + 1) // 2
    assert thin.last_ns == line.last_ns
    assert thin.time_of(offset, 0) >= line.time_of(offset, 0)


@given(ACTIONS, st.integers(0, 100_000))
def test_forgetting_dropped_bytes_changes_no_later_time(
    actions: list[tuple[str, int, int]], offset: int
) -> None:
    notes, _ = replay(actions)
    line, trimmed = Timeline(), Timeline()
    for note in notes:
        line.add(note)
        trimmed.add(note)
    trimmed.forget_before(offset)
    for end in range(offset, offset + 50):
        assert trimmed.time_of(end, 0) == line.time_of(end, 0)
    assert trimmed.end == line.end
