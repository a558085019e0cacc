"""Chooses OOM score adjustments, so that the kernel kills tasks before system processes."""

from __future__ import annotations

from skep.domain.ingress import is_router
from skep.domain.messages.session import Assignment

# The kernel adds this many thousandths of the node's memory to a process's size. Higher values
# remain available for processes that should be killed before tasks, such as backups.
TASK_OOM_SCORE_ADJ = 500


def choose_oom_score_adj(assignment: Assignment) -> int | None:
    """Return the OOM score adjustment of a task's processes, or None for the engine's default."""
    requested = assignment.spec.task.run.container.oom_score_adj
    if requested is None:
        return None if is_router(assignment.spec) else TASK_OOM_SCORE_ADJ
    # Deployers must not gain priority over other tasks. Rejecting these values would lock them out
    # of existing services. A negative value has been approved by an admin.
    if requested >= 0 and not assignment.principal.is_admin:
        return max(requested, TASK_OOM_SCORE_ADJ)
    return requested
