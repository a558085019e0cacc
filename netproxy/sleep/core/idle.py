"""Decides from periodic samples whether a task, or a node's entry points, have been idle."""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

# A sample costs a few milliseconds per task. Counters cover the time between samples.
MIN_PERIOD_S, MAX_PERIOD_S = 0.5, 5.0


class Sample(NamedTuple):
    """The connections at one instant."""

    opened: int = 0
    """A counter that changes with every new connection or request, except for health checks."""
    connections: frozenset[Hashable] = frozenset()
    """The open connections. In the relay data plane, they include running health checks."""


def sample_period_s(idle_timeout_s: float) -> float:
    """Return the time between two samples of a service."""
    return min(max(idle_timeout_s / 5, MIN_PERIOD_S), MAX_PERIOD_S)


class IdleTimer:
    """Measures how long consecutive samples have shown no activity."""

    def __init__(self) -> None:
        self.latest: Sample | None = None
        self._active_at = self._sampled_at = 0.0
        self._was_connected = False

    def record(self, now: float, sample: Sample | None) -> None:
        """Add a sample. None means that the measurement failed, which restarts the timer."""
        before, self.latest, self._sampled_at = self.latest, sample, now
        if before is None or sample is None:
            self._active_at = now
            return
        # A health check ends before the next sample, so it does not restart the timer.
        is_connected = not sample.connections.isdisjoint(before.connections)
        if is_connected or self._was_connected or sample.opened != before.opened:
            self._active_at = now
        self._was_connected = is_connected

    def is_idle(self, timeout_s: float) -> bool:
        """Return whether the samples prove that there was no connection for `timeout_s`."""
        if self.latest is None or self.latest.connections:
            return False
        return self._sampled_at - self._active_at >= timeout_s
