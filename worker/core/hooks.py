"""Selects the hooks for each lifecycle phase, and their time limits."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.messages.session import Assignment
from skep.domain.spec.hooks import Hook, per_replica
from skep.worker.core.events import Call

KEYS = {Call.PRE_START: "pre_start", Call.POST_START: "post_start", Call.PRE_STOP: "pre_stop"}
"""The calls that run hooks, mapped to their stack file keys."""
PRE_STOP_TIMEOUT_MESSAGE = "pre_stop did not finish within the stop grace period"


def hooks_at(call: Call, assignment: Assignment) -> tuple[Hook, ...]:
    """Return the per-task hooks for a lifecycle phase.

    Steps that run once per rollout are excluded, because a job runs them.
    """
    run = assignment.spec.task.run
    if call is Call.PRE_START:
        return per_replica(run.pre_start)
    return run.post_start if call is Call.POST_START else run.pre_stop


def limit_s(call: Call, assignment: Assignment) -> float:
    """Return the total time limit for the hooks of a lifecycle phase, in seconds.

    This is the stop grace period for `pre_stop`, and the deadline for becoming healthy otherwise.
    """
    spec = assignment.spec
    is_pre_stop = call is Call.PRE_STOP
    return (
        spec.task.run.stop_grace_ns if is_pre_stop else spec.update.healthy_deadline_ns
    ) / SECOND_NS
