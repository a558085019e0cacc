"""Ablations of the rules that keep a reserved device for one task."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain import devices as domain
from skep.domain.base import TaskId
from skep.domain.rows.objects import Task
from skep.manager.orchestration.orchestrator.core import restart, snapshot
from skep.manager.orchestration.scheduler.actor import Scheduler
from skep.manager.orchestration.scheduler.core import devices
from skep.manager.orchestration.scheduler.core.load import NodeLoad
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.worker.core import start_blockers
from skep.worker.volumes.tracker import StrayTasks
from tests.sim.ablations.ablation import Ablation
from tests.sim.checkers.devices import (
    ASSIGNED_TWICE,
    MISSING_ASSIGNED,
    STARTED_EARLY,
    USED_TWICE,
)


def _count_only(patch: pytest.MonkeyPatch, is_counted: Callable[[Task], bool]) -> None:
    count_devices = NodeLoad._count_devices

    def count_some(load: NodeLoad, needs: domain.DeviceNeeds, task: Task, count: int) -> None:
        if task.node_id is None or count < 0 or is_counted(task):
            count_devices(load, needs, task, count)

    patch.setattr(NodeLoad, "_count_devices", count_some)


def _forget_earlier_leaders(patch: pytest.MonkeyPatch) -> None:
    placed, assign, create = set[TaskId](), NodeLoad.assign, Scheduler.__init__

    def remember(load: NodeLoad, requirements: TaskRequirements, grants: devices.Grants) -> None:
        placed.add(requirements.task.id)
        assign(load, requirements, grants)

    def forget(*args: Any, **options: Any) -> None:
        placed.clear()
        create(*args, **options)

    patch.setattr(NodeLoad, "assign", remember)
    patch.setattr(Scheduler, "__init__", forget)
    _count_only(patch, lambda task: task.id in placed)


def _ignore_paths(patch: pytest.MonkeyPatch) -> None:
    footprint = domain._footprint
    patch.setattr(domain, "_footprint", lambda name, _: footprint(name, ()))


def _time_out(patch: pytest.MonkeyPatch) -> None:
    for module in (restart, snapshot):
        patch.setattr(module, "passes_devices", lambda *_: False)


async def _find_nothing(*_: object) -> str:
    return ""


def _start_regardless(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_blockers, "_device_holder", lambda *_: "")
    patch.setattr(StrayTasks, "find_device_holder", _find_nothing)


def _ablate(remove: Callable[[pytest.MonkeyPatch], None], scenario: str, words: str) -> Ablation:
    return Ablation(remove, scenario, range(1), (words,))


DEVICES = {
    "a reserved device is not assigned again": _ablate(
        lambda patch: _count_only(patch, lambda _: False), "scarce-cards", ASSIGNED_TWICE
    ),
    "a new leader recounts the devices": _ablate(
        _forget_earlier_leaders, "scarce-cards", ASSIGNED_TWICE
    ),
    "a reserved device is not shared by its path": _ablate(
        _ignore_paths, "scarce-cards", ASSIGNED_TWICE
    ),
    "a missing device is not assigned": _ablate(
        lambda patch: patch.setattr(devices, "_is_usable", lambda *_: True),
        "scarce-cards",
        MISSING_ASSIGNED,
    ),
    "a stopping task keeps its devices": _ablate(
        lambda patch: _count_only(patch, lambda task: task.is_wanted),
        "stuck-holders",
        ASSIGNED_TWICE,
    ),
    "a successor waits for its device without a timeout": _ablate(
        _time_out, "stuck-holders", STARTED_EARLY
    ),
    "a task waits for the device of a finished task that runs again": _ablate(
        lambda patch: patch.setattr(StrayTasks, "find_device_holder", _find_nothing),
        "forgotten-holders",
        USED_TWICE,
    ),
    "a task waits for the device of an orphaned task": _ablate(
        _start_regardless, "orphaned-holder", USED_TWICE
    ),
}
