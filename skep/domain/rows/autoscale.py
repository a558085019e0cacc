"""The part of a service's row that explains its automatic scaling.

It has no live metrics, because each change is a write to every manager's disk.
"""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.tasktext import Text

DECISIONS_LIMIT = 10
"""The number of decisions that a service retains."""


class ScalingDecision(Struct, frozen=True, kw_only=True):
    """An automatic change of a service's replica count."""

    at_ns: int
    from_replicas: int
    to_replicas: int
    reason: str
    """The measurement or event that caused the change."""


class AutoscaleStatus(Struct, frozen=True, kw_only=True):
    """The recent decisions for an autoscaled service, and what prevents further decisions."""

    decisions: tuple[ScalingDecision, ...] = ()
    """The latest decisions, oldest first."""
    limit: str = ""
    """Why the service has fewer replicas than it needs: its maximum, a quota, or capacity."""
    missing_data: Text = ""
    """Which metric is unavailable, and why. The service does not scale down until it is back."""
    is_queue_idle: bool = False
    """Whether the queue has been empty for the idle timeout. A service that has a queue may scale
    to zero only while this is set.
    """
