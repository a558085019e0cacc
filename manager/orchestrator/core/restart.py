"""Restarts: whether and when an ended task is replaced, by its restart policy, and how one that
serves is replaced when a user restarts it.

Derived from the tasks alone, so that a new leader decides the same. Used by `reconcile` and `jobs`.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from skep.domain.base import MAX_TIME_NS, SECOND_NS
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RestartCondition, RestartPolicy
from skep.manager.orchestrator.core.plan import Plan
from skep.manager.orchestrator.core.progress import TAKES_PLACE_NS
from skep.manager.orchestrator.core.slots import Slot, is_running
from skep.manager.orchestrator.core.snapshot import Snapshot

# A task that fails within this time after it became healthy, or before that, has failed quickly.
# Two quick failures in a row are free; then pauses grow, even if the policy's delay is short.
QUICK_NS = 10 * SECOND_NS
FREE_FAILURES = 2
FIRST_PAUSE_NS = SECOND_NS // 2
LONGEST_PAUSE_NS = 30 * SECOND_NS
# Preparation fails fast, so without a pause we would retry constantly.
REJECTED_PAUSE_NS = SECOND_NS
# Tasks that end within this time after they became healthy, one after the other, are a restart
# loop. Failures that are further apart are incidents.
LOOP_NS = 100 * SECOND_NS
# The exit of another service's task does not trigger a pass over this service.
OTHER_SERVICE_RECHECK_NS = SECOND_NS // 2


def may_restart(policy: RestartPolicy, chain: Sequence[Task], now_ns: int) -> bool:
    """Whether the policy allows another attempt after the last task of a chain: tasks of one
    slot and revision, oldest first. The answer for a given-up task changes only with the policy."""
    old = chain[-1]
    if policy.condition is RestartCondition.NONE:
        return False
    if policy.condition is RestartCondition.ON_FAILURE and old.status.state is TaskState.COMPLETE:
        return False
    if not policy.max_attempts:
        return True
    if not policy.window_ns:
        return old.attempt < policy.max_attempts
    return _recent_restarts(chain, policy.window_ns, now_ns) < policy.max_attempts


def _recent_restarts(chain: Sequence[Task], window_ns: int, now_ns: int) -> int:
    """Counts the attempts within the window before the last task ended. Time spent waiting for
    an attempt is left out; otherwise a delay longer than the window would allow endless
    attempts."""
    old = chain[-1]
    # A given-up task was last updated when it was given up.
    until_ns = now_ns if old.is_wanted else old.updated_ns
    ages_ns: dict[int, int] = {}
    waited_ns = 0
    for task in reversed(chain):
        if task.start_at_ns is not None:
            waited_ns += max(min(task.start_at_ns, until_ns) - task.created_ns, 0)
        # The replacement of an evicted task has the same number, and doesn't count as an attempt.
        ages_ns[task.attempt] = until_ns - task.created_ns - waited_ns
    return sum(1 for number, age_ns in ages_ns.items() if number > 0 and age_ns < window_ns)


def start_ns(policy: RestartPolicy, chain: Sequence[Task], now_ns: int) -> int | None:
    """When the next attempt may start; None for immediately."""
    pause_ns = max(policy.delay_ns, _pause_ns(chain))
    return min(now_ns + pause_ns, MAX_TIME_NS) if pause_ns else None


def _pause_ns(chain: Sequence[Task]) -> int:
    """The pause after repeated quick failures, regardless of the policy."""
    old = chain[-1]
    quick = 0
    for task in reversed(chain):
        if not _failed_quickly(task):
            break
        quick += 1
    if quick == len(chain):
        # Older tasks may be deleted, but the attempt number includes them.
        quick = max(quick, old.attempt + 1)
    first_ns, free = FIRST_PAUSE_NS, FREE_FAILURES
    if old.status.state is TaskState.REJECTED:
        first_ns, free = REJECTED_PAUSE_NS, 0
    if quick <= free:
        return 0
    return min(first_ns << min(quick - free - 1, 10), LONGEST_PAUSE_NS)


def _failed_quickly(task: Task) -> bool:
    if not task.is_terminal or task.status.state in (TaskState.SHUTDOWN, TaskState.ORPHANED):
        return False
    if task.healthy_ns is None or task.ended_ns is None:
        return task.healthy_ns is None
    return task.ended_ns - task.healthy_ns < QUICK_NS


def steady_after_ns(snapshot: Snapshot, chain: Sequence[Task]) -> int:
    """How long the next task of a slot must be healthy to count as steady: twice as long as those
    before it were, if they ended again and again; 0 if they didn't. A task that follows one that
    was moved or stopped has as much left to prove."""
    old = chain[-1]
    if not _ended_by_itself(old):
        return old.steady_after_ns
    ended = filter(_ended_by_itself, reversed(chain))
    lives_ns = list(itertools.takewhile(lambda life_ns: life_ns < LOOP_NS, map(_life_ns, ended)))
    # Older tasks may be deleted. Two failures may be an operator's, or those of two machines.
    if len(lives_ns) <= FREE_FAILURES and not old.steady_after_ns:
        return 0
    least_ns = snapshot.spec.update.monitor_ns
    return max(least_ns, 2 * max(lives_ns, default=0))


def _ended_by_itself(task: Task) -> bool:
    return task.status.state in (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED)


def _life_ns(task: Task) -> int:
    """How long an ended task was healthy."""
    return 0 if task.healthy_ns is None else (task.ended_ns or task.healthy_ns) - task.healthy_ns


def note_steady(task: Task, now_ns: int, plan: Plan) -> None:
    """Note that a healthy task is steady, once it is."""
    due_ns = (task.healthy_ns or now_ns) + task.steady_after_ns
    if now_ns < due_ns:
        plan.recheck(due_ns)
    else:
        plan.decide().mark_steady(task)


def start_when_due(snapshot: Snapshot, new: Task, blockers: Sequence[Task], plan: Plan) -> None:
    """Start a waiting task once its delay is over and its `blockers` have ended. It waits for
    them only for a limited time, except for those that must not overlap with it."""
    if any(old.service_id != new.service_id for old in blockers):
        plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
    if any(map(snapshot.must_await_exit, blockers)):
        return
    due_ns = new.start_at_ns or 0
    for old in blockers:
        # A task that was created early has waited for its turn, too.
        since_ns = max(new.created_ns, old.updated_ns)
        due_ns = max(due_ns, since_ns + snapshot.stop_bound_ns(old))
    if snapshot.now_ns < due_ns:
        plan.recheck(due_ns)
        return
    why = "predecessor didn't stop in time" if blockers else "due"
    plan.decide().set_desired(new, DesiredState.RUNNING, why)


def continue_restart(snapshot: Snapshot, slot: Slot, plan: Plan) -> bool:
    """Stop a task that a user restarts once its successor is ready, or if it serves no more. A
    successor that can't get ready is given up. Returns whether the slot's task is being
    restarted."""
    new = slot.current
    if new.desired_state is not DesiredState.READY or new.start_at_ns != TAKES_PLACE_NS:
        return False
    restarted = [
        old for old in slot.predecessors if old.revision == new.revision and not old.is_terminal
    ]
    if not restarted:
        return False
    problem = _why_not_there(snapshot, new)
    if any(_why_not_there(snapshot, old) for old in restarted):
        # It gets another successor, for which there must be room beside it.
        plan.decide().set_desired(new, DesiredState.REMOVE, "its predecessor must move")
    elif new.is_terminal or problem:
        why = f"can't get ready: {problem or new.status.error}"
        plan.decide().set_desired(new, DesiredState.SHUTDOWN, why)
    elif new.status.state is TaskState.READY or not any(map(is_running, restarted)):
        decision = plan.decide()
        for old in restarted:
            decision.set_desired(old, DesiredState.SHUTDOWN, "restarted by a user")
    return True


def _why_not_there(snapshot: Snapshot, task: Task) -> str | None:
    """Why a task can't stay where it is; None if it can."""
    return snapshot.loss_reason(task) or snapshot.eviction_reason(task)
