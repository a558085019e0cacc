"""Keeps tasks on the nodes that have their data.

A slot stays with its local volume or writable bind mount as long as the node exists, because the
data exists nowhere else. A slot that uses the storage for the first time goes to a node on which
other services have it. Services in a stack that share storage are placed as a group (see
`skep.domain.colocation`). Any other slot may start on any node, and then stays there.

If the data was lost with a node or a cluster, the slot waits until an operator restores it or
accepts an empty volume. Otherwise a database could start with an empty volume and appear healthy.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from skep.domain.base import NodeId, VolumeId, replace
from skep.domain.devices import read_needs
from skep.domain.filesystems import Filesystem, filesystem_of
from skep.domain.members import SLOT
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.ledger import Binding, Copy, Location
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task, TaskRole, Volume
from skep.domain.rows.operations import Operation
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import StorageKind, are_nested
from skep.explain.copies import advise_deletion
from skep.explain.volume_recovery import Case, explain
from skep.manager.database.conversions import BINDING_GROWTH_BYTES
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks, incompatibility
from skep.manager.orchestration.scheduler.core.load import NodeLoad
from skep.manager.orchestration.scheduler.core.task_requirements import (
    StorageGroup,
    TaskRequirements,
    VolumeUse,
)
from skep.manager.orchestration.volumes.copies import locked_reason, unusable_reason

# Maximum number of nodes named in an explanation.
_SHOWN_NODES = 3
# Evaluating a filter or matching a template takes about as long as examining this many locations.
_FILTER_EFFORT, _TEMPLATE_EFFORT = 8, 128
# This many locations fit into a command, even for every mount of a task.
_FEW_LOCATIONS = 16
# A task's volumes are written together with the task. If they did not fit into one command, no task
# could be placed.
LOCATIONS_LIMIT_BYTES = 512 * 1024
TOO_MANY_LOCATIONS = (
    "its volumes have been used by too many slots: use fewer replicas or volumes, or new volumes"
)

Pin = tuple[frozenset[NodeId], str]
"""The nodes that a task is restricted to, and the reason."""


class DataPin(NamedTuple):
    """A `Pin` to the nodes that have a task's node-local data. There are none if it was lost."""

    nodes: frozenset[NodeId]
    reason: str


