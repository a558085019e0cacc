"""Describes OOM kills in running tasks."""

from __future__ import annotations

from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Cause, ProblemCode
from skep.explain import remedies
from skep.explain.advice import Advice
from skep.explain.text import format_duration


def killed_text(count: int) -> str:
    """Describe how many processes of a task were OOM-killed."""
    processes = "1 process" if count == 1 else f"{count} processes"
    return f"the kernel OOM-killed {processes}"


def diagnose_oom(task: Task, service: Service, now_ns: int) -> tuple[str, Advice | str] | None:
    """Return the problem and advice for a running task with recent OOM kills, or None."""
    status = task.status
    if not status.memory_killed_at_ns:
        return None
    last = "" if status.memory_kills == 1 else "most recently "
    message = (
        f"{killed_text(status.memory_kills)}, "
        f"{last}{format_duration(now_ns - status.memory_killed_at_ns)} ago"
    )
    if service.spec.task.limits.memory_bytes is None:
        return message, (
            "the node ran out of memory: set memory limits on its services, or move some to other "
            "nodes"
        )
    return message, remedies.fix_or_logs_advice(service.name, Cause(code=ProblemCode.OUT_OF_MEMORY))
