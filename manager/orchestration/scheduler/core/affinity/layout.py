"""Where the services of a stack with affinity rules have tasks, and where they could have them.

A layout is valid for one pass, and is read lazily. It treats a group as one service, which is named
after the group's root.

While a deploy is in progress, the rules and services are those that it results in. Otherwise, an
old rule of a service that waits for its turn could block the service that it waits for.
"""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Protocol

from skep.domain.affinity import AffinityGraph
from skep.domain.base import NodeId, ServiceId, StackId, TaskId, replace
from skep.domain.options.constraints import are_met
from skep.domain.options.option import with_value
from skep.domain.releases import step_parent
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Object, Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.manager.database.store.core.tables import View, find_affinity_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.filters import incompatibility
from skep.manager.orchestration.scheduler.core.load import RunSlot, loads_by_node
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.services.group_rules import list_waiting

NO_SLOT: RunSlot = (-1, -1)
"""The slot of a task that runs on a service's behalf, such as a pre-start step or a one-off run."""
# The storage of further slots is not examined, because each slot's is read separately.
SLOTS_LIMIT = 500

Nodes = frozenset[NodeId]

# Most passes see the same specs as the previous pass. Specs cache their hashes.
_build_graph = functools.lru_cache(maxsize=32)(AffinityGraph)


class Reader(Protocol):
    """The part of `RequirementsReader` that a layout uses."""

    def read_without_affinity(self, task: Task) -> TaskRequirements | None:
        """Return all other requirements of a task."""


class Footprint:
    """The tasks of one service, by node."""

    def __init__(self) -> None:
        self.present: dict[NodeId, dict[TaskId, Task]] = {}
        """Every task that has not terminated, even if it is stopping, extra, or a one-off run."""
        self.staying: dict[RunSlot, Task] = {}
        """The latest desired task of each slot, unless it has to leave its node."""
        self.last_nodes: dict[RunSlot, NodeId] = {}
        """The node of each slot's latest task, even if that task has terminated."""
        self._hosts: Counter[NodeId | None] = Counter()

    def stay(self, task: Task, slot: RunSlot) -> None:
        """Set the task that stays in a slot."""
        if (old := self.staying.pop(slot, None)) is not None:
            self._hosts[old.node_id] -= 1
        self.staying[slot] = task
        self._hosts[task.node_id] += 1

    def is_host(self, node_id: NodeId, without: RunSlot = NO_SLOT) -> bool:
        """Return whether a task stays on a node, other than that of the slot `without`."""
        own = self.staying.get(without)
        return self._hosts[node_id] > (own is not None and own.node_id == node_id)

    def list_hosts(self, without: RunSlot = NO_SLOT) -> set[NodeId]:
        """Return the nodes for which `is_host` is true."""
        return {id_ for id_ in self._hosts if id_ and self.is_host(id_, without)}

    def list_desired(self, node_id: NodeId) -> list[Task]:
        """Return the tasks on a node that are not stopping."""
        return [task for task in self.present.get(node_id, {}).values() if task.is_wanted]


