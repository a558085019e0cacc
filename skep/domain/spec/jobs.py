"""Jobs (services that run to completion) and their run history.

A run starts when the job is created or changed, on request, or on its schedule. The run number is
what Docker Swarm calls the job iteration.
"""

from __future__ import annotations

import enum

from skep.domain.base import Struct
from skep.domain.tasktext import Text


class Overlap(enum.Enum):
    """The concurrency policy for a run that is due while an earlier run is still active.

    FORBID skips the new run, ALLOW runs both concurrently, and REPLACE stops the earlier run. QUEUE
    starts a single new run once the earlier run has finished.
    """

    FORBID = "forbid"
    ALLOW = "allow"
    REPLACE = "replace"
    QUEUE = "queue"


class Schedule(Struct, frozen=True, kw_only=True):
    """The triggers of a job that a deploy does not run: a cron expression, requests, or both."""

    cron: str
    """Empty if the job has no scheduled times. `manual` must then be set."""
    zone: str = "UTC"
    overlap: Overlap = Overlap.FORBID
    deadline_ns: int | None = None
    """A run is missed if it cannot start within this time of being due. By default, it may start
    until the next run is due.
    """
    history: int = 10
    """Number of finished runs to retain."""
    manual: bool | None = None
    """True if the job runs only on request, and false if it never does."""


class RunState(enum.Enum):
    """The state of a job run. REPLACED means that a later run stopped it."""

    RUNNING = "running"
    COMPLETE = "complete"
    FAILED = "failed"
    REPLACED = "replaced"


class Run(Struct, frozen=True, kw_only=True):
    """One run of a job."""

    number: int
    revision: int
    """The revision of the run's tasks."""
    desired: int
    """Number of tasks that must complete."""
    completed: int = 0
    """Number of tasks that completed. Set when the run finishes."""
    started_at_ns: int
    planned_at_ns: int | None = None
    """The scheduled time. Absent if the run was not started by the schedule."""
    state: RunState = RunState.RUNNING
    finished_at_ns: int | None = None
    exit_code: int | None = None
    """Exit code of the first task that failed permanently. Set when the run finishes."""
    message: Text = ""
    """For a waiting run, the tasks that it is waiting for."""
    is_exclusive: bool = False
    """The run must not overlap with another run of the job."""
    is_waiting: bool = False
    """An exclusive or queued run is waiting for the tasks of earlier runs to exit."""
    is_timed_out: bool = False
    """The run failed because it exceeded the job's time limit."""

    @property
    def is_active(self) -> bool:
        """Whether the run is waiting or in progress."""
        return self.state is RunState.RUNNING

    @property
    def status(self) -> str:
        """The state for display, which may also be "waiting" or "timed out"."""
        if self.is_timed_out:
            return "timed out"
        return "waiting" if self.is_active and self.is_waiting else self.state.value


class GapReason(enum.Enum):
    """The reason why a scheduled run did not start.

    MISSED means that no manager could start it before its deadline. SKIPPED means that an earlier
    run was still active.
    """

    MISSED = "missed"
    SKIPPED = "skipped"


class Gap(Struct, frozen=True, kw_only=True):
    """A range of consecutive missed or skipped schedule times."""

    reason: GapReason
    first_at_ns: int
    last_at_ns: int
    after_run: int = 0
    """The number of the latest run at that time."""
    message: str = ""


class JobStatus(Struct, frozen=True, kw_only=True):
    """The retained runs and gaps of a job, oldest first."""

    runs: tuple[Run, ...] = ()
    gaps: tuple[Gap, ...] = ()
    next_at_ns: int | None = None
    """The next scheduled time. It is stored so that managers agree even if their clocks or time
    zone data differ.
    """
    is_paused: bool = False

    @property
    def active(self) -> tuple[Run, ...]:
        """The runs that have not finished."""
        return tuple(run for run in self.runs if run.is_active)

    @property
    def waiting(self) -> Run | None:
        """The run that is waiting for earlier runs to finish, or None."""
        return next((run for run in self.active if run.is_waiting), None)

    @property
    def last_complete(self) -> Run | None:
        """The latest completed run. A failed rollout is rolled back to the spec of this run."""
        complete = (run for run in reversed(self.runs) if run.state is RunState.COMPLETE)
        return next(complete, None)
