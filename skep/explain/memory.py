"""Explains that the kernel has killed processes of a running task for memory."""

from __future__ import annotations

from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Cause, ProblemCode
from skep.explain import remedies
from skep.explain.advice import Advice
from skep.explain.text import span


def killed_text(count: int) -> str:
    """A sentence about a task of which the kernel has killed processes."""
    what = "one of its processes" if count == 1 else f"{count} of its processes"
    return f"the kernel killed {what} for memory"


def verdict(task: Task, service: Service, now_ns: int) -> tuple[str, Advice | str] | None:
    """The problem of a task that otherwise serves, and what to do; None without one lately."""
    status = task.status
    if not status.memory_killed_ns:
        return None
    last = "" if status.memory_kills == 1 else "the last "
    what = f"{killed_text(status.memory_kills)}, {last}{span(now_ns - status.memory_killed_ns)} ago"
    if service.spec.task.limits.memory_bytes is None:
        return what, (
            "its node had none left: limit the memory of services there, or move some of them"
        )
    return what, remedies.look(service.name, Cause(code=ProblemCode.OUT_OF_MEMORY))
