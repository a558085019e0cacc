"""Derives the scheduling requirements of tasks from their services and networks."""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable
from typing import NamedTuple

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.devices import read_needs
from skep.domain.ingress import survives_drain
from skep.domain.members import is_numbered
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Revision, Service, Task, TaskRole, Volume, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import PortMode, Protocol, ServiceSpec
from skep.domain.storage import StorageKind, list_pinning_storage, writable_storage_of
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.affinity.binding import StackRules
from skep.manager.orchestration.scheduler.core.affinity.layout import Layout
from skep.manager.orchestration.scheduler.core.filters import (
    Filter,
    first_failed_filter,
    storage_filter,
)
from skep.manager.orchestration.scheduler.core.load import NodeLoad, RunSlot, loads_by_node
from skep.manager.orchestration.scheduler.core.members import (
    PLANNED_REVISION,
    as_root_task,
    find_planned_group,
    find_root_task,
    list_instance_tasks,
    plan_service,
)
from skep.manager.orchestration.scheduler.core.place import count_loads
from skep.manager.orchestration.scheduler.core.storage import (
    ServiceStorage,
    StorageReader,
    restrict_to_paths,
)
from skep.manager.orchestration.scheduler.core.task_requirements import HostPort, TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations, belongs_to_slot
from skep.manager.orchestration.services.principals import revision_principal
from skep.manager.orchestration.services.revisions import spec_of


class Rejection(NamedTuple):
    """The filter that keeps a service's task off a node."""

    service_name: str
    failed: Filter


