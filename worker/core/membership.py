"""The state that one task has as a member of a group. The rules are in `groups`."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, replace
from skep.domain.groups import owners_of
from skep.domain.messages.session import Assignment

# How long an owner with a deadline waits for dependents that have been killed.
KILL_WAIT_S = 0.5


@dataclass(slots=True)
class Membership:
    """What a task knows about its owners and dependents. The defaults describe any other task."""

    find_owner_blocker: Callable[[], str] = str
    """Returns why the task cannot join its owners yet, or ""."""
    has_live_dependents: Callable[[], bool] = bool
    is_joined: bool = False
    """Whether the task was last prepared for its owners' namespaces, rather than in isolation."""
    is_following: bool = False
    """Whether the task has been told that an owner has exited or is stopping."""
    is_evicting: bool = False
    """Whether the task's dependents must stop, because it is about to be signaled."""
    awaits_dependents: bool = False
    """Whether the task's stop signal is being withheld."""
    budget_ns: int | None = None
    """If set, the time within which the task and all of its dependents must be killed."""
    grace_limit_ns: int | None = None
    """The part of the budget that the task gets. Its dependents get the same before it."""
    signal_at: float = math.inf
    """The monotonic time after which the task no longer waits for its dependents."""

    def must_join(self, assignment: Assignment) -> bool:
        """Return whether the task must be prepared again before it can start."""
        return not self.is_joined and bool(owners_of(assignment.spec))

    def start_preparing(self, assignment: Assignment) -> Assignment:
        """Return the assignment for the engine, which has no owners until they may be joined."""
        if not assignment.task.owner_task_ids:
            return assignment
        self.is_joined = not self.find_owner_blocker()
        if self.is_joined:
            return assignment
        return replace(assignment, task=replace(assignment.task, owner_task_ids=()))

    def evict(self, now: float) -> bool:
        """Have the dependents stop, and return whether the task must wait for them."""
        self.is_evicting = True
        self.awaits_dependents = now < self.signal_at and self.has_live_dependents()
        return self.awaits_dependents

    def is_lower(self, budget_ns: int | None) -> bool:
        """Return whether a budget is lower than the current one."""
        return budget_ns is not None and (self.budget_ns is None or budget_ns < self.budget_ns)

    def lower_budget(self, now: float, budget_ns: int) -> None:
        """Divide a time limit between the task and its dependents, unless it has a lower one."""
        if not self.is_lower(budget_ns):
            return
        self.budget_ns = budget_ns
        self.grace_limit_ns = budget_ns // 2 if self.has_live_dependents() else budget_ns
        wait_s = self.grace_limit_ns / SECOND_NS + KILL_WAIT_S if budget_ns else 0.0
        self.signal_at = min(self.signal_at, now + wait_s)

    def limit_grace(self, assignment: Assignment) -> Assignment:
        """Return the assignment with a stop grace period that fits the budget."""
        spec, run = assignment.spec, assignment.spec.task.run
        if self.grace_limit_ns is None or run.stop_grace_ns <= self.grace_limit_ns:
            return assignment
        run = replace(run, stop_grace_ns=self.grace_limit_ns)
        return replace(assignment, spec=replace(spec, task=replace(spec.task, run=run)))
