"""Reads the storage and the host paths of tasks, and records the locations of their storage."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import VolumeId, pairs, replace
from skep.domain.colocation import (
    colocated_with,
    is_spread,
    list_mates,
    local_storage_of,
    placed_with,
    shares_files,
)
from skep.domain.devices import is_listed_path
from skep.domain.rows.ledger import Location
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import ServiceMode, ServiceSpec
from skep.domain.spec.storage import BIND, MountKind
from skep.domain.storage import (
    Storage,
    StorageKind,
    is_named_after_node,
    is_single_replica,
    may_be_named,
    may_retain_anonymous_volumes,
    normalize_path,
    storage_of,
)
from skep.domain.volumes import slot_name_of, volume_name_problem
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.task_requirements import (
    StorageGroup,
    TaskRequirements,
    VolumeUse,
)
from skep.manager.orchestration.services.oneoffs import find_origin
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.orchestration.volumes.anonymous import volumes_of_service, volumes_of_slot
from skep.manager.orchestration.volumes.copies import host_paths_of


@dataclass(frozen=True)
class ServiceStorage:
    """The storage used by one task revision of a service, valid for one scheduler pass."""

    service: Service
    spec: ServiceSpec
    stack: str
    mounts: tuple[tuple[Storage, bool], ...]
    """The storage that affects placement, each with its `VolumeUse.is_common` value."""
    anonymous: tuple[Volume, ...]
    group: StorageGroup | None
    view: View
    mates: frozenset[str]
    added_targets: tuple[str, ...] = ()
    """See `OneOff.added_targets`."""

    def add_to(self, requirements: TaskRequirements) -> TaskRequirements:
        """Return the requirements with the storage of the task's slot added."""
        task = requirements.task.as_origin()
        retained = volumes_of_slot(self.service, self.spec, task.slot, self.anonymous)
        is_single = is_single_replica(self.service.spec)
        anonymous = (VolumeUse(row.name, kind=StorageKind.ANONYMOUS) for row in retained.values())
        return replace(
            requirements,
            volumes=(*self._uses(task), *anonymous),
            group=self.group,
            mates=self.mates,
            inherits_data=is_single
            and (task.slot in (1, self._first_slot) or task.origin is not None),
            retains_volumes=bool(retained)
            or (is_single and may_retain_anonymous_volumes(self.spec)),
            retained=pairs((target, row.name) for target, row in retained.items()),
        )

    @functools.cached_property
    def _first_slot(self) -> int:
        tasks = self.view.tasks_of_service(self.service.id)
        slots = (task.slot for task in tasks if task.desired_state is not DesiredState.REMOVE)
        return min(slots, default=1)

    def _uses(self, task: Task) -> Iterator[VolumeUse]:
        for storage, is_common in self.mounts:
            name, name_on = self._name(storage, task), None
            if is_named_after_node(self.spec, storage):
                name = self._find_used_name(storage, task)
                name_on = functools.partial(self._name, storage, task)
            if name:
                yield VolumeUse(
                    name,
                    # A run must not move the service's slot away from its data.
                    is_movable=storage.mount.is_movable and task.origin is None,
                    kind=storage.kind,
                    is_common=is_common,
                    is_read_only=not storage.is_writable,
                    name_on=name_on,
                    is_added=normalize_path(storage.mount.target) in self.added_targets,
                )

    def _name(self, storage: Storage, task: Task, node: Node | None = None) -> str:
        name = slot_name_of(storage.mount, self.spec, task, self.stack, node)
        return normalize_path(name) if name and storage.kind is StorageKind.BIND else name

    def _find_used_name(self, storage: Storage, task: Task) -> str:
        """Return the expanded name that a slot has used for a node-dependent mount source.

        Until the slot's first task is placed, this is the unexpanded template.
        """
        if (node := self.view.get(Node, task.node_id or "")) is not None:
            return self._name(storage, task, node)
        other_names = {self._name(other_storage, task) for other_storage, _ in self.mounts}
        for name, place in self._places_by_slot.get(self._slot_key(task.slot), ()):
            if not place.node_id:
                is_used = storage.may_be(name) and name not in other_names
            else:
                node = self.view.get(Node, place.node_id)
                is_used = node is not None and self._name(storage, task, node) == name
            if is_used:
                return name
        return storage.name

    @functools.cached_property
    def _places_by_slot(self) -> Mapping[int, Sequence[tuple[str, Location]]]:
        by_slot: dict[int, list[tuple[str, Location]]] = {}
        for volume in self.view.all(Volume):
            for place in volume.ledger.bound:
                if place.service_name == self.service.name:
                    by_slot.setdefault(self._slot_key(place.slot), []).append((volume.name, place))
        return by_slot

    def _slot_key(self, slot: int) -> int:
        """Return a slot's lookup key. A single replica keeps its data regardless of slot number."""
        return 1 if is_single_replica(self.service.spec) else slot


