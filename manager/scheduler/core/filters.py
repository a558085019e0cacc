"""Filters: the conditions that a node must meet to run a task, and the reasons shown to users if it
doesn't.

To add a filter, add a row to
- `COMPATIBILITY_FILTERS` if it depends only on the node;
- `SINGLE_HOLDER_FILTERS` if it is about something that only one task at a time can have on a node.
  Updates then stop the old task first; `_held` in `skep.domain.updates` explains that to users;
- `FILTERS` otherwise. If it depends on what other tasks use, `NodeLoad` counts that.

The option that it reads is a row in `skep.domain.options.service`. Add an example to `FULL` in
tests/trace/test_rollout_places.py, which tests it with updates and with lost and drained nodes.

Order and wording follow Docker Swarm, since people and scripts rely on them.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from skep.domain.base import NodeId, ServiceId, Struct
from skep.domain.options.constraints import are_met, is_supported
from skep.domain.options.templates import may_become
from skep.domain.rows.nodes import Availability, Node, NodeState, can_encrypt, has_engine
from skep.domain.rows.objects import Task
from skep.domain.spec.service import Protocol, Resources, ServiceSpec, TaskSpec
from skep.domain.spec.storage import MountKind
from skep.domain.storage import StorageKind, may_be_anonymous_volume_of
from skep.domain.volumes import has_storage

HostPort = tuple[int, Protocol]
"""The published number and protocol of a host-mode port."""


class VolumeUse(Struct, frozen=True):
    """A volume or bind mount that decides where a task may run."""

    name: str
    """Volume name or host path, with templates expanded for the task's slot."""
    is_movable: bool = False
    kind: StorageKind = StorageKind.LOCAL
    is_common: bool = False
    """Whether other services use it too, so that all replicas must go where they have it."""
    is_read_only: bool = False
    name_on: Callable[[Node], str] | None = None
    """For a source that depends on the node: returns its name on a node. `name` is then the one
    that the slot has used, or else the template."""


class StorageGroup(Struct, frozen=True):
    """Services of a stack that run on one node, and the names of their local storage."""

    services: tuple[ServiceSpec, ...]
    volumes: tuple[str, ...]


class Demand(Struct, frozen=True):
    """A task and what it requires of a node.

    `lacks_port`: a host-mode port has no number yet. `nodes`: the nodes that its volumes allow, or
    its pinned node; None means any. `pins`: for each volume that restricts the nodes, an
    explanation.
    """

    task: Task
    spec: TaskSpec
    host_ports: tuple[HostPort, ...] = ()
    lacks_port: bool = False
    is_encrypted: bool = False
    volumes: tuple[VolumeUse, ...] = ()
    nodes: frozenset[NodeId] | None = None
    pins: tuple[str, ...] = ()
    group: StorageGroup | None = None
    inherits_data: bool = False
    """Whether the task may continue with another slot's data. A single replica restarts as slot 1
    after a scale-down to zero, whichever number it had before."""
    retains_volumes: bool = False
    retained: tuple[tuple[str, str], ...] = ()
    """These two become `Task.retains_volumes` and `Task.volumes` when the task is placed."""


Held = tuple[str, Hashable]
"""Something that only one task at a time can have on a node: the name of its filter, and which."""

RunSlot = tuple[int, int]
"""A slot of a service; see `skep.domain.rows.objects.Task.run_slot`."""


@dataclass
class SlotCount:
    """Counts the wanted tasks of one service on a node. Tasks of the slot being scheduled are
    left out, since the new task replaces them."""

    total: int = 0
    by_slot: dict[RunSlot, int] = field(default_factory=dict)

    def add(self, slot: RunSlot, count: int = 1) -> None:
        """Count more tasks in a slot; fewer with a negative `count`."""
        self.total += count
        left = self.by_slot.get(slot, 0) + count
        if left:
            self.by_slot[slot] = left
        else:
            del self.by_slot[slot]

    def others(self, slot: RunSlot) -> int:
        """The number of tasks in all other slots."""
        return self.total - self.by_slot.get(slot, 0)


_NONE = SlotCount()
K = TypeVar("K")


def _add(counts: dict[K, int], key: K, count: int) -> None:
    """Change a count, and forget it at 0."""
    left = counts.get(key, 0) + count
    if left:
        counts[key] = left
    else:
        del counts[key]


