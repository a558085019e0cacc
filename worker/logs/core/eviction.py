"""Decides which retained logs a node deletes or trims.

Space is shared with max-min fairness: it is always taken from the user who has the most, then from
that user's largest owner, and then from that owner's largest service. Logs within an equal share
are therefore never affected by what others write.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from skep.domain.base import SECOND_NS, TaskId
from skep.worker.logs.core.entries import PAGE_BYTES, Entry

# A log is not trimmed below this size, which holds a few hundred lines of its start and its end.
MIN_TRIMMED_BYTES = 2 * PAGE_BYTES
# A failure starts a new crash loop after this long without one, or after a shorter pause that is
# much longer than the one before it. Restart backoff only doubles the pause.
QUIET_NS = 600 * SECOND_NS
MIN_QUIET_NS = 10 * SECOND_NS
QUIET_FACTOR = 4
# The latest log and two first failures are trimmed before any of them is deleted.
_ESSENTIAL_COUNT = 3

Plan = dict[TaskId, int]
"""The new size of each affected log. Zero deletes it."""


def classify(entry: Entry, others: Iterable[Entry]) -> Entry:
    """Return a new entry, with its place in a crash loop.

    This is decided once, because a gap that eviction leaves would later look like a recovery.
    """
    origin = entry.origin
    if not origin.has_failed:
        return entry
    earlier = [
        other
        for other in others
        if other.origin.service_id == origin.service_id
        and other.origin.revision == origin.revision
        and other.origin.task_id != origin.task_id
        and other.finished_at_ns <= entry.finished_at_ns
    ]
    previous = max((other for other in earlier if other.origin.has_failed), key=_age, default=None)
    if previous is None:
        return replace(entry, is_first_failure=True, quiet_ns=None)
    quiet_ns = entry.finished_at_ns - previous.finished_at_ns
    threshold_ns = QUIET_NS
    if previous.quiet_ns is not None:
        threshold_ns = min(max(QUIET_FACTOR * previous.quiet_ns, MIN_QUIET_NS), QUIET_NS)
    has_recovered = any(
        not other.origin.has_failed
        and other.origin.task_name == origin.task_name
        and other.finished_at_ns > previous.finished_at_ns
        for other in earlier
    )
    is_first = has_recovered or quiet_ns >= threshold_ns
    return replace(entry, is_first_failure=is_first, quiet_ns=quiet_ns)


def order_for_eviction(entries: Iterable[Entry]) -> list[Entry]:
    """Sort the logs of one service, the most expendable first.

    That is the middle of crash loops, then tasks that did not fail, then first failures, and
    finally the latest log. If tasks fail so slowly that each counts as a first failure, the one
    after the longest quiet period is the most valuable.
    """
    *older, latest = sorted(entries, key=_age)
    repeats, ordinary, firsts = list[Entry](), list[Entry](), list[Entry]()
    failed_at_ns: dict[int, int] = {}
    for entry in older:
        if not entry.origin.has_failed:
            ordinary.append(entry)
            continue
        # A log that was retained before its predecessor only appeared to be the first.
        previous_at_ns = failed_at_ns.get(entry.origin.revision)
        if entry.quiet_ns is None and previous_at_ns is not None:
            quiet_ns = entry.finished_at_ns - previous_at_ns
            entry = replace(entry, is_first_failure=quiet_ns >= QUIET_NS, quiet_ns=quiet_ns)
        failed_at_ns[entry.origin.revision] = entry.finished_at_ns
        (firsts if entry.is_first_failure else repeats).append(entry)
    if firsts:
        revision = firsts[-1].origin.revision
        firsts[:-1] = sorted(
            firsts[:-1],
            key=lambda first: (
                first.origin.revision == revision,
                first.quiet_ns is None,
                first.quiet_ns or 0,
            ),
        )
    return [*repeats, *ordinary, *firsts, latest]


def find_expired(entries: Iterable[Entry], now_ns: int, max_age_ns: int) -> Plan:
    """Delete the logs that have reached the age limit."""
    return {
        entry.origin.task_id: 0
        for entry in entries
        if not max_age_ns or now_ns - entry.retained_at_ns >= max_age_ns
    }


def fit_size(entries: Sequence[Entry], size_bytes: int) -> Plan:
    """Delete and trim logs until they take at most `size_bytes`."""
    return _fit(entries, size_bytes, lambda entry: entry.size_bytes)


def fit_count(entries: Sequence[Entry], count: int) -> Plan:
    """Delete logs until at most `count` are left."""
    return _fit(entries, count, lambda entry: 1)


def _age(entry: Entry) -> tuple[int, int, str]:
    return entry.finished_at_ns, entry.retained_at_ns, entry.origin.task_id


def _fit(entries: Sequence[Entry], limit: int, cost: Callable[[Entry], int]) -> Plan:
    plan: Plan = {}
    node = _Group(entries, cost, _LEVELS)
    while node.usage > max(limit, 0):
        node.release(plan)
    return plan


_LEVELS: Sequence[Callable[[Entry], str]] = (
    lambda entry: entry.origin.user,
    lambda entry: entry.origin.owner_id,
    lambda entry: entry.origin.service_id,
)


class _Group:
    """The logs of a node, a user or an owner."""

    def __init__(
        self,
        entries: Sequence[Entry],
        cost: Callable[[Entry], int],
        levels: Sequence[Callable[[Entry], str]],
    ) -> None:
        members: dict[str, list[Entry]] = {}
        for entry in entries:
            members.setdefault(levels[0](entry), []).append(entry)
        # Among members of equal size, the one that has been idle the longest goes first.
        self._heap: list[tuple[int, int, str, _Group | _Service]] = []
        for key, logs in members.items():
            member = _Group(logs, cost, levels[1:]) if levels[1:] else _Service(logs, cost)
            self._heap.append((-member.usage, max(log.retained_at_ns for log in logs), key, member))
        heapq.heapify(self._heap)
        self.usage: int = sum(member.usage for *_, member in self._heap)

    def release(self, plan: Plan) -> int:
        """Delete or trim one log of the largest member, and return the amount that it frees."""
        _, active_at_ns, key, member = self._heap[0]
        freed = member.release(plan)
        heapq.heapreplace(self._heap, (-member.usage, active_at_ns, key, member))
        self.usage -= freed
        return freed


class _Service:
    """The logs of one service."""

    def __init__(self, entries: Sequence[Entry], cost: Callable[[Entry], int]) -> None:
        ordered = order_for_eviction(entries)
        essential = [entry for entry in ordered[-_ESSENTIAL_COUNT:-1] if entry.is_first_failure]
        self._essential_count = len(essential) + 1
        self._distinct_count = 1 + sum(
            entry.is_first_failure or not entry.origin.has_failed for entry in ordered[:-1]
        )
        self._queue = [entry.origin.task_id for entry in reversed(ordered)]
        self._sizes = {entry.origin.task_id: cost(entry) for entry in ordered}
        self._largest = [(-size, task_id) for task_id, size in self._sizes.items()]
        heapq.heapify(self._largest)
        self.usage: int = sum(self._sizes.values())

    def release(self, plan: Plan) -> int:
        """Delete or trim one log, and return the amount that it frees."""
        while self._sizes[self._largest[0][1]] == 0:
            heapq.heappop(self._largest)
        task_id = self._largest[0][1]
        size = self._sizes[task_id]
        # One large log must not push out all others, except for the middle of a crash loop.
        is_dominant = 2 * size > self.usage and len(self._queue) <= self._distinct_count
        if size > MIN_TRIMMED_BYTES and (is_dominant or len(self._queue) <= self._essential_count):
            # Trimming rewrites the file, so it takes a large step.
            new_size = max(size * 3 // 4 // PAGE_BYTES * PAGE_BYTES, MIN_TRIMMED_BYTES)
            heapq.heapreplace(self._largest, (-new_size, task_id))
        else:
            task_id, new_size = self._queue.pop(), 0
        freed = self._sizes[task_id] - new_size
        plan[task_id] = self._sizes[task_id] = new_size
        self.usage -= freed
        return freed
