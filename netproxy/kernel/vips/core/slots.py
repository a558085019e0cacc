"""A slot allocator for the backend array.

A service's backends occupy contiguous slots and are never modified in place. An update allocates
new slots and frees the old ones. A connect call in progress may still read the old slots, so they
are reused only after a grace period.
"""

from __future__ import annotations

import bisect
import itertools
from collections import deque
from collections.abc import Iterable

from skep.errors import Retryable

# A connect call reads the slots for about a microsecond, but if it is preempted on a heavily loaded
# host, it may wait a second for the scheduler.
GRACE_PERIOD_NS = 5 * 10**9


class SlotAllocator:
    """An allocator for slot ranges. Times are in nanoseconds of any monotonic clock."""

    def __init__(self, count: int, used: Iterable[tuple[int, int]] = ()) -> None:
        """Initialize the allocator, given the `used` slot ranges as (first, count) pairs."""
        self._free: list[tuple[int, int]] = []  # sorted and coalesced
        self._pending: deque[tuple[int, int, int]] = deque()  # (free at, first, count)
        at = 0
        for first, length in sorted(used):
            # Overlapping ranges would indicate a bug in the maps. Treat all of them as used.
            if length and first > at:
                self._free.append((at, first - at))
            at = max(at, first + length)
        if at < count:
            self._free.append((at, count - at))

    def allocate(self, count: int, now_ns: int) -> int:
        """Allocate `count` contiguous slots and return the first.

        Raises Retryable if there are not enough free slots.
        """
        if count == 0:
            return 0
        while self._pending and self._pending[0][0] <= now_ns:
            _, first, length = self._pending.popleft()
            self._put_back(first, length)
        for index, (first, length) in enumerate(self._free):
            if length >= count:
                if length == count:
                    del self._free[index]
                else:
                    self._free[index] = (first + count, length - count)
                return first
        raise Retryable(
            f"cannot allocate {count} contiguous slots in the backend table ({self.free_count()} "
            f"free, {sum(s[2] for s in self._pending)} more within {GRACE_PERIOD_NS // 10**9} s)"
        )

    def release(self, first: int, count: int, now_ns: int) -> None:
        """Release slots for reuse after the grace period."""
        if count:
            self._pending.append((now_ns + GRACE_PERIOD_NS, first, count))

    def free_count(self) -> int:
        """Return the number of slots that are available immediately."""
        return sum(length for _, length in self._free)

    def _put_back(self, first: int, count: int) -> None:
        index = bisect.bisect(self._free, (first, 0))
        if index < len(self._free) and self._free[index][0] == first + count:
            count += self._free.pop(index)[1]
        if index and sum(self._free[index - 1]) == first:
            index -= 1
            before = self._free.pop(index)
            first, count = before[0], before[1] + count
        self._free.insert(index, (first, count))

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        for (first, length), (following, _) in itertools.pairwise(self._free):
            assert first + length < following, self._free
        assert all(length > 0 for _, length in self._free), self._free
        ranges = sorted(self._free + [(first, count) for _, first, count in self._pending])
        for (first, length), (following, _) in itertools.pairwise(ranges):
            assert first + length <= following, ranges
