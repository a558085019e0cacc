"""Limits the work of one scheduler pass on tasks with many constraints, ports, volumes or rules.

The leader does nothing else during a pass. Once the budget is spent, such tasks are postponed to
the next pass. Tasks without any of these are free and are never postponed.

Work is counted in steps. A step takes about as long as evaluating one constraint on one node.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from skep.domain.base import ServiceId
from skep.domain.rows.objects import Task
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations

# Budget for examining all nodes, which is done once per task revision.
REVISION_STEPS_LIMIT = 40_000
# Budget for individual tasks. One service gets only part of it, so that it cannot starve newer
# services.
TASK_STEPS_LIMIT = 60_000
SERVICE_STEPS_LIMIT = 30_000
_MOUNT_STEPS = 16
_DEVICE_STEPS = 32
_EFFORT_PER_STEP = 4


@dataclass
class _Account:
    """The number of steps spent in a pass."""

    revision_steps: int = 0
    task_steps: int = 0
    by_service: Counter[ServiceId] = field(default_factory=Counter)


class PassBudget:
    """Work budget for one pass.

    `admit` returns task requirements while budget remains. Tasks that exceed it are collected in
    `postponed`.
    """

    def __init__(
        self, reader: RequirementsReader, places: VolumeLocations, node_count: int
    ) -> None:
        self.postponed: list[Task] = []
        self._reader = reader
        self._places = places
        self._node_count = node_count
        self._revisions: set[tuple[ServiceId, int]] = set()
        self._free: set[tuple[ServiceId, int]] = set()
        # Unschedulable tasks are older and are retried repeatedly, so they have a separate budget.
        self._first_tries, self._retries = _Account(), _Account()
        self._last_task: Task | None = None
        self._charged_effort = 0

    def admit(self, task: Task) -> TaskRequirements | None:
        """Return a task's requirements and charge them to the budget.

        Return None if the task is postponed or its revision was deleted. The first task of a pass
        is always admitted.
        """
        if (task.service_id, task.revision) in self._free:
            return self._reader.read(task)
        base = self._reader.without_storage(task)
        if base is None:
            return None
        steps = count_steps(base)
        rules = self._reader.find_rules(task.service_id)
        steps += rules is not None
        if not steps:
            self._free.add((task.service_id, task.revision))
            return self._reader.read(task)
        if self._last_task is not None:
            # The cost of a task's volumes cannot be computed until the task is scheduled.
            effort, self._charged_effort = self._charged_effort, self._places.effort
            self._charge(self._last_task, (self._places.effort - effort) // _EFFORT_PER_STEP)
        account, revision = self._account_of(task), (task.service_id, task.revision)
        is_new = revision not in self._revisions
        if (
            account.task_steps >= TASK_STEPS_LIMIT
            or account.by_service[task.service_id] >= SERVICE_STEPS_LIMIT
            or (is_new and account.revision_steps >= REVISION_STEPS_LIMIT)
        ):
            self.postponed.append(task)
            return None
        requirements = self._reader.read(task)
        if is_new:
            self._revisions.add(revision)
            account.revision_steps += steps * self._node_count + _count_group_steps(requirements)
        self._last_task = task
        if rules is not None:
            # Every node is ranked for every such task.
            self._charge(task, rules.count_steps(task) * self._node_count)
        self._charge(task, steps + _MOUNT_STEPS * len(base.spec.run.mounts))
        return requirements

    def _account_of(self, task: Task) -> _Account:
        return self._retries if task.status.error else self._first_tries

    def _charge(self, task: Task, steps: int) -> None:
        account = self._account_of(task)
        account.task_steps += steps
        account.by_service[task.service_id] += steps


def count_steps(requirements: TaskRequirements) -> int:
    """Return the cost, in steps, of checking one node for a task."""
    placement = requirements.spec.placement
    lists = placement.constraints, placement.preferences, placement.platforms
    own = sum(map(len, (*lists, requirements.host_ports, requirements.spec.run.mounts)))
    if (needs := requirements.devices) is not None:
        own += _DEVICE_STEPS * len(needs.requests) + len(needs.implied)
    return own + sum(map(count_steps, requirements.members)) if requirements.members else own


def _count_group_steps(requirements: TaskRequirements | None) -> int:
    """Return the cost, in steps, of finding the services that share a task's storage."""
    services = (
        () if requirements is None or requirements.group is None else requirements.group.services
    )
    return _MOUNT_STEPS * sum(len(spec.task.run.mounts) for spec in services)
