"""Tracks the leader's request to run a task's safe-to-stop check.

The check is repeated at its interval until it passes, or until the request is withdrawn. A run
counts only for the request that was current when it started. A restarted agent starts over.
"""

from __future__ import annotations

import math

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.stop_checks import StopCheckResult
from skep.domain.spec.service import HealthCheck
from skep.domain.tasktext import Text
from skep.worker.core.final_status import summarize_output

# Output often contains a timestamp, and each new status costs a commit on every manager.
REPORT_PERIOD_S = 60.0


class StopCheck:
    """The state of one task's safe-to-stop check. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.check: HealthCheck | None = None
        """The check that has been requested and has not passed yet."""
        self._number: int | None = None
        self._started_number: int | None = None
        self._received_at = 0.0
        self._reported_at = -math.inf

    def receive(self, assignment: Assignment, now: float) -> bool:
        """Take the request from the latest assignment, and return whether it is a new one."""
        request = assignment.task.stop_check
        number = None if request is None else request.number
        if number == self._number:
            return False
        self._number, self._received_at, self._reported_at = number, now, -math.inf
        self.check = None if request is None else assignment.spec.task.run.safe_to_stop
        return self.check is not None

    def record_start(self) -> None:
        """Record that the check is being run."""
        self._started_number = self._number

    @property
    def delay_s(self) -> float:
        """The time from the end of a run until the next one."""
        is_superseded = self._started_number != self._number
        return 0.0 if self.check is None or is_superseded else self.check.interval_ns / SECOND_NS

    def record_result(self, output: Text | None, status: TaskStatus, now: float) -> TaskStatus:
        """Record the output of a failed run, or None for a success, and return the new status."""
        if self._number is None or self._started_number != self._number:
            return status
        if output is None:
            self.check, elapsed_ns = None, int((now - self._received_at) * SECOND_NS)
            result = StopCheckResult(number=self._number, is_safe=True, elapsed_ns=elapsed_ns)
        elif now >= self._reported_at + REPORT_PERIOD_S:
            self._reported_at = now
            result = StopCheckResult(number=self._number, message=summarize_output(output))
        else:
            return status
        return replace(status, stop_check=result)