@dataclass(eq=False)
class NodeLoad:
    """A node and what its tasks use.

    Tasks use resources, and hold things that only one task can have, until they have ended; `held`
    counts the holders. `tasks` and `by_service` count only wanted ones. `failures` counts recent
    failures by service and task revision. A node that `is_suspicious` may be lost.
    """

    node: Node
    free_cpu_nano: int
    free_memory_bytes: int
    tasks: int = 0
    by_service: dict[ServiceId, SlotCount] = field(default_factory=dict)
    held: dict[Held, int] = field(default_factory=dict)
    failures: dict[tuple[ServiceId, int], int] = field(default_factory=dict)
    is_suspicious: bool = False

    def add(self, demand: Demand) -> None:
        """Count a task on the node."""
        self.count(demand, demand.task, 1)

    def count(self, demand: Demand, task: Task, count: int) -> None:
        """Count a task with this demand (1), or no longer (-1)."""
        reserved = demand.spec.reservations
        self.free_cpu_nano -= count * (reserved.cpu_nano or 0)
        self.free_memory_bytes -= count * (reserved.memory_bytes or 0)
        # Not by `held_by`, which takes longer: this is done for every task.
        for each in SINGLE_HOLDER_FILTERS:
            for thing in each.held(demand):
                _add(self.held, (each.name, thing), count)
        if task.is_wanted:
            self.tasks += count
            service = self.by_service.get(task.service_id)
            if service is None:
                service = self.by_service[task.service_id] = SlotCount()
            service.add(task.run_slot, count)
            if not service.total:
                del self.by_service[task.service_id]

    def add_failure(self, service_id: ServiceId, revision: int, weight: int) -> None:
        """Count a failure; forget one with a negative `weight`."""
        _add(self.failures, (service_id, revision), weight)

    def active(self, service_id: ServiceId) -> SlotCount:
        """The wanted tasks of a service on the node; read-only."""
        return self.by_service.get(service_id, _NONE)


@dataclass(frozen=True)
class Filter:
    """A condition that a node must meet. `explain` describes how many nodes don't. Only tasks that
    it `concerns` can be refused. `held` returns the things that a task has on its node, and that
    no other task can have there at the same time."""

    name: str
    passes: Callable[[NodeLoad, Demand], bool]
    explain: Callable[[int], str]
    concerns: Callable[[Demand], object] = lambda demand: True
    held: Callable[[Demand], tuple[Hashable, ...]] = lambda demand: ()


def _compatibility(
    name: str,
    passes: Callable[[Node, Demand], bool],
    explain: Callable[[int], str],
    concerns: Callable[[Demand], object] = lambda demand: True,
) -> Filter:
    """A filter that depends only on the node, not on the tasks there."""
    return Filter(name, lambda load, demand: passes(load.node, demand), explain, concerns)


def _single_holder(
    name: str,
    held: Callable[[Demand], tuple[Hashable, ...]],
    explain: Callable[[int], str],
) -> Filter:
    """A filter for things that only one task at a time can have on a node."""

    def passes(load: NodeLoad, demand: Demand) -> bool:
        return not any((name, thing) in load.held for thing in held(demand))

    return Filter(name, passes, explain, held, held)


def _nodes(count: int) -> str:
    return "1 node" if count == 1 else f"{count} nodes"


def takes_tasks(node: Node) -> bool:
    """Whether a node accepts new tasks."""
    return node.state is NodeState.READY and node.availability is Availability.ACTIVE


def _has_room(load: NodeLoad, demand: Demand) -> bool:
    wanted = demand.spec.reservations
    has_cpu = (wanted.cpu_nano or 0) <= max(load.free_cpu_nano, 0)
    return has_cpu and (wanted.memory_bytes or 0) <= max(load.free_memory_bytes, 0)


def _has_removed_volume(load: NodeLoad, demand: Demand) -> bool:
    """Whether the node still has files of a removed volume that is named like one of the task's.
    The task would find them, or lose its own with them."""
    mounts, task = demand.spec.run.mounts, demand.task
    return any(
        any(at.kind is MountKind.VOLUME and may_become(at.source, removed.name) for at in mounts)
        or (demand.retains_volumes and may_be_anonymous_volume_of(task, removed.name))
        for removed in load.node.removed_volumes
    )


def _has_platform(node: Node, demand: Demand) -> bool:
    platforms = demand.spec.placement.platforms
    return not platforms or is_supported(platforms, node.description)


def _is_below_max_replicas(load: NodeLoad, demand: Demand) -> bool:
    most = demand.spec.placement.max_replicas_per_node
    if most is None:
        return True
    return load.active(demand.task.service_id).others(demand.task.run_slot) < most


