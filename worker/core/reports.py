"""Tracks task statuses until they are saved, sent and acknowledged.

Only the latest status of each task matters. It is saved first, then sent, and sent again in every
new session. A newer status restarts this sequence. Acknowledgments refer to the status counter.
"""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.base import SessionId, TaskId, replace
from skep.domain.messages.session import StatusBatch, TaskReport
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState

# At 300 bytes per status, this is far below the frame size limit.
BATCH_LIMIT = 1000
# Limits unacknowledged batches, so that a slow leader receives newer statuses instead of more
# batches.
IN_FLIGHT_LIMIT = 4
# No other component waits for these states.
TRANSIENT_STATES = frozenset({TaskState.ACCEPTED, TaskState.PREPARING, TaskState.STARTING})


@dataclass(slots=True)
class _Entry:
    status: TaskStatus
    is_reported: bool = True
    saved: TaskStatus | None = None
    sent: int = 0
    acknowledged: int = 0


class Reports:
    """Queue of a worker's task statuses for the leader."""

    def __init__(self) -> None:
        self._entries: dict[TaskId, _Entry] = {}
        self._unsaved: dict[TaskId, None] = {}  # Used as an ordered set.
        self._unsent: dict[TaskId, None] = {}
        self._session_id: SessionId | None = None
        self._number = 0
        self._in_flight: dict[int, tuple[TaskReport, ...]] = {}

    @property
    def has_unsaved(self) -> bool:
        """Whether any status is unsaved."""
        return bool(self._unsaved)

    @property
    def has_urgent_unsaved(self) -> bool:
        """Whether any unsaved status may be awaited, like the start of a process by a dependent."""
        statuses = (self._entries[task_id].status for task_id in self._unsaved)
        return any(status.state not in TRANSIENT_STATES or status.pid for status in statuses)

    def list_unsaved(self) -> dict[TaskId, TaskStatus | None]:
        """Return the last saved status, if any, of each task that has changed since."""
        return {
            task_id: entry.saved
            for task_id, entry in self._entries.items()
            if entry.saved is not entry.status
            and entry.status.counter > (entry.saved.counter if entry.saved else 0)
        }

    def add(self, task_id: TaskId, status: TaskStatus, *, is_saved: bool) -> None:
        """Add a task with its initial status.

        The status was loaded from disk if `is_saved` is set, and came from the managers otherwise.
        """
        self._entries[task_id] = _Entry(status)
        if is_saved:
            # After a failed sync, pages may be readable without being on disk.
            self._unsaved[task_id] = None

    def latest(self, task_id: TaskId) -> TaskStatus:
        """Return a task's latest status."""
        return self._entries[task_id].status

    def update(self, task_id: TaskId, status: TaskStatus) -> None:
        """Set a task's latest status."""
        entry = self._entries[task_id]
        assert status.counter > entry.status.counter, (task_id, entry, status)
        entry.status = status
        self._unsaved[task_id] = None

    def set_reported(self, task_id: TaskId, *, is_reported: bool) -> None:
        """Set whether a task is reported to the leader."""
        entry = self._entries[task_id]
        if entry.is_reported != is_reported:
            entry.is_reported = is_reported
            self._unsent[task_id] = None

    def forget(self, task_id: TaskId) -> None:
        """Remove a task."""
        self._entries.pop(task_id, None)
        self._unsaved.pop(task_id, None)
        self._unsent.pop(task_id, None)

    def take_unsaved(self) -> tuple[TaskReport, ...]:
        """Return the statuses for the next save.

        The caller must then call `mark_saved` or `mark_unsaved`.
        """
        task_ids, self._unsaved = self._unsaved, {}
        return tuple(
            TaskReport(task_id=task_id, status=self._entries[task_id].status)
            for task_id in task_ids
        )

    def mark_saved(self, reports: tuple[TaskReport, ...]) -> None:
        """Mark statuses as persisted, which allows them to be sent."""
        for report in reports:
            entry = self._entries.get(report.task_id)
            if entry is not None:
                entry.saved = report.status
                self._unsent[report.task_id] = None

    def mark_unsaved(self, reports: tuple[TaskReport, ...]) -> None:
        """Queue the statuses of these tasks to be saved again."""
        for report in reports:
            if report.task_id in self._entries:
                self._unsaved[report.task_id] = None

    def session_opened(self, session_id: SessionId) -> None:
        """Queue all statuses to be sent again in a new session."""
        self.session_closed()
        self._session_id = session_id
        for task_id, entry in self._entries.items():
            entry.sent = 0
            self._unsent[task_id] = None

    def session_closed(self) -> None:
        """Stop sending until the next session."""
        self._session_id = None
        self._in_flight.clear()

    def next_batches(self) -> list[StatusBatch]:
        """Return the batches that can be sent now."""
        batches: list[StatusBatch] = []
        while self._session_id and self._unsent and len(self._in_flight) < IN_FLIGHT_LIMIT:
            reports = self._take_unsent(self._session_id)
            if reports:
                self._number += 1
                self._in_flight[self._number] = reports
                batches.append(StatusBatch(number=self._number, reports=reports))
        return batches

    def acknowledge(self, number: int) -> tuple[TaskId, ...]:
        """Acknowledge all batches up to `number`.

        Returns the tasks whose status was newly acknowledged.
        """
        tasks: dict[TaskId, None] = {}
        for batch_number in [pending for pending in self._in_flight if pending <= number]:
            for report in self._in_flight.pop(batch_number):
                entry = self._entries.get(report.task_id)
                if entry is not None and report.status.counter > entry.acknowledged:
                    entry.acknowledged = report.status.counter
                    tasks[report.task_id] = None
        return tuple(tasks)

    def acknowledged_counter(self, task_id: TaskId) -> int:
        """Return the counter of a task's latest acknowledged status, or 0."""
        return self._entries[task_id].acknowledged if task_id in self._entries else 0

    def _take_unsent(self, session_id: SessionId) -> tuple[TaskReport, ...]:
        reports: list[TaskReport] = []
        while self._unsent and len(reports) < BATCH_LIMIT:
            task_id = next(iter(self._unsent))
            del self._unsent[task_id]
            entry = self._entries[task_id]
            status = entry.saved
            if status is None or not entry.is_reported or status.counter <= entry.sent:
                continue
            entry.sent = status.counter
            reports.append(
                TaskReport(task_id=task_id, status=replace(status, session_id=session_id))
            )
        return tuple(reports)

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests and the simulator call this after every step."""
        assert len(self._in_flight) <= IN_FLIGHT_LIMIT
        assert self._unsaved.keys() <= self._entries.keys()
        assert self._unsent.keys() <= self._entries.keys()
        for task_id, entry in self._entries.items():
            saved = entry.saved.counter if entry.saved else 0
            assert entry.sent <= saved <= entry.status.counter, (task_id, entry)
            assert entry.acknowledged <= saved, (task_id, entry)
