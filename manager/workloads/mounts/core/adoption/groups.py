"""Rejects a group whose members already have their data on different nodes.

No node could run such an instance, because no member ever starts without its data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from skep.domain.base import NodeId, replace
from skep.domain.groups import find_groups
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import StorageKind
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.load import NodeLoad, loads_by_node
from skep.manager.orchestration.scheduler.core.members import index_groups, list_waiting
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.task_requirements import VolumeUse
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.services.groups import group_of


class _Data(NamedTuple):
    """Storage that a member's slot must follow, and the nodes that have it."""

    task_name: str
    use: VolumeUse
    nodes: frozenset[NodeId]


def find_split_groups(
    view: View, stack: Stack, changed: Collection[ServiceSpec]
) -> Iterator[tuple[str, str]]:
    """Yield a changed member of each group that cannot be placed, with the reason and remedy."""
    names = {spec.name for spec in changed}
    rows = filter(None, (view.named(Service, name) for name in names))
    groups = [*(group_of(view, row) for row in rows), *map(index_groups(stack.spec).get, names)]
    members = {name for group in groups if group for name in group.members}
    specs = {name: row.spec for name in sorted(members) if (row := view.named(Service, name))}
    if members:
        specs |= {name: spec for name, spec in list_waiting(stack).items() if name in members}
    specs |= {spec.name: spec for spec in changed if spec.name in members}
    for group in find_groups(specs.values()):
        culprit = next((name for name in reversed(group.members) if name in names), "")
        if culprit and (problem := _find_split(view, stack, [specs[n] for n in group.members])):
            yield culprit, problem


def _find_split(view: View, stack: Stack, specs: Sequence[ServiceSpec]) -> str:
    if not specs[0].mode.is_counted:
        return ""
    names, volumes = {spec.name for spec in specs}, tuple(view.all(Volume))
    slots = {at.slot for row in volumes for at in row.ledger.usable if at.service_name in names}
    loads = loads_by_node({node.id: node for node in view.all(Node)})
    places, reader = VolumeLocations(volumes, loads), RequirementsReader(view)
    for slot in sorted({1, *(slot for slot in slots if 0 < slot <= specs[0].replicas)}):
        data = [
            _Data(member.task.name, use, nodes)
            for member in (reader.read_planned(stack, spec, slot) for spec in specs)
            for use in member.volumes
            for nodes in places.restrict(replace(member, volumes=(use,), group=None)).data_nodes
            if nodes
        ]
        is_split = data and not frozenset.intersection(*(item.nodes for item in data))
        if is_split and len({item.task_name for item in data}) > 1:
            return _describe(view, data, loads)
    return ""


def _describe(view: View, data: Sequence[_Data], loads: dict[NodeId, NodeLoad]) -> str:
    def name_node(item: _Data) -> str:
        return min(loads[node_id].node.name for node_id in item.nodes)

    def advise(item: _Data) -> str:
        if item.use.kind is StorageKind.BIND:
            return (
                f"stop {item.task_name.rpartition('.')[0]}, copy {item.use.name} to node {target}, "
                "and deploy once with 'x-movable: true' on that mount"
            )
        row = view.named(Volume, item.use.name)
        has_copies = row is not None and len({at.node_id for at in row.ledger.usable}) > 1
        source = f" --from {name_node(item)}" if has_copies else ""
        return f"run 'skep volume move {item.use.name} {target}{source}'"

    # Only volumes can be moved.
    anchor = next((item for item in data if item.use.kind is StorageKind.BIND), data[0])
    target = name_node(anchor)
    target_id = next(id_ for id_ in anchor.nodes if loads[id_].node.name == target)
    # A move takes along all volumes of a slot.
    distant = {
        (item.task_name, item.use.kind is StorageKind.BIND and item.use.name): item
        for item in reversed(data)
        if target_id not in item.nodes
    }
    places = (f"{item.use.name} of {item.task_name} is on {name_node(item)}" for item in data)
    return (
        "services that share namespaces must run on the same node, but their data is on different "
        f"nodes ({'; '.join(places)}); first "
        + ", and ".join(dict.fromkeys(map(advise, reversed(distant.values()))))
    )
