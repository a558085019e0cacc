"""Computes node disk conditions, and ranks finished tasks for removal."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import TaskId
from skep.domain.rows.states import TaskState
from skep.runtime.pressure import (
    CRITICAL_PERCENT,
    DEFAULT_DISK_PERCENT,
    RECOVERY_FACTOR,
    DiskUsage,
    describe_shortage,
)
from skep.worker.core.stopping import retained_volumes
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingTask

# A finished task is considered large once it reaches the smaller of these limits.
LARGE_TASK_BYTES = 100 << 20
LARGE_TASK_PERCENT = 5
# Warnings start this many points below `disk_percent` and change in steps of this size, because
# each change makes the node register again.
WARNING_STEP_PERCENT = 5
WARNING_HYSTERESIS_PERCENT = 2


def large_task_bytes(usages: Iterable[DiskUsage]) -> int:
    """Return the size threshold for large finished tasks on the given file systems."""
    limits = (usage.size_bytes * LARGE_TASK_PERCENT // 100 for usage in usages)
    return max(min((LARGE_TASK_BYTES, *limits)), 1)


@dataclass(frozen=True, slots=True)
class DiskCondition:
    """The fields of `NodeDescription` that describe disks."""

    problem: str = ""
    warning: str = ""
    is_engine_disk_full: bool = False


class DiskAlarms:
    """Derives a node's `DiskCondition` from successive measurements, with hysteresis."""

    def __init__(self, disk_percent: int) -> None:
        limit = min(disk_percent or DEFAULT_DISK_PERCENT, CRITICAL_PERCENT)
        self._first_percent = max(limit - WARNING_STEP_PERCENT, 1)
        self._steps: Mapping[int, int] = {}
        self._full: frozenset[int] = frozenset()

    def update(
        self,
        agent: Sequence[DiskUsage],
        engine: Sequence[DiskUsage] = (),
        others: Sequence[DiskUsage] = (),
    ) -> DiskCondition:
        """Process one measurement of each file system.

        Args:
            agent: File systems that are required to start or stop any task.
            engine: File systems that are required to start containers.
            others: File systems that only cause warnings.
        """
        by_device: dict[int, DiskUsage] = {}
        for usage in (*agent, *engine, *others):
            by_device.setdefault(usage.device, usage)
        agent_devices = {usage.device for usage in agent}
        problems, warnings, full = list[str](), list[str](), set[int]()
        self._steps = {device: self._step(usage) for device, usage in by_device.items()}
        for device, usage in by_device.items():
            if shortage := describe_shortage(
                usage, RECOVERY_FACTOR if device in self._full else 1.0
            ):
                full.add(device)
                texts = problems if device in agent_devices else warnings
                texts.append(f"the disk containing {usage.path} {shortage}")
            elif step := self._steps[device]:
                is_bytes = usage.bytes_percent >= step - WARNING_HYSTERESIS_PERCENT
                amount = f"is over {step}% full" if is_bytes else f"uses over {step}% of its inodes"
                warnings.append(f"the disk containing {usage.path} {amount}")
        self._full = frozenset(full)
        return DiskCondition(
            problem=", ".join(problems),
            warning=", ".join(warnings),
            is_engine_disk_full=any(usage.device in full for usage in engine),
        )

    def _step(self, usage: DiskUsage) -> int:
        """Return the highest warning threshold that a file system has reached, or 0."""
        percent = max(usage.bytes_percent, usage.inodes_percent)
        thresholds = range(self._first_percent, 100, WARNING_STEP_PERCENT)
        step = max((threshold for threshold in thresholds if percent >= threshold), default=0)
        previous = self._steps.get(usage.device, 0)
        return previous if step < previous <= percent + WARNING_HYSTERESIS_PERCENT else step


@dataclass(frozen=True, slots=True)
class FinishedTask:
    """A task in a terminal state."""

    task_id: TaskId
    engine: str
    is_last_result: bool = False
    """Whether this is the slot's most recent failed task or a job's most recent run."""
    scratch_volumes: tuple[str, ...] = ()
    """Anonymous volumes that will never be used again."""


def finished_tasks(
    machines: Iterable[TaskMachine], orphans: Iterable[ExistingTask]
) -> list[FinishedTask]:
    """Return a node's finished tasks in removal order: orphans first, then oldest to newest."""
    finished = sorted(
        (machine for machine in machines if machine.is_finished),
        key=lambda machine: (machine.status.since_ns, machine.assignment.task.id),
    )
    last_results = {
        machine.assignment.task.name: machine
        for machine in finished
        if machine.status.state in (TaskState.FAILED, TaskState.COMPLETE)
    }
    return [
        *(FinishedTask(task.task_id, task.engine) for task in orphans if task.exit is not None),
        *(
            FinishedTask(
                machine.assignment.task.id,
                machine.assignment.spec.task.engine,
                is_last_result=last_results.get(machine.assignment.task.name) is machine,
                scratch_volumes=_scratch_volumes(machine),
            )
            for machine in finished
        ),
    ]


def _scratch_volumes(machine: TaskMachine) -> tuple[str, ...]:
    if not machine.is_released:
        return ()
    retained = retained_volumes(machine.assignment, machine.status.volumes)
    return tuple(name for _, name in machine.status.volumes if name not in retained)
