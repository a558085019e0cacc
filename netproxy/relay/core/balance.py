"""Load balancing of connections across tasks.

Local and remote tasks are treated equally, because preferring local tasks would overload those on
the node that receives the most clients.

A task that refuses a connection or times out is *ejected*: it receives no connections for a while,
as long as other tasks are available. The ejection time grows with each further failure. Few clients
therefore wait on a dead task, and a recovered task is detected without a health check.
"""

from __future__ import annotations

from collections.abc import Container

from skep.domain.base import TaskId
from skep.domain.spec.service import Balance
from skep.netproxy.relay.core.protocol import Candidate
from skep.runtime.backoff import next_delay

# Long enough for a task's exit to arrive in an update, but short enough for a task that restarts.
FIRST_EJECTION_S = 2.0
# For longer outages, health checks remove the task from the endpoints.
LONGEST_EJECTION_S = 30.0


class _Ejection:
    """The expiration time and duration of a task's ejection from load balancing."""

    __slots__ = ("for_s", "until")

    def __init__(self, until: float, for_s: float) -> None:
        self.until = until
        self.for_s = for_s


class Balancer:
    """Balances the connections of one listener over a changing set of candidate tasks."""

    __slots__ = ("_active", "_balance", "_candidates", "_ejected", "_next")

    def __init__(self, balance: Balance, candidates: tuple[Candidate, ...] = ()) -> None:
        self._balance = balance
        self._candidates = candidates
        self._next = 0
        self._active: dict[TaskId, int] = {}
        self._ejected: dict[TaskId, _Ejection] = {}

    @property
    def candidates(self) -> tuple[Candidate, ...]:
        """The tasks that can currently receive connections."""
        return self._candidates

    def update(self, balance: Balance, candidates: tuple[Candidate, ...]) -> None:
        """Replace the candidates, preserving the counts of open connections."""
        self._balance = balance
        self._candidates = candidates
        if self._ejected:
            present = {candidate.task_id for candidate in candidates}
            self._ejected = {t: ejection for t, ejection in self._ejected.items() if t in present}

    def pick(self, now: float, tried: Container[TaskId]) -> Candidate | None:
        """Pick a candidate that is not in `tried`, or return None if there is none.

        An ejected candidate is picked only as a last resort. The caller must `release` the
        candidate afterward, even if the connection fails.
        """
        candidates, active = self._candidates, self._active
        by_load = self._balance is Balance.LEAST_CONNECTIONS
        count = len(candidates)
        best, chosen, chosen_index = (True, -1), None, 0
        for offset in range(count):
            at = (self._next + offset) % count
            candidate = candidates[at]
            if candidate.task_id in tried:
                continue
            # With round robin, the first candidate that is not ejected wins.
            load = active.get(candidate.task_id, 0) if by_load else 0
            rank = (bool(self._ejected) and self._is_ejected(now, candidate.task_id), load)
            if chosen is None or rank < best:
                best, chosen, chosen_index = rank, candidate, at
                if rank == (False, 0):
                    break
        if chosen is not None:
            self._next = chosen_index + 1
            active[chosen.task_id] = active.get(chosen.task_id, 0) + 1
        return chosen

    def release(self, task_id: TaskId) -> None:
        """Release a picked task after its connection has closed or failed."""
        remaining = self._active[task_id] - 1
        if remaining:
            self._active[task_id] = remaining
        else:
            del self._active[task_id]

    def record_failure(self, now: float, task_id: TaskId) -> bool:
        """Record a refused or timed-out connection, and return whether the task was ejected.

        A listener's only candidate is never ejected.
        """
        present = [candidate.task_id for candidate in self._candidates]
        if len(present) < 2 or task_id not in present:
            return False
        before = self._ejected.get(task_id)
        if before is None:
            for_s = FIRST_EJECTION_S
        elif now < before.until:
            return False  # Already ejected: it was a last resort, or was picked earlier.
        else:
            for_s = next_delay(before.for_s, LONGEST_EJECTION_S)
        self._ejected[task_id] = _Ejection(now + for_s, for_s)
        return True

    def record_success(self, task_id: TaskId) -> None:
        """Record a successful connection, which ends the task's ejection."""
        if self._ejected:
            self._ejected.pop(task_id, None)

    def active(self, task_id: TaskId) -> int:
        """Return the number of open and pending connections to a task."""
        return self._active.get(task_id, 0)

    def _is_ejected(self, now: float, task_id: TaskId) -> bool:
        ejection = self._ejected.get(task_id)
        return ejection is not None and now < ejection.until

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        present = {candidate.task_id for candidate in self._candidates}
        assert len(present) == len(self._candidates), "a task is listed twice"
        assert set(self._ejected) <= present, (self._ejected, present)
        for ejection in self._ejected.values():
            assert FIRST_EJECTION_S <= ejection.for_s <= LONGEST_EJECTION_S
        assert all(count > 0 for count in self._active.values()), self._active
