"""Tracks one task's engine calls: in progress, scheduled and retried."""

from __future__ import annotations

from skep.runtime.backoff import backoff_delay
from skep.worker.core.events import Call

# A call that still fails after 15 s (0.5 + 1 + 2 + 4 + 8) is unlikely to recover. The failure is
# then reported to the managers, which can try another node.
MAX_ATTEMPTS = 6
INITIAL_DELAY_S = 0.5
MAX_DELAY_S = 30.0

_MUST_SUCCEED = frozenset({Call.STOP, Call.REMOVE})
TERMINATING_CALLS = _MUST_SUCCEED | {Call.DRAIN, Call.PRE_STOP}
"""Calls that terminate a task. Each cancels all other calls except WAIT and LEADER_PROBE. A
canceled call delivers a result only if it had already finished.
"""
CHECK_CALLS = frozenset({Call.PROBE, Call.READY_PROBE, Call.LEADER_PROBE, Call.STOP_PROBE})
_CANCELLED = frozenset(Call) - _MUST_SUCCEED - {Call.WAIT, Call.LEADER_PROBE}


class Calls:
    """State of one task's engine calls.

    `busy` holds the calls in progress, and `due` the monotonic time of each scheduled call.
    """

    def __init__(self) -> None:
        self.busy: set[Call] = set()
        self.due: dict[Call, float] = {}
        self._failures: dict[Call, int] = {}

    @property
    def are_pending(self) -> bool:
        """Whether any call is in progress or scheduled."""
        return bool(self.busy or self.due)

    def start(self, call: Call) -> bool:
        """Mark a call as in progress. Return False if it already is."""
        if call in self.busy:
            return False
        if call in TERMINATING_CALLS:
            self.busy -= _CANCELLED
            for scheduled in (*_CANCELLED, call):
                self.due.pop(scheduled, None)
        self.busy.add(call)
        return True

    def pop_due(self, call: Call, now: float) -> bool:
        """Return whether a scheduled call is due, and unschedule it if so.

        The timer of a superseded schedule may still fire.
        """
        due = self.due.get(call)
        if due is None or now < due:
            return False
        del self.due[call]
        return True

    def finish(self) -> None:
        """Discard a finished task's pending calls, except for stop and remove."""
        self.due.clear()
        self.busy &= _MUST_SUCCEED

    def failure_count(self, call: Call) -> int:
        """Return the number of consecutive failures of a call."""
        return self._failures.get(call, 0)

    def record_success(self, call: Call) -> None:
        """Mark a call as finished and reset its failure count."""
        self.busy.discard(call)
        self._failures.pop(call, None)

    def record_failure(self, call: Call, *, is_retryable: bool) -> float | None:
        """Record a failure, and return the retry delay, or None if the call is not retried."""
        attempts = self._failures[call] = self.failure_count(call) + 1
        can_retry = is_retryable and (attempts < MAX_ATTEMPTS or call is Call.WAIT)
        if call not in _MUST_SUCCEED and not can_retry:
            return None
        return backoff_delay(attempts - 1, INITIAL_DELAY_S, MAX_DELAY_S)
