"""Scheduler filters: the conditions that a node must meet to run a task, and their error messages.

To add a filter, add an entry to one of these tables:

- `COMPATIBILITY_FILTERS`, if it depends only on the node.
- `SINGLE_HOLDER_FILTERS`, if it concerns a resource that only one task on a node can hold at a
  time. Updates then stop the old task first, which `skep.domain.updates` explains to users.
- `FILTERS` otherwise. If it depends on what other tasks use, track that in `NodeLoad`.

Define the option that it reads in `skep.domain.options.service`. Add an example to `FULL` in
tests/trace/test_rollout_places.py, which tests it with updates and with lost and drained nodes.

A filter applies to groups without further work: a node suits the root of a group only if every
member passes, one after another, with the earlier members counted (see `first_failed_filter`).

The order and wording follow Docker Swarm, because users and scripts rely on them.
"""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TypeVar

from skep.domain.base import NodeId, ServiceId, Struct, TaskId, replace
from skep.domain.devices import DeviceNeeds
from skep.domain.hostpaths import supports_subpaths, uses_subpath
from skep.domain.options.constraints import are_met, suits_platform
from skep.domain.options.templates import may_expand_to
from skep.domain.project import can_provide, needs_seeding
from skep.domain.rows.nodes import (
    Availability,
    Node,
    can_encrypt,
    has_engine,
)
from skep.domain.rows.objects import Task
from skep.domain.rows.outages import AGENT
from skep.domain.spec.service import Protocol, Resources, ServiceSpec, TaskSpec
from skep.domain.spec.storage import MountKind
from skep.domain.storage import StorageKind, may_be_anonymous_volume_of
from skep.domain.system_memory import system_memory_bytes
from skep.domain.volumes import has_storage
from skep.manager.orchestration.scheduler.core.devices import (
    DeviceHolder,
    Grants,
    add_expected,
    assume_devices,
    choose_devices,
    has_devices,
)

AFFINITY = "affinity"
"""The name of the filters that stand for affinity rules."""

HostPort = tuple[int, Protocol] | tuple[int, Protocol, ServiceId]
"""The published number and protocol of a host-mode port.

A port that is being handed over also names its service, so that it does not exclude the successor.
"""


class VolumeUse(Struct, frozen=True):
    """A volume or bind mount that restricts where a task may run."""

    name: str
    """Volume name or host path, with templates expanded for the task's slot."""
    is_movable: bool = False
    kind: StorageKind = StorageKind.LOCAL
    is_common: bool = False
    """Whether it is a relative mount or other services use it, so all replicas follow its data."""
    is_read_only: bool = False
    name_on: Callable[[Node], str] | None = None
    """For a node-dependent source, returns the expanded name for a given node. In that case, `name`
    is the name that the slot has previously used, or else the template.
    """


class StorageGroup(Struct, frozen=True):
    """Services in a stack that must be colocated, and the names of their local storage."""

    services: tuple[ServiceSpec, ...]
    volumes: tuple[str, ...]


class AffinityRules(typing.Protocol):
    """The affinity rules of a task's stack. See `affinity.binding` for the implementation."""

    def check(self, load: NodeLoad, requirements: TaskRequirements) -> Filter | None:
        """Return the filter of a rule that keeps a task off a node, or None."""

    def narrow(self, requirements: TaskRequirements, loads: Collection[NodeLoad]) -> AffinityRules:
        """Return the rules, restricted to the best of these nodes."""

    def list_targets(self, task: Task) -> Collection[ServiceId]:
        """Return the services that a task follows, directly or not, and that do not follow it."""

    def record(self, task: Task, node_id: NodeId) -> None:
        """Make later placements in the same pass aware of this one."""


