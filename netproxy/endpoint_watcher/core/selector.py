"""Selects the manager to stream endpoints from, and fails over to another.

Any manager can serve the stream. When a stream fails or times out, another manager is picked at
random after an exponential backoff with jitter, so that a thousand netproxies do not reconnect at
once. The first valid frame resets the backoff.
"""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.address import KnownManagers
from skep.runtime.backoff import backoff_delay
from skep.runtime.env import Random

# Managers send a frame at least this often.
KEEPALIVE_S = 2.0
# Three keepalive periods, as with heartbeats, so that a brief pause does not trigger a failover.
SILENCE_LIMIT_S = 3 * KEEPALIVE_S
# Connecting normally takes milliseconds, so the first attempts give up well before the silence
# limit. Later attempts get all of it, because the path may be slow or lossy.
DIAL_DEADLINE_S, QUICK_DIALS = 2.0, 2
FIRST_BACKOFF_S = 0.1
LONGEST_BACKOFF_S = 5.0


@dataclass(frozen=True, slots=True)
class FrameReceived:
    """A valid frame arrived on stream `number`."""

    now: float
    number: int
    managers: tuple[str, ...] = ()
    """Addresses of all managers, if the frame included them."""


@dataclass(frozen=True, slots=True)
class StreamFailed:
    """Stream `number` failed to open, was closed, or is unusable."""

    now: float
    number: int
    reason: str


@dataclass(frozen=True, slots=True)
class DeadlineReached:
    """The deadline from the latest `SetDeadline` has passed.

    The first such event starts the selector.
    """

    now: float


Event = FrameReceived | StreamFailed | DeadlineReached


@dataclass(frozen=True, slots=True)
class Dial:
    """Open stream `number` to `address`."""

    number: int
    address: str


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Close stream `number` and ignore any further events from it."""

    number: int
    reason: str


@dataclass(frozen=True, slots=True)
class SetDeadline:
    """Schedule `DeadlineReached`, replacing any earlier deadline."""

    at: float


Effect = Dial | CloseStream | SetDeadline


class ManagerSelector:
    """State machine that picks a manager at random and fails over when its stream breaks.

    `number` identifies the current or most recent stream.
    """

    def __init__(self, managers: KnownManagers, rng: Random) -> None:
        self._managers = managers
        self._rng = rng
        self._is_following = False
        self._last: str | None = None
        self._last_frame_at = 0.0
        self._dial_at = 0.0
        self._failures = 0
        self.number = 0

    @property
    def dial_deadline_s(self) -> float:
        """The time that the current attempt has to open its stream."""
        return DIAL_DEADLINE_S if self._failures <= QUICK_DIALS else SILENCE_LIMIT_S

    def step(self, event: Event) -> list[Effect]:
        """Handle an event and return the resulting effects."""
        if isinstance(event, DeadlineReached):
            return self._on_deadline(event.now)
        if not self._is_following or event.number != self.number:
            return []
        if isinstance(event, StreamFailed):
            return self._close_stream(event.now, event.reason)
        self._last_frame_at = event.now
        self._failures = 0
        if event.managers:
            self._managers.reported = event.managers
        return []

    def _dial(self, now: float) -> list[Effect]:
        addresses = self._managers.candidates(self._failures)
        alternatives = [address for address in addresses if address != self._last]
        self._last = self._rng.choice(alternatives or list(addresses))
        self.number += 1
        self._is_following = True
        self._last_frame_at = now
        return [Dial(self.number, self._last), SetDeadline(now + SILENCE_LIMIT_S)]

    def _close_stream(self, now: float, reason: str) -> list[Effect]:
        self._is_following = False
        longest_s = backoff_delay(self._failures, FIRST_BACKOFF_S, LONGEST_BACKOFF_S)
        self._failures = min(self._failures + 1, 16)
        self._dial_at = now + longest_s * self._rng.uniform(0.5, 1.0)
        return [CloseStream(self.number, reason), SetDeadline(self._dial_at)]

    def _on_deadline(self, now: float) -> list[Effect]:
        if not self._is_following:
            return self._dial(now) if now >= self._dial_at else [SetDeadline(self._dial_at)]
        # A frame may have arrived since the deadline was set.
        silent_until = self._last_frame_at + SILENCE_LIMIT_S
        if now < silent_until:
            return [SetDeadline(silent_until)]
        return self._close_stream(now, f"no frame received for {now - self._last_frame_at:.1f} s")