class StorageReader:
    """Reads `ServiceStorage` from one view of the store."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._local: dict[ServiceSpec, list[Storage]] = {}

    def read(self, service: Service, spec: ServiceSpec) -> ServiceStorage | None:
        """Return the storage of tasks with this spec, or None if they cannot have any."""
        one_off = service.one_off
        if one_off and one_off.restore_id:
            return None
        if one_off:
            service, spec = self._stand_in(service, spec)
        named = [storage for storage in storage_of(spec) if storage.name]
        anonymous: Sequence[Volume] = ()
        if may_retain_anonymous_volumes(spec):
            anonymous = volumes_of_service(self._view, service, self._anonymous_volumes)
        is_retaining = may_retain_anonymous_volumes(spec) and is_single_replica(service.spec)
        if not (named or anonymous or is_retaining):
            return None
        # The number of replicas may have changed since this revision.
        scaled = replace(spec, replicas=service.spec.replicas)
        specs = self._stack_of(service) if named else ()
        peers = colocated_with(scaled, specs, self._nodes) if named else []
        shared = [storage for peer in peers for storage in self._local_storage(peer)]
        # On another node, a path that Skep creates would be empty again.
        created = {
            row.path for row in host_paths_of(self._view, service, (spec,)) if row.may_create
        }
        is_together = bool(named) and not is_spread(scaled, specs)
        left = [item for item in named if is_together and self._is_left_behind(item, service)]
        mounts = tuple(
            (storage, storage in left or (is_together and self._is_common(storage, service)))
            for storage in named
            if _affects_placement(storage, spec, shared)
            or storage in left
            or (storage.name in created and spec.mode.is_counted)
        )
        group = None
        if peers:
            everyone = scaled, *placed_with(scaled, specs, self._nodes)
            names = {storage.name for peer in everyone for storage in self._local_storage(peer)}
            group = StorageGroup(everyone, tuple(sorted(names)))
        stack, mates = stack_name(self._view, service), list_mates(scaled, specs)
        return ServiceStorage(
            service,
            spec,
            stack,
            mounts,
            tuple(anonymous),
            group,
            self._view,
            frozenset(mate.name for mate in mates),
            one_off.added_targets if one_off else (),
        )

    def _stand_in(self, run: Service, spec: ServiceSpec) -> tuple[Service, ServiceSpec]:
        """Return the service that a run stands in for, and its spec with the run's task."""
        assert run.one_off is not None, run.id
        origin = find_origin(self._view, run)
        if origin is None:
            name, stack = run.one_off.origin.service_name, stack_name(self._view, run)
            row = self._view.named(Stack, stack)
            single = replace(spec, name=name, mode=ServiceMode.REPLICATED, replicas=1)
            origin = replace(run, name=name, spec=single, stack_id=row and row.id, one_off=None)
        # A host path that only the run mounts is not the service's data.
        mounts = tuple(
            mount
            for mount in spec.task.run.mounts
            if mount.kind is not MountKind.BIND
            or normalize_path(mount.target) not in run.one_off.added_targets
        )
        # A run mounts retained volumes by name.
        task = replace(spec.task, run=replace(spec.task.run, mounts=mounts), scratch_volumes=True)
        return origin, replace(origin.spec, task=task)

    def _local_storage(self, spec: ServiceSpec) -> list[Storage]:
        if spec not in self._local:
            self._local[spec] = local_storage_of(spec, self._nodes)
        return self._local[spec]

    def _is_common(self, storage: Storage, service: Service) -> bool:
        """Return whether another service has populated a named volume or is currently using it.

        The volume of a relative mount always counts, because in Compose all replicas share it.
        """
        if storage.kind is StorageKind.LOCAL and storage.mount.project is not None:
            return True
        row = self._view.named(Volume, storage.name)
        if row is None or storage.kind is not StorageKind.LOCAL:
            return False
        other_services = row.ledger.services - {service.name}
        if not storage.is_writable:
            return bool(other_services)
        users = (self._view.named(Service, name) for name in other_services)
        return any(user is not None and not (user.is_removing or user.heirs) for user in users)

    def _is_left_behind(self, storage: Storage, service: Service) -> bool:
        """Return whether a read-only host path has data that its writers no longer write."""
        if storage.kind is not StorageKind.BIND or storage.is_writable or not service.stack_id:
            return False
        stack = stack_name(self._view, service)
        rows = (row for row in self._paths if row.stack == stack and storage.may_reach(row.name))
        writers = {
            at.service_name for row in rows for at in row.ledger.bound if not at.is_read_only
        }
        specs = (spec for spec in self._stack_of(service) if spec.name in writers)
        written = (item for spec in specs for item in storage_of(spec) if item.is_writable)
        return bool(writers) and not any(map(storage.overlaps, written))

    def _stack_of(self, service: Service) -> tuple[ServiceSpec, ...]:
        """Return the specs in the service's stack, including services waiting on dependencies."""
        stack = None if service.stack_id is None else self._view.get(Stack, service.stack_id)
        return () if stack is None else stack.spec.services

    @functools.cached_property
    def _nodes(self) -> Sequence[Node]:
        return tuple(self._view.all(Node))

    @functools.cached_property
    def _paths(self) -> Sequence[Volume]:
        return [volume for volume in self._view.all(Volume) if volume.is_bind]

    @functools.cached_property
    def _anonymous_volumes(self) -> Sequence[Volume]:
        return [volume for volume in self._view.all(Volume) if volume.anonymous is not None]