class TaskRequirements(Struct, frozen=True):
    """A task and its scheduling requirements."""

    task: Task
    spec: TaskSpec
    host_ports: tuple[HostPort, ...] = ()
    awaits_port: bool = False
    """Whether a host-mode port has not been allocated yet."""
    is_encrypted: bool = False
    volumes: tuple[VolumeUse, ...] = ()
    nodes: frozenset[NodeId] | None = None
    """The nodes that the task's volumes allow, or its pinned node. None means any node."""
    pins: tuple[str, ...] = ()
    """An explanation for each volume that restricts the nodes."""
    data_nodes: tuple[frozenset[NodeId], ...] = ()
    """For each volume with node-local data, the nodes that have it. Empty for a lost volume."""
    group: StorageGroup | None = None
    mates: frozenset[str] = frozenset()
    """For a task with storage, the names of the services that share namespaces with its service."""
    inherits_data: bool = False
    """Whether the task may continue with another slot's data. A single replica restarts as slot 1
    after scaling to zero, regardless of its previous slot number.
    """
    retains_volumes: bool = False
    """Becomes `Task.retains_volumes` when the task is placed."""
    retained: tuple[tuple[str, str], ...] = ()
    """Becomes `Task.volumes` when the task is placed."""
    path_nodes: frozenset[NodeId] | None = None
    """The nodes that have the task's host paths and devices. None means any node."""
    rarest_path: str = ""
    """The path that restricts `path_nodes` the most."""
    member_volumes: tuple[str, ...] = ()
    """For members that run one per node, the names of their local storage, with templates."""
    member_count: int = 0
    """The number of such members."""
    is_held: bool = False
    """Whether an operation keeps the task's slot stopped."""
    survives_drain: bool = False
    """Whether the task may run on a drained or paused node."""
    may_use_system_memory: bool = False
    """Whether the task is global, or reserves no more memory than a predecessor in its slot."""
    devices: DeviceNeeds | None = None
    """None if the task uses no devices."""
    members: tuple[TaskRequirements, ...] = ()
    """For the root of a group, the other members, without a slot or storage. The root's node keeps
    capacity for them while they have no task there.
    """
    companions: tuple[TaskRequirements, ...] = ()
    """The same members in the task's slot, with their storage. The node must suit them all."""
    owners: tuple[Task, ...] = ()
    """For a bound task, those of its owners' tasks that still exist."""
    owner_hold: str = ""
    """For a bound task, why an operation keeps its root without a node."""
    is_dependent: bool = False
    """Whether the service is a member of a group other than its root."""
    is_idle: bool = False
    """Whether this is a member that a user has stopped. It restricts the nodes, but needs no
    capacity.
    """
    affinity: AffinityRules | None = None
    """Set if the task chooses a node, and an affinity rule is declared by or names its service."""

    @property
    def preferences(self) -> tuple[str, ...]:
        """The labels to spread over. Those of a group's root come first."""
        own = self.spec.placement.preferences
        if not self.members:
            return own
        others = (label for member in self.members for label in member.preferences)
        return tuple(dict.fromkeys((*own, *others)))


Held = tuple[str, Hashable]
"""An exclusive per-node resource, as a filter name and a resource key."""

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
    held: dict[Held, int] = field(default_factory=dict)
    """Number of holders of each exclusive resource."""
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

    def count_alone(self, requirements: TaskRequirements, task: Task, count: int) -> None:
        """Like `count`, but without any effect on the capacity that is kept for groups."""
        reserved = requirements.spec.reservations
        self.free_cpu_nano -= count * (reserved.cpu_nano or 0)
        self.free_memory_bytes -= count * (reserved.memory_bytes or 0)
        # This runs for every task, so avoid `held_by`, which is slower.
        for node_filter in SINGLE_HOLDER_FILTERS:
            for resource in node_filter.held(requirements):
                _add(self.held, (node_filter.name, resource), count)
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
        with _counting(self, kept, -1):
            grants = self.choose_devices(requirements.devices)
        if grants is None:
            replaced = [
                old for item in requirements.companions for old in self.list_unclaimed(item)
            ]
            with _counting(self, replaced, -1):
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


@dataclass(frozen=True)
class Filter:
    """A condition that a node must meet to run a task."""

    name: str
    passes: Callable[[NodeLoad, TaskRequirements], bool]
    explain: Callable[[int], str]
    """Returns the message for a given number of rejected nodes."""
    applies_to: Callable[[TaskRequirements], object] = lambda requirements: True
    """Returns whether the filter applies to a task."""
    held: Callable[[TaskRequirements], tuple[Hashable, ...]] = lambda requirements: ()
    """Returns the resources that a task holds exclusively on its node."""
    member: str = ""
    """In a result of `first_failed_filter`, the other member of the group that has failed it."""


def _compatibility(
    name: str,
    passes: Callable[[Node, TaskRequirements], bool],
    explain: Callable[[int], str],
    applies_to: Callable[[TaskRequirements], object] = lambda requirements: True,
) -> Filter:
    """Build a filter that depends only on the node, not on its tasks."""
    return Filter(
        name, lambda load, requirements: passes(load.node, requirements), explain, applies_to
    )


