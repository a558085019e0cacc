"""What the tasks on a node use, and the capacity that it keeps for the dependents of groups."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TypeVar

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.devices import DeviceNeeds
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.manager.orchestration.scheduler.core.devices import (
    DeviceHolder,
    Grants,
    add_expected,
    assume_devices,
    choose_devices,
)
from skep.manager.orchestration.scheduler.core.task_requirements import (
    HostPort,
    TaskRequirements,
)

RunSlot = tuple[int, int]
"""A slot of a service; see `skep.domain.rows.objects.Task.run_slot`."""


@dataclass
class SlotCount:
    """The number of desired tasks of one service on a node, by slot.

    Callers exclude the slot being scheduled, since the new task replaces that slot's tasks.
    """

    total: int = 0
    by_slot: dict[RunSlot, int] = field(default_factory=dict)

    def add(self, slot: RunSlot, count: int = 1) -> None:
        """Add `count` tasks to a slot. A negative count removes tasks."""
        self.total += count
        remaining = self.by_slot.get(slot, 0) + count
        if remaining:
            self.by_slot[slot] = remaining
        else:
            del self.by_slot[slot]

    def excluding(self, slot: RunSlot) -> int:
        """Return the number of tasks in all other slots."""
        return self.total - self.by_slot.get(slot, 0)


_NONE = SlotCount()
K = TypeVar("K")


def _add(counts: dict[K, int], key: K, count: int) -> None:
    """Adjust a count, and delete its entry when it reaches 0."""
    remaining = counts.get(key, 0) + count
    if remaining:
        counts[key] = remaining
    else:
        del counts[key]


RoomKey = tuple[str, int]
"""A dependent's service name and slot. Global slots are identified by their node, and use 0."""


def _room_key(service_name: str, task: Task) -> RoomKey:
    return service_name, task.slot if task.pinned_node_id is None else 0


@dataclass
class Room:
    """The capacity that a node keeps for one slot of a dependent.

    Each desired task of the root claims capacity for one task of the dependent. A claim without an
    occupant is counted as a placeholder task.
    """

    claims: int = 0
    occupants: dict[TaskId, None] = field(default_factory=dict)
    """The slot's tasks on the node, which are counted like any other task."""
    counted: dict[TaskId, TaskRequirements] = field(default_factory=dict, compare=False)
    """The requirements of the occupants."""
    placeholder: TaskRequirements | None = field(default=None, compare=False)

    @property
    def vacancies(self) -> int:
        """The number of placeholders."""
        return max(self.claims - len(self.occupants), 0)


