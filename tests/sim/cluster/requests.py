"""In-flight requests to tasks that are being stopped."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.members import drain_timeout_ns
from skep.domain.rows.objects import Task
from skep.domain.spec.service import ServiceSpec
from tests.sim.environment.world import World

# Durations of a task's last requests, measured from the worker's first query. The longest exceeds
# the drain timeout.
LENGTHS_S = (0.0, 0.0, 0.3, 1.0, 10.0)
# The worker starts its drain timer before it sends the first query.
QUERY_LATENCY_S = 0.1


class Requests:
    """The requests to one machine's tasks."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._asked: dict[TaskId, tuple[float, float]] = {}

    def has_in_flight(self, task_id: TaskId) -> bool:
        """Return whether the task has a request in flight."""
        return self._world.now() < self._look(task_id)[1]

    def are_cut(self, task: Task, spec: ServiceSpec) -> bool:
        """Return whether stopping the task now would interrupt a request before the drain
        timeout.
        """
        started_at, _ = self._look(task.id)
        is_over = (
            self._world.now() - started_at >= drain_timeout_ns(spec) / SECOND_NS - QUERY_LATENCY_S
        )
        return self.has_in_flight(task.id) and not is_over

    def _look(self, task_id: TaskId) -> tuple[float, float]:
        """Return the time of the worker's first query, and the time at which the last request
        ends.
        """
        if task_id not in self._asked:
            now = self._world.now()
            length_s = self._world.rng(f"requests:{task_id}").choice(LENGTHS_S)
            self._asked[task_id] = (now, now + length_s)
        return self._asked[task_id]
