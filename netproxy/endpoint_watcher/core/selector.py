"""Which manager to follow, and when to try another.

Any manager will do. When a stream fails or falls silent, another manager is chosen at random, after
a growing delay with jitter, so that a thousand netproxies don't connect to the next one at once.
The delay is reset by the first useful frame.
"""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.address import KnownManagers
from skep.runtime.backoff import backoff_delay
from skep.runtime.env import Random

# Managers send something at least this often.
KEEPALIVE_S = 2.0
# Three periods, as for heartbeats: a short pause of a manager is no reason to leave it.
SILENCE_LIMIT_S = 3 * KEEPALIVE_S
FIRST_BACKOFF_S = 0.1
LONGEST_BACKOFF_S = 5.0


@dataclass(frozen=True, slots=True)
class FrameReceived:
    """A useful frame came on stream `number`; `managers` are all managers' addresses, if it names
    them."""

    now: float
    number: int
    managers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StreamFailed:
    """Stream `number` could not be opened, has ended, or is of no use."""

    now: float
    number: int
    why: str


@dataclass(frozen=True, slots=True)
class DeadlineReached:
    """The time of the last `SetDeadline` has come. The first one starts everything."""

    now: float


Event = FrameReceived | StreamFailed | DeadlineReached


@dataclass(frozen=True, slots=True)
class Dial:
    """Open stream `number` to `address`."""

    number: int
    address: str


@dataclass(frozen=True, slots=True)
class Leave:
    """Close stream `number`, and ignore what still comes of it."""

    number: int
    why: str


@dataclass(frozen=True, slots=True)
class SetDeadline:
    """Send `DeadlineReached` at this time, instead of any that was set before."""

    at: float


Effect = Dial | Leave | SetDeadline


class ManagerSelector:
    """`number` is that of the current or the last stream; `rng` picks the next manager."""

    def __init__(self, managers: KnownManagers, rng: Random) -> None:
        self._managers = managers
        self._rng = rng
        self._is_following = False
        self._last: str | None = None
        self._last_frame_at = 0.0
        self._dial_at = 0.0
        self._failures = 0
        self.number = 0

    def step(self, event: Event) -> list[Effect]:
        """Handle an event."""
        if isinstance(event, DeadlineReached):
            return self._deadline(event.now)
        if not self._is_following or event.number != self.number:
            return []
        if isinstance(event, StreamFailed):
            return self._leave(event.now, event.why)
        self._last_frame_at = event.now
        self._failures = 0
        if event.managers:
            self._managers.reported = event.managers
        return []

    def _dial(self, now: float) -> list[Effect]:
        addresses = self._managers.candidates(self._failures)
        others = [address for address in addresses if address != self._last]
        self._last = self._rng.choice(others or list(addresses))
        self.number += 1
        self._is_following = True
        self._last_frame_at = now
        return [Dial(self.number, self._last), SetDeadline(now + SILENCE_LIMIT_S)]

    def _leave(self, now: float, why: str) -> list[Effect]:
        self._is_following = False
        longest_s = backoff_delay(self._failures, FIRST_BACKOFF_S, LONGEST_BACKOFF_S)
        self._failures = min(self._failures + 1, 16)
        self._dial_at = now + longest_s * self._rng.uniform(0.5, 1.0)
        return [Leave(self.number, why), SetDeadline(self._dial_at)]

    def _deadline(self, now: float) -> list[Effect]:
        if not self._is_following:
            return self._dial(now) if now >= self._dial_at else [SetDeadline(self._dial_at)]
        # A frame may have come since the deadline was set.
        silent_until = self._last_frame_at + SILENCE_LIMIT_S
        if now < silent_until:
            return [SetDeadline(silent_until)]
        return self._leave(now, f"silent for {now - self._last_frame_at:.1f} s")