def _affects_placement(
    storage: Storage, spec: ServiceSpec, peer_storage: Sequence[Storage]
) -> bool:
    """Return whether storage affects a task's placement.

    Volumes always affect placement. Bind mounts do too, unless the service is global or the path is
    read-only and has no writer among the peer services.
    """
    if storage.kind is not StorageKind.BIND:
        return True
    is_data = storage.is_writable or any(shares_files(storage, peer) for peer in peer_storage)
    return spec.mode.is_counted and is_data


def store_bindings(
    tx: Transaction, volumes: Mapping[str, Volume], new_id: Callable[[], str]
) -> None:
    """Store the rows that `VolumeLocations.take` has returned, and create those that are new."""
    for name, volume in volumes.items():
        bound = volume.ledger.bound
        if volume.anonymous is not None:
            tx.update(replace(volume, anonymous=replace(volume.anonymous, slot=bound[-1].slot)))
        elif volume.id:
            tx.update(volume)
        elif volume.is_bind or not volume_name_problem(name):
            service = _find_user(tx, bound[0].service_name, name)
            row = replace(volume, id=VolumeId(new_id()), driver=BIND if volume.is_bind else "")
            owner = "" if service is None else service.owner
            tx.create(replace(row, stack=stack_name(tx, service), owner=owner))


def _find_user(view: View, name: str, volume: str) -> Service | None:
    """Return the service with a name or, if there is none, the run that mounts a volume."""
    if service := view.named(Service, name):
        return service
    runs = (
        row
        for row in view.all(Service)
        if row.one_off and row.one_off.finished_at_ns is None
        if name in ("", row.one_off.origin.service_name)
        if any(may_be_named(storage.name, volume) for storage in storage_of(row.spec))
    )
    return next(runs, None)


def restrict_to_paths(
    view: View,
    requirements: TaskRequirements,
    service: Service,
    spec: ServiceSpec,
    group: StorageGroup | None,
) -> TaskRequirements:
    """Return the requirements with the nodes that have all paths of the service and its group."""
    specs = (spec,) if group is None else group.services
    listed = _find_listed_devices(view, specs)
    rows = [r for r in host_paths_of(view, service, specs) if r.nodes and r.path not in listed]
    if not rows or not spec.mode.is_counted:
        return requirements
    nodes = frozenset(rows[0].nodes).intersection(*(row.nodes for row in rows))
    rarest = min(rows, key=lambda row: len(row.nodes))
    return replace(requirements, path_nodes=nodes, rarest_path=rarest.path)


def _find_listed_devices(view: View, specs: Iterable[ServiceSpec]) -> set[str]:
    """Return the device paths that the nodes keep reporting, which supersedes a deploy's probe.

    Such a device can be plugged in or moved after the deploy.
    """
    devices = (device for spec in specs for device in spec.task.run.container.devices)
    paths = {device.source for device in devices if is_listed_path(device.source)}
    is_reported = paths and any(node.description.inventory.lists_paths for node in view.all(Node))
    return paths if is_reported else set()
