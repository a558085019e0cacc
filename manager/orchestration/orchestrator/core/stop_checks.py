"""Runs a service's safe-to-stop check before each voluntary stop. Used by `disruptions`.

The orchestrator writes a request to the task's row, and the worker repeats the check until it
passes. The task is stopped in the transaction that finds the result valid, which requires that:

- The result belongs to the task's current request, and is at most `RESULT_VALID_NS` old.
- No member under the budget is stopping, and none has exited since the request.

A stop therefore invalidates all other results. All state is in the store, so a new leader continues
with the same rules.
"""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.rows.objects import Revision, Task
from skep.domain.rows.stop_checks import StopCheckRequest, StopCheckResult
from skep.manager.orchestration.orchestrator.core import availability
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot

# Long enough to deliver the request and the result on a busy cluster.
RESULT_VALID_NS = 5 * SECOND_NS
# Only one result can be used. A few more checks keep one failing member from blocking the others.
REQUESTS_LIMIT = 4


class StopGate:
    """The safe-to-stop checks of one service in one pass.

    `group` has the snapshots of all services under the budget. `is_stopping` is whether the pass
    stops a member that is not subject to the check.
    """

    def __init__(self, snapshot: Snapshot, group: Sequence[Snapshot], *, is_stopping: bool) -> None:
        self._snapshot = snapshot
        self._is_busy = is_stopping or any(map(has_stopping_member, group))
        self._exited_at_ns = max(map(last_exit_at_ns, group))
        self.requests: dict[TaskId, StopCheckRequest] = {}
        """The requests that the tasks should have after this pass."""

    def admit(self, task: Task, revision: Revision) -> bool:
        """Return whether a task may stop now. Otherwise, request its check if it is its turn."""
        if self._is_busy:
            return False
        now_ns, request = self._snapshot.now_ns, task.stop_check
        waiting_at_ns = now_ns if request is None else request.waiting_at_ns
        is_current = request is not None and self._is_current(task, request, revision)
        is_safe = is_current and (result := task.stop_check_result) is not None and result.is_safe
        if is_safe:
            self.record_stop()
            return True
        if request is None or not is_current:
            request = StopCheckRequest(
                number=task.version,
                revision=revision.number,
                requested_at_ns=now_ns,
                waiting_at_ns=waiting_at_ns,
            )
        if len(self.requests) < REQUESTS_LIMIT:
            self.requests[task.id] = request
        return False

    def record_stop(self) -> None:
        """Record that a member is being stopped, which invalidates every result."""
        self._is_busy = True
        self.requests.clear()

    def _is_current(self, task: Task, request: StopCheckRequest, revision: Revision) -> bool:
        if request.revision != revision.number or request.requested_at_ns < self._exited_at_ns:
            return False
        result = task.stop_check_result
        return not (
            result and result.is_safe and is_expired(request, result, self._snapshot.now_ns)
        )

    def describe(self, task: Task) -> tuple[str, bool]:
        """Return why a task was not admitted, and whether an operator may have to intervene."""
        request = self.requests.get(task.id)
        if request is None:
            return "its safe-to-stop check runs once the other members have stopped", False
        if request == task.stop_check and task.stop_check_result is not None:
            return "its safe-to-stop check is failing", True
        is_overdue = self._snapshot.now_ns - request.waiting_at_ns > RESULT_VALID_NS
        return "its safe-to-stop check has not passed yet", is_overdue


def is_expired(request: StopCheckRequest, result: StopCheckResult, now_ns: int) -> bool:
    """Return whether a result may be too old, for example because it waited for a new leader."""
    return abs(now_ns - request.requested_at_ns - result.elapsed_ns) > RESULT_VALID_NS


def has_stopping_member(snapshot: Snapshot) -> bool:
    """Return whether a task has been told to stop, but may still be part of its cluster."""
    return any(task.status.is_up and snapshot.is_stopping(task) for task in snapshot.tasks)


def last_exit_at_ns(snapshot: Snapshot) -> int:
    """Return when a task that had been available last exited, or 0."""
    exits = (task.finished_at_ns or 0 for task in snapshot.tasks if task.healthy_at_ns is not None)
    # A former leader's clock may have been ahead.
    return max((at_ns for at_ns in exits if at_ns <= snapshot.now_ns), default=0)


def find_check(snapshot: Snapshot, task: Task) -> Revision | None:
    """Return the revision with the check that a task must pass to be stopped, or None."""
    revision = snapshot.find_check_revision(task)
    if revision is None or task.healthy_at_ns is None or availability.is_crashing(snapshot, task):
        return None
    for other in snapshot.tasks_in_slot(task.slot):
        if other.id != task.id and availability.is_running_member(snapshot, other):
            # The slot returns to its previous task, or its lost node has returned with a duplicate.
            is_duplicate = other.revision == task.revision and not snapshot.eviction_reason(task)
            # A task that has been replaced because of an engine outage cannot run its check.
            is_replaced = other.is_available and snapshot.find_engine_outage(task)
            if other.created_at_ns < task.created_at_ns or is_duplicate or is_replaced:
                return None
    return revision


def write_requests(
    snapshot: Snapshot, requests: dict[TaskId, StopCheckRequest], plan: Plan
) -> None:
    """Add the decisions that give the running tasks exactly these requests.

    Other requests remain while an owner waits, because it may have made them.
    """
    outdated = [t for t in snapshot.tasks if t.stop_check != requests.get(t.id) and t.is_wanted]
    if snapshot.membership and any(owner.budget_wait for owner in snapshot.membership.upstream):
        outdated = [task for task in outdated if task.id in requests]
    changed = plan.updated if outdated else {}
    for task in outdated:
        if task.id not in changed:
            plan.decide().set_stop_check(task, requests.get(task.id))
