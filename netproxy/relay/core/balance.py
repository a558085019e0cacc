"""Which task gets the next connection.

Tasks on this node and on others count alike: preferring local ones would overload the tasks of the
node that gets the most clients.

A task that refuses a connection or doesn't answer in time is *ejected*: it gets no connections for
a while, as long as there are others. The time grows with each further failure. So few clients have
to wait for a task that is down, and one that is back is found without a health check.
"""

from __future__ import annotations

from collections.abc import Container

from skep.domain.base import TaskId
from skep.domain.spec.service import Balance
from skep.netproxy.relay.core.protocol import Candidate
from skep.runtime.backoff import next_delay

# Long enough for the end of a task to arrive as an update, short enough for one that only restarts.
FIRST_EJECTION_S = 2.0
# After longer failures, health checks remove the task from the endpoints.
LONGEST_EJECTION_S = 30.0


class _Ejection:
    """Its end, and its length."""

    __slots__ = ("for_s", "until")

    def __init__(self, until: float, for_s: float) -> None:
        self.until = until
        self.for_s = for_s


class Balancer:
    """Balances the connections of one listener over its candidates, which may change."""

    __slots__ = ("_active", "_balance", "_candidates", "_ejected", "_next")

    def __init__(self, balance: Balance, candidates: tuple[Candidate, ...] = ()) -> None:
        self._balance = balance
        self._candidates = candidates
        self._next = 0
        self._active: dict[TaskId, int] = {}
        self._ejected: dict[TaskId, _Ejection] = {}

    @property
    def candidates(self) -> tuple[Candidate, ...]:
        """The current candidates."""
        return self._candidates

    def update(self, balance: Balance, candidates: tuple[Candidate, ...]) -> None:
        """Replace the candidates. Open connections still count."""
        self._balance = balance
        self._candidates = candidates
        if self._ejected:
            present = {candidate.task_id for candidate in candidates}
            self._ejected = {t: each for t, each in self._ejected.items() if t in present}

    def pick(self, now: float, tried: Container[TaskId]) -> Candidate | None:
        """The candidate for a new connection, except for `tried`; None if none is left. An ejected
        one is picked only if there is no other. The caller releases it in the end, also if it was
        not connected."""
        candidates, active = self._candidates, self._active
        by_load = self._balance is Balance.LEAST_CONNECTIONS
        count = len(candidates)
        best, chosen, place = (True, -1), None, 0
        for offset in range(count):
            at = (self._next + offset) % count
            candidate = candidates[at]
            if candidate.task_id in tried:
                continue
            # In round robin, the first one that isn't ejected is the best.
            load = active.get(candidate.task_id, 0) if by_load else 0
            rank = (bool(self._ejected) and self._is_ejected(now, candidate.task_id), load)
            if chosen is None or rank < best:
                best, chosen, place = rank, candidate, at
                if rank == (False, 0):
                    break
        if chosen is not None:
            self._next = place + 1
            active[chosen.task_id] = active.get(chosen.task_id, 0) + 1
        return chosen

    def release(self, task_id: TaskId) -> None:
        """A connection has ended, or was not made."""
        left = self._active[task_id] - 1
        if left:
            self._active[task_id] = left
        else:
            del self._active[task_id]

    def refuse(self, now: float, task_id: TaskId) -> bool:
        """A task has refused a connection, or not answered in time. Returns whether it is ejected,
        which an only candidate never is."""
        present = [candidate.task_id for candidate in self._candidates]
        if len(present) < 2 or task_id not in present:
            return False
        before = self._ejected.get(task_id)
        if before is None:
            for_s = FIRST_EJECTION_S
        elif now < before.until:
            return False  # It was tried for want of another, or earlier.
        else:
            for_s = next_delay(before.for_s, LONGEST_EJECTION_S)
        self._ejected[task_id] = _Ejection(now + for_s, for_s)
        return True

    def succeed(self, task_id: TaskId) -> None:
        """A task has taken a connection: end its ejection."""
        if self._ejected:
            self._ejected.pop(task_id, None)

    def active(self, task_id: TaskId) -> int:
        """Open and pending connections."""
        return self._active.get(task_id, 0)

    def _is_ejected(self, now: float, task_id: TaskId) -> bool:
        ejection = self._ejected.get(task_id)
        return ejection is not None and now < ejection.until

    def check_invariants(self) -> None:
        """Called by tests after every step."""
        present = {candidate.task_id for candidate in self._candidates}
        assert len(present) == len(self._candidates), "a task is listed twice"
        assert set(self._ejected) <= present, (self._ejected, present)
        for ejection in self._ejected.values():
            assert FIRST_EJECTION_S <= ejection.for_s <= LONGEST_EJECTION_S
        assert all(count > 0 for count in self._active.values()), self._active
