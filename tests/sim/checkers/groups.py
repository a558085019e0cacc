"""Checks that groups are never split, and that a dependent runs only alongside its owners."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.groups import owner_in
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import Task
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from tests.sim.cluster.daemon import DaemonState
from tests.sim.cluster.machine import Worker, is_troubled
from tests.sim.environment.world import World
from tests.support.instances import list_split_tasks

# An engine call that precedes the stop may hang for 20 s.
STOP_MARGIN_S = 25.0


class GroupChecker:
    """Calls `fail` with violations."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._alone_since: dict[TaskId, float] = {}
        self._has_groups = False

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check the tasks that a command has written."""
        ids = (change.row.id for change in changes if isinstance(change.row, Task))
        tasks = [task for task_id in ids if (task := tables.get(Task, task_id))]
        self._has_groups = self._has_groups or any(task.owner_task_ids for task in tasks)
        for problem in list_split_tasks(tables, tasks):
            self._fail(problem)

    def started(self, new: Assignment, neighbors: Sequence[Assignment]) -> None:
        """Check that a process does not compete for ports with another task of its slot."""
        if not owner_in(new.spec.task.run.container.network_mode):
            return
        for old in neighbors:
            is_same_slot = old.task.name == new.task.name and old.task.id != new.task.id
            if is_same_slot and old.task.owner_task_ids == new.task.owner_task_ids:
                self._fail(f"{new.task.name} runs twice in one network namespace")

    def check(self, world: World, workers: Sequence[Worker]) -> None:
        """Check that no dependent outlives an owner for longer than it takes to stop it."""
        previous, self._alone_since = self._alone_since, {}
        for worker in workers if self._has_groups else ():
            is_working = worker.host.daemon.state is DaemonState.RUNNING
            if not is_working or is_troubled(world, [worker.agent]):
                continue
            running = worker.host.running()
            for assignment in worker.host.assignments():
                task, stop_s = assignment.task, assignment.spec.task.run.stop_ns / SECOND_NS
                if not running.issuperset(task.owner_task_ids):
                    since = self._alone_since[task.id] = previous.get(task.id, world.now())
                    if world.now() - since > stop_s + STOP_MARGIN_S:
                        self._fail(f"{task.full_name} has run without its owner since {since:.3f}")