class Layout:
    """The rules and tasks of one stack."""

    def __init__(
        self, view: View, stack_id: StackId, build_reader: Callable[[View], Reader]
    ) -> None:
        self._view = view
        self._build_reader = build_reader
        rows = [row for row in view.all(Service) if row.stack_id == stack_id or row.one_off]
        self.services = _plan_services(view.get(Stack, stack_id), rows)
        self.graph = _build_graph(tuple(row.spec for _, row in sorted(self.services.items())))
        self.vertices: dict[ServiceId, str] = {}
        """The vertex whose rules apply to each service, step and one-off run that has any."""
        self._ids: dict[str, list[ServiceId]] = {}
        self._constraints: dict[str, tuple[str, ...]] = {}
        for row in (*self.services.values(), *(row for row in rows if row.one_off)):
            if (name := self._find_vertex(row)) and self.graph.links_of(name):
                self.vertices[row.id] = name
                self._ids.setdefault(name, []).append(row.id)
                constraints = () if row.one_off else row.spec.task.placement.constraints
                self._constraints[name] = (*self._constraints.get(name, ()), *constraints)
        self._footprints: dict[str, Footprint] = {}
        self._options: dict[str, Mapping[int, Nodes]] = {}
        self._distinct: dict[str, tuple[Counter[Nodes], Nodes]] = {}

    def _find_vertex(self, row: Service) -> str:
        if row.one_off is None:
            parent = self.services.get(step_parent(row.name))
            is_step = parent is not None and parent.spec.task.run.pre_start and row.spec.mode.is_job
            return self.graph.root_of(parent.name if parent and is_step else row.name)
        origin = self.services.get(row.one_off.origin.service_name)
        if origin is None or origin.id != row.one_off.origin.service_id or row.one_off.restore_id:
            return ""
        return self._find_vertex(origin)

    def slot_of(self, task: Task) -> RunSlot:
        """Return a task's slot in its vertex, which only the tasks of the root have."""
        return task.run_slot if self.vertices[task.service_id] == task.service_name else NO_SLOT

    def is_global(self, name: str) -> bool:
        """Return whether a service has one task on each eligible node."""
        return not self.services[name].spec.mode.is_counted

    def count_slots(self, name: str) -> int:
        """Return the number of slots that a service has while it runs."""
        is_global = self.is_global(name)
        return len(self.nodes) if is_global else max(self.services[name].spec.replicas, 1)

    def count_unplaced(self, name: str) -> int:
        """Return the number of those slots that need a node."""
        return max(self.count_slots(name) - len(self.footprint(name).staying), 0)

    # ------------------------------------------------------------------------- where tasks are

    def footprint(self, name: str) -> Footprint:
        """Return the tasks of a vertex, including those that `record` has added."""
        if name not in self._footprints:
            self._footprints[name] = Footprint()
            tasks = (
                task
                for service_id in self._ids.get(name, ())
                for task in self._view.tasks_of_service(service_id, include_extra=True)
            )
            for task in sorted(tasks, key=lambda task: (task.created_at_ns, task.attempt, task.id)):
                self.record(task)
        return self._footprints[name]

    def record(self, task: Task) -> None:
        """Add a task, which must be the latest of its slot so far."""
        name, slot = self.vertices[task.service_id], self.slot_of(task)
        footprint, service = self.footprint(name), self.services[name]
        is_desired = task.is_wanted and not task.is_terminal
        if task.node_id is None:
            return
        if not task.is_terminal:
            footprint.present.setdefault(task.node_id, {})[task.id] = task
        if slot == NO_SLOT or task.is_extra or service.is_canary_task(task):
            return
        is_discarded = task.desired_state is DesiredState.REMOVE or task.is_canceled
        if is_desired or not (is_discarded or slot in footprint.staying):
            footprint.last_nodes[slot] = task.node_id
        if is_desired and self._can_stay(service, task.node_id):
            footprint.stay(task, slot)

    def _can_stay(self, service: Service, node_id: NodeId) -> bool:
        node = self.nodes.get(node_id)
        if node is None or node.state is NodeState.DOWN or node.availability is Availability.DRAIN:
            return False
        return are_met(self._constraints[service.name], node)

    @functools.cached_property
    def nodes(self) -> Mapping[NodeId, Node]:
        """The nodes that run tasks."""
        return {node.id: node for node in self._view.all(Node) if node.runs_tasks}

    # --------------------------------------------------------------------- where they could be

    def options(self, name: str) -> Mapping[int, Nodes]:
        """Return the nodes that the constraints and storage of each slot of a service allow."""
        if name not in self._options:
            first = self.describe(name, 1)
            nodes = frozenset(i for i, n in self.nodes.items() if not incompatibility(n, first))
            stored = (slot for _, slot in sorted(self.footprint(name).last_nodes))
            numbers = itertools.chain(stored, range(1, SLOTS_LIMIT + 1))
            slots = list(dict.fromkeys(numbers))[: min(self.count_slots(name), SLOTS_LIMIT)]
            members = (first, *first.companions)
            is_free = not any(m.volumes or m.retains_volumes or m.path_nodes for m in members)
            self._options[name] = {
                slot: nodes if is_free or self.is_global(name) else self._limit(name, slot, nodes)
                for slot in slots
            }
        return self._options[name]

    def _limit(self, name: str, slot: int, nodes: Nodes) -> Nodes:
        allowed = self.locate(self.describe(name, slot)).nodes
        return nodes if allowed is None else allowed & nodes

    def count_options(self, name: str) -> Counter[Nodes]:
        """Return the distinct `options` of a service, each with its number of slots."""
        return self._summarize(name)[0]

    def list_eligible(self, name: str) -> Nodes:
        """Return the nodes that some slot of a service could use."""
        return self._summarize(name)[1]

    def _summarize(self, name: str) -> tuple[Counter[Nodes], Nodes]:
        if name not in self._distinct:
            counts = Counter(self.options(name).values())
            self._distinct[name] = counts, frozenset[NodeId]().union(*counts)
        return self._distinct[name]

    def describe(self, name: str, slot: int) -> TaskRequirements:
        """Return the requirements that a service's next task in a slot would have."""
        service = self.services[name]
        task = Task(
            id=TaskId(f"{service.id}.{slot}"),
            service_id=service.id,
            service_name=name,
            revision=service.task_revision,
            slot=slot,
        )
        requirements = self._planned_reader.read_without_affinity(task)
        assert requirements is not None, name
        return requirements

    def locate(self, requirements: TaskRequirements) -> TaskRequirements:
        """Return a task's requirements with the nodes of its storage."""
        return self._places.restrict(requirements)

    def read(self, task: Task) -> TaskRequirements | None:
        """Return the requirements of a stored task, without its rules."""
        return self._reader.read_without_affinity(task)

    @functools.cached_property
    def _reader(self) -> Reader:
        return self._build_reader(self._view)

    @functools.cached_property
    def _planned_reader(self) -> Reader:
        planned = Transaction(self._view, 0)
        for row in self.services.values():
            if (stored := self._view.get(Service, row.id)) is not row:
                (planned.create if stored is None else planned.update)(row)
        return self._reader if planned.is_empty else self._build_reader(planned)

    @functools.cached_property
    def _places(self) -> VolumeLocations:
        # A service whose data is locked or lost is merely stopped, and may come back.
        return VolumeLocations(
            self._view.all(Volume), loads_by_node(self.nodes), ignore_obstacles=True
        )


