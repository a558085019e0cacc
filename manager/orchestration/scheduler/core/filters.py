"""Scheduler filters: the conditions that a node must meet to run a task, and their error messages.

To add a filter, add an entry to one of these tables:

- `COMPATIBILITY_FILTERS`, if it depends only on the node.
- `FILTERS` otherwise. If it depends on what other tasks use, track that in `NodeLoad`.

Define the option that it reads in `skep.domain.options.service`. Add an example to `FULL` in
tests/trace/test_rollout_places.py, which tests it with updates and with lost and drained nodes.

A filter applies to groups without further work: a node suits the root of a group only if every
member passes, one after another, with the earlier members counted (see `first_failed_filter`).

The order and wording follow Docker Swarm, because users and scripts rely on them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable
from dataclasses import dataclass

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
from skep.domain.rows.outages import AGENT
from skep.domain.spec.service import Resources
from skep.domain.spec.storage import MountKind
from skep.domain.storage import may_be_anonymous_volume_of
from skep.domain.system_memory import system_memory_bytes
from skep.domain.volumes import has_storage
from skep.manager.orchestration.scheduler.core.devices import (
    has_devices,
)
from skep.manager.orchestration.scheduler.core.load import (
    NodeLoad,
)
from skep.manager.orchestration.scheduler.core.task_requirements import (
    TaskRequirements,
)

AFFINITY = "affinity"
"""The name of the filters that stand for affinity rules."""


@dataclass(frozen=True)
class Filter:
    """A condition that a node must meet to run a task."""

    name: str
    passes: Callable[[NodeLoad, TaskRequirements], bool]
    explain: Callable[[int], str]
    """Returns the message for a given number of rejected nodes."""
    applies_to: Callable[[TaskRequirements], object] = lambda requirements: True
    """Returns whether the filter applies to a task."""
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


def storage_filter(pins: Iterable[str]) -> Filter:
    """Return the filter that stands for a restriction to other nodes, with its reasons."""
    reason = ", and ".join(dict.fromkeys(pins)) or "the task is bound to another node"
    return Filter("pins", lambda load, requirements: False, lambda count: reason)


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
    slots = load.active(requirements.task.service_id).by_slot
    return len(slots) - (requirements.task.run_slot in slots) < limit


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
    Filter(
        "host port",
        lambda load, requirements: load.host_ports.keys().isdisjoint(requirements.host_ports),
        lambda count: f"host-mode port already in use on {_nodes(count)}",
        lambda requirements: requirements.host_ports,
    ),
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


def excludes_successor(requirements: TaskRequirements) -> bool:
    """Return whether two tasks with these requirements can never share a node.

    This applies, for example, to the old and new task of a slot.
    """
    everyone = requirements, *requirements.members
    return any(member.awaits_port or member.host_ports for member in everyone)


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
    with load.ignoring(load.list_placeholders()):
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


def _for_member(failed: Filter, member: TaskRequirements) -> Filter:
    name = member.task.service_name
    return dataclasses.replace(
        failed, member=name, explain=lambda count: f"{name}: {failed.explain(count)}"
    )


def incompatibility(node: Node, requirements: TaskRequirements) -> str | None:
    """Return why a node is incompatible with a task or its group regardless of load, or None."""
    failed = find_incompatibility(node, requirements)
    return None if failed is None else failed.explain(1)


def find_incompatibility(node: Node, requirements: TaskRequirements) -> Filter | None:
    """Return the first compatibility filter that a task or its group fails on a node, or None."""
    load = NodeLoad(node, 0, 0)
    for member in (requirements, *requirements.members):
        if (failed := _first_failed(load, member, COMPATIBILITY_FILTERS)) is not None:
            return failed if member is requirements else _for_member(failed, member)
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
            counts[name] = counts.get(name, 0) + count
        return counts

    def explain(self, pins: tuple[str, ...] = (), notes: Iterable[str] = ()) -> str:
        """Return a message that explains why no node is suitable.

        Volumes that restrict the nodes are listed first, followed by the filters in order of how
        many nodes they rejected, and by `notes`.
        """
        ranked = sorted(self._counts.items(), key=lambda item: (-item[1], item[0]))
        reasons = [*pins, *(self._filters[key].explain(count) for key, count in ranked), *notes]
        text = "; ".join(dict.fromkeys(reasons))
        return f"no suitable node ({text})" if text else "no suitable node"