class VolumeLocations:
    """The locations of all volumes during one pass, updated with each placement.

    `effort` counts the locations, paths and nodes that have been examined. `operations` only affect
    the explanation of lost data. With `ignore_obstacles`, tasks only follow their usable copies, as
    they will once every lock, loss and unknown copy has been resolved.
    """

    def __init__(
        self,
        volumes: Iterable[Volume],
        loads: Mapping[NodeId, NodeLoad],
        operations: Iterable[Operation] = (),
        *,
        ignore_obstacles: bool = False,
    ) -> None:
        volumes = tuple(volumes)
        self.effort = 0
        self._loads = loads
        self._rows = {volume.name: volume for volume in volumes}
        self._places: dict[str, list[Location]] = {}
        self._by_slot: dict[str, dict[tuple[str, int], list[Location]]] = {}
        self._paths = [volume.name for volume in volumes if volume.is_bind]
        rows = () if ignore_obstacles else volumes
        self._guarded = {row.name: row for row in rows if row.lock or row.ledger.has_obstacles}
        self._operations = (
            [row for row in operations if not row.is_finished] if self._guarded else []
        )

    def restrict(self, requirements: TaskRequirements) -> TaskRequirements:
        """Return the requirements, restricted to the nodes that the task's storage allows.

        A pinned task is restricted to its node and uses that node's volumes. The requirements are
        unchanged if any node is allowed. A bound task is restricted to its owners' node, and the
        root of a group to the nodes that the storage of every member allows.
        """
        if requirements.companions:
            return self._restrict_group(requirements)
        task = requirements.task
        if task.owner_task_ids:
            return self._restrict_to_owners(requirements)
        is_pinned = task.pinned_node_id or task.target_node_id
        if not (is_pinned or requirements.depends_on_storage):
            return requirements
        return self._restrict_alone(requirements)

    def restrict_as_member(self, requirements: TaskRequirements) -> TaskRequirements:
        """Restrict a dependent as its root would, regardless of where its owners are now.

        If this were any stricter, a group would move again and again.
        """
        return self._restrict_alone(replace(requirements, group=None), obeys_locks=False)

    def _restrict_group(self, root: TaskRequirements) -> TaskRequirements:
        def restrict_all(members: Sequence[TaskRequirements]) -> TaskRequirements:
            # A lock keeps a member from starting, but not from choosing the node with its data.
            others = (self._restrict_alone(other, obeys_locks=False) for other in members[1:])
            return _intersect([self._restrict_alone(members[0]), *others])

        everyone = root, *root.companions
        restricted = restrict_all(everyone)
        if restricted.nodes is None or restricted.nodes:
            return restricted
        # The data of any member takes precedence over the wish to be near other services.
        return restrict_all([replace(member, group=None) for member in everyone])

    def _restrict_to_owners(self, requirements: TaskRequirements) -> TaskRequirements:
        nodes = frozenset(self._loads.keys() & {find_owners_node(requirements)})
        if requirements.depends_on_storage:
            requirements = self._restrict_alone(replace(requirements, group=None))
        owner = requirements.owner.name if requirements.owner else "its owner"
        reason = f"it must run with {owner} on {self._names_of(nodes)}"
        allowed = nodes if requirements.nodes is None else nodes & requirements.nodes
        return replace(requirements, nodes=allowed, pins=(reason, *requirements.pins))

    def _restrict_alone(
        self, requirements: TaskRequirements, *, obeys_locks: bool = True
    ) -> TaskRequirements:
        node_id = requirements.task.target_node_id
        if node_id is not None and requirements.task.role is TaskRole.TRIAL:
            # Without `volumes`, the placement records no locations.
            return replace(
                requirements, nodes=frozenset(self._loads.keys() & {node_id}), volumes=()
            )
        requirements = self._follow_data(requirements)
        if node_id is not None:
            allowed = self._loads.keys() if requirements.nodes is None else requirements.nodes
            requirements = replace(requirements, nodes=frozenset(allowed & {node_id}))
        for use in requirements.volumes if self._guarded else ():
            nodes = frozenset(self._loads) if requirements.nodes is None else requirements.nodes
            if excluded := self._find_exclusions(use, requirements, nodes, obeys_locks):
                reasons = (*requirements.pins, *sorted(set(excluded.values()))[:_SHOWN_NODES])
                requirements = replace(requirements, nodes=nodes.difference(excluded), pins=reasons)
        return requirements

    def _find_exclusions(
        self,
        use: VolumeUse,
        requirements: TaskRequirements,
        nodes: frozenset[NodeId],
        obeys_locks: bool,
    ) -> dict[NodeId, str]:
        """Return the nodes on which a task may not use a volume, each with the reason."""
        excluded, task = {}, requirements.task
        for node_id in nodes if use.name_on is not None or use.name in self._guarded else ():
            self.effort += 1 if use.name_on is None else _TEMPLATE_EFFORT
            node = self._loads[node_id].node
            name = use.name if use.name_on is None else use.name_on(node)
            volume = self._guarded.get(name)
            lock = volume.lock if volume and obeys_locks else None
            if volume and lock and lock.excludes(task.service_id, node_id):
                excluded[node_id] = locked_reason(volume)
            elif volume and (reason := _why_occupied(requirements, use, volume, node)):
                excluded[node_id] = reason
        return excluded

    def _follow_data(self, requirements: TaskRequirements) -> TaskRequirements:
        task = requirements.task
        if not requirements.depends_on_storage and task.pinned_node_id is None:
            return requirements
        if task.origin is not None:
            return replace(self._follow_data(_as_origin(requirements)), task=task)
        pins = [
            pin for use in requirements.volumes if (pin := self._pin(use, requirements)) is not None
        ]
        placed = [bool(self._own_places(use, requirements)) for use in requirements.volumes]
        if requirements.group is not None and not any(placed):
            pins += filter(None, [self._group_pin(requirements.group, requirements, pins)])
        if requirements.root is not None and not any(placed):
            pins += filter(None, [self._instance_pin(requirements.root)])
        if requirements.member_volumes and not any(placed):
            pins += filter(None, [self._member_pin(requirements)])
        pins += filter(None, [self._path_pin(requirements, pins if any(placed) else ())])
        is_new = any(
            use.kind is not StorageKind.SHARED and not has_place
            for use, has_place in zip(requirements.volumes, placed, strict=True)
        )
        if is_new and sum(map(self._measure_row, requirements.volumes)) > LOCATIONS_LIMIT_BYTES:
            pins.append((frozenset(), TOO_MANY_LOCATIONS))
        allowed = [nodes for nodes, _ in pins]
        if task.pinned_node_id is not None:
            allowed.append(frozenset(self._loads.keys() & {task.pinned_node_id}))
        if not allowed:
            return requirements
        reasons = tuple(reason for _, reason in pins)
        data_nodes = tuple(pin.nodes for pin in pins if isinstance(pin, DataPin))
        nodes = frozenset.intersection(*allowed)
        return replace(requirements, nodes=nodes, pins=reasons, data_nodes=data_nodes)

    def take(self, requirements: TaskRequirements, node_id: NodeId) -> dict[str, Volume]:
        """Bind a task's slot on a node, and return the changed rows. A new row has no ID yet."""
        requirements, node = _as_origin(requirements), self._loads[node_id].node
        changed = {}
        for use in requirements.volumes:
            name = use.name if use.name_on is None else use.name_on(node)
            if use.kind is StorageKind.SHARED or not name:
                continue
            volume = self._rows.get(name) or Volume(id=VolumeId(""), name=name)
            if (bound := self._bind(volume, use, requirements, node)) is not volume:
                changed[name] = self._rows[name] = bound
                self._places.pop(name, None)
                self._by_slot.pop(name, None)
        return changed

    def _bind(
        self, volume: Volume, use: VolumeUse, requirements: TaskRequirements, node: Node
    ) -> Volume:
        task = requirements.task

        def is_own(place: Location) -> bool:
            if use.kind is StorageKind.ANONYMOUS:
                # An anonymous volume belongs to one slot at a time.
                return place.service_name == task.service_name
            return belongs_to_slot(place, task)

        local = [place for place in self._live_places(volume.name) if place.node_id == node.id]
        if use.is_added:
            if any(use.is_read_only or not place.is_read_only for place in local):
                return volume
            binding = Binding(service_name="", slot=0, is_read_only=use.is_read_only)
            return ledger.bind(volume, binding, node.id, requirements.spec.engine)
        has_written = any(is_own(place) and not place.is_read_only for place in local)
        is_network = use.kind is StorageKind.BIND and (
            filesystem_of(node, volume.name) is Filesystem.NETWORK
            # An automount point reveals its file system type only after a task has used it.
            or (
                not use.is_movable
                and any(p.is_network for p in self._own_places(use, requirements))
            )
        )
        binding = Binding(
            service_name=task.service_name,
            slot=task.slot,
            is_network=is_network,
            is_read_only=use.is_read_only and not has_written,
        )
        return ledger.bind(volume, binding, node.id, requirements.spec.engine, is_own)

    def _instance_pin(self, root: TaskRequirements) -> Pin | None:
        """Keep a dependent's first data off a node that its group must leave for other data."""
        data = self.restrict(root).data_nodes
        if not data or not (nodes := frozenset.intersection(*data)):
            return None
        return nodes, f"its group has data on {self._names_of(nodes)}"

    def _member_pin(self, requirements: TaskRequirements) -> Pin | None:
        """Keep a new member off the nodes that have the data of other members.

        If such a member is not running, the new one would take the only node that it can run on.
        """
        task, slots = requirements.task, range(1, requirements.member_count + 1)
        templates = requirements.member_volumes
        self.effort += len(self._loads) + len(slots) * len(templates)
        names = {template.replace(SLOT, str(slot)) for template in templates for slot in slots}
        taken = frozenset(
            place.node_id
            for name in names
            for place in self._list_bound(name)
            if place.service_name == task.service_name
            and place.node_id in self._loads
            and place.slot in slots
            and place.slot != task.slot
            and not place.is_network
        )
        if not taken:
            return None
        reason = f"other members have their data on {self._names_of(taken)}"
        return frozenset(self._loads.keys() - taken), reason

    def _path_pin(self, requirements: TaskRequirements, data_pins: Sequence[Pin]) -> Pin | None:
        """Restrict a task to the nodes that have its host paths, unless its data is elsewhere."""
        if requirements.path_nodes is None:
            return None
        self.effort += len(requirements.path_nodes)
        nodes = frozenset(self._loads.keys() & requirements.path_nodes)
        if data_pins and not nodes.intersection(*(allowed for allowed, _ in data_pins)):
            return None
        path = requirements.rarest_path
        return nodes, f"the last deploy found {path} on {self._names_of(nodes)}"

    def _measure_row(self, use: VolumeUse) -> int:
        """Return the encoded size of a volume's locations.

        If the volume's name depends on the node, return the largest size for any node.
        """
        names = [use.name]
        if use.name_on is not None and "{{" in use.name:
            large = [name for name in self._rows if len(self._list_bound(name)) > _FEW_LOCATIONS]
            self.effort += len(self._rows) + _TEMPLATE_EFFORT * len(large)
            names += (name for name in large if may_expand_to(use.name, name))
        largest = max(names, key=lambda name: len(self._list_bound(name)))
        self.effort += len(self._list_bound(largest))
        return encoded_size(self._rows[largest]) if largest in self._rows else 0

    def _pin(self, use: VolumeUse, requirements: TaskRequirements) -> Pin | None:
        """Return the placement restriction of one volume or bind mount, if any."""
        if use.name in self._guarded and (reason := unusable_reason(self._guarded[use.name])):
            return frozenset(), reason
        is_shared = use.kind is StorageKind.SHARED
        if not is_shared and (use.is_movable or requirements.task.pinned_node_id is not None):
            return None
        if (lost := self._lost_place(use, requirements)) is not None:
            self.effort += len(self._operations)
            case = Case(self._rows[use.name], lost, lost.node_name)
            return DataPin(frozenset(), explain(case, self._operations))
        places = self._own_places(use, requirements)
        users = "this slot"
        if not places:
            places = self._places_to_follow(use, requirements)
            users = ", ".join(sorted({place.service_name for place in places})[:_SHOWN_NODES])
        if not places:
            return None
        if any(place.is_network for place in places):
            nodes = frozenset(
                node_id
                for node_id, load in self._loads.items()
                if filesystem_of(load.node, use.name) is not Filesystem.LOCAL
            )
            return nodes, f"{use.name} is a network mount on {self._names_of(nodes)}"
        nodes = frozenset(place.node_id for place in places)
        kind = "bind mount" if use.kind is StorageKind.BIND else "volume"
        return DataPin(nodes, f"{kind} {use.name} of {users} is on {self._names_of(nodes)}")

    def _lost_place(self, use: VolumeUse, requirements: TaskRequirements) -> Copy | None:
        """Return the lost copy that blocks a task, if any.

        It belongs either to the task's slot or to a service that the task would share data with.
        """
        volume, task = self._guarded.get(use.name), requirements.task
        lost = [] if volume is None else volume.ledger.losses
        if volume is None or not lost or use.kind is StorageKind.SHARED:
            return next(iter(lost), None)
        service_losses = [
            at for at in volume.ledger.waiting if at.service_name == task.service_name
        ]
        has_place = bool(self._own_places(use, requirements))
        for place in service_losses:
            if place.slot == task.slot or (_inherits(use, requirements) and not has_place):
                return place.copy
        follows_others = not service_losses or use.is_common
        has_copy = any(not place.is_read_only for place in self._live_places(use.name))
        return lost[0] if follows_others and not has_copy else None

    def _list_bound(self, name: str) -> list[Location]:
        if name not in self._places:
            self._places[name] = self._rows[name].ledger.bound if name in self._rows else []
        return self._places[name]

    def _live_places(self, name: str) -> list[Location]:
        places = self._list_bound(name)
        self.effort += 1 + len(places)
        return [at for at in places if at.node_id in self._loads and not at.copy.is_lost]

    def _own_places(self, use: VolumeUse, requirements: TaskRequirements) -> list[Location]:
        """Return the locations where the task's slot has stored its data.

        For a new host path, this includes locations where the slot used a parent directory or a
        subdirectory.
        """
        names, task = [use.name], requirements.task
        if use.kind is StorageKind.BIND:
            self.effort += _FILTER_EFFORT * len(self._paths)
            names += (path for path in self._paths if are_nested(path, use.name))
        for name in names:
            slot_places = self._find_slot(name, task)
            if not slot_places and _inherits(use, requirements):
                places = self._live_places(name)
                slot_places = [
                    place for place in places if place.service_name == task.service_name
                ][-1:]
            if slot_places:
                return slot_places
        return []

    def _find_slot(self, name: str, task: Task) -> list[Location]:
        """Return the locations of a task's slot in one volume, on nodes that still exist."""
        if task.pinned_node_id is not None:
            return [place for place in self._live_places(name) if belongs_to_slot(place, task)]
        if name not in self._by_slot:
            by_slot = self._by_slot[name] = {}
            for place in self._live_places(name):
                by_slot.setdefault((place.service_name, place.slot), []).append(place)
        return self._by_slot[name].get((task.service_name, task.slot), [])

    def _places_to_follow(self, use: VolumeUse, requirements: TaskRequirements) -> list[Location]:
        """Return the existing locations that constrain a slot's first use of the storage."""
        places, name = self._live_places(use.name), requirements.task.service_name
        # The members of a group run together anyway, so they count as one service.
        names = {name, *requirements.mates}
        other_places = [place for place in places if place.service_name not in names]
        has_own = len(other_places) < len(places)
        # A reader may have an empty copy on a different node than the writer.
        other_places = [place for place in other_places if not place.is_read_only] or other_places
        if has_own:
            # The service's first slot is already placed. Replicas spread unless they share the
            # storage with another service or with each other.
            network = [place for place in places if place.is_network]
            return network or ((other_places or places) if use.is_common else [])
        if use.kind is StorageKind.BIND:
            # Services that are constrained to different nodes may each use the same path on their
            # node.
            return [place for place in other_places if self._can_run(requirements, place.node_id)]
        return other_places

    def _group_pin(
        self, group: StorageGroup, requirements: TaskRequirements, pins: Sequence[Pin]
    ) -> Pin | None:
        """Restrict a task to the nodes that have its storage group's data.

        If the group has no data yet, use the nodes that can run the whole group. Return None if the
        task cannot run on any of them. The deploy has already reported that problem.
        """
        names = {spec.name for spec in group.services}
        nodes = {
            place.node_id
            for volume in group.volumes
            for place in self._live_places(volume)
            if place.service_name in names and not place.is_network
        }
        nodes = (
            nodes
            or self._find_rooms(names)
            or self._nodes_for_all(group.services, requirements.task)
        )
        usable = frozenset(node_id for node_id in nodes if self._can_run(requirements, node_id))
        usable = usable.intersection(*(allowed for allowed, _ in pins))
        if not usable:
            return None
        peers = ", ".join(sorted(names - {requirements.task.service_name})[:_SHOWN_NODES])
        return usable, f"storage shared with {peers} requires {self._names_of(usable)}"

    def _find_rooms(self, names: set[str]) -> set[NodeId]:
        """Return the nodes to which a root has already taken any of these services."""
        loads = [load for load in self._loads.values() if load.rooms and accepts_tasks(load.node)]
        self.effort += sum(len(load.rooms) for load in loads)
        return {load.node.id for load in loads if any(name in names for name, _ in load.rooms)}

    def _nodes_for_all(self, services: Sequence[ServiceSpec], task: Task) -> set[NodeId]:
        """Return the nodes that could run all of these services, preferring those with capacity."""
        all_requirements = [
            TaskRequirements(task, spec.task, devices=read_needs(spec.task.run))
            for spec in services
        ]
        cpu = sum((s.task.reservations.cpu_nano or 0) * s.replicas for s in services)
        memory = sum((s.task.reservations.memory_bytes or 0) * s.replicas for s in services)
        compatible = [
            load
            for node_id, load in self._loads.items()
            if all(self._can_run(requirements, node_id) for requirements in all_requirements)
        ]
        with_capacity = [
            load
            for load in compatible
            if accepts_tasks(load.node)
            and load.free_cpu_nano >= cpu
            and load.free_memory_bytes >= memory
        ]
        return {load.node.id for load in with_capacity or compatible}

    def _can_run(self, requirements: TaskRequirements, node_id: NodeId) -> bool:
        if requirements.path_nodes is not None and node_id not in requirements.path_nodes:
            return False
        placement = requirements.spec.placement
        self.effort += _FILTER_EFFORT * (1 + len(placement.constraints) + len(placement.platforms))
        return incompatibility(self._loads[node_id].node, requirements) is None

    def _names_of(self, nodes: frozenset[NodeId]) -> str:
        names = sorted(self._loads[node_id].node.name for node_id in nodes)
        shown = ", ".join(names[:_SHOWN_NODES]) + (", ..." if len(names) > _SHOWN_NODES else "")
        return f"node{'s' if len(names) > 1 else ''} {shown}" if names else "no node"


