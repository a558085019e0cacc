"""Restart policies and user-requested restarts.

This module decides whether and when a terminated task is replaced, and how a serving task is
replaced when a user restarts it. Decisions are derived from the tasks alone, so a new leader
reaches the same result. Used by `reconcile` and `jobs`.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from skep.domain.base import MAX_TIME_NS, SECOND_NS
from skep.domain.rows.objects import Task
from skep.domain.rows.outages import OutageStage
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RestartCondition, RestartPolicy
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.progress import REPLACE_IN_PLACE_NS
from skep.manager.orchestration.orchestrator.core.slots import Slot, may_get_traffic
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot, passes_devices

# A quick failure is one that happens before a task becomes healthy, or within this time afterward.
# After two consecutive quick failures, restarts back off exponentially even if the policy's delay
# is short.
QUICK_FAILURE_NS = 10 * SECOND_NS
FAILURES_BEFORE_BACKOFF = 2
INITIAL_BACKOFF_NS = SECOND_NS // 2
MAX_BACKOFF_NS = 30 * SECOND_NS
# Preparation fails fast, so without a backoff we would retry in a tight loop.
REJECTED_BACKOFF_NS = SECOND_NS
# Consecutive tasks that exit within this time of becoming healthy form a restart loop. Failures
# that are further apart are treated as isolated incidents.
RESTART_LOOP_NS = 100 * SECOND_NS
# The exit of another service's task does not trigger a pass over this service.
OTHER_SERVICE_RECHECK_NS = SECOND_NS // 2


def may_restart(policy: RestartPolicy, chain: Sequence[Task], now_ns: int) -> bool:
    """Return whether the policy allows another attempt after the last task in `chain`.

    A chain holds the tasks of one slot and revision, oldest first. Once the result is false, it
    changes only if the policy does.
    """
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
    """Count the attempts within the window before the last task terminated.

    Time spent in restart delays is excluded. Otherwise a delay longer than the window would allow
    unlimited attempts.
    """
    old = chain[-1]
    # For a task that is no longer desired, the last update is when the orchestrator stopped
    # restarting it.
    until_ns = now_ns if old.is_wanted else old.updated_at_ns
    ages_ns: dict[int, int] = {}
    waited_ns = 0
    for task in reversed(chain):
        if task.start_at_ns is not None:
            waited_ns += max(min(task.start_at_ns, until_ns) - task.created_at_ns, 0)
        # An evicted task's replacement has the same attempt number, so it is not counted twice.
        ages_ns[task.attempt] = until_ns - task.created_at_ns - waited_ns
    return sum(1 for number, age_ns in ages_ns.items() if number > 0 and age_ns < window_ns)


def next_start_at_ns(policy: RestartPolicy, chain: Sequence[Task], now_ns: int) -> int | None:
    """Return when the next attempt may start, or None if it may start immediately."""
    delay_ns = max(policy.delay_ns, _backoff_ns(chain))
    return min(now_ns + delay_ns, MAX_TIME_NS) if delay_ns else None


def _backoff_ns(chain: Sequence[Task]) -> int:
    """Return the backoff after repeated quick failures, which applies regardless of the policy."""
    old = chain[-1]
    quick_failures = 0
    for task in reversed(chain):
        if not _failed_quickly(task):
            break
        quick_failures += 1
    if quick_failures == len(chain):
        # Older tasks may have been deleted, but the attempt number accounts for them.
        quick_failures = max(quick_failures, old.attempt + 1)
    first_at_ns, tolerated = INITIAL_BACKOFF_NS, FAILURES_BEFORE_BACKOFF
    if old.status.state is TaskState.REJECTED:
        first_at_ns, tolerated = REJECTED_BACKOFF_NS, 0
    if quick_failures <= tolerated:
        return 0
    return min(first_at_ns << min(quick_failures - tolerated - 1, 10), MAX_BACKOFF_NS)


def _failed_quickly(task: Task) -> bool:
    if not task.is_terminal or task.status.state in (TaskState.SHUTDOWN, TaskState.ORPHANED):
        return False
    if task.healthy_at_ns is None or task.finished_at_ns is None:
        return task.healthy_at_ns is None
    return task.finished_at_ns - task.healthy_at_ns < QUICK_FAILURE_NS


def steady_after_ns(snapshot: Snapshot, chain: Sequence[Task]) -> int:
    """Return how long a slot's next task must stay healthy to end a restart loop.

    In a restart loop, this is twice the longest uptime of the previous tasks. Otherwise it is 0.
    The successor of a task that was moved or stopped inherits that task's value.
    """
    old = chain[-1]
    if not _has_exited(old):
        return old.steady_after_ns
    exited = filter(_has_exited, reversed(chain))
    uptimes_ns = list(
        itertools.takewhile(lambda uptime_ns: uptime_ns < RESTART_LOOP_NS, map(_uptime_ns, exited))
    )
    # Older tasks may have been deleted. Two failures are not yet a loop, since an operator or two
    # machine failures could have caused them.
    if len(uptimes_ns) <= FAILURES_BEFORE_BACKOFF and not old.steady_after_ns:
        return 0
    min_ns = snapshot.spec.update.monitor_ns
    return max(min_ns, 2 * max(uptimes_ns, default=0))


def _has_exited(task: Task) -> bool:
    return task.status.state in (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED)


def _uptime_ns(task: Task) -> int:
    """Return how long a terminated task was healthy."""
    return (
        0
        if task.healthy_at_ns is None
        else (task.finished_at_ns or task.healthy_at_ns) - task.healthy_at_ns
    )


def mark_steady_when_due(task: Task, now_ns: int, plan: Plan) -> None:
    """Mark a task as steady once it has been healthy for long enough."""
    due_ns = (task.healthy_at_ns or now_ns) + task.steady_after_ns
    if now_ns < due_ns:
        plan.recheck(due_ns)
    else:
        plan.decide().mark_steady(task)


def start_when_due(snapshot: Snapshot, new: Task, blockers: Sequence[Task], plan: Plan) -> None:
    """Start a waiting task once its delay has elapsed and its `blockers` have terminated.

    The wait has a timeout, except for blockers that must not overlap with the task.
    """
    if any(old.service_id != new.service_id for old in blockers):
        plan.recheck(snapshot.now_ns + OTHER_SERVICE_RECHECK_NS)
    if any(snapshot.must_await_exit(old) or passes_devices(old, new) for old in blockers):
        return
    due_ns = new.start_at_ns or 0
    for old in blockers:
        # The task may have been created early, so also count from when the blocker was stopped.
        since_ns = max(new.created_at_ns, old.updated_at_ns)
        due_ns = max(due_ns, snapshot.timeline.add(since_ns, snapshot.stop_bound_ns(old)))
    if snapshot.now_ns < due_ns:
        plan.recheck(due_ns)
        return
    reason = "predecessor did not stop in time" if blockers else "due"
    plan.decide().start(new, reason)


def continue_restart(snapshot: Snapshot, slot: Slot, plan: Plan) -> bool:
    """Advance a user-requested restart, and return whether the slot is being restarted.

    The old task is stopped once its successor is ready, or once it is no longer serving. A
    successor that cannot be prepared is abandoned.
    """
    new = slot.current
    if new.desired_state is not DesiredState.READY or new.start_at_ns != REPLACE_IN_PLACE_NS:
        return False
    restarted = [
        old for old in slot.predecessors if old.revision == new.revision and not old.is_terminal
    ]
    if not restarted:
        return False
    problem = _displacement_reason(snapshot, new)
    outage = snapshot.find_engine_outage(new)
    if outage is not None and outage.stage is not OutageStage.LASTING:
        problem = None  # The engine may only be restarting.
    if any(_displacement_reason(snapshot, old) for old in restarted):
        # The old task will get a different successor, which needs capacity alongside it.
        plan.decide().stop(new, "its predecessor must move", remove=True)
    elif new.is_terminal or problem:
        reason = "failed to prepare: " + (problem or new.status.error)
        plan.decide().stop(new, reason)
    elif snapshot.can_start(new) or not any(map(may_get_traffic, restarted)):
        decision = plan.decide()
        for old in restarted:
            decision.stop(old, "restarted by a user")
    return True


def _displacement_reason(snapshot: Snapshot, task: Task) -> str | None:
    """Return why a task cannot stay on its node, or None if it can."""
    return snapshot.loss_reason(task) or snapshot.eviction_reason(task)