def _single_holder(
    name: str,
    held: Callable[[TaskRequirements], tuple[Hashable, ...]],
    explain: Callable[[int], str],
) -> Filter:
    """Build a filter for resources that only one task on a node can hold at a time."""

    def passes(load: NodeLoad, requirements: TaskRequirements) -> bool:
        return not any((name, resource) in load.held for resource in held(requirements))

    return Filter(name, passes, explain, held, held)


def _nodes(count: int) -> str:
    return "1 node" if count == 1 else f"{count} nodes"


def affinity_filter(subject: str) -> Filter:
    """Return the filter that stands for a violated affinity rule."""
    return Filter(
        AFFINITY,
        lambda load, requirements: False,
        lambda count: f"{subject} not satisfied on {_nodes(count)}",
        member=subject,
    )


def accepts_tasks(node: Node) -> bool:
    """Return whether a node accepts new tasks."""
    return node.is_responsive and node.availability is Availability.ACTIVE


def _has_resources(load: NodeLoad, requirements: TaskRequirements) -> bool:
    reserved = requirements.spec.reservations
    has_cpu = (reserved.cpu_nano or 0) <= max(load.free_cpu_nano, 0)
    return has_cpu and (reserved.memory_bytes or 0) <= max(load.free_memory_bytes, 0)


def _leaves_system_memory(load: NodeLoad, requirements: TaskRequirements) -> bool:
    reserved_bytes = requirements.spec.reservations.memory_bytes
    if not reserved_bytes or requirements.may_use_system_memory:
        return True
    return reserved_bytes <= load.free_memory_bytes - system_memory_bytes(load.node)


def _has_removed_volume(load: NodeLoad, requirements: TaskRequirements) -> bool:
    """Return whether the task uses a volume name that is pending deletion on the node.

    The task would either see the old files, or lose its data when they are deleted.
    """
    mounts, task = requirements.spec.run.mounts, requirements.task
    return any(
        any(
            mount.kind is MountKind.VOLUME and may_expand_to(mount.source, removed.name)
            for mount in mounts
        )
        or (requirements.retains_volumes and may_be_anonymous_volume_of(task, removed.name))
        for removed in load.node.removed_volumes
    )


def _is_below_max_replicas(load: NodeLoad, requirements: TaskRequirements) -> bool:
    limit = requirements.spec.placement.max_replicas_per_node
    if limit is None:
        return True
    return load.active(requirements.task.service_id).excluding(requirements.task.run_slot) < limit


COMPATIBILITY_FILTERS: tuple[Filter, ...] = (
    _compatibility(
        "engine",
        lambda node, requirements: has_engine(node, requirements.spec.engine),
        lambda count: f"engine missing on {_nodes(count)}",
    ),
    # Swarm has no such filter, since all of its nodes support encrypted networks.
    _compatibility(
        "encryption",
        lambda node, requirements: (
            not requirements.is_encrypted or can_encrypt(node.description.attributes)
        ),
        lambda count: f"encrypted networks not supported on {_nodes(count)}",
        lambda requirements: requirements.is_encrypted,
    ),
    _compatibility(
        "project mounts",
        lambda node, requirements: all(
            can_provide(node.description.attributes, mount)
            for mount in requirements.spec.run.mounts
        ),
        lambda count: f"seeding a relative mount requires Skep to run as root on {_nodes(count)}",
        lambda requirements: any(map(needs_seeding, requirements.spec.run.mounts)),
    ),
    _compatibility(
        "subpaths",
        lambda node, requirements: not uses_subpath(requirements.spec) or supports_subpaths(node),
        lambda count: f"volume subpaths not supported by the engine on {_nodes(count)}",
        lambda requirements: uses_subpath(requirements.spec),
    ),
    _compatibility(
        "constraints",
        lambda node, requirements: are_met(requirements.spec.placement.constraints, node),
        lambda count: f"scheduling constraints not satisfied on {_nodes(count)}",
        lambda requirements: requirements.spec.placement.constraints,
    ),
    _compatibility(
        "platform",
        lambda node, requirements: suits_platform(requirements.spec, node.description),
        lambda count: f"unsupported platform on {_nodes(count)}",
        lambda requirements: (
            requirements.spec.placement.platforms or requirements.spec.run.image_architectures
        ),
    ),
    Filter(
        "devices",
        lambda load, requirements: (
            requirements.devices is None
            or has_devices(load.node.description.inventory, requirements.devices)
        ),
        lambda count: f"device not found on {_nodes(count)}",
        lambda requirements: requirements.devices is not None,
    ),
)
"""Filters that depend only on the node, not on its tasks. The orchestrator also uses them (see
`incompatibility`): a global service has no slots on nodes that they reject.
"""

