"""State machine that connects one client to a task within a time limit.

Clients should not notice when one of several tasks is down. No client data is sent until a task
accepts the connection, so it is safe to try the next task. Tasks that timed out are retried if no
others remain and there is time left, because on an overloaded machine all tasks are slow.

The states are idle, connecting and over. Each failed attempt moves on to the next candidate or
gives up. Steps are small integers because this code runs for every connection.
"""

from __future__ import annotations

from typing import Final

from skep.domain.base import TaskId
from skep.netproxy.relay.core.balance import Balancer
from skep.netproxy.relay.core.protocol import Candidate

# A lost SYN is retransmitted after 1 s. A task that has not responded by this time is tried last.
ATTEMPT_S = 2.0
# Time limit for all of a client's attempts combined.
TOTAL_S = 8.0

# Actions returned to the caller.
CONNECT: Final = 1  # connect to `candidate`, waiting at most `within_s`
FLOW: Final = 2  # start relaying; the caller releases the candidate afterward
GIVE_UP: Final = 3  # `kind` is for metrics, `describe_attempts()` for the log

_IDLE, _CONNECTING, _OVER = range(3)
_STATES = ("idle", "connecting", "over")


class Dial:
    """The state of one client's attempts to connect to a task."""

    __slots__ = (
        "_balancer",
        "_gives_up_at",
        "_slow",
        "_state",
        "_tried",
        "candidate",
        "ejections",
        "kind",
        "within_s",
    )

    def __init__(self, balancer: Balancer) -> None:
        self._balancer = balancer
        self._state = _IDLE
        self._tried: dict[TaskId, str] = {}
        self._slow: list[TaskId] = []
        self._gives_up_at = 0.0
        self.candidate: Candidate | None = None
        self.within_s = ATTEMPT_S
        self.ejections = 0  # number of ejections that this client's attempts caused
        self.kind = ""

    def start(self, now: float) -> int:
        """Pick the first task to try. Returns CONNECT or GIVE_UP."""
        assert self._state == _IDLE, self._describe()
        self._gives_up_at = now + TOTAL_S
        return self._try_next(now)

    def connected(self) -> int:
        """Record that the connection to the task is established. Returns FLOW."""
        candidate = self.candidate
        assert self._state == _CONNECTING, self._describe()
        assert candidate is not None
        self._state = _OVER
        self._balancer.record_success(candidate.task_id)
        return FLOW

    def refused(self, now: float, reason: str) -> int:
        """Record a failed attempt. Returns CONNECT or GIVE_UP."""
        candidate = self._end_attempt(reason)
        self.ejections += self._balancer.record_failure(now, candidate.task_id)
        return self._try_next(now)

    def timed_out(self, now: float) -> int:
        """Record that the task did not respond in time. Returns CONNECT or GIVE_UP."""
        assert self.candidate is not None, self._describe()
        self._slow.append(self.candidate.task_id)
        return self.refused(now, f"timed out after {self.within_s:.1f} s")

    def withdrawn(self, now: float) -> int:
        """Record that the task was removed during the attempt. Returns CONNECT or GIVE_UP."""
        self._end_attempt("withdrawn")
        return self._try_next(now)

    def abandon(self) -> None:
        """Abandon the connection attempt. Idempotent."""
        if self._state == _CONNECTING:
            self._end_attempt("abandoned")
        self._state = _OVER

    def describe_attempts(self) -> str:
        """Return a summary of the failed attempts for the log."""
        summary = ", ".join(f"{task_id} {reason}" for task_id, reason in self._tried.items())
        return summary or "no healthy task"

    def _end_attempt(self, reason: str) -> Candidate:
        candidate = self.candidate
        assert self._state == _CONNECTING, self._describe()
        assert candidate is not None
        self._state = _IDLE
        self.candidate = None
        self._tried[candidate.task_id] = reason
        self._balancer.release(candidate.task_id)
        return candidate

    def _try_next(self, now: float) -> int:
        remaining_s = self._gives_up_at - now
        if remaining_s <= 0.0:
            return self._give_up("timeout")
        candidate, max_s = self._balancer.pick(now, self._tried), ATTEMPT_S
        if candidate is None and self._slow:
            for task_id in self._slow:
                del self._tried[task_id]
            self._slow.clear()
            candidate, max_s = self._balancer.pick(now, self._tried), TOTAL_S
        if candidate is None:
            return self._give_up("refused" if self._tried else "no_endpoints")
        self._state = _CONNECTING
        self.candidate = candidate
        self.within_s = min(remaining_s, max_s)
        return CONNECT

    def _give_up(self, kind: str) -> int:
        self._state = _OVER
        self.kind = kind
        return GIVE_UP

    def _describe(self) -> str:
        return f"{_STATES[self._state]}; tried {self._tried}; now {self.candidate}"
