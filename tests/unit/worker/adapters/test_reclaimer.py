"""Tests for what is reclaimed under disk pressure, and in which order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.errors import Retryable
from skep.runtime.pressure import DiskUsage
from skep.worker.adapters.reclaimer import Leftovers, Reclaimer, read_usage
from skep.worker.core.agent import AgentCore
from skep.worker.core.diskspace import finished_tasks
from skep.worker.core.state import AgentState
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.engine.process.adapters.harness import new_env
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import at, existing

MIB = 1 << 20
# The tasks of one slot, oldest first.
STATES = {
    "old": TaskState.FAILED,
    "large": TaskState.SHUTDOWN,
    "last-failure": TaskState.FAILED,
    "replaced": TaskState.SHUTDOWN,
    "running": TaskState.RUNNING,
}
ORDER = ["large", "unneeded", "orphan", "old", "replaced", "fetchable", "logs", "last-failure"]


@dataclass
class Disk:
    """A fake file system that also acts as the engine and image store. Sizes are in MiB."""

    size: int
    free: int
    data_paths: tuple[str, ...] = ("/engine",)
    failing: tuple[str, ...] = ()
    removed: list[str] = field(default_factory=list)

    async def measure(self, paths: Sequence[str]) -> list[DiskUsage]:
        free = self.free + sum(map(_size_of, self.removed))
        return [
            DiskUsage(path, 1, (self.size - free) * MIB, free * MIB)
            if path in self.data_paths
            else DiskUsage(path, 2, self.size * MIB, 0)
            for path in paths
        ]

    def _remove(self, name: str) -> bool:
        if name in self.failing:
            raise Retryable("it is busy")
        if name in self.removed:
            return False
        self.removed.append(name)
        return True

    async def reclaim(
        self, task_id: TaskId, min_bytes: int = 0, scratch_volumes: tuple[str, ...] = ()
    ) -> bool:
        return _size_of(task_id) * MIB >= min_bytes and self._remove(task_id)

    async def remove_rotated_logs(self) -> AsyncGenerator[TaskId]:
        if self._remove("logs"):
            yield TaskId("running")

    async def remove_images(self, *, include_needed: bool) -> AsyncGenerator[None]:
        if self._remove("fetchable" if include_needed else "unneeded"):
            yield


def _size_of(name: str) -> int:
    return 100 if name == "large" else 1


def reclaim(disk: Disk, disk_percent: int = 85, *, is_out_of_space: bool = False) -> list[str]:
    """Run one reclaim pass on a node where the separate disk for the agent's state is full."""
    state = AgentState()
    for age, (name, task_state) in enumerate(STATES.items()):
        state.assignments[TaskId(name)] = assignment(name, slot=1)
        state.statuses[TaskId(name)] = TaskStatus(state=task_state, since_ns=age)
    core = AgentCore(state)
    tasks = [existing("running", ExistingState.RUNNING), existing("orphan", ExistingState.ENDED)]
    core.start(at(0.0), tasks)
    engines = {tasks[0].engine: disk}
    leftovers = Leftovers(("/state",), engines, lambda: core, (disk,))
    reclaimer = Reclaimer(new_env(), leftovers, disk.measure, disk_percent)
    if is_out_of_space:
        reclaimer.note_out_of_space(disk.data_paths)
    asyncio.run(reclaimer.reclaim())
    assert reclaimer.reclaimed.total() == len(disk.removed)
    return disk.removed


@pytest.mark.parametrize(
    ("size", "free", "expected"),
    [
        (10_000, 1500, []),
        (10_000, 1450, ORDER[:1]),
        (10_000, 1397, ORDER[:4]),
        (10_000, 1000, ORDER[:-1]),
        (10_000, 0, ORDER),
        (10_000_000, 500_000, ["large", "unneeded", "fetchable"]),
    ],
)
def test_least_valuable_data_is_removed_first_until_pressure_ends(
    size: int, free: int, expected: list[str]
) -> None:
    assert reclaim(Disk(size, free)) == expected


def test_a_failed_removal_does_not_block_the_others() -> None:
    failing = ("large", "unneeded")
    assert reclaim(Disk(10_000, 0, failing=failing)) == ORDER[2:]


def test_out_of_space_error_triggers_cleanup_without_pressure() -> None:
    assert reclaim(Disk(10_000, 5000), is_out_of_space=True) == ORDER[:-1]


def test_a_limit_of_zero_disables_removals() -> None:
    assert reclaim(Disk(10_000, 0), 0, is_out_of_space=True) == []


def test_paths_that_do_not_exist_are_not_measured(tmp_path: Path) -> None:
    (usage,) = read_usage((str(tmp_path / "missing"), str(tmp_path)))
    assert (usage.path, usage.device) == (str(tmp_path), tmp_path.stat().st_dev)
    assert 0 < usage.free_bytes <= usage.size_bytes


@pytest.mark.parametrize("retains_volumes", [False, True])
def test_volumes_are_scratch_only_once_the_leader_has_released_them(retains_volumes: bool) -> None:
    status = TaskStatus(state=TaskState.FAILED, volumes=(("/data", "anonymous"),))
    machine = TaskMachine(assignment(), status)
    # The agent also stops tasks on its own when no leader responds.
    machine.set_desired(at(0.0), DesiredState.SHUTDOWN)
    assert finished_tasks([machine], [])[0].scratch_volumes == ()
    released = assignment(desired=DesiredState.SHUTDOWN)
    task = replace(released.task, retains_volumes=retains_volumes)
    machine.assign(at(1.0), replace(released, task=task))
    expected = () if retains_volumes else ("anonymous",)
    assert finished_tasks([machine], [])[0].scratch_volumes == expected