SINGLE_HOLDER_FILTERS: tuple[Filter, ...] = (
    _single_holder(
        "host port",
        lambda requirements: requirements.host_ports,
        lambda count: f"host-mode port already in use on {_nodes(count)}",
    ),
)
"""Filters for resources that only one task on a node can hold at a time, such as a port. Updates
stop a task that holds one before starting its successor (see `excludes_successor`).
"""

FILTERS: tuple[Filter, ...] = (
    Filter(
        "ready",
        lambda load, requirements: (
            accepts_tasks(load.node) or (requirements.survives_drain and load.node.is_responsive)
        ),
        lambda count: f"{_nodes(count)} not available for new tasks",
    ),
    Filter(
        "disk",
        lambda load, requirements: (
            not load.node.description.is_disk_full_for(requirements.spec.engine)
        ),
        lambda count: f"disk full on {_nodes(count)}",
    ),
    # This is not a compatibility filter, because a node keeps its tasks while its storage is
    # temporarily unavailable.
    Filter(
        "storage",
        lambda load, requirements: has_storage(
            load.node.description.attributes, requirements.spec.run
        ),
        lambda count: f"shared storage not ready on {_nodes(count)}",
        lambda requirements: requirements.spec.run.mounts,
    ),
    Filter(
        "removed volumes",
        lambda load, requirements: not _has_removed_volume(load, requirements),
        lambda count: f"deletion of a removed volume is pending on {_nodes(count)}",
        lambda requirements: requirements.spec.run.mounts or requirements.retains_volumes,
    ),
    Filter(
        "resources",
        _has_resources,
        lambda count: f"insufficient resources on {_nodes(count)}",
        lambda requirements: requirements.spec.reservations != Resources(),
    ),
    *COMPATIBILITY_FILTERS,
    Filter(
        "engine outage",
        lambda load, requirements: (
            not (load.node.outages and load.node.find_outage(requirements.spec.engine))
        ),
        lambda count: f"engine unavailable on {_nodes(count)}",
    ),
    Filter(
        "agent outage",
        lambda load, requirements: not (load.node.outages and load.node.find_outage(AGENT)),
        lambda count: f"agent stalled on {_nodes(count)}",
    ),
    *SINGLE_HOLDER_FILTERS,
    Filter(
        "free devices",
        lambda load, requirements: (
            requirements.devices is None or load.choose_devices(requirements.devices) is not None
        ),
        lambda count: f"no free device on {_nodes(count)}",
        lambda requirements: requirements.devices is not None,
    ),
    Filter(
        "system memory",
        _leaves_system_memory,
        lambda count: f"remaining memory is reserved for the system on {_nodes(count)}",
        lambda requirements: requirements.spec.reservations.memory_bytes,
    ),
    # Keep this last. Its result differs for each slot, and nodes that it rejects must have passed
    # all other filters.
    Filter(
        "max replicas",
        _is_below_max_replicas,
        lambda count: "max replicas per node limit exceed",
        lambda requirements: requirements.spec.placement.max_replicas_per_node is not None,
    ),
)


def held_by(requirements: TaskRequirements) -> list[Held]:
    """Return the resources that a task holds exclusively on its node."""
    return [
        (node_filter.name, resource)
        for node_filter in SINGLE_HOLDER_FILTERS
        for resource in node_filter.held(requirements)
    ]


def excludes_successor(requirements: TaskRequirements) -> bool:
    """Return whether two tasks with these requirements can never share a node.

    This applies, for example, to the old and new task of a slot.
    """
    everyone = requirements, *requirements.members
    return any(member.awaits_port or held_by(member) for member in everyone)


def filters_for(requirements: TaskRequirements) -> tuple[Filter, ...]:
    """Return the filters that apply to a task, and to all other tasks in the same revision."""
    return tuple(node_filter for node_filter in FILTERS if node_filter.applies_to(requirements))


def first_failed_filter(
    load: NodeLoad, requirements: TaskRequirements, filters: tuple[Filter, ...] = FILTERS
) -> Filter | None:
    """Return the first filter that rejects a node, or None if the node passes them all.

    For the root of a group, the other members must pass too. Affinity rules come last, so a node
    that they reject is suitable in every other respect.
    """
    if requirements.companions:
        failed = _first_failed_in_group(load, requirements, filters)
        rules = None if failed else requirements.affinity
        return failed if rules is None else rules.check(load, requirements)
    for node_filter in filters:
        if not node_filter.passes(load, requirements):
            if requirements.task.owner_task_ids:
                return _first_failed_in_room(load, requirements, filters)
            return node_filter
    rules = requirements.affinity
    return None if rules is None else rules.check(load, requirements)