@dataclass(eq=False)
class NodeLoad:
    """A node and the resources that its tasks use.

    Tasks use resources, including exclusive resources, until they terminate.
    """

    node: Node
    free_cpu_nano: int
    free_memory_bytes: int
    tasks: int = 0
    """Number of desired tasks."""
    by_service: dict[ServiceId, SlotCount] = field(default_factory=dict)
    """Desired tasks by service."""
    host_ports: dict[HostPort, int] = field(default_factory=dict)
    """Number of tasks that hold each host-mode port."""
    failures: dict[tuple[ServiceId, int], int] = field(default_factory=dict)
    """Recent failures by service and task revision."""
    is_suspicious: bool = False
    """Whether the node may be lost."""
    rooms: dict[RoomKey, Room] = field(default_factory=dict)
    """The capacity that is kept for the dependents of groups."""
    device_holders: dict[TaskId, DeviceHolder] = field(default_factory=dict)
    """The tasks that hold devices."""
    expected_devices: dict[tuple[str, DeviceNeeds], int] = field(default_factory=dict)
    """The number of placeholders and hypothetical tasks, by service name and needs."""

    def add(self, requirements: TaskRequirements) -> None:
        """Add a task to the node's load."""
        self.count(requirements, requirements.task, 1)

    def count(self, requirements: TaskRequirements, task: Task, count: int) -> None:
        """Add a task to the node's load if `count` is 1, or remove it if `count` is -1."""
        self.count_alone(requirements, task, count)
        if requirements.members:
            for member in requirements.members if task.is_wanted else ():
                if not member.is_idle:
                    self._claim(member, task, count)
        if task.owner_task_ids or requirements.is_dependent:
            self._occupy(requirements, task, count)

    def _claim(self, member: TaskRequirements, root: Task, count: int) -> None:
        key = _room_key(member.task.service_name, root)
        room = self.rooms.get(key) or self.rooms.setdefault(key, Room())
        before = room.vacancies
        if not room.claims:
            task = replace(member.task, slot=root.slot, pinned_node_id=root.pinned_node_id)
            room.placeholder = replace(member, task=task)
        room.claims += count
        self._count_vacancies(key, room, before)

    def _occupy(self, requirements: TaskRequirements, task: Task, count: int) -> None:
        key = _room_key(task.service_name, task)
        room = self.rooms.get(key) or self.rooms.setdefault(key, Room())
        before = room.vacancies
        if count > 0:
            room.occupants[task.id] = None
            room.counted[task.id] = replace(requirements, task=task)
        else:
            room.occupants.pop(task.id, None)
            room.counted.pop(task.id, None)
        self._count_vacancies(key, room, before)

    def _count_vacancies(self, key: RoomKey, room: Room, before: int) -> None:
        if room.placeholder is not None and (change := room.vacancies - before):
            self.count_alone(room.placeholder, room.placeholder.task, change)
        if not (room.claims or room.occupants):
            del self.rooms[key]

    def list_placeholders(self) -> list[TaskRequirements]:
        """Return the placeholders that are counted for dependents without a task on the node."""
        rooms = self.rooms.values()
        return [
            room.placeholder for room in rooms if room.placeholder for _ in range(room.vacancies)
        ]

    def list_unclaimed(self, member: TaskRequirements) -> list[TaskRequirements]:
        """Return the tasks in a dependent's slot that have outlived their root's task."""
        room = self.rooms.get(_room_key(member.task.service_name, member.task))
        if room is None or len(room.occupants) <= room.claims:
            return []
        return sorted(room.counted.values(), key=lambda old: old.task.created_at_ns)[
            : len(room.occupants) - room.claims
        ]

    @contextmanager
    def without(self, counted: Iterable[TaskRequirements]) -> Iterator[None]:
        """Remove tasks from the load for the duration of a block."""
        counted = tuple(counted)
        for old in counted:
            self.count(old, old.task, -1)
        yield
        for old in counted:
            self.add(old)

    @contextmanager
    def ignoring(self, counted: list[TaskRequirements]) -> Iterator[None]:
        """Like `without`, but without any effect on the capacity that is kept for groups."""
        for old in counted:
            self.count_alone(old, old.task, -1)
        yield
        for old in counted:
            self.count_alone(old, old.task, 1)

    def count_alone(self, requirements: TaskRequirements, task: Task, count: int) -> None:
        """Like `count`, but without any effect on the capacity that is kept for groups."""
        reserved = requirements.spec.reservations
        self.free_cpu_nano -= count * (reserved.cpu_nano or 0)
        self.free_memory_bytes -= count * (reserved.memory_bytes or 0)
        for port in requirements.host_ports:
            _add(self.host_ports, port, count)
        if requirements.devices is not None:
            self._count_devices(requirements.devices, task, count)
        if task.is_wanted:
            self.tasks += count
            service = self.by_service.get(task.service_id)
            if service is None:
                service = self.by_service[task.service_id] = SlotCount()
            service.add(task.run_slot, count)
            if not service.total:
                del self.by_service[task.service_id]

    def _count_devices(self, needs: DeviceNeeds, task: Task, count: int) -> None:
        if task.node_id != self.node.id:
            _add(self.expected_devices, (task.service_name, needs), count)
        elif count > 0:
            grants = task.devices or assume_devices(needs)
            self.device_holders[task.id] = DeviceHolder(task.name, grants)
        else:
            self.device_holders.pop(task.id, None)

    def list_device_holders(self) -> list[DeviceHolder]:
        """Return the tasks that hold devices, and the devices that expected tasks would get."""
        holders = list(self.device_holders.values())
        return add_expected(self.node.description.inventory, holders, self.expected_devices)

    def choose_devices(self, needs: DeviceNeeds) -> Grants | None:
        """Return the devices that another task would get, or None if too few are free."""
        return choose_devices(self.node.description.inventory, self.list_device_holders(), needs)

    def devices_for(self, requirements: TaskRequirements) -> Grants:
        """Return the devices for a task that has passed the filters."""
        if requirements.devices is None:
            return ()
        kept = self.list_placeholders() if requirements.task.owner_task_ids else []
        with self.ignoring(kept):
            grants = self.choose_devices(requirements.devices)
        if grants is None:
            replaced = [
                old for item in requirements.companions for old in self.list_unclaimed(item)
            ]
            with self.ignoring(replaced):
                grants = self.choose_devices(requirements.devices)
        assert grants is not None, f"task={requirements.task.id} node={self.node.id}"
        return grants

    def assign(self, requirements: TaskRequirements, devices: Grants) -> None:
        """Add a task that is being placed on the node with these devices."""
        task = requirements.task
        if devices:
            task = replace(task, node_id=self.node.id, devices=devices)
        self.count(requirements, task, 1)

    def add_failure(self, service_id: ServiceId, revision: int, weight: int) -> None:
        """Record a failure. A negative `weight` removes one."""
        _add(self.failures, (service_id, revision), weight)

    def active(self, service_id: ServiceId) -> SlotCount:
        """Return the counts of a service's desired tasks on the node. Do not modify the result."""
        return self.by_service.get(service_id, _NONE)


def loads_by_node(nodes: Mapping[NodeId, Node]) -> dict[NodeId, NodeLoad]:
    """Return an empty `NodeLoad` for each node that runs tasks."""
    return {
        node.id: NodeLoad(node, node.description.cpu_nano, node.description.memory_bytes)
        for node in nodes.values()
        if node.runs_tasks
    }