class RequirementsReader:
    """Reader for task requirements during one pass.

    Tasks of one revision have the same requirements, so each revision is read only once.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._cache: dict[tuple[ServiceId, int], TaskRequirements | None] = {}
        self._storage: dict[tuple[ServiceId, int], ServiceStorage | None] = {}
        self._reader = StorageReader(view)
        self._held: dict[ServiceId, Service] = {}
        self._rules: dict[ServiceId, StackRules | None] = {}
        self._layouts: dict[str, Layout] = {}
        self._granted: dict[ServiceId, dict[int, int]] = {}
        self._uniform: dict[tuple[ServiceId, int], TaskRequirements] = {}
        self._planned: dict[ServiceId, Service] = {}
        self._paused: dict[ServiceId, dict[int | NodeId, int]] = {}

    def read(self, task: Task) -> TaskRequirements | None:
        """Return a task's requirements, or None if its revision was deleted."""
        key = task.service_id, task.revision
        if key in self._uniform and not task.owner_task_ids:
            return replace(self._uniform[key], task=task)
        requirements, rules = self.read_without_affinity(task), self.find_rules(task.service_id)
        if rules is None and requirements is not None and self._is_uniform(requirements):
            self._uniform[key] = requirements
        if rules is None or requirements is None or task.owner_task_ids:
            return requirements
        return replace(requirements, affinity=rules)

    def _is_uniform(self, requirements: TaskRequirements) -> bool:
        """Return whether all unbound tasks of a revision have these requirements."""
        task = requirements.task
        return not (
            task.owner_task_ids
            or requirements.members
            or requirements.spec.reservations.memory_bytes
            or task.service_id in self._held
            or self.may_have_storage(task)
        )

    def find_rules(self, service_id: ServiceId) -> StackRules | None:
        """Return the affinity rules of a service's stack, or None unless one concerns it."""
        if service_id not in self._rules:
            service, rules = self._view.get(Service, service_id), None
            if service is not None and service.one_off is not None:
                service = self._view.get(Service, service.one_off.origin.service_id)
            if service and service.stack_id and self._view.uses_affinity(service.stack_id):
                if service.stack_id not in self._layouts:
                    layout = Layout(self._view, service.stack_id, RequirementsReader)
                    self._layouts[service.stack_id] = layout
                layout = self._layouts[service.stack_id]
                rules = StackRules(layout) if service_id in layout.vertices else None
            self._rules[service_id] = rules
        return self._rules[service_id]

    def read_without_affinity(self, task: Task) -> TaskRequirements | None:
        """Return a task's requirements, except for the rules that relate it to other services."""
        requirements = self._read_alone(task)
        if requirements is None:
            return None
        if task.owner_task_ids:
            owner = self._view.get(Task, task.owner_task_ids[0])
            if owner is not None and owner.node_id is None:
                root = self._view.get(Service, find_root_task(self._view, task).service_id)
                requirements = replace(
                    requirements, owner_hold=root.hold_reason(task.slot) if root else ""
                )
            return replace(requirements, owner=owner, root=self._read_root(task))
        if not requirements.members:
            return requirements
        tasks = (self._build_companion(member, task) for member in requirements.members)
        companions = tuple(
            replace(companion, is_idle=True) if member.is_idle else companion
            for member, companion in zip(
                requirements.members, map(self._read_alone, tasks), strict=True
            )
            if companion is not None
        )
        return replace(requirements, companions=companions)

    def _read_root(self, task: Task) -> TaskRequirements | None:
        if task.node_id or task.run or task.origin:
            return None  # A run must not wait for a move, because it does not cause one.
        storage = self._storage[task.service_id, task.revision]
        if storage is None or not list_pinning_storage(storage.spec):
            return None
        root = find_root_task(self._view, task)
        return None if root.owner_task_ids else self.read_without_affinity(root)

    def may_have_storage(self, task: Task) -> bool:
        """Return False if an earlier read has shown that a task's revision has no storage."""
        return self._storage.get((task.service_id, task.revision), True) is not None

    def read_planned(self, stack: Stack, spec: ServiceSpec, slot: int) -> TaskRequirements:
        """Return a slot's own requirements under a spec that may not have been applied yet."""
        service = plan_service(stack, spec, self._view.named(Service, spec.name))
        requirements = self._read_alone(replace(self._read_member(service).task, slot=slot))
        assert requirements is not None, spec.name
        return requirements

    def _build_companion(self, member: TaskRequirements, root: Task) -> Task:
        """Return the task that a member would have next to a task of its group's root."""
        task = replace(member.task, slot=root.slot, pinned_node_id=root.pinned_node_id)
        if root.role is TaskRole.TRIAL:
            task = replace(task, role=root.role, target_node_id=root.target_node_id)
        revisions = self._paused.get(task.service_id)
        if revisions and (revision := revisions.get(task.pinned_node_id or task.slot)):
            return replace(task, revision=revision)
        return task

    def _find_source(self, task: Task) -> tuple[Service | None, ServiceSpec | None]:
        """Return a task's service and the spec of its revision."""
        if task.revision == PLANNED_REVISION:
            service = self._planned[task.service_id]
            return service, service.spec
        spec = spec_of(self._view, task.service_id, task.revision)
        return self._view.get(Service, task.service_id), spec

    def _read_alone(self, task: Task) -> TaskRequirements | None:
        requirements, key = self.without_storage(task), (task.service_id, task.revision)
        if requirements is None:
            return None
        if key not in self._storage:
            service, spec = self._find_source(task)
            self._storage[key] = storage = (
                self._reader.read(service, spec) if service and spec else None
            )
            if service and spec:
                group = None if storage is None else storage.group
                requirements = restrict_to_paths(self._view, requirements, service, spec, group)
                self._cache[key] = requirements
                if service.holds:
                    self._held[service.id] = service
        if (held := self._held.get(task.service_id)) is not None:
            requirements = replace(requirements, is_held=bool(held.hold_reason(task.slot)))
        if memory_bytes := requirements.spec.reservations.memory_bytes:
            # A drain deletes a global slot with its history, and its task has no other node.
            is_global = task.pinned_node_id is not None and not task.run
            is_granted = is_global or memory_bytes <= self._granted_memory_bytes(task)
            requirements = replace(requirements, may_use_system_memory=is_granted)
        storage = self._storage[key]
        # Storage depends on the slot.
        return requirements if storage is None else storage.add_to(requirements)

    def without_storage(self, task: Task) -> TaskRequirements | None:
        """Return a task's requirements without its volumes, which are the slowest part to read.

        This is sufficient for counting a task's resource usage and for `incompatibility`.
        """
        key = (task.service_id, task.revision)
        if key not in self._cache:
            self._cache[key] = self._look_up(task)
        cached = self._cache[key]
        return None if cached is None else replace(cached, task=task)

    def _granted_memory_bytes(self, task: Task) -> int:
        """Return the largest memory reservation that was scheduled in the history of a slot."""
        if task.service_id not in self._granted:
            by_slot = self._granted[task.service_id] = {}
            for other in self._view.tasks_of_service(task.service_id):
                if other.node_id is not None and (old := self.without_storage(other)) is not None:
                    memory_bytes = old.spec.reservations.memory_bytes or 0
                    by_slot[other.slot] = max(by_slot.get(other.slot, 0), memory_bytes)
        service = self._view.get(Service, task.service_id)
        restored_bytes = 0 if service is None else service.restored_memory_bytes
        return self._granted[task.service_id].get(task.slot, restored_bytes)

    def _look_up(self, task: Task) -> TaskRequirements | None:
        service, spec = self._find_source(task)
        if spec is None:
            return None
        requirements = self._derive(task, service, spec)
        is_planned = task.revision == PLANNED_REVISION
        planned = None if service is None or is_planned else find_planned_group(self._view, service)
        if planned is None:
            return requirements
        if planned.group.root != task.service_name:
            return replace(requirements, is_dependent=True)
        return replace(requirements, members=tuple(map(self._read_member, planned.services[1:])))

    def _read_member(self, service: Service) -> TaskRequirements:
        """Return the requirements of a member's next task, in no particular slot."""
        revision = service.task_revision
        task = Task(
            id=TaskId(""),
            service_id=service.id,
            service_name=service.name,
            revision=revision,
            slot=0,
        )
        if revision == PLANNED_REVISION:
            self._planned[service.id] = service
        elif service.update is not None and service.update.state.is_paused:
            # The slots keep their revisions, and the new one may fit nowhere.
            tasks = sorted(self._view.tasks_of_service(service.id), key=lambda t: t.created_at_ns)
            self._paused[service.id] = {
                old.pinned_node_id or old.slot: old.revision for old in tasks if old.node_id
            }
        requirements = replace(self._derive(task, service, service.spec), is_dependent=True)
        return replace(requirements, is_idle=True) if service.is_stopped else requirements

    def _derive(self, task: Task, service: Service | None, spec: ServiceSpec) -> TaskRequirements:
        allocated: dict[tuple[int, Protocol, str], set[int]] = {}
        for port in (service.ports if service is not None else None) or ():
            if port.mode is PortMode.HOST and port.published is not None:
                numbers = allocated.setdefault((port.target, port.protocol, port.name), set())
                numbers.add(port.published)
        host_ports: list[HostPort] = []
        awaits_port = False
        seen: set[tuple[int, Protocol, str]] = set()
        for port in spec.ports:
            key = port.target, port.protocol, port.name
            if port.mode is PortMode.HOST and port.published is not None:
                host_ports.append((port.published, port.protocol))
            elif port.mode is PortMode.HOST and key not in seen:
                seen.add(key)
                numbers = allocated.get(key, set())
                host_ports += [(number, port.protocol) for number in sorted(numbers)]
                awaits_port |= not numbers
        if service is not None and service.handover is not None:
            # The netproxy holds the port, and switches it between the tasks on its node.
            released = {(p.published, p.protocol) for p in service.handover.released.ports}
            host_ports = [(p[0], p[1], service.id) if p in released else p for p in host_ports]
        networks = [self._view.named(Network, use.network) for use in spec.task.networks]
        is_encrypted = any(network and network.spec.is_encrypted for network in networks)
        requirements = TaskRequirements(
            task, spec.task, tuple(host_ports), awaits_port, is_encrypted
        )
        if spec.task.placement.max_replicas_per_node == 1 and (
            spec.has_members or is_numbered(spec)
        ):
            names = tuple(item.name for item in writable_storage_of(spec) if item.is_local)
            requirements = replace(requirements, member_volumes=names, member_count=spec.replicas)
        if (needs := read_needs(spec.task.run)) is not None:
            row = self._view.get(Revision, revision_id(task.service_id, task.revision))
            needs = replace(needs, is_admin=revision_principal(self._view, row).is_admin)
            requirements = replace(requirements, devices=needs)
        if service is not None and survives_drain(service.spec):
            requirements = replace(requirements, survives_drain=True)
        return requirements


