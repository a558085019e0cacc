"""Decides when each source is polled, and when its commit is read.

What must be done follows from the rows, so a new leader continues where the last one stopped. Only
the delays are kept in memory.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from skep.domain.base import SECOND_NS
from skep.domain.rows.git import GitSource
from skep.errors import Rejected
from skep.manager.controllers.git.core.urls import parse_url
from skep.runtime.backoff import backoff_delay

POLL_PERIOD_S = 60.0
# After this many failures, the period doubles with each further one.
POLL_FAILURES_TOLERATED = 3
MAX_POLL_PERIOD_S = 240.0
# A poll that ends just before its batch's next turn does not take that turn.
MIN_POLL_GAP_S = 5.0
# Bounds the work of one child process.
BATCH_LIMIT = 100
# Each retry fetches the commit, and may query registries that limit their request rates.
FIRST_RETRY_S, MAX_RETRY_S = 5.0, 300.0
# Work that fails after this long is presumed to hang again. A user has few child processes, so
# such work runs one at a time for each user.
HANG_S = 10.0


class SourceKey(NamedTuple):
    """Identifies one user's request to follow. Work for an earlier request is obsolete."""

    name: str
    created_at_ns: int
    generation: int


def key_of(source: GitSource) -> SourceKey:
    """Return the key of a source's latest request."""
    return SourceKey(source.id, source.created_at_ns, source.generation)


class Due(NamedTuple):
    """The work to start. The caller reports the end of each read and each poll."""

    reads: list[GitSource]
    polls: list[list[GitSource]]


@dataclass(slots=True)
class _Work:
    """The polls or the reads of one source."""

    due_at: float = 0.0
    started_at: float | None = None
    """Set while it is running."""
    failures: int = 0
    may_hang: bool = False

    def finish(self, now: float, *, is_ok: bool) -> None:
        self.may_hang = not is_ok and now - (self.started_at or 0.0) > HANG_S
        self.started_at, self.failures = None, 0 if is_ok else self.failures + 1


@dataclass(slots=True)
class _Entry:
    source: GitSource
    server: str
    poll: _Work = field(default_factory=_Work)
    read: _Work = field(default_factory=_Work)
    requested_at_ns: int | None = None
    """The last webhook that a read has covered."""
    head: str = ""
    """The commit to which the backoff of `read` applies."""

    @property
    def has_news(self) -> bool:
        """Whether a request, a webhook or a new commit calls for a read without any delay."""
        source, is_retry = self.source, self.read.failures and self.head == self.source.head
        is_requested = source.poll_requested_at_ns != self.requested_at_ns
        return is_requested or not (is_retry or source.has_tried(source.head))


class Schedule:
    """The polls and reads of one leader. `now` is monotonic, and `wall_ns` is the wall time."""

    def __init__(self) -> None:
        self._entries: dict[SourceKey, _Entry] = {}

    def __contains__(self, key: SourceKey) -> bool:
        return key in self._entries

    def select(self, sources: Iterable[GitSource], now: float, wall_ns: int) -> Due:
        """Return the work that is due for the active sources, and forget all other sources."""
        previous, self._entries = self._entries, {}
        for source in sources:
            key = key_of(source)
            self._entries[key] = previous.get(key) or _create_entry(source, now, wall_ns)
            self._entries[key].source = source
        reads, batches = [], dict[tuple[str, str, bool], list[GitSource]]()
        for entry, work in self._list_due(now):
            work.started_at, source = now, entry.source
            if work is entry.read:
                entry.requested_at_ns = source.poll_requested_at_ns
                reads.append(source)
            else:
                # A batch ends with its slowest poll, so repositories that may hang stay apart.
                batches.setdefault((source.owner, entry.server, work.may_hang), []).append(source)
        polls = [
            batch[start : start + BATCH_LIMIT]
            for batch in batches.values()
            for start in range(0, len(batch), BATCH_LIMIT)
        ]
        return Due(reads, polls)

    def finish_poll(self, source: GitSource, now: float, wall_ns: int, *, is_ok: bool) -> None:
        """Schedule a source's next poll."""
        if entry := self._entries.get(key_of(source)):
            entry.poll.finish(now, is_ok=is_ok)
            retries = entry.poll.failures - POLL_FAILURES_TOLERATED
            period_s = backoff_delay(retries, POLL_PERIOD_S, MAX_POLL_PERIOD_S)
            gap_s = period_s - POLL_PERIOD_S + MIN_POLL_GAP_S
            entry.poll.due_at = now + _wait_for_turn(entry, wall_ns, gap_s)

    def finish_read(self, source: GitSource, now: float, *, is_recorded: bool) -> None:
        """Schedule a retry if one is needed. `source` is the row after the read."""
        if entry := self._entries.get(key_of(source)):
            read = entry.read
            if entry.head != source.head:
                entry.head, read.failures = source.head, 0
            read.finish(now, is_ok=is_recorded and source.has_tried(source.head))
            read.due_at = now + backoff_delay(read.failures - 1, FIRST_RETRY_S, MAX_RETRY_S)

    def _list_due(self, now: float) -> list[tuple[_Entry, _Work]]:
        due: list[tuple[_Entry, _Work]] = []
        suspects: list[tuple[_Entry, _Work]] = []
        busy: set[str] = set()
        for entry in self._entries.values():
            for work in (entry.poll, entry.read):
                if work.started_at is not None:
                    busy.update((entry.source.owner,) if work.may_hang else ())
                elif work is entry.read and entry.has_news:
                    due.append((entry, work))
                elif work.due_at <= now and (work is entry.poll or work.failures):
                    (suspects if work.may_hang else due).append((entry, work))
        # The longest wait goes first. The polls of one server share their process.
        turns: dict[str, object] = dict.fromkeys(busy)
        for entry, work in sorted(suspects, key=lambda item: item[1].due_at):
            turn = entry.server if work is entry.poll else key_of(entry.source)
            if turns.setdefault(entry.source.owner, turn) == turn:
                due.append((entry, work))
        return due


def _create_entry(source: GitSource, now: float, wall_ns: int) -> _Entry:
    try:
        url = parse_url(source.spec.url)
        entry = _Entry(source, f"{url.host}:{url.port}")
    except Rejected:
        entry = _Entry(source, "")  # Its polls report the error.
    if (source.poll_requested_at_ns or 0) < (source.polled_at_ns or 0):
        entry.requested_at_ns = source.poll_requested_at_ns
    age_s = (wall_ns - (source.polled_at_ns or 0)) / SECOND_NS
    is_late = age_s > 2 * POLL_PERIOD_S and source.has_tried(source.head)
    delay_s = _wait_for_turn(entry, wall_ns, 0.0)
    # After an outage or a pause, the polls are still spread out, but over a shorter time.
    entry.poll.due_at = now + (delay_s / 4 if is_late else delay_s)
    return entry


def _wait_for_turn(entry: _Entry, wall_ns: int, gap_s: float) -> float:
    """Return the seconds until the next poll of a source's batch, but at least `gap_s`.

    Each batch has a fixed second in every minute, which also survives leader changes.
    """
    phase_s = zlib.crc32(f"{entry.source.owner} {entry.server}".encode()) % POLL_PERIOD_S
    return gap_s + (phase_s - wall_ns / SECOND_NS - gap_s) % POLL_PERIOD_S
