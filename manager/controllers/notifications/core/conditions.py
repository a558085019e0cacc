"""Conditions, and the debouncing that decides when a changed condition is reported."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.rows.notifications import Incident

RECOVERY_DELAY_S = 10.0
# After an outage or a hold, tasks need time to start and to leave their restart backoff.
SUPPRESSION_GRACE_S = 120.0
# Changes within this interval share a message, so that no user can flood a channel.
MESSAGE_INTERVAL_S = 15.0
# The incidents of one message must fit in one Raft command.
CHANGES_LIMIT = 500


class State(enum.Enum):
    """The state of a condition.

    UNKNOWN and SUPPRESSED neither open nor resolve an incident. SUPPRESSED means that a failure is
    expected, because of a lost node or a deliberate operation.
    """

    HEALTHY = "healthy"
    FAILING = "failing"
    UNKNOWN = "unknown"
    SUPPRESSED = "suppressed"


@dataclass(frozen=True, slots=True)
class Condition:
    """The current state of something that is monitored."""

    key: str
    """The ID of the condition's incident, such as "node/ID"."""
    state: State
    title: str = ""
    describe: Callable[[], Sequence[str]] = tuple
    """Returns the details. They are computed only for a message, because diagnoses are costly."""
    delay_s: float = RECOVERY_DELAY_S
    """How long the state must last. With 0, it is reported even if it has since changed."""
    stage: str = ""
    """See `Incident.stage`."""


class Debouncer:
    """Tracks how long conditions have differed from the stored incidents.

    A new leader starts with no history, which delays a message but does not repeat it.
    """

    def __init__(self) -> None:
        self._changes: dict[str, tuple[float, Condition]] = {}
        self._suppressed_until: dict[str, float] = {}
        self._next_message_at = float("-inf")

    def record_event(self, now: float, event: Condition, incident: Incident | None) -> None:
        """Record a failure that has no delay, and may be over before the next `select_due`."""
        if event.state is State.FAILING and _is_change(event, incident):
            self._changes[event.key] = now, event

    def select_due(
        self, now: float, conditions: Iterable[Condition], incidents: Mapping[str, Incident]
    ) -> list[Condition]:
        """Record all current conditions, and return the changes to report in one message."""
        current = {condition.key: condition for condition in conditions}
        for key, incident in incidents.items():
            if key not in current:
                current[key] = Condition(key, State.HEALTHY, f"No longer applies: {incident.title}")
        for key, (_, event) in self._changes.items():
            if not event.delay_s and _is_change(event, incidents.get(key)):
                current[key] = event
        self._track(now, current.values(), incidents)
        elapsed = [
            (now - since, condition)
            for key, (since, condition) in self._changes.items()
            if condition.state is State.HEALTHY or key not in self._suppressed_until
        ]
        is_due = any(elapsed_s >= condition.delay_s for elapsed_s, condition in elapsed)
        if not is_due or now < self._next_message_at:
            return []
        self._next_message_at = now + MESSAGE_INTERVAL_S
        # Failures with a common cause are detected a few seconds apart.
        return [
            condition
            for elapsed_s, condition in elapsed
            if elapsed_s >= max(condition.delay_s / 3, condition.delay_s - MESSAGE_INTERVAL_S)
        ][:CHANGES_LIMIT]

    def _track(
        self, now: float, conditions: Iterable[Condition], incidents: Mapping[str, Incident]
    ) -> None:
        previous, self._changes = self._changes, {}
        self._suppressed_until = {
            key: until for key, until in self._suppressed_until.items() if until > now
        }
        for condition in conditions:
            key = condition.key
            if condition.state is State.SUPPRESSED:
                self._suppressed_until[key] = now + SUPPRESSION_GRACE_S
            elif _is_change(condition, incidents.get(key)):
                since, earlier = previous.get(key, (now, condition))
                self._changes[key] = since if earlier.state is condition.state else now, condition


def _is_change(condition: Condition, incident: Incident | None) -> bool:
    if condition.state is State.FAILING:
        return incident is None or incident.stage != condition.stage
    return condition.state is State.HEALTHY and incident is not None
