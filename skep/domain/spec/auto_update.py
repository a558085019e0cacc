"""The settings of `x-auto-update`."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, Struct


class AutoUpdateSpec(Struct, frozen=True, kw_only=True):
    """When the leader releases the image that a service's tag has moved to."""

    schedule: str = ""
    """A cron expression. It is required."""
    timezone: str = "UTC"
    deadline_ns: int | None = None
    """An update that cannot start within this time of being due waits for the next scheduled time.
    By default, it starts as soon as it can.
    """
    stable_for_ns: int = 3600 * SECOND_NS
    """How long the tag must have pointed to the same digest."""
    accept_risk: bool = False
    """Update the service even if a bad release would not be detected or rolled back."""
