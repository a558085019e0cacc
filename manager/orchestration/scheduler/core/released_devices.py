"""Lets a task that shares all devices also have those that its predecessors will release."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.base import replace
from skep.domain.devices import DeviceNeeds
from skep.domain.rows.objects import Task
from skep.manager.orchestration.scheduler.core.devices import (
    DeviceHolder,
    add_expected,
    choose_devices,
)
from skep.manager.orchestration.scheduler.core.load import NodeLoad
from skep.manager.orchestration.scheduler.core.place import Placement


def add_released_devices(
    placement: Placement, load: NodeLoad, needs: DeviceNeeds, replaced: Iterable[Sequence[Task]]
) -> Placement:
    """Extend a placement that `load` already counts. The `replaced` tasks exit before it starts.

    A task's devices never change, so it would otherwise lack these for as long as it runs.
    """
    task, inventory = placement.task, load.node.description.inventory
    if any(need.count for need in needs.requests):
        return placement
    ignored = {task.id, *(old.id for group in replaced for old in group)}
    holders = [holder for id_, holder in load.device_holders.items() if id_ not in ignored]
    holders = add_expected(inventory, holders, load.expected_devices)
    devices = choose_devices(inventory, holders, needs) or placement.devices
    load.device_holders[task.id] = DeviceHolder(task.name, devices)
    return replace(placement, devices=devices)
