"""Tracks how long each component of a node has been unavailable, and detects a stalled agent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.base import TaskId, replace
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.outages import STALE_TASKS_LIMIT, NodeOutage, OutageStage
from skep.domain.rows.states import TaskState
from skep.worker.core.task import TaskMachine

STAGES_S = {
    OutageStage.BRIEF: 0.0,
    # Long enough to rule out a busy component. Tasks that wait for it lose nothing by moving.
    OutageStage.CONFIRMED: 5.0,
    # Longer than a package upgrade of Docker.
    OutageStage.LASTING: 60.0,
}
"""The duration of an outage at which each stage starts."""

REASON_LIMIT = 300


class OutageTracker:
    """The current outages of a node. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._outages: dict[str, tuple[float, NodeOutage]] = {}

    def record_failure(
        self, component: str, reason: str, since: float, stale_task_ids: tuple[TaskId, ...] = ()
    ) -> None:
        """Record that a component is unavailable.

        An outage keeps its first start time and reason, because each change costs a commit.
        """
        first = NodeOutage(component=component, reason=reason[:REASON_LIMIT])
        since, outage = self._outages.get(component, (since, first))
        outage = replace(outage, stale_task_ids=stale_task_ids[:STALE_TASKS_LIMIT])
        self._outages[component] = since, outage

    def record_success(self, component: str) -> None:
        """Record that a component works."""
        self._outages.pop(component, None)

    def find(self, component: str) -> NodeOutage | None:
        """Return a component's outage, without its stage, or None if it is available."""
        return self._outages[component][1] if component in self._outages else None

    def list_outages(self, now: float) -> tuple[NodeOutage, ...]:
        """Return the outages with their current stages."""
        return tuple(
            replace(outage, stage=[s for s, at_s in STAGES_S.items() if since + at_s <= now][-1])
            for since, outage in self._outages.values()
        )

    def next_stage_at(self, now: float) -> float | None:
        """Return when an outage next changes its stage, or None if none will."""
        times = (since + at_s for since, _ in self._outages.values() for at_s in STAGES_S.values())
        return min((at for at in times if at > now), default=None)


class StallDetector:
    """Finds the work that an agent has not finished between two periodic checks."""

    def __init__(self) -> None:
        self._unsaved: Mapping[TaskId, TaskStatus | None] = {}
        self._waiting_at: int | None = None

    def check(
        self,
        unsaved: Mapping[TaskId, TaskStatus | None],
        machines: Iterable[TaskMachine],
        waiting_at: int | None,
    ) -> tuple[str, tuple[TaskId, ...]]:
        """Return why the agent is stalled, or "", and the tasks with a possibly outdated status.

        Args:
            unsaved: The last saved status of each task that has changed since.
            machines: All tasks.
            waiting_at: The number of messages that the agent has handled, or None if its inbox is
                empty.
        """
        stuck = {
            task_id: saved
            for task_id, saved in unsaved.items()
            if task_id in self._unsaved and self._unsaved[task_id] is saved
        }
        is_blocked = waiting_at is not None and waiting_at == self._waiting_at
        self._unsaved, self._waiting_at = unsaved, waiting_at
        if is_blocked:
            live = (machine.assignment.task.id for machine in machines if machine.may_run)
            return "it does not process events", tuple(live)
        running = (i for i, saved in stuck.items() if not saved or saved.state is TaskState.RUNNING)
        return "it cannot write task statuses to its disk" if stuck else "", tuple(running)