def find_owners_node(requirements: TaskRequirements) -> NodeId | None:
    """Return the node of a bound task's owner, or None unless it has one and may run."""
    owner = requirements.owner
    return owner.node_id if owner and owner.is_wanted and not owner.is_terminal else None


def _intersect(members: Sequence[TaskRequirements]) -> TaskRequirements:
    """Return the requirements of a group's root with the restrictions of all members."""
    root = members[0]
    for member in members[1:]:
        if member.nodes is not None:
            pins = (f"{member.task.service_name}: {pin}" for pin in member.pins)
            root = replace(
                root,
                nodes=member.nodes if root.nodes is None else root.nodes & member.nodes,
                pins=(*root.pins, *pins),
                data_nodes=(*root.data_nodes, *member.data_nodes),
            )
    return root


def encoded_size(volume: Volume) -> int:
    """Return the size in bytes of a volume's current copies, in the larger of its stored forms."""
    copies = volume.ledger.current
    bindings = sum(len(copy.bindings) for copy in copies)
    return len(msgspec.msgpack.encode(copies)) + bindings * BINDING_GROWTH_BYTES


def _why_occupied(needs: TaskRequirements, use: VolumeUse, volume: Volume, node: Node) -> str:
    """Explain which copy keeps a task from creating a volume on a node, or return ""."""
    if volume.ledger.is_usable_on(node.id):
        return ""
    if volume.ledger.old_copy_on(node.id):
        return f"node {node.name} has an outdated copy; {advise_deletion(volume.name, node.name)}"
    if volume.ledger.awaits_report(node.id, needs.spec.engine):
        return f"node {node.name} has not reported whether it has volume {volume.name}"
    is_exempt = use.is_movable or needs.task.pinned_node_id is not None
    for copy in (*volume.ledger.unknown, *volume.ledger.losses):
        # A node that has rejoined still has the per-node volumes that Skep created, with their IDs.
        if copy.is_on(node.id, needs.spec.engine) and not (is_exempt and (copy.id or copy.is_lost)):
            return explain(Case(volume, copy, copy.node_name or node.name))
    return ""


def _as_origin(requirements: TaskRequirements) -> TaskRequirements:
    """Return the requirements of a one-off run as those of the slot that it stands in for."""
    if requirements.task.origin is None:
        return requirements
    return replace(requirements, task=replace(requirements.task.as_origin(), origin=None))


def _inherits(use: VolumeUse, requirements: TaskRequirements) -> bool:
    """Return whether a task takes over data recorded for another slot in the same service."""
    return requirements.inherits_data or use.kind is StorageKind.ANONYMOUS


def belongs_to_slot(place: Location, task: Task) -> bool:
    """Return whether a volume location was recorded for the task's slot.

    Slots of a global service are identified by their node.
    """
    if task.pinned_node_id is not None:
        return (place.service_name, place.node_id) == (task.service_name, task.pinned_node_id)
    return (place.service_name, place.slot) == (task.service_name, task.slot)