def find_rejections(view: View, tasks: Iterable[Task]) -> dict[NodeId, Rejection | None]:
    """Return why each node could not run these tasks after their recovery, or None if it could.

    Volumes that are not lost still restrict the nodes. A member of a group needs a node for its
    whole instance.
    """
    tasks = [as_root_task(view, task) for task in tasks]
    own = {old.id for new in tasks for old in list_instance_tasks(view, new.service_name, new.slot)}
    reader = RequirementsReader(view)
    loads = loads_by_node({node.id: node for node in view.all(Node)})
    count_loads(
        loads, (row for row in view.all(Task) if row.id not in own), reader.without_storage, 0
    )
    places = VolumeLocations(view.all(Volume), loads, ignore_obstacles=True)
    all_requirements = [
        places.restrict(requirements)
        for task in tasks
        if (requirements := reader.read(task)) is not None
    ]
    return {node_id: _find_rejection(load, all_requirements) for node_id, load in loads.items()}


def _find_rejection(load: NodeLoad, tasks: Iterable[TaskRequirements]) -> Rejection | None:
    for requirements in tasks:
        if requirements.nodes is not None and load.node.id not in requirements.nodes:
            return Rejection(requirements.task.service_name, storage_filter(requirements.pins))
        if (failed := first_failed_filter(load, requirements)) is not None:
            return Rejection(requirements.task.service_name, failed)
    return None