COMPATIBILITY_FILTERS: tuple[Filter, ...] = (
    _compatibility(
        "engine",
        lambda node, demand: has_engine(node, demand.spec.engine),
        lambda count: f"engine missing on {_nodes(count)}",
    ),
    # Swarm has no such filter, since all of its nodes support encrypted networks.
    _compatibility(
        "encryption",
        lambda node, demand: not demand.is_encrypted or can_encrypt(node.description.notes),
        lambda count: f"encrypted networks not supported on {_nodes(count)}",
        lambda demand: demand.is_encrypted,
    ),
    _compatibility(
        "constraints",
        lambda node, demand: are_met(demand.spec.placement.constraints, node),
        lambda count: f"scheduling constraints not satisfied on {_nodes(count)}",
        lambda demand: demand.spec.placement.constraints,
    ),
    _compatibility(
        "platform",
        _has_platform,
        lambda count: f"unsupported platform on {_nodes(count)}",
        lambda demand: demand.spec.placement.platforms,
    ),
)
"""Filters that depend only on the node, not on the tasks there. The orchestrator uses them as
well (`incompatibility`): a global service has no slots on nodes that one of them refuses."""

SINGLE_HOLDER_FILTERS: tuple[Filter, ...] = (
    _single_holder(
        "host port",
        lambda demand: demand.host_ports,
        lambda count: f"host-mode port already in use on {_nodes(count)}",
    ),
)
"""Filters for things that only one task at a time can have on a node, such as a port. Updates stop
a task that has one before its successor starts (`excludes_successor`)."""

FILTERS: tuple[Filter, ...] = (
    Filter(
        "ready",
        lambda load, demand: takes_tasks(load.node),
        lambda count: f"{_nodes(count)} not available for new tasks",
    ),
    Filter(
        "disk",
        lambda load, demand: not load.node.description.is_disk_full_for(demand.spec.engine),
        lambda count: f"disk full on {_nodes(count)}",
    ),
    # Not a matter of compatibility: a node whose storage is away for a while keeps its tasks.
    Filter(
        "storage",
        lambda load, demand: has_storage(load.node.description.notes, demand.spec.run),
        lambda count: f"shared storage not ready on {_nodes(count)}",
        lambda demand: demand.spec.run.mounts,
    ),
    Filter(
        "removed volumes",
        lambda load, demand: not _has_removed_volume(load, demand),
        lambda count: f"files of a removed volume are yet to be deleted on {_nodes(count)}",
        lambda demand: demand.spec.run.mounts or demand.retains_volumes,
    ),
    Filter(
        "resources",
        _has_room,
        lambda count: f"insufficient resources on {_nodes(count)}",
        lambda demand: demand.spec.reservations != Resources(),
    ),
    *COMPATIBILITY_FILTERS,
    *SINGLE_HOLDER_FILTERS,
    # Keep this last: only it depends on the slot, and nodes that it refuses have passed all others.
    Filter(
        "max replicas",
        _is_below_max_replicas,
        lambda count: "max replicas per node limit exceed",
        lambda demand: demand.spec.placement.max_replicas_per_node is not None,
    ),
)


def held_by(demand: Demand) -> list[Held]:
    """The things that only this task can have on its node."""
    return [(each.name, thing) for each in SINGLE_HOLDER_FILTERS for thing in each.held(demand)]


def excludes_successor(demand: Demand) -> bool:
    """Whether two tasks with this demand, such as the old and the new one of a slot, can never run
    on one node."""
    return demand.lacks_port or bool(held_by(demand))


def filters_for(demand: Demand) -> tuple[Filter, ...]:
    """The filters that concern a task, and all others of its revision."""
    return tuple(each for each in FILTERS if each.concerns(demand))


def first_refusal(
    load: NodeLoad, demand: Demand, filters: tuple[Filter, ...] = FILTERS
) -> Filter | None:
    """The first filter that refuses a node; None if it passes all."""
    for each in filters:
        if not each.passes(load, demand):
            return each
    return None


def incompatibility(node: Node, demand: Demand) -> str | None:
    """Why a node couldn't run a task even if it were empty; None if it could."""
    load = NodeLoad(node, 0, 0)
    refusals = (each for each in COMPATIBILITY_FILTERS if not each.passes(load, demand))
    refusal = next(refusals, None)
    return None if refusal is None else refusal.explain(1)


def explain(refused: Mapping[str, int], pins: tuple[str, ...] = ()) -> str:
    """Explains why no node is suitable: first the volumes that restrict the nodes, then the
    filters, starting with the one that refused the most nodes."""
    texts = {each.name: each.explain for each in FILTERS}
    ranked = sorted(refused.items(), key=lambda item: (-item[1], item[0]))
    reasons = [*pins, *(texts[name](count) for name, count in ranked)]
    return f"no suitable node ({'; '.join(reasons)})" if reasons else "no suitable node"


def loads_by_node(nodes: Mapping[NodeId, Node]) -> dict[NodeId, NodeLoad]:
    """All nodes that run tasks, as if they were empty."""
    return {
        node.id: NodeLoad(node, node.description.cpu_nano, node.description.memory_bytes)
        for node in nodes.values()
        if node.runs_tasks
    }
