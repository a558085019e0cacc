"""Keeps tasks on the nodes that have their data.

A slot stays with its local volume or writable bind mount as long as the node exists, since the data
is nowhere else. A slot that uses the storage for the first time goes to a node where other services
have it. Services of a stack that share storage are placed as a group (`skep.domain.colocation`).
Anything else may run anywhere, and stays there.

If the data was lost with a node or a cluster, the slot waits until an operator restores it or
accepts an empty volume. A database that started with an empty volume would look healthy.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from skep.domain.base import NodeId, replace
from skep.domain.filesystems import Filesystem, filesystem_of
from skep.domain.options.templates import may_become
from skep.domain.rows.objects import LostPlace, Task, Volume, VolumePlace
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import StorageKind, are_nested
from skep.manager.scheduler.core.filters import (
    Demand,
    NodeLoad,
    StorageGroup,
    VolumeUse,
    incompatibility,
    takes_tasks,
)
from skep.manager.services.restores import why_unusable

# The most nodes to name in an explanation.
_SHOWN_NODES = 3
# Evaluating a filter or matching a template takes about as long as examining this many locations.
_FILTER_EFFORT, _TEMPLATE_EFFORT = 8, 128
# This many fit in a command even for each of a task's mounts.
_FEW_PLACES = 16
# A task's volumes are written with it. If they did not fit in one command, no task could be placed.
PLACES_LIMIT_BYTES = 512 * 1024
FULL = "its volumes have been used by too many slots: use fewer replicas or volumes, or new volumes"

Pin = tuple[frozenset[NodeId], str]
"""The nodes that a task is restricted to, and the reason."""


class VolumePlaces:
    """The locations of all volumes during one pass, updated with each decision. `effort`
    counts the locations, paths and nodes that were examined."""

    def __init__(self, volumes: Iterable[Volume], loads: Mapping[NodeId, NodeLoad]) -> None:
        volumes = tuple(volumes)
        self.effort = 0
        self._loads = loads
        self._places: dict[str, tuple[VolumePlace, ...]] = {
            volume.name: volume.places for volume in volumes
        }
        self._by_slot: dict[str, dict[tuple[str, int], list[VolumePlace]]] = {}
        self._paths = [volume.name for volume in volumes if volume.is_bind]
        self._lost = {volume.name: volume.lost for volume in volumes if volume.lost}
        self._locked = {volume.name: why for volume in volumes if (why := why_unusable(volume))}

    def pinned(self, demand: Demand) -> Demand:
        """The demand restricted to the nodes that its storage allows, or to the task's pinned
        node; unchanged if any node will do. A pinned task uses the volumes of its node."""
        task = demand.task
        if not demand.volumes and task.pinned_node_id is None:
            return demand
        pins = [pin for use in demand.volumes if (pin := self._pin(use, demand)) is not None]
        placed = [bool(self._own_places(use, demand)) for use in demand.volumes]
        if demand.group is not None and not any(placed):
            pins += filter(None, [self._group_pin(demand.group, demand, pins)])
        is_new = any(
            use.kind is not StorageKind.SHARED and not has_place
            for use, has_place in zip(demand.volumes, placed, strict=True)
        )
        if is_new and sum(map(self._measure_row, demand.volumes)) > PLACES_LIMIT_BYTES:
            pins.append((frozenset(), FULL))
        allowed = [nodes for nodes, _ in pins]
        if task.pinned_node_id is not None:
            allowed.append(frozenset(self._loads.keys() & {task.pinned_node_id}))
        if not allowed:
            return demand
        reasons = tuple(why for _, why in pins)
        return replace(demand, nodes=frozenset.intersection(*allowed), pins=reasons)

    def take(self, demand: Demand, node_id: NodeId) -> dict[str, tuple[VolumePlace, ...]]:
        """Record that a task runs on a node. Returns the locations of volumes that it is new to."""
        task, node = demand.task, self._loads[node_id].node
        changed = {}
        for use in demand.volumes:
            name = use.name if use.name_on is None else use.name_on(node)
            if use.kind is StorageKind.SHARED or not name:
                continue
            before = self._places.get(name, ())
            self.effort += len(before)
            has_written = any(
                is_of_slot(at, task) and at.node_id == node_id and not at.is_read_only
                for at in before
            )
            is_network = use.kind is StorageKind.BIND and (
                filesystem_of(node, name) is Filesystem.NETWORK
                # An automount point shows its kind only once a task has used it.
                or (not use.is_movable and any(p.is_network for p in self._own_places(use, demand)))
            )
            here = VolumePlace(
                service_name=task.service_name,
                slot=task.slot,
                node_id=node_id,
                engine=demand.spec.engine,
                is_network=is_network,
                is_read_only=use.is_read_only and not has_written,
            )
            if here in before:
                continue
            others = tuple(place for place in before if not is_of_slot(place, task))
            if use.kind is StorageKind.ANONYMOUS:
                # It belongs to one slot at a time.
                others = tuple(at for at in others if at.service_name != task.service_name)
            changed[name] = self._places[name] = (*others, here)
            if name in self._by_slot and len(others) == len(before):
                self._by_slot[name].setdefault((here.service_name, here.slot), []).append(here)
            else:
                self._by_slot.pop(name, None)
        return changed

    def _measure_row(self, use: VolumeUse) -> int:
        """The bytes of a volume's locations; the most on any node if its name depends on that."""
        rows = [self._places.get(use.name, ())]
        if use.name_on is not None and "{{" in use.name:
            large = [name for name, places in self._places.items() if len(places) > _FEW_PLACES]
            self.effort += len(self._places) + _TEMPLATE_EFFORT * len(large)
            rows += (self._places[name] for name in large if may_become(use.name, name))
        largest = max(rows, key=len)
        self.effort += len(largest)
        return measure_places(largest)

    def _pin(self, use: VolumeUse, demand: Demand) -> Pin | None:
        """The restriction by one volume or bind mount; None if there is none."""
        if use.name in self._locked:
            return frozenset(), self._locked[use.name]
        is_shared = use.kind is StorageKind.SHARED
        if not is_shared and (use.is_movable or demand.task.pinned_node_id is not None):
            return None
        if (lost := self._lost_place(use, demand)) is not None:
            return frozenset(), describe_loss(use.name, use.kind, lost)
        places = self._own_places(use, demand)
        whose = "this slot"
        if not places:
            places = self._places_to_follow(use, demand)
            whose = ", ".join(sorted({place.service_name for place in places})[:_SHOWN_NODES])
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
        what = "bind mount" if use.kind is StorageKind.BIND else "volume"
        return nodes, f"{what} {use.name} of {whose} is on {self._names_of(nodes)}"

    def _lost_place(self, use: VolumeUse, demand: Demand) -> LostPlace | None:
        """The lost data of a task's slot, or of the services that it would share the data with."""
        lost, task = self._lost.get(use.name, ()), demand.task
        if not lost or use.kind is StorageKind.SHARED:
            return next(iter(lost), None)
        own = [place for place in lost if place.service_name == task.service_name]
        has_place = bool(self._own_places(use, demand))
        for place in own:
            if place.slot == task.slot or (_inherits(use, demand) and not has_place):
                return place
        follows_others = not own or use.is_common
        has_copy = any(not place.is_read_only for place in self._places.get(use.name, ()))
        return lost[0] if follows_others and not has_copy else None

    def _live_places(self, name: str) -> list[VolumePlace]:
        places = self._places.get(name, ())
        self.effort += 1 + len(places)
        return [place for place in places if place.node_id in self._loads]

    def _own_places(self, use: VolumeUse, demand: Demand) -> list[VolumePlace]:
        """Where the task's slot has its data. For a new host path, that may be where the slot had a
        directory above or below it."""
        names, task = [use.name], demand.task
        if use.kind is StorageKind.BIND:
            self.effort += _FILTER_EFFORT * len(self._paths)
            names += (path for path in self._paths if are_nested(path, use.name))
        for name in names:
            own = self._find_slot(name, task)
            if not own and _inherits(use, demand):
                places = self._live_places(name)
                own = [place for place in places if place.service_name == task.service_name][-1:]
            if own:
                return own
        return []

    def _find_slot(self, name: str, task: Task) -> list[VolumePlace]:
        """The live places of a task's slot in one volume."""
        if task.pinned_node_id is not None:
            return [place for place in self._live_places(name) if is_of_slot(place, task)]
        if name not in self._by_slot:
            by_slot = self._by_slot[name] = {}
            for place in self._live_places(name):
                by_slot.setdefault((place.service_name, place.slot), []).append(place)
        return self._by_slot[name].get((task.service_name, task.slot), [])

    def _places_to_follow(self, use: VolumeUse, demand: Demand) -> list[VolumePlace]:
        """The places that a slot goes to when it first uses the storage."""
        places, name = self._live_places(use.name), demand.task.service_name
        others = [place for place in places if place.service_name != name]
        has_own = len(others) < len(places)
        # A reader may have an empty copy on another node than the writer.
        others = [place for place in others if not place.is_read_only] or others
        if has_own:
            # The service's first slot is placed. Replicas that share with no one else spread.
            network = [place for place in places if place.is_network]
            return network or (others if use.is_common else [])
        if use.kind is StorageKind.BIND:
            # Services that are constrained to different nodes may each use the same path there.
            return [place for place in others if self._can_run(demand, place.node_id)]
        return others

    def _group_pin(self, group: StorageGroup, demand: Demand, pins: Sequence[Pin]) -> Pin | None:
        """The nodes where the task's group has data, or else those that can run the whole group.
        None if the task cannot run there; the deploy has reported that."""
        names = {spec.name for spec in group.services}
        nodes = {
            place.node_id
            for volume in group.volumes
            for place in self._live_places(volume)
            if place.service_name in names and not place.is_network
        }
        nodes = nodes or self._nodes_for_all(group.services, demand.task)
        usable = frozenset(node_id for node_id in nodes if self._can_run(demand, node_id))
        usable = usable.intersection(*(allowed for allowed, _ in pins))
        if not usable:
            return None
        others = ", ".join(sorted(names - {demand.task.service_name})[:_SHOWN_NODES])
        return usable, f"storage shared with {others} requires {self._names_of(usable)}"

    def _nodes_for_all(self, services: Sequence[ServiceSpec], task: Task) -> set[NodeId]:
        """The nodes that could run all of these services, preferably with capacity for all."""
        demands = [Demand(task, spec.task) for spec in services]
        cpu = sum((s.task.reservations.cpu_nano or 0) * s.replicas for s in services)
        memory = sum((s.task.reservations.memory_bytes or 0) * s.replicas for s in services)
        able = [
            load
            for node_id, load in self._loads.items()
            if all(self._can_run(demand, node_id) for demand in demands)
        ]
        with_capacity = [
            load
            for load in able
            if takes_tasks(load.node)
            and load.free_cpu_nano >= cpu
            and load.free_memory_bytes >= memory
        ]
        return {load.node.id for load in with_capacity or able}

    def _can_run(self, demand: Demand, node_id: NodeId) -> bool:
        placement = demand.spec.placement
        self.effort += _FILTER_EFFORT * (1 + len(placement.constraints) + len(placement.platforms))
        return incompatibility(self._loads[node_id].node, demand) is None

    def _names_of(self, nodes: frozenset[NodeId]) -> str:
        names = sorted(self._loads[node_id].node.name for node_id in nodes)
        shown = ", ".join(names[:_SHOWN_NODES]) + (", ..." if len(names) > _SHOWN_NODES else "")
        return f"node{'s' if len(names) > 1 else ''} {shown}" if names else "no node"