def is_pinned(view: View, requirements: TaskRequirements | None) -> bool:
    """Return whether a task or its group has node-local data that keeps it on its node."""
    if requirements is None:
        return False
    if requirements.owner is not None:
        root = RequirementsReader(view).read(find_root_task(view, requirements.owner))
        if root is not None and not root.task.owner_task_ids and is_pinned(view, root):
            return True
    return any(has_local_data(view, member) for member in (requirements, *requirements.companions))


def has_local_data(view: View, requirements: TaskRequirements) -> bool:
    """Return whether a task itself has node-local data that it must follow."""
    for use in requirements.volumes:
        row = view.named(Volume, use.name)
        places = () if row is None else row.ledger.usable
        is_network = any(
            place.is_network and belongs_to_slot(place, requirements.task) for place in places
        )
        if use.kind is not StorageKind.SHARED and not use.is_movable and not is_network:
            return True
    return False


def has_capacity(
    view: View, node_id: NodeId, task: Task, instead_of: Collection[ServiceId] = ()
) -> bool:
    """Return whether a node could run a task in place of the other tasks in its slot.

    Tasks of the services `instead_of` are also ignored. The orchestrator checks this before it
    stops a serving task, because the successor is scheduled only afterward.
    """
    return CapacityChecker(view, RequirementsReader(view), instead_of).has_capacity(node_id, task)


def _is_outdated(view: View, task: Task) -> bool:
    service = view.get(Service, task.service_id)
    return service is not None and service.task_revision != task.revision


class CapacityChecker:
    """Evaluates `has_capacity` for many tasks against a fixed view, caching node loads."""

    def __init__(
        self, view: View, reader: RequirementsReader, instead_of: Collection[ServiceId] = ()
    ) -> None:
        self._view = view
        self._reader = reader
        self._instead_of = instead_of
        self._loads: dict[NodeId, NodeLoad] = {}
        self._by_slot: dict[tuple[NodeId, ServiceId, RunSlot], list[TaskRequirements]] = {}

    def has_capacity(self, node_id: NodeId, task: Task) -> bool:
        """Return whether a node could run a task in place of the other tasks in its slot."""
        requirements, node = self._reader.read(task), self._view.get(Node, node_id)
        if requirements is None or node is None or not node.runs_tasks:
            return False
        if requirements.affinity is not None and _is_outdated(self._view, task):
            # An update must fail if its own rules block it, and not wait as for a full cluster.
            requirements = replace(requirements, affinity=None)
        everyone = requirements, *requirements.companions
        if any(member.depends_on_storage for member in everyone):
            places = self._places
            restrict = places.restrict_as_member if task.owner_task_ids else places.restrict
            requirements = restrict(requirements)
            if requirements.nodes is not None and node_id not in requirements.nodes:
                return False
        load = self._count_node(node)
        with load.without(self._by_slot.get((node_id, task.service_id, task.run_slot), ())):
            return first_failed_filter(load, requirements) is None

    @functools.cached_property
    def _places(self) -> VolumeLocations:
        loads = loads_by_node({node.id: node for node in self._view.all(Node)})
        return VolumeLocations(self._view.all(Volume), loads)

    def _count_node(self, node: Node) -> NodeLoad:
        if node.id not in self._loads:
            self._loads |= loads_by_node({node.id: node})
            for task in self._view.tasks_of_node(node.id):
                is_counted = not task.is_terminal and task.service_id not in self._instead_of
                if is_counted and (requirements := self._reader.without_storage(task)) is not None:
                    self._loads[node.id].add(requirements)
                    slot = node.id, task.service_id, task.run_slot
                    self._by_slot.setdefault(slot, []).append(requirements)
        return self._loads[node.id]
