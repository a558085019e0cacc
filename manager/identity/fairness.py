"""Fair shares of what all callers of a manager use together, such as the streams of logs.

A user gets another place only while at least as many are free as the user has. One user therefore
has half of them at most, a second one half of the rest, and there is a place for the next.
Administrators, nodes and managers may take the last ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from skep.domain.identity import Caller, current_caller
from skep.errors import CallError, Code

# An eighth of the places is not for users with limits.
KEPT_SHARE = 8
# The changes of one user: 4 MiB at once, and then 1 MiB a second. All others wait while managers
# write and send them. Small ones cost as much as 8 KiB.
BYTES_PER_S = 1024**2
BURST_S = 4.0
LEAST_BYTES = 8 * 1024
# Clients wait some seconds for an answer.
LONGEST_WAIT_S = 4.0


class Shares:
    """Places for `what`, such as "streams of logs"."""

    def __init__(self, what: str, limit: int) -> None:
        self._what = what
        self._limit = limit
        self._taken: Counter[str] = Counter()

    @property
    def taken(self) -> int:
        """The number of places that are in use."""
        return self._taken.total()

    @contextmanager
    def place(self) -> Iterator[None]:
        """Take a place for the present caller. Raises CallError if there is none."""
        caller = current_caller.get()
        is_limited = caller is not None and caller.identity.role.is_limited
        who = caller.identity.name if caller is not None and is_limited else ""
        taken, mine = self.taken, self._taken[who] if who else 0
        kept = self._limit // KEPT_SHARE if who else 0
        if mine >= self._limit - kept - taken:
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"{taken} of {self._limit} {self._what} are in use already, {mine} of them yours"
                if who
                else f"all {self._limit} {self._what} are in use already",
            )
        self._taken[who] += 1
        try:
            yield
        finally:
            self._taken[who] -= 1
            if not self._taken[who]:
                del self._taken[who]


class Pace:
    """Limits the rate at which each user writes to the database."""

    def __init__(self) -> None:
        # The time at which each user's writes so far are paid for.
        self._until: dict[str, float] = {}

    def wait_s(self, caller: Caller | None, now: float, size: int) -> float:
        """How long a change of `size` bytes has to wait. Raises CallError if that would take too
        long."""
        if caller is None or not caller.identity.role.is_limited:
            return 0.0
        who = caller.identity.name
        until = max(self._until.get(who, 0.0), now - BURST_S)
        if until - now > LONGEST_WAIT_S:
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"{who} writes more than {BYTES_PER_S // 1024} KiB a second; try again later",
                {"retry-after-ms": "1000"},
            )
        self._until[who] = until + max(size, LEAST_BYTES) / BYTES_PER_S
        return max(until - now, 0.0)
