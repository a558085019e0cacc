"""Fair sharing of a manager's limited resources, such as log streams, between callers.

A user gets another slot only while more slots are free than the user already holds. One user can
therefore hold at most half of the slots, a second user half of the rest, and so on. Admins, nodes,
and managers may take the last slots.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from skep.domain.identity import Caller, current_caller
from skep.errors import CallError, Code

# One eighth of the slots is reserved for callers without limits.
RESERVED_DIVISOR = 8
# Write rate per user: a burst of 4 MiB, then 1 MiB per second. All other callers wait while
# managers persist and replicate a write. A small write is charged as 8 KiB.
BYTES_PER_S = 1024**2
BURST_S = 4.0
MIN_COST_BYTES = 8 * 1024
# Clients wait only a few seconds for a response.
MAX_WAIT_S = 4.0


class ConcurrencyLimiter:
    """A fair limit on the concurrent use of a resource, such as log streams."""

    def __init__(self, resource: str, limit: int) -> None:
        self._resource = resource
        self._limit = limit
        self._in_use: Counter[str] = Counter()

    @property
    def in_use(self) -> int:
        """The number of slots in use."""
        return self._in_use.total()

    @contextmanager
    def acquire(self) -> Iterator[None]:
        """Hold a slot for the current caller.

        Raises:
            CallError: No slot is available to this caller.
        """
        caller = current_caller.get()
        is_limited = caller is not None and caller.identity.role.is_limited
        user = caller.identity.name if caller is not None and is_limited else ""
        in_use, held = self.in_use, self._in_use[user] if user else 0
        reserved = self._limit // RESERVED_DIVISOR if user else 0
        if held >= self._limit - reserved - in_use:
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"{in_use} of {self._limit} {self._resource} are already in use, {held} of them "
                "by you"
                if user
                else f"all {self._limit} {self._resource} are already in use",
            )
        self._in_use[user] += 1
        try:
            yield
        finally:
            self._in_use[user] -= 1
            if not self._in_use[user]:
                del self._in_use[user]


class RateLimiter:
    """Limits the rate at which each user writes to the database."""

    def __init__(self) -> None:
        # The time at which each user's previous writes stop counting against the rate limit.
        self._until: dict[str, float] = {}

    def reserve(self, caller: Caller | None, now: float, size: int) -> float:
        """Charge a caller for a write of `size` bytes, and return how many seconds it must wait.

        Raises:
            CallError: The wait would exceed `MAX_WAIT_S`.
        """
        if caller is None or not caller.identity.role.is_limited:
            return 0.0
        user = caller.identity.name
        until = max(self._until.get(user, 0.0), now - BURST_S)
        if until - now > MAX_WAIT_S:
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"{user} exceeded the write rate limit of {BYTES_PER_S // 1024} KiB/s; try again "
                "later",
                {"retry-after-ms": "1000"},
            )
        self._until[user] = until + max(size, MIN_COST_BYTES) / BYTES_PER_S
        return max(until - now, 0.0)