def may_change_affinity(view: View, old: Object | None, row: Object) -> bool:
    """Return whether a write may change affinity rules, or places a task in a stack with rules."""
    if type(row) is Task:
        is_placed = row.status.state is TaskState.ASSIGNED
        service = view.get(Service, row.service_id) if is_placed else None
        return service is not None and view.uses_affinity(service.stack_id)
    if not isinstance(row, Service | Stack):
        return False
    stack_id = row.id if isinstance(row, Stack) else row.stack_id
    return view.uses_affinity(stack_id) or any(map(find_affinity_stack, (old, row)))


def _plan_services(stack: Stack | None, rows: Collection[Service]) -> dict[str, Service]:
    """Return a stack's services by name, as they will be once its current deploy has finished."""
    services = {row.name: row for row in rows if row.one_off is None}
    for name, spec in list_waiting(stack).items():
        row = services.get(name) or Service(id=ServiceId(name), name=name, spec=spec)
        services[name] = replace(row, spec=spec, stack_id=stack and stack.id)
    update = stack.update if stack and stack.update and stack.update.state.is_active else None
    leaving = {*(update.removed if update else ()), *(r.name for r in rows if r.is_removing)}
    for name, row in services.items():
        # Until its tasks have exited, a service that is being removed still keeps its rivals away.
        rules = row.spec.task.placement.affinity
        kept = tuple(
            rule
            for rule in rules
            if name not in leaving and not (rule.is_same and rule.service in leaving)
        )
        if kept != rules:
            services[name] = replace(
                row, spec=with_value(row.spec, "task.placement.affinity", kept)
            )
    return services
