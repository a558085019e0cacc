"""Fair sharing of limited resources, such as log streams, between users on managers and nodes.

A user gets another slot only while more slots are free than the user already holds. One user can
therefore hold at most half of the slots, a second user half of the rest, and so on. Admins, nodes,
and managers may take the last slots. They share the account "". A user's previews have a separate
account, which gets half as much.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from skep.domain.identity import Caller, current_caller
from skep.domain.metric_accounts import is_preview_account, name_account
from skep.domain.principal import UNKNOWN_PRINCIPAL, Principal
from skep.errors import CallError, Code

# One eighth of the slots is reserved for callers without limits.
RESERVED_DIVISOR = 8
# Previews come from pull requests, so their work counts twice against a rate or a share.
PREVIEW_WEIGHT = 2
# Write rate per user: a burst of 4 MiB, then 1 MiB per second. All other callers wait while
# managers persist and replicate a write. A small write is charged as 8 KiB.
BYTES_PER_S = 1024**2
BURST_S = 4.0
MIN_COST_BYTES = 8 * 1024
# Clients wait only a few seconds for a response.
MAX_WAIT_S = 4.0


def account_of(principal: Principal) -> str:
    """Return the account that is charged for a principal's work, or "" if it has no limits."""
    if principal.is_admin:
        return ""
    return name_account(principal.user or UNKNOWN_PRINCIPAL.user, is_preview=principal.is_preview)


def _get_weight(account: str) -> int:
    return PREVIEW_WEIGHT if is_preview_account(account) else 1


def current_account() -> str:
    """Return the account that is charged for the current API call, or "" if it has no limits."""
    caller = current_caller.get()
    return caller.identity.name if caller is not None and caller.identity.role.is_limited else ""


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

    def count_available(self, account: str) -> int:
        """Return how many slots an account can take at once."""
        free = self._limit - self.in_use
        if not account:
            return max(free, 0)
        held = self._in_use[account]
        share = -(-(free + held - self._limit // RESERVED_DIVISOR) // (2 * _get_weight(account)))
        return max(share - held, 0)

    def charge(self, account: str, count: int) -> None:
        """Record that an account has taken slots, or has released them if `count` is negative."""
        self._in_use[account] += count
        if not self._in_use[account]:
            del self._in_use[account]

    def acquire(self) -> AbstractContextManager[None]:
        """Hold a slot for the current caller; see `acquire_for`."""
        return self.acquire_for(current_account())

    @contextmanager
    def acquire_for(self, account: str) -> Iterator[None]:
        """Hold a slot for an account.

        Raises:
            CallError: No slot is available to this account.
        """
        if not self.count_available(account):
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"{self.in_use} of {self._limit} {self._resource} are already in use, "
                f"{self._in_use[account]} of them by you"
                if account
                else f"all {self._limit} {self._resource} are already in use",
            )
        self.charge(account, 1)
        try:
            yield
        finally:
            self.charge(account, -1)


class Pacer:
    """Spreads each account's work over time, in the order in which it is requested.

    An account that was idle can use `BURST_S` times `rate_per_s` without waiting.
    """

    def __init__(self, rate_per_s: float) -> None:
        self._rate_per_s = rate_per_s
        # The time at which each account's previous work stops counting against the rate.
        self._until: dict[str, float] = {}

    def wait_s(self, account: str, now: float) -> float:
        """Return how many seconds an account's next work must wait."""
        return max(self._until.get(account, now) - now, 0.0)

    def reserve(self, account: str, now: float, amount: float) -> float:
        """Charge an account for work, and return how many seconds it must wait before it starts."""
        wait_s = self.wait_s(account, now)
        if account:
            until = max(self._until.get(account, -math.inf), now - BURST_S)
            self._until[account] = until + amount * _get_weight(account) / self._rate_per_s
        return wait_s


class RateLimiter:
    """Limits the rate at which each user writes to the database."""

    def __init__(self) -> None:
        self._pacer = Pacer(BYTES_PER_S)

    def reserve(self, caller: Caller | None, now: float, size: int) -> float:
        """Charge a caller for a write of `size` bytes, and return how many seconds it must wait.

        Raises:
            CallError: The wait would exceed `MAX_WAIT_S`.
        """
        if caller is None or not caller.identity.role.is_limited:
            return 0.0
        user = caller.identity.name
        if self._pacer.wait_s(user, now) > MAX_WAIT_S:
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"{user} exceeded the write rate limit of {BYTES_PER_S // 1024} KiB/s; try again "
                "later",
                {"retry-after-ms": "1000"},
            )
        return self._pacer.reserve(user, now, max(size, MIN_COST_BYTES))