def measure_places(places: Sequence[VolumePlace]) -> int:
    """Return the bytes that these locations take in a volume's row."""
    return len(msgspec.msgpack.encode(places))


def _inherits(use: VolumeUse, demand: Demand) -> bool:
    """Whether a task takes over data that was recorded for another slot of its service."""
    return demand.inherits_data or use.kind is StorageKind.ANONYMOUS


def describe_loss(name: str, kind: StorageKind, lost: LostPlace) -> str:
    """Explain to an operator why a task waits for lost data, and which commands let it continue."""
    command = f"skep volume restore {name}"
    if kind is StorageKind.BIND:
        return (
            f"bind mount {name} was on node {lost.node_name}, which is gone: copy the data to a "
            f"node and run '{command} --existing --node NODE', or start without it by "
            f"'{command} --empty'"
        )
    if kind is StorageKind.SHARED:
        return (
            f"volume {name} is from before the cluster was restored: restore a backup by "
            f"'{command} {name}.tar', or, once no old machine writes to it, continue with the "
            f"files that it has by '{command} --existing'"
        )
    return (
        f"volume {name} was lost with node {lost.node_name}: restore a backup by '{command} "
        f"{name}.tar', continue with the files on a node that has joined again by '{command} "
        f"--existing --node {lost.node_name}', or begin with an empty one by '{command} --empty'"
    )


def is_of_slot(place: VolumePlace, task: Task) -> bool:
    """Whether a volume's location was recorded for the task's slot. Slots of a global service
    are identified by their node."""
    if task.pinned_node_id is not None:
        return (place.service_name, place.node_id) == (task.service_name, task.pinned_node_id)
    return (place.service_name, place.slot) == (task.service_name, task.slot)
