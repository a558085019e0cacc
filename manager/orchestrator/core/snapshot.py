"""The input of one pass over a service: the service, its tasks and their nodes, read from the
database.

`read_snapshot` is called by the orchestrator's actor for each pass, and by the control API to show
how far a service is.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import SECOND_NS, NodeId, TaskId
from skep.domain.options.constraints import are_met
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import ServiceSpec, UpdateOrder
from skep.domain.storage import forbids_overlap, is_single_replica
from skep.manager.orchestrator.core.downgrades import protected_task_revision
from skep.manager.scheduler.core.filters import Demand, excludes_successor, incompatibility
from skep.manager.scheduler.core.requirements import Demands, RoomFinder, is_pinned
from skep.manager.services.revisions import spec_of
from skep.manager.services.writers import previous_writers
from skep.manager.store.core.tables import View

# Allowance for netproxies that have yet to apply the change and for workers that report late.
STOP_MARGIN_NS = 30 * SECOND_NS


@dataclass(frozen=True)
class Snapshot:
    """A service with its tasks and their nodes at one time. For a global service, `nodes` has all
    nodes.

    `spec_of` returns the spec of a task revision, if it is still stored. `has_room` returns whether
    a node could run a task in place of the other tasks of its slot, which depends on other
    services; `room_checks` has the nodes for which it was called. `incompatibility` returns why a
    node can't run tasks of a revision even if it were empty, and `excludes_successor` whether two
    of them can never run on one node. `base_task_revision` is the task revision from before the
    update.
    """

    service: Service
    tasks: Sequence[Task]
    nodes: Mapping[NodeId, Node]
    now_ns: int
    new_id: Callable[[], str]
    spec_of: Callable[[int], ServiceSpec | None]
    has_room: Callable[[NodeId, Task], bool] = lambda *_: True
    incompatibility: Callable[[Node, int], str | None] = lambda *_: None
    excludes_successor: Callable[[int], bool] = lambda _: False
    base_task_revision: int | None = None
    room_checks: list[NodeId] = field(default_factory=list)
    previous_writers: Callable[[], Sequence[Task]] = tuple
    """Returns the tasks of other services that must exit before this service uses its storage."""
    protected_task_revision: Callable[[], int | None] = lambda: None
    """Returns the task revision that has had the service's data since the update started, if the
    revision from before the update must not be started on that data."""
    is_pinned: Callable[[Task], bool] = lambda _: False
    """Returns whether a task's data is only on its node."""

    def allows_plan_of(self, other: Snapshot) -> bool:
        """Whether a plan that was made for an earlier snapshot is still right."""
        is_same = self.service is other.service and self.nodes == other.nodes
        is_same = is_same and self.tasks == other.tasks and not other.room_checks
        return is_same and not self.previous_writers() and not other.previous_writers()

    @property
    def spec(self) -> ServiceSpec:
        """The service's newest spec."""
        return self.service.spec

    def start_bound_ns(self, task: Task) -> int:
        """The additional time that its health check allows a task to become healthy. Once the task
        has started, its worker reports it, also for the check that comes with an image."""
        if task.status.state is TaskState.STARTING and task.status.start_bound_ns:
            return task.status.start_bound_ns
        health = self.spec.task.run.health
        if health is None:
            return 0
        is_tested = task.status.state is TaskState.STARTING
        return health.start_bound_ns if is_tested else health.start_period_ns

    @property
    def has_health_test(self) -> bool:
        """Whether tasks have a health check, so that healthy means more than running."""
        health = self.spec.task.run.health
        return health is not None and health.has_test

    def spec_for(self, task: Task) -> ServiceSpec:
        """The spec of a task's revision."""
        return self.spec_of(task.revision) or self.spec

    def stop_bound_ns(self, task: Task) -> int:
        """How long to wait for a task to stop before its slot continues without it."""
        spec = self.spec_for(task).task
        return spec.run.stop_ns + (spec.stop_after_disconnect_ns or 0) + STOP_MARGIN_NS

    def is_exclusive(self, task: Task) -> bool:
        """Whether a task must have ended for certain before another one of its slot starts."""
        return self.spec_for(task).task.is_exclusive

    def forbids_overlap(self, task: Task) -> bool:
        """Whether no other task of its slot may start while a task is known to run: it is
        exclusive, has writable storage, or its service is updated stop-first. The latest spec's
        explicit order applies to older tasks as well."""
        spec = self.spec_for(task)
        if spec.task.is_exclusive:
            return True
        if self.spec.update.order is not None:
            return self.spec.update.order is UpdateOrder.STOP_FIRST
        return forbids_overlap(spec, (task,))

    @functools.cached_property
    def has_single_writers(self) -> bool:
        """Whether any task of the service `forbids_overlap`, perhaps one of an earlier spec."""
        live = (task for task in self.tasks if not task.is_terminal)
        kinds = {(task.revision, bool(task.volumes)): task for task in live}
        return self.spec.task.is_exclusive or any(map(self.forbids_overlap, kinds.values()))

    def blockers(self, new: Task) -> list[Task]:
        """The tasks that must exit before a new one may start: those of its slot that are stopping
        or forbid overlap, and previous writers of its storage."""
        there = self._by_slot.get(new.slot, ())
        if self._removed_writers:
            there = [*there, *(old for old in self._removed_writers if old.slot != new.slot)]
        own = [
            old
            for old in there
            if old.id != new.id
            and self.is_alive(old)
            and (old.desired_state is DesiredState.SHUTDOWN or self.forbids_overlap(old))
        ]
        return [*own, *self.previous_writers()]

    @functools.cached_property
    def _removed_writers(self) -> Sequence[Task]:
        """The tasks of removed slots whose data a slot with another number may take over."""
        is_single = is_single_replica(self.spec)
        removed = (task for task in self.tasks if task.desired_state is DesiredState.REMOVE)
        return [task for task in removed if is_single or task.volumes]

    def must_await_exit(self, blocker: Task) -> bool:
        """Whether a new task waits for one of its `blockers` without a time limit."""
        return blocker.service_id != self.service.id or self.forbids_overlap(blocker)

    def is_stopping(self, task: Task) -> bool:
        """Whether an unwanted task may still be running on a node that can report its end."""
        return not task.is_wanted and self.is_alive(task)

    @functools.cached_property
    def all_stopped_ns(self) -> int:
        """When all tasks that are stopping have had their time to do so; 0 if there are none."""
        stopping = filter(self.is_stopping, self.tasks)
        return max((task.updated_ns + self.stop_bound_ns(task) for task in stopping), default=0)

    @functools.cached_property
    def last_ended_ns(self) -> int:
        """When the row of an ended task last changed; 0 if none has ended."""
        return max((task.updated_ns for task in self.tasks if task.is_terminal), default=0)

    def is_alive(self, task: Task) -> bool:
        """Whether a task may still be running, and managers will learn when it ends. Lost nodes
        can't report that, but the end of an exclusive task is known even then."""
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        is_up = node is not None and node.state is not NodeState.DOWN
        is_held = is_up or (task.node_id is not None and self.is_exclusive(task))
        return not task.is_terminal and is_held

    def loss_reason(self, task: Task) -> str | None:
        """Why a task's state is unknown; None if it is known."""
        if task.node_id is None:
            return None
        node = self.nodes.get(task.node_id)
        if node is None:
            return "node removed"
        if node.state is NodeState.DOWN:
            return "node down"
        return "node was down, and has not reported it yet" if task.lost_ns is not None else None

    def eviction_reason(self, task: Task) -> str | None:
        """Why a running task must leave its node; None if it may stay. Tasks of global services
        never move (see `desired_slots`)."""
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        if node is None or task.pinned_node_id is not None:
            return None
        is_crowded = (node.id, task.slot) in self._crowded
        crowded = "too many replicas on the node" if is_crowded else None
        return self.unfit_reason(node, task.revision) or crowded

    def may_stay(self, task: Task) -> bool:
        """Whether a task of the service's revision has neither to leave its node nor lost it."""
        if task.node_id in self._fit_nodes and task.lost_ns is None and not self._crowded:
            return True
        return self.loss_reason(task) is None and self.eviction_reason(task) is None

    @functools.cached_property
    def _fit_nodes(self) -> frozenset[NodeId]:
        """The nodes that are up and may run tasks of the service's revision."""
        revision = self.service.task_revision
        return frozenset(
            node.id
            for node in self.nodes.values()
            if node.state is not NodeState.DOWN
            and node.availability is not Availability.DRAIN
            and self._meets_constraints(node, revision)
        )

    def is_draining(self, task: Task) -> bool:
        """Whether a task's node is drained."""
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        return node is not None and node.availability is Availability.DRAIN

    def is_held_on_drained_node(self, task: Task) -> bool:
        """Whether a task's node is drained, and its slot can't run elsewhere, because its data
        is only there."""
        return self.is_draining(task) and self.is_pinned(task)

    def unfit_reason(self, node: Node, revision: int, *, is_placed: bool = True) -> str | None:
        """Why a node may not run tasks of a revision; None if it may. A task that `is_placed`
        there only has to meet the constraints; a new task also needs a compatible node."""
        if node.availability is Availability.DRAIN:
            return "node drained"
        if not self._meets_constraints(node, revision):
            return "node no longer meets the constraints"
        return None if is_placed else self.incompatibility(node, revision)

    @functools.cached_property
    def _constraint_results(self) -> dict[tuple[NodeId, int], bool]:
        return {}

    def _meets_constraints(self, node: Node, revision: int) -> bool:
        """Evaluated once for each node, which may have thousands of the service's tasks."""
        results, key = self._constraint_results, (node.id, revision)
        if key not in results:
            spec = self.spec_of(revision) or self.spec
            results[key] = are_met(spec.task.placement.constraints, node)
        return results[key]

    def node_changed_ns(self, task: Task) -> int:
        """When a task's node last changed. If the task must leave it, that was known no later
        than this, unless the node has too many replicas."""
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        return 0 if node is None else node.updated_ns

    @functools.cached_property
    def placed_revisions(self) -> frozenset[int]:
        """The revisions of the wanted tasks that have a node."""
        placed = (task for task in self.tasks if task.node_id is not None and task.is_wanted)
        return frozenset(task.revision for task in placed)

    @functools.cached_property
    def _by_slot(self) -> Mapping[int, Sequence[Task]]:
        found: dict[int, list[Task]] = {}
        for task in self.tasks:
            found.setdefault(task.slot, []).append(task)
        return found

    @functools.cached_property
    def _crowded(self) -> frozenset[tuple[NodeId, int]]:
        """The slots that exceed the replicas allowed on their node; the highest numbers exceed
        it first."""
        one_of_each = {task.revision: task for task in self.tasks}
        if not any(
            self.spec_for(task).task.placement.max_replicas_per_node
            for task in one_of_each.values()
        ):
            return frozenset()
        here: dict[NodeId, dict[int, int | None]] = {}
        for task in self.tasks:
            if task.is_wanted and not task.is_terminal and task.node_id is not None:
                most = self.spec_for(task).task.placement.max_replicas_per_node
                here.setdefault(task.node_id, {})[task.slot] = most
        return frozenset(
            (node_id, slot)
            for node_id, slots in here.items()
            for rank, (slot, most) in enumerate(sorted(slots.items()))
            if most is not None and rank >= most
        )

    def new_task(self, slot: int, revision: int, pinned_node_id: NodeId | None = None) -> Task:
        """Creates a task, for any node or only for the given one."""
        return Task(
            id=TaskId(self.new_id()),
            namespace=self.service.namespace,
            service_id=self.service.id,
            service_name=self.service.name,
            revision=revision,
            slot=slot,
            pinned_node_id=pinned_node_id,
        )


