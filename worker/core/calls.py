"""The engine calls of one task: those under way, those scheduled, and their retries."""

from __future__ import annotations

from skep.runtime.backoff import backoff_delay
from skep.worker.core.events import Call

# What still fails after 15 s (0.5 + 1 + 2 + 4 + 8) is unlikely to pass. Managers are then
# informed, and can try another node.
TRIES_LIMIT = 6
FIRST_DELAY_S = 0.5
LONGEST_DELAY_S = 30.0

_MUST_SUCCEED = frozenset({Call.STOP, Call.REMOVE})
ENDING = _MUST_SUCCEED | {Call.DRAIN, Call.PRE_STOP}
"""The calls that end a task. Each cancels the others but WAIT, of which no result arrives then."""
_CANCELLED = frozenset(Call) - _MUST_SUCCEED - {Call.WAIT}


class Calls:
    """`busy` are the calls under way; `due` has the monotonic time of each scheduled call."""

    def __init__(self) -> None:
        self.busy: set[Call] = set()
        self.due: dict[Call, float] = {}
        self._failures: dict[Call, int] = {}

    @property
    def are_pending(self) -> bool:
        """Whether any call is under way or scheduled."""
        return bool(self.busy or self.due)

    def begin(self, call: Call) -> bool:
        """Begin a call; False if it is under way already."""
        if call in self.busy:
            return False
        if call in ENDING:
            self.busy -= _CANCELLED
            for scheduled in (*_CANCELLED, call):
                self.due.pop(scheduled, None)
        self.busy.add(call)
        return True

    def is_due(self, call: Call, now: float) -> bool:
        """Whether a scheduled call is due, which unschedules it. Timers of replaced schedules may
        still fire."""
        due = self.due.get(call)
        if due is None or now < due:
            return False
        del self.due[call]
        return True

    def end(self) -> None:
        """The task is over: forget all calls but those that must succeed."""
        self.due.clear()
        self.busy &= _MUST_SUCCEED

    def tries(self, call: Call) -> int:
        """The number of failures in a row."""
        return self._failures.get(call, 0)

    def succeeded(self, call: Call) -> None:
        """End a call, and reset its failures."""
        self.busy.discard(call)
        self._failures.pop(call, None)

    def failed(self, call: Call, *, is_retryable: bool) -> float | None:
        """Count a failure. Returns the delay before the next try, or None to give up."""
        tries = self._failures[call] = self.tries(call) + 1
        may_go_on = is_retryable and (tries < TRIES_LIMIT or call is Call.WAIT)
        if call not in _MUST_SUCCEED and not may_go_on:
            return None
        return backoff_delay(tries - 1, FIRST_DELAY_S, LONGEST_DELAY_S)