def _first_failed(
    load: NodeLoad, requirements: TaskRequirements, filters: tuple[Filter, ...]
) -> Filter | None:
    for node_filter in filters:
        if not node_filter.passes(load, requirements):
            return node_filter
    return None


def _first_failed_in_room(
    load: NodeLoad, requirements: TaskRequirements, filters: tuple[Filter, ...]
) -> Filter | None:
    """Evaluate filters for a bound task, which may use the capacity that is kept for dependents.

    Only real tasks count, so a dependent that has outgrown the node does not block the others.
    """
    with _counting(load, load.list_placeholders(), -1):
        return _first_failed(load, requirements, filters)


def _first_failed_in_group(
    load: NodeLoad, root: TaskRequirements, filters: tuple[Filter, ...]
) -> Filter | None:
    """Evaluate filters for each member in turn, as if the earlier members had been placed.

    The members take the place of the slot's tasks that have outlived their root's task.
    """
    replaced = [old for member in root.companions for old in load.list_unclaimed(member)]
    counted = [(old, -1) for old in replaced]
    for old in replaced:
        load.count_alone(old, old.task, -1)
    failed, previous = _first_failed(load, root, filters), root
    for member in () if failed else root.companions:
        if not previous.is_idle:
            load.count_alone(previous, previous.task, 1)
            counted.append((previous, 1))
        failed = _first_failed(load, member, COMPATIBILITY_FILTERS if member.is_idle else FILTERS)
        if failed is not None:
            failed = _for_member(failed, member)
            break
        previous = member
    for member, count in reversed(counted):
        load.count_alone(member, member.task, -count)
    return failed


@contextmanager
def _counting(load: NodeLoad, tasks: list[TaskRequirements], count: int) -> Iterator[None]:
    for requirements in tasks:
        load.count_alone(requirements, requirements.task, count)
    yield
    for requirements in tasks:
        load.count_alone(requirements, requirements.task, -count)


def _for_member(failed: Filter, member: TaskRequirements) -> Filter:
    name = member.task.service_name
    return dataclasses.replace(
        failed, member=name, explain=lambda count: f"{name}: {failed.explain(count)}"
    )


def incompatibility(node: Node, requirements: TaskRequirements) -> str | None:
    """Return why a node is incompatible with a task or its group regardless of load, or None."""
    load = NodeLoad(node, 0, 0)
    for member in (requirements, *requirements.members):
        if (failed := _first_failed(load, member, COMPATIBILITY_FILTERS)) is not None:
            return (failed if member is requirements else _for_member(failed, member)).explain(1)
    return None


class Rejections:
    """The number of nodes that each filter has rejected, for each member of a group."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, str], int] = {}
        self._filters: dict[tuple[str, str], Filter] = {}

    def add(self, failed: Filter) -> None:
        """Count a node that a filter has rejected."""
        key = failed.name, failed.member
        self._counts[key] = self._counts.get(key, 0) + 1
        self._filters[key] = failed

    def by_name(self) -> dict[str, int]:
        """Return the number of nodes by the name of the filter."""
        counts: dict[str, int] = {}
        for (name, _), count in self._counts.items():
            _add(counts, name, count)
        return counts

    def explain(self, pins: tuple[str, ...] = (), notes: Iterable[str] = ()) -> str:
        """Return a message that explains why no node is suitable.

        Volumes that restrict the nodes are listed first, followed by the filters in order of how
        many nodes they rejected, and by `notes`.
        """
        ranked = sorted(self._counts.items(), key=lambda item: (-item[1], item[0]))
        reasons = [*pins, *(self._filters[key].explain(count) for key, count in ranked), *notes]
        return f"no suitable node ({'; '.join(reasons)})" if reasons else "no suitable node"


def loads_by_node(nodes: Mapping[NodeId, Node]) -> dict[NodeId, NodeLoad]:
    """Return an empty `NodeLoad` for each node that runs tasks."""
    return {
        node.id: NodeLoad(node, node.description.cpu_nano, node.description.memory_bytes)
        for node in nodes.values()
        if node.runs_tasks
    }
