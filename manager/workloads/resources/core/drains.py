"""Predicts which slots a drain leaves without a node, and finds what a drain is waiting for."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence

from skep.domain.base import replace
from skep.domain.ingress import survives_drain
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import Operation, OperationWait, WaitReason
from skep.explain.drains import jobs_text
from skep.explain.storage import drain_notes, sleeper_drain_note
from skep.explain.text import join_names
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.members import list_bound
from skep.manager.orchestration.scheduler.core.place import count_loads, place
from skep.manager.orchestration.scheduler.core.requirements import (
    RequirementsReader,
    has_local_data,
    is_pinned,
)
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations


def list_drain_warnings(view: View, nodes: Sequence[Node], moved: Container[str] = ()) -> list[str]:
    """Describe the slots that data, constraints or capacity keep from leaving these nodes.

    `moved` names the volumes that are moved beforehand.
    """
    specs, volumes = [service.spec for service in view.all(Service)], tuple(view.all(Volume))
    fixed = [volume for volume in volumes if volume.name not in moved]
    warnings = [note for node in nodes for note in drain_notes(node, specs, view.all(Task), fixed)]
    warnings += list_sleeper_warnings(view, nodes, moved)
    reader = RequirementsReader(view)
    warnings += (note for node in nodes for note in _list_group_notes(view, node, reader, moved))
    evicted = {
        task.name: replace(task, node_id=None)
        for node in nodes
        for task in view.tasks_of_node(node.id)
        if task.is_wanted
        and not (task.is_terminal or task.run or task.origin or task.owner_task_ids)
        and not (task.pinned_node_id or task.is_extra or is_pinned(view, reader.read(task)))
    }
    drained = {node.id: replace(node, availability=Availability.DRAIN) for node in nodes}
    loads = loads_by_node({node.id: node for node in view.all(Node)} | drained)
    count_loads(loads, view.all(Task) if evicted else (), reader.without_storage, 0)
    if any(reader.find_rules(task.service_id) for task in evicted.values()):
        reader = RequirementsReader(_assume_drained(view, drained.values(), moved))
    slots: dict[tuple[str, str], list[str]] = {}
    for result in place([*evicted.values()], loads, reader.read, VolumeLocations(volumes, loads)):
        if result.explanation:
            key = result.task.service_name, result.explanation
            slots.setdefault(key, []).append(result.task.name)
    return warnings + [
        f"{join_names(names)} cannot run elsewhere: {reason}"
        for (_, reason), names in sorted(slots.items())
    ]


def _assume_drained(view: View, drained: Iterable[Node], moved: Container[str]) -> View:
    """Return the state in which affinity rules no longer count on these nodes."""
    trial = Transaction(view, 0)
    for node in drained:
        trial.update(node)
    for volume in view.all(Volume):
        if volume.name in moved:
            trial.update(ledger.unbind(volume, lambda _: True))
    return trial


def _list_group_notes(
    view: View, node: Node, reader: RequirementsReader, moved: Container[str]
) -> Iterator[str]:
    """Name the members of groups that are down during a drain because of another member's data."""
    for root in sorted(view.tasks_of_node(node.id), key=lambda task: task.name):
        if root.owner_task_ids or root.pinned_node_id or root.is_extra or not root.is_wanted:
            continue
        bound = [task for task in list_bound(view, root) if task.is_wanted and not task.origin]
        if not bound or (requirements := reader.read(root)) is None:
            continue
        pinned = {
            member.task.name
            for member in (requirements, *requirements.companions)
            if has_local_data(
                view,
                replace(member, volumes=tuple(u for u in member.volumes if u.name not in moved)),
            )
        }
        if pinned and (others := sorted({task.name for task in (root, *bound)} - pinned)):
            yield (
                f"{join_names(others)} cannot run elsewhere either: the group includes "
                f"{join_names(sorted(pinned))}"
            )


def list_sleeper_warnings(
    view: View, nodes: Sequence[Node], moved: Container[str] = ()
) -> list[str]:
    """Describe the sleeping services that data or constraints would keep from waking."""
    node_ids = {node.id for node in nodes}
    active = [n for n in view.all(Node) if n.availability is Availability.ACTIVE and n.runs_tasks]
    others = [node for node in active if node.id not in node_ids and node.is_responsive]
    fixed = [volume for volume in view.all(Volume) if volume.name not in moved]
    specs = (service.spec for service in view.all(Service) if service.is_sleeping)
    return sorted(filter(None, (sleeper_drain_note(s, nodes, others, fixed) for s in specs)))


def list_remaining_tasks(view: View, node: Node) -> list[Task]:
    """Return the tasks that a node's drain is still waiting for."""

    def may_stay(task: Task) -> bool:
        service = view.get(Service, task.service_id)
        return task.is_wanted and service is not None and survives_drain(service.spec)

    return [t for t in view.tasks_of_node(node.id) if not (t.is_terminal or may_stay(t))]


def find_drain_wait(view: View, node: Node) -> OperationWait | None:
    """Return what a node's drain is waiting for, or None if the node has been drained."""
    remaining = list_remaining_tasks(view, node)
    services = (view.get(Service, task.service_id) for task in remaining if task.is_wanted)
    if service := next((row for row in services if row and row.budget_wait), None):
        return OperationWait(
            reason=WaitReason.BUDGET, subject=service.name, detail=service.budget_wait
        )
    names = join_names(sorted({task.name for task in remaining}))
    if jobs := jobs_text(node, remaining):
        return OperationWait(reason=WaitReason.RUN, subject=names, detail=jobs)
    if remaining:
        return OperationWait(reason=WaitReason.TASK_EXIT, subject=names)
    for row in view.all(Operation):
        if row.is_part_of_drain(node.id) and not row.is_finished:
            return OperationWait(
                reason=WaitReason.OPERATION, subject=row.title, operation_id=row.id
            )
    return None
