"""The event trace of a simulated world, as lines and as a running hash.

Two runs of one seed must produce the same hash. This detects hidden nondeterminism, such as set
order, memory addresses and the real clock. The last lines are retained and printed when a seed
fails.
"""

from __future__ import annotations

import hashlib
from collections import Counter, deque
from collections.abc import Callable

# Enough lines to show the cause of a failure, but few enough to read.
LINES_KEPT = 200


class Trace:
    """Records events, timestamped with the virtual time from `now`.

    With `is_full`, every line is retained, so that two runs can be compared line by line.
    """

    def __init__(self, now: Callable[[], float], *, is_full: bool = False) -> None:
        self._now = now
        self._hash = hashlib.blake2b(digest_size=16)
        self._lines: deque[str] = deque(maxlen=None if is_full else LINES_KEPT)
        self.count = 0
        self.faults: Counter[str] = Counter()
        self.features: Counter[str] = Counter()
        """How often each feature was exercised, in scenarios that track it. Includes zeros."""

    def note(self, kind: str, text: str) -> None:
        """Record an event, such as note("disk", "m1 sync log 0.004")."""
        line = f"{self._now():.6f} {kind} {text}"
        self.count += 1
        self._hash.update(line.encode())
        self._lines.append(line)

    def fault(self, kind: str, text: str) -> None:
        """Record a fault; faults are also counted by kind."""
        self.faults[kind] += 1
        self.note(f"fault:{kind}", text)

    @property
    def digest(self) -> str:
        """The hash of all lines so far."""
        return self._hash.hexdigest()

    def lines(self, last: int = LINES_KEPT) -> list[str]:
        """Return the most recent lines, oldest first."""
        return list(self._lines)[-last:]
