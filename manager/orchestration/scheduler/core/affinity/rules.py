"""Decides which nodes the required affinity rules allow for a task.

A node must have no task of a rival, in any state short of terminated. It must also have a task of
each target. If a target has no task anywhere, because it is stopped or has yet to be deployed, the
follower *precedes* it on a node that the target could use, and `ranking` later brings the target
there. Services that follow each other may precede in the same way whenever the other has a slot
without a node, since one of them has to go first.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from skep.domain.affinity import Link, list_reachable
from skep.domain.base import NodeId
from skep.domain.rows.objects import Task, TaskRole
from skep.domain.spec.service import ServiceMode
from skep.manager.orchestration.scheduler.core.affinity.layout import NO_SLOT, Layout
from skep.manager.orchestration.scheduler.core.filters import first_failed_filter
from skep.manager.orchestration.scheduler.core.load import NodeLoad, RunSlot
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements


def find_violation(layout: Layout, load: NodeLoad, requirements: TaskRequirements) -> Link | None:
    """Return a rule that keeps a new task off a node, or None if there is none."""
    task, node_id = requirements.task, load.node.id
    name, slot = layout.vertices[task.service_id], layout.slot_of(task)
    if is_tied_to_data(requirements):
        return None
    if (link := find_conflict(layout, name, slot, node_id)) is not None:
        return link
    if task.role is TaskRole.TRIAL:
        # The volume move takes the targets along.
        return None
    if layout.is_global(name) and slot != NO_SLOT:
        return find_missing_for_global(layout, name, node_id)
    link, preceded = plan_targets(layout, name, slot, node_id)
    if link is not None or layout.footprint(name).last_nodes.get(slot) == node_id:
        return link
    return _find_without_capacity(layout, load, requirements, preceded) if preceded else None


def is_tied_to_data(requirements: TaskRequirements) -> bool:
    """Return whether local data leaves a task only one node, in which case no rule applies."""
    return any(len(nodes) == 1 for nodes in requirements.data_nodes)


def find_conflict(layout: Layout, name: str, slot: RunSlot, node_id: NodeId) -> Link | None:
    """Return a rule for which a rival, or another of the service's slots, occupies a node."""
    for link in layout.graph.rival_links(name):
        if is_claimed(layout, link.other(name), node_id) and link.source != link.target:
            return link
        if next(list_blockers(layout, link, name, slot, node_id), None) is not None:
            return link
    return None


def list_blockers(
    layout: Layout, link: Link, name: str, slot: RunSlot, node_id: NodeId
) -> Iterator[Task]:
    """Yield the tasks on a node that a rule keeps apart from a slot.

    A slot's own tasks are exempt, or a service with one task on every node could not be updated.
    """
    for task in layout.footprint(link.other(name)).present.get(node_id, {}).values():
        if link.source != link.target or (
            slot != NO_SLOT and layout.slot_of(task) not in (slot, NO_SLOT)
        ):
            yield task


def is_claimed(layout: Layout, name: str, node_id: NodeId) -> bool:
    """Return whether a global service belongs on a node, even if it has no task there yet."""
    is_global = layout.services[name].spec.mode is ServiceMode.GLOBAL
    is_fixed = is_global and not any(layout.graph.targets_of(name))
    return is_fixed and node_id in layout.list_eligible(name)


def plan_targets(
    layout: Layout, name: str, slot: RunSlot, node_id: NodeId
) -> tuple[Link | None, dict[str, Link]]:
    """Return a rule whose target is not on a node and will not be, or else the targets that will.

    Each of these, direct or not, is returned with the service's rule that leads to it.
    """
    preceded: dict[str, Link] = {}
    for follower in (pending := [name]):
        for link in layout.graph.target_links(follower):
            target, cause = link.target, preceded.get(follower, link)
            if target in pending or is_hosted(layout, target, node_id):
                continue
            if not _may_precede(layout, link, slot if follower == name else NO_SLOT, node_id):
                return cause, {}
            pending.append(target)
            preceded[target] = cause
    return None, preceded


def is_hosted(layout: Layout, name: str, node_id: NodeId) -> bool:
    """Return whether a service stays on a node, or runs there and has nowhere else to go."""
    footprint = layout.footprint(name)
    if footprint.staying:
        return footprint.is_host(node_id)
    return any(layout.slot_of(task) != NO_SLOT for task in footprint.list_desired(node_id))


def _may_precede(layout: Layout, link: Link, slot: RunSlot, node_id: NodeId) -> bool:
    graph, target = layout.graph, link.target
    footprint, eligible = layout.footprint(target), layout.list_eligible(target)
    if footprint.staying and link.source not in list_reachable((target,), graph.targets_of):
        return False
    unplaced = layout.count_unplaced(target)
    if not unplaced or node_id not in eligible or find_conflict(layout, target, NO_SLOT, node_id):
        return False
    if layout.footprint(link.source).last_nodes.get(slot) == node_id:
        return True
    # The followers must not spread over more nodes than the target can join.
    promised = {
        host
        for follower in graph.followers_of(target)
        for host in layout.footprint(follower).list_hosts(
            slot if follower == link.source else NO_SLOT
        )
        if host in eligible and not footprint.is_host(host)
    }
    return node_id in promised or len(promised) < unplaced


def _find_without_capacity(
    layout: Layout, load: NodeLoad, requirements: TaskRequirements, preceded: dict[str, Link]
) -> Link | None:
    """Return a rule whose target is about to start, but would not fit next to the task."""
    counted = [requirements]
    for name, link in preceded.items():
        service = layout.services[name]
        if not service.is_stopped and service.spec.replicas:
            target = layout.describe(name, layout.count_slots(name))
            with counting(load, counted):
                if first_failed_filter(load, target) is not None:
                    return link
            counted.append(target)
    return None


@contextmanager
def counting(load: NodeLoad, tasks: Iterable[TaskRequirements]) -> Iterator[None]:
    """Count tasks in a node's load for the duration of a block."""
    tasks = tuple(tasks)
    for requirements in tasks:
        load.add(requirements)
    try:
        yield
    finally:
        for requirements in reversed(tasks):
            load.count(requirements, requirements.task, -1)


def has_left(layout: Layout, name: str, node_id: NodeId) -> bool:
    """Return whether a service has moved from a node. One that is stopped or failing has not."""
    footprint = layout.footprint(name)
    is_there = node_id in footprint.last_nodes.values() or footprint.list_desired(node_id)
    return bool(footprint.staying) and not is_there


def find_missing_for_global(layout: Layout, name: str, node_id: NodeId) -> Link | None:
    """Return a rule for which a global service gets no new task on a node."""
    has_slot = node_id in layout.footprint(name).last_nodes.values()
    for link in layout.graph.target_links(name):
        is_kept = has_slot and not has_left(layout, link.target, node_id)
        if not (is_kept or is_hosted(layout, link.target, node_id)):
            return link
    return None


def find_unreachable(layout: Layout, name: str, node_id: NodeId) -> Link | None:
    """Return a rule whose target's constraints or storage keep it from ever joining on a node."""
    for link in layout.graph.target_links(name):
        targets = list_reachable((link.target,), layout.graph.targets_of)
        if any(node_id not in layout.list_eligible(target) for target in targets):
            return link
    return None