def read_snapshot(
    view: View, service: Service, now_ns: int, new_id: Callable[[], str] = str
) -> Snapshot:
    """Reads a service and all that decisions about it depend on. `new_id` creates the ids of new
    tasks."""
    tasks = tuple(view.tasks_of_service(service.id))
    demands = Demands(view)

    @functools.cache
    def demand_of(revision: int) -> Demand | None:
        return demands.without_storage(
            Task(
                id=TaskId(""),
                service_id=service.id,
                service_name=service.name,
                revision=revision,
                slot=0,
            )
        )

    def why_incompatible(node: Node, revision: int) -> str | None:
        demand = demand_of(revision)
        return None if demand is None else incompatibility(node, demand)

    def is_excluding(revision: int) -> bool:
        demand = demand_of(revision)
        return demand is not None and excludes_successor(demand)

    room_checks: list[NodeId] = []
    rooms = RoomFinder(view, demands)

    def has_room_now(node_id: NodeId, task: Task) -> bool:
        room_checks.append(node_id)
        return rooms.has_room(node_id, task)

    return Snapshot(
        service=service,
        tasks=tasks,
        nodes=_nodes(view, service, tasks),
        now_ns=now_ns,
        new_id=new_id,
        spec_of=functools.cache(lambda revision: spec_of(view, service.id, revision)),
        has_room=has_room_now,
        incompatibility=why_incompatible,
        excludes_successor=functools.cache(is_excluding),
        base_task_revision=base_task_revision(view, service),
        room_checks=room_checks,
        previous_writers=functools.cache(lambda: previous_writers(view, service)),
        protected_task_revision=lambda: protected_task_revision(view, service),
        is_pinned=lambda task: is_pinned(view, demands.of(task)),
    )


def _nodes(view: View, service: Service, tasks: Iterable[Task]) -> dict[NodeId, Node]:
    """The nodes of the service's tasks, or all nodes for a global service."""
    if not service.spec.mode.is_counted:
        return {node.id: node for node in view.all(Node)}
    on = dict.fromkeys(task.node_id for task in tasks if task.node_id is not None)
    nodes = (view.get(Node, node_id) for node_id in on)
    return {node.id: node for node in nodes if node is not None}


def base_task_revision(view: View, service: Service) -> int | None:
    """The task revision from before the update; None without an update."""
    if service.update is None:
        return None
    row = view.get(Revision, revision_id(service.id, service.update.base_revision))
    return None if row is None else row.task_revision
