"""The input of one pass over a service: the service, its tasks and their nodes.

The orchestrator calls `read_snapshot` for each pass, and the control API calls it to report a
service's progress.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import SECOND_NS, NodeId, TaskId
from skep.domain.devices import are_in_conflict
from skep.domain.groups import owner_in
from skep.domain.ingress import survives_drain
from skep.domain.members import is_numbered
from skep.domain.options.constraints import are_met
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Revision, Service, Task, TaskRole, revision_id
from skep.domain.rows.outages import NodeOutage, OutageStage
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.hooks import per_replica
from skep.domain.spec.service import (
    DisruptionBudget,
    RestartCondition,
    ServiceMode,
    ServiceSpec,
    UpdateOrder,
)
from skep.domain.storage import forbids_overlap, is_single_replica
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.timeline import Timeline, read_timeline
from skep.manager.orchestration.orchestrator.core.downgrades import protected_task_revision
from skep.manager.orchestration.orchestrator.core.membership import (
    Instance,
    Membership,
    read_membership,
)
from skep.manager.orchestration.pause import is_cluster_paused
from skep.manager.orchestration.scheduler.core.filters import excludes_successor, incompatibility
from skep.manager.orchestration.scheduler.core.members import list_bound
from skep.manager.orchestration.scheduler.core.requirements import (
    CapacityChecker,
    RequirementsReader,
    is_pinned,
)
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.services.budgets import find_budget, find_check_revision, find_peers
from skep.manager.orchestration.services.handovers import awaits_predecessor
from skep.manager.orchestration.services.oneshots import can_be_done
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.orchestration.services.rollback_order import awaits_restored_dependency
from skep.manager.orchestration.services.stopped import find_blocker, find_unmet_dependency
from skep.manager.orchestration.volumes.copies import why_must_keep
from skep.manager.orchestration.volumes.writers import list_revision_writers

# Allowance for netproxies that have yet to apply the change and for workers that report late.
STOP_MARGIN_NS = 30 * SECOND_NS
# Workers send a heartbeat every 2 s, so a node that is silent for longer than this may be lost.
MISSED_HEARTBEAT_NS = 3 * SECOND_NS

SilentNs = Callable[[Task], int | None]
"""Returns the time since the leader's last contact with a task's node, or None if the node has not
reported the task in its current session.
"""


def never_silent(task: Task) -> int:
    """Treat every stored status as current, for callers that have no access to heartbeats."""
    return 0


def _read_no_member(service: Service) -> Snapshot:
    raise AssertionError(f"{service.name} is not a member of the group")


@dataclass(frozen=True)
class Snapshot:
    """A point-in-time view of a service, its tasks and their nodes."""

    service: Service
    tasks: Sequence[Task]
    nodes: Mapping[NodeId, Node]
    """The nodes of the service's tasks, or all nodes for a global service."""
    now_ns: int
    new_id: Callable[[], str]
    spec_of: Callable[[int], ServiceSpec | None]
    """Returns the spec of a task revision, if it is still stored."""
    has_capacity: Callable[[NodeId, Task], bool] = lambda *_: True
    """Returns whether a node could run a task in place of the other tasks in its slot. The result
    depends on other services.
    """
    incompatibility: Callable[[Node, int], str | None] = lambda *_: None
    """Returns why a node could not get a new task of a revision, whatever its free capacity."""
    excludes_successor: Callable[[int], bool] = lambda _: False
    """Returns whether two tasks of a revision can never share a node."""
    base_task_revision: int | None = None
    """The task revision from before the update."""
    capacity_checks: list[NodeId] = field(default_factory=list)
    """The nodes for which `has_capacity` has been called."""
    previous_writers: Callable[[int], Sequence[Task]] = lambda _: ()
    """Returns the tasks of other services that must exit before a revision uses its storage."""
    writers_for_any_node: Callable[[int], Sequence[Task]] = lambda _: ()
    """Returns `previous_writers`, without those that matter only to tasks on their lost node."""
    awaits_predecessor: Callable[[], bool] = bool
    """Returns whether one of `previous_writers` may still keep running, in a handover."""
    awaits_restored_dependency: Callable[[], bool] = bool
    """Returns whether a stack's rollback must first restore a dependency of the service."""
    protected_task_revision: Callable[[], int | None] = lambda: None
    """Returns the task revision that new tasks must use if starting the pre-update revision would
    downgrade the service's data.
    """
    is_pinned: Callable[[Task], bool] = lambda _: False
    """Returns whether a task has data that exists only on its node."""
    must_keep: Callable[[Task], bool] = lambda _: False
    """Returns whether a task must keep running, because its copy of a volume has diverged."""
    can_be_done: Callable[[Task], bool] = lambda _: False
    """Returns whether a task of a one-shot service would be done if it succeeded now."""
    timeline: Timeline = field(default_factory=Timeline)
    """Computes deadlines in elapsed time."""
    is_cluster_paused: bool = False
    """Whether a cluster restore has paused all schedules."""
    queue_blocker: Callable[[], str] = str
    """Returns the name of the service that a queued stop, start or restart waits for, or ""."""
    hold_blocker: Callable[[ServiceHold], str] = lambda _: ""
    """Returns the name of the service that a hold or its release waits for, or ""."""
    unmet_dependency: Callable[[], str] = str
    """Returns the name of a dependency that is not known to meet its condition, or ""."""
    budget: Callable[[], DisruptionBudget | None] = lambda: None
    """Returns the disruption budget that applies to the service."""
    budget_peers: Callable[[], Sequence[Snapshot]] = tuple
    """Returns snapshots of the other services that share the budget."""
    find_check_revision: Callable[[Task], Revision | None] = lambda _: None
    """Returns the revision with the safe-to-stop check that applies to a task."""
    silent_ns: SilentNs = never_silent
    provisional: Sequence[Task] = ()
    """The tasks that are about to replace others. They are not included in `tasks`."""
    membership: Membership | None = None
    """Set if the service or any of its tasks belongs to a group."""
    read_member: Callable[[Service], Snapshot] = _read_no_member
    """Returns the snapshot of another member of the group."""
    instances: Mapping[int, Instance] = field(default_factory=dict)
    """For a dependent, the instance of each slot to which new tasks are bound."""
    surplus: Container[int] = ()
    """The slots that this pass removes."""
    stack_slots: Callable[[], Mapping[int, NodeId | None]] = dict
    """For a global service, returns the node of each slot of its stack's other global services."""

    def can_reuse_plan(self, earlier: Snapshot) -> bool:
        """Return whether a plan that was computed from an earlier snapshot is still valid.

        The store's time steps back slightly with each commit while the leader's clock is behind.
        A period that had ended in the earlier snapshot may then still be running.
        """
        if self.now_ns < earlier.now_ns or not self._has_same_group(earlier):
            return False
        is_same = self.service is earlier.service and self.nodes == earlier.nodes
        is_same = is_same and self.tasks == earlier.tasks and not earlier.capacity_checks
        is_same = is_same and self.timeline == earlier.timeline
        is_same = is_same and self.provisional == earlier.provisional
        is_same = is_same and self.stack_slots() == earlier.stack_slots()
        return is_same and not self._awaits_writers() and not earlier._awaits_writers()

    def _awaits_writers(self) -> bool:
        return bool(self.previous_writers(self.service.task_revision))

    def _has_same_group(self, earlier: Snapshot) -> bool:
        """Return whether the service's group is known not to affect a plan differently now.

        The plan of a dependent without tasks depends only on the instances that it joins.
        """
        new, old = self.membership, earlier.membership
        if new is None or old is None:
            return new is old
        is_joining = bool(new.owner_name) and not self.tasks
        return is_joining and new.others == old.others and new.instances == old.instances

    @property
    def spec(self) -> ServiceSpec:
        """The service's latest spec."""
        return self.service.spec

    @functools.cached_property
    def dependents(self) -> Mapping[str, Snapshot]:
        """The snapshots of `Membership.downstream`, by service ID."""
        services = () if self.membership is None else self.membership.downstream
        return {service.id: self.read_member(service) for service in services}

    @property
    def vacant_slots(self) -> set[int]:
        """The slots in which a dependent with a disruption budget has no task that is up.

        An instance can be complete without such a dependent, if that has never joined it.
        """
        members = (member for member in self.dependents.values() if member.budget() is not None)
        return {
            task.slot
            for member in members
            for task in self.tasks
            if not any(other.status.is_up for other in member.tasks_in_slot(task.slot))
        }

    def list_dependents(self, task: Task) -> list[tuple[Snapshot, Task]]:
        """Return the tasks of `dependents` that are bound to a task, each with its snapshot."""
        bound = (
            list_bound(self.membership.view, task) if self.membership and self.dependents else ()
        )
        return [(member, t) for t in bound if (member := self.dependents.get(t.service_id))]

    def list_owners(self, task: Task) -> list[Task]:
        """Return the tasks to which a task is bound, directly or not."""
        return [] if self.membership is None else self.membership.list_owners(task)

    def awaits_owner(self, task: Task) -> bool:
        """Return whether a task has not started because one of its owners is not healthy."""
        return order(task.status.state) < order(TaskState.STARTING) and any(
            owner.status.state is not TaskState.RUNNING or not owner.status.is_healthy
            for owner in self.list_owners(task)
        )

    @property
    def is_held(self) -> bool:
        """Whether an operation or a node holds slots of the service or of its dependents."""
        return any(member.service.holds for member in (self, *self.dependents.values()))

    def start_bound_ns(self, task: Task) -> int:
        """Return the startup time allowed by the checks of a task and of its dependents.

        Once a task has started, its worker reports this value, which also covers a health check
        defined by the image. A dependent with a longer healthy deadline adds the difference.
        """
        deadline_ns = self.spec.update.healthy_deadline_ns
        return self._own_start_bound_ns(task) + sum(
            member._own_start_bound_ns(dependent)
            + max(member.spec.update.healthy_deadline_ns - deadline_ns, 0)
            for member, dependent in self.list_dependents(task)
            if dependent.is_wanted
        )

    def _own_start_bound_ns(self, task: Task) -> int:
        if task.status.state is TaskState.STARTING and task.status.start_bound_ns:
            return task.status.start_bound_ns
        run = self.spec.task.run
        if task.status.state is TaskState.STARTING:
            return run.start_bound_ns
        return max((check.start_period_ns for check in run.startup_checks), default=0)

    @property
    def has_health_test(self) -> bool:
        """Whether the service's tasks have a health check or a readiness check."""
        return self.spec.task.run.has_startup_test

    def spec_for(self, task: Task) -> ServiceSpec:
        """Return the spec of a task's revision."""
        return self.spec_of(task.revision) or self.spec

    def stop_bound_ns(self, task: Task) -> int:
        """Return how long to wait for a task to stop before its slot proceeds anyway."""
        spec = self.spec_for(task).task
        return spec.run.stop_ns + (spec.stop_after_disconnect_ns or 0) + STOP_MARGIN_NS

    def is_exclusive(self, task: Task) -> bool:
        """Return whether a task must be confirmed stopped before its replacement starts."""
        return self.spec_for(task).task.is_exclusive

    def forbids_overlap(self, task: Task) -> bool:
        """Return whether a task prevents other tasks in its slot from starting while it runs.

        This is the case if it is exclusive, has writable storage, belongs to a service that is
        updated stop-first, or passes on the addresses of a numbered slot. An explicit order in the
        latest spec also applies to older tasks. In a group, the task's dependents count as well,
        and two tasks never overlap in a network namespace that they have joined.
        """
        return self._always_forbids_overlap(task) or self._hands_over_addresses(task)

    def _always_forbids_overlap(self, task: Task) -> bool:
        if self._is_sole_in_slot(task):
            return True
        return self.membership is not None and (
            self._group_forbids_overlap or bool(_find_network_owner(self.spec_for(task)))
        )

    @functools.cached_property
    def _group_forbids_overlap(self) -> bool:
        """Whether the service's dependents cannot run in two instances of a slot at once."""
        # Both instances would share the network namespace of any other service.
        replaced = {"", self.service.name, *(m.service.name for m in self.dependents.values())}
        return any(
            member.is_exclusive_to_slot or _find_network_owner(member.spec) not in replaced
            for member in self.dependents.values()
        )

    @functools.cached_property
    def is_exclusive_to_slot(self) -> bool:
        """Whether the service's own tasks must not overlap, even in different instances."""
        live = [task for task in self.tasks if not task.is_terminal]
        kinds = {(task.revision, bool(task.volumes)): task for task in live}
        is_declared = self.spec.task.is_exclusive or forbids_overlap(self.spec)
        return is_declared or any(map(self._is_sole_in_slot, kinds.values()))

    def _is_sole_in_slot(self, task: Task) -> bool:
        spec = self.spec_for(task)
        if spec.task.is_exclusive:
            return True
        if self.spec.update.order is not None:
            return self.spec.update.order is UpdateOrder.STOP_FIRST
        is_member = is_numbered(spec) and self.budget() is not None
        return is_member or forbids_overlap(spec, (task,))

    def _hands_over_addresses(self, task: Task) -> bool:
        """Return whether a numbered slot stops before it moves, so that it keeps its addresses.

        Without a budget, it does so only while another slot serves the clients. Of the slots that
        must all move, the highest keeps serving until its successor does.
        """
        if self.spec.update.order is not None or not is_numbered(self.spec_for(task)):
            return False
        if not task.is_wanted:
            return True
        return self.eviction_reason(task) is not None and any(
            other.slot != task.slot
            and other.is_wanted
            and other.is_available
            and self.loss_reason(other) is None
            and (other.slot > task.slot or self.eviction_reason(other) is None)
            for other in self.tasks
        )

    @functools.cached_property
    def has_single_writers(self) -> bool:
        """Whether any live task, of any revision, forbids overlap."""
        live = [task for task in self.tasks if not task.is_terminal]
        if self.membership is not None and self.membership.is_entering(live):
            # The old and the new tasks have separate network namespaces.
            return self.is_exclusive_to_slot or self._group_forbids_overlap
        kinds = {(task.revision, bool(task.volumes)): task for task in live}
        return self.spec.task.is_exclusive or any(map(self._always_forbids_overlap, kinds.values()))

    def blockers(self, new: Task) -> list[Task]:
        """Return the tasks that must exit before a new task may start.

        These are the tasks in its slot that are stopping, forbid overlap or pass their devices on,
        and the previous writers of its storage.
        """
        candidates = self._by_slot.get(new.slot, ())
        if self._removed_writers:
            candidates = [
                *candidates,
                *(old for old in self._removed_writers if old.slot != new.slot),
            ]
        service_blockers = [
            old for old in candidates if old.id != new.id and self._blocks(old, new)
        ]
        writers = self.previous_writers(new.revision)
        if writers and new.node_id is not None:
            ids = {old.id for old in self.writers_for_any_node(new.revision)}
            writers = [old for old in writers if old.id in ids or old.node_id == new.node_id]
        return [*service_blockers, *writers]

    def _blocks(self, old: Task, new: Task) -> bool:
        if old.owner_task_ids and old.owner_task_ids != new.owner_task_ids and old.is_wanted:
            # The task of another instance may start as soon as it is placed.
            may_run = self.is_alive(old) or old.node_id is None
            # A former dependent may now be the root of other services.
            is_sole = self._is_sole_in_slot(old) or (
                not new.owner_task_ids and self._group_forbids_overlap
            )
            return may_run and old.desired_state is DesiredState.RUNNING and is_sole
        return (
            self.is_alive(old)
            and not self.is_abandoned(old)
            and (
                old.desired_state is DesiredState.SHUTDOWN
                or self.forbids_overlap(old)
                or passes_devices(old, new)
            )
        )

    def is_blocked(self, new: Task) -> bool:
        """Return whether a new task may only be prepared for now."""
        return self.is_deferred(new) or bool(self.blockers(new))

    def is_deferred(self, new: Task) -> bool:
        """Return whether a new task waits for the turn of its owners."""
        instance = self.instances.get(new.slot) if new.owner_task_ids else None
        return instance is not None and not instance.may_start

    @functools.cached_property
    def _removed_writers(self) -> Sequence[Task]:
        """Tasks in removed slots whose data may be taken over by another slot."""
        is_single = is_single_replica(self.spec)
        tasks = (task for task in self.tasks if is_single or task.volumes)
        return [
            t for t in tasks if t.desired_state is DesiredState.REMOVE or t.slot in self.surplus
        ]

    def must_await_exit(self, blocker: Task) -> bool:
        """Return whether a new task must wait for this blocker without a timeout."""
        return blocker.service_id != self.service.id or self.forbids_overlap(blocker)

    def is_stopping(self, task: Task) -> bool:
        """Return whether a task is no longer desired but may still be running."""
        return not task.is_wanted and self.is_alive(task)

    @functools.cached_property
    def all_stopped_at_ns(self) -> int:
        """The time by which all stopping tasks should have stopped, or 0 if there are none."""
        stopping = filter(self.is_stopping, self.tasks)
        return max((task.updated_at_ns + self.stop_bound_ns(task) for task in stopping), default=0)

    @functools.cached_property
    def last_finished_at_ns(self) -> int:
        """The latest update time of any terminated task, or 0 if there is none."""
        return max((task.updated_at_ns for task in self.tasks if task.is_terminal), default=0)

    def is_alive(self, task: Task) -> bool:
        """Return whether a task may still be running and its termination can be detected.

        A lost node cannot report termination, but for exclusive tasks, fencing guarantees it.
        """
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        is_up = node is not None and node.state is not NodeState.DOWN
        is_held = is_up or (task.node_id is not None and self.is_exclusive(task))
        return not task.is_terminal and is_held

    def loss_reason(self, task: Task) -> str | None:
        """Return why a task's state is unknown, or None if it is known."""
        if task.node_id is None:
            return None
        node = self.nodes.get(task.node_id)
        if node is None:
            return "node removed"
        if node.state is NodeState.DOWN:
            return "node down"
        return (
            "node was down and has not reported the task yet"
            if task.lost_at_ns is not None
            else None
        )

    def eviction_reason(self, task: Task) -> str | None:
        """Return why a running task must leave its node, or None if it may stay.

        Tasks of global services never move (see `desired_slots`). In a group, the root's task
        leaves on behalf of all members.
        """
        if self.membership is None:
            return self._find_own_eviction_reason(task)
        if task.owner_task_ids:
            return _find_unlisted(task)
        return self._find_own_eviction_reason(task) or self._displaced.get(task.id)

    @functools.cached_property
    def _displaced(self) -> Mapping[TaskId, str]:
        """The tasks with a dependent that cannot run on their node, each with the reason."""
        return {
            owner.id: f"{task.name} must move: {reason}"
            for member in self.dependents.values()
            for task in member.tasks
            if task.owner_task_ids and task.pinned_node_id is None and task.is_wanted
            if not task.is_terminal and (reason := member._find_displacement(task))
            for owner in member.list_owners(task)
        }

    def _find_displacement(self, task: Task) -> str | None:
        """Return why a bound task cannot run on the node of its owners, or None if it can."""
        if task.node_id is not None:
            is_due = task.desired_state is DesiredState.RUNNING and not task.status.is_unlisted
            return self._find_own_eviction_reason(task) if is_due else None
        if task.status.state is not TaskState.PENDING or not task.status.error:
            return None
        owners = self.list_owners(task)
        node_id = owners[0].node_id if owners and all(t.node_id for t in owners) else None
        if node_id is None or self.service.hold_reason(task.slot):
            return None
        # If the scheduler kept choosing the same node, the group would otherwise move in a loop.
        if all(order(owner.status.state) < order(TaskState.STARTING) for owner in owners):
            return None
        # The error may be from before the owners were placed.
        return None if self.has_capacity(node_id, task) else "it does not fit on the node"

    def _find_own_eviction_reason(self, task: Task) -> str | None:
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        if node is None or task.pinned_node_id is not None:
            return None
        is_crowded = (node.id, task.slot) in self._crowded
        crowded = "too many replicas on the node" if is_crowded else None
        outage = "engine unavailable" if node.outages and self._must_escape(task) else None
        return self.unfit_reason(node, task.revision) or crowded or outage or _find_unlisted(task)

    def find_engine_outage(self, task: Task) -> NodeOutage | None:
        """Return the confirmed outage of a task's engine on its node, if there is one."""
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        if node is None or not node.outages:
            return None
        return node.find_outage(self.spec_for(task).task.engine)

    def _must_escape(self, task: Task) -> bool:
        """Return whether a task must leave its node because its engine is unavailable."""
        outage = self.find_engine_outage(task)
        if outage is None or task.is_terminal:
            return False
        if task.status.reason is TaskReason.EXIT_PENDING:
            return not (self._may_have_finished(task) or self.is_pinned(task))
        if not self._has_process(task):
            return not self.is_pinned(task)
        return outage.stage is OutageStage.LASTING and self.can_move_start_first(task)

    def _may_have_finished(self, task: Task) -> bool:
        """Return whether a task would not be restarted if its exit code turned out to be 0."""
        is_restarted = self.spec.task.restart.condition is RestartCondition.ANY and not task.run
        return not is_restarted or self.can_be_done(task)

    def _has_process(self, task: Task) -> bool:
        """Return whether a task has started, or may be running a `pre_start` hook."""
        status, steps = task.status, per_replica(self.spec_for(task).task.run.pre_start)
        is_in_hook = status.state is TaskState.STARTING and bool(steps)
        return status.pid is not None or status.is_up or is_in_hook

    def can_move_start_first(self, task: Task) -> bool:
        """Return whether a successor on another node could run before a task has stopped."""
        is_member = is_numbered(self.spec_for(task))
        is_fixed = task.pinned_node_id is not None or bool(task.run) or self.is_pinned(task)
        is_sole = self._is_sole_in_slot(task) or self._group_forbids_overlap
        return not (is_member or is_fixed or is_sole)

    def is_abandoned(self, task: Task) -> bool:
        """Return whether nothing waits for a task that an unavailable engine was about to start.

        The engine may still start it, but it gets no traffic, and its worker then stops it.
        """
        if task.is_wanted or self.find_engine_outage(task) is None:
            return False
        return not self._has_process(task) and self.can_move_start_first(task)

    def can_start(self, task: Task) -> bool:
        """Return whether a task is prepared, on a node that is able to start it now.

        Dependents that are running in the slot must also be prepared to follow it, and its owners
        must be healthy, unless they may be waiting to take over from its predecessor.
        """
        if self.membership is not None and self.awaits_owner(task):
            owners = map(self.read_member, self.membership.upstream)
            if not any(o._awaits_writers() for o in owners):
                return False
        prepared = {
            dependent.service_id
            for _, dependent in self.list_dependents(task)
            if dependent.is_wanted and dependent.status.state is TaskState.READY
        }
        for member in self.dependents.values():
            is_up = any(t.is_wanted and t.status.is_up for t in member.tasks_in_slot(task.slot))
            if is_up and member.service.id not in prepared:
                return False
        if task.status.state is not TaskState.READY or self.loss_reason(task) is not None:
            return False
        node, engine = self.nodes.get(task.node_id or NodeId("")), self.spec_for(task).task.engine
        return node is None or node.is_working(engine)

    def may_stay(self, task: Task) -> bool:
        """Return whether a task of the current revision is neither lost nor due for eviction."""
        if task.id in self._displaced:
            return False
        if task.node_id in self._eligible_nodes and task.lost_at_ns is None and not self._crowded:
            return _find_unlisted(task) is None
        return self.loss_reason(task) is None and self.eviction_reason(task) is None

    @functools.cached_property
    def _eligible_nodes(self) -> frozenset[NodeId]:
        """The nodes that are up and may run any task of the service's revision."""
        revision = self.service.task_revision
        return frozenset(
            node.id
            for node in self.nodes.values()
            if node.state is not NodeState.DOWN
            and not node.outages
            and node.availability is not Availability.DRAIN
            and self._meets_constraints(node, revision)
        )

    def is_selected(self, node: Node) -> bool:
        """Return whether a node would run the service's tasks if it were active."""
        revision = self.service.task_revision
        is_compatible = node.runs_tasks and self.incompatibility(node, revision) is None
        return is_compatible and self._meets_constraints(node, revision)

    def is_on_unresponsive_node(self, task: Task) -> bool:
        """Return whether a task's node is silent, but has not reached its timeout yet."""
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        return node is not None and node.is_unresponsive

    def is_delayed_by_node(self, task: Task) -> bool:
        """Return whether a task's node, rather than its revision, keeps it from making progress."""
        return self.is_on_unresponsive_node(task) or self.find_engine_outage(task) is not None

    def is_draining(self, task: Task) -> bool:
        """Return whether a task's node is being drained."""
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        return node is not None and node.availability is Availability.DRAIN

    def is_held_on_drained_node(self, task: Task) -> bool:
        """Return whether a task is on a drained node but cannot move because its data is local."""
        return self.is_draining(task) and self.is_pinned(task)

    def unfit_reason(self, node: Node, revision: int, *, is_placed: bool = True) -> str | None:
        """Return why a node cannot run tasks of a revision, or None if it can.

        A task that is already on the node (`is_placed`) only needs to meet the constraints. A new
        task also needs the node to be compatible.
        """
        if node.availability is Availability.DRAIN and node.id not in self._drain_exempt_nodes:
            return "node drained"
        if not self._meets_constraints(node, revision):
            return "node no longer meets the constraints"
        return None if is_placed else self.incompatibility(node, revision)

    @functools.cached_property
    def _drain_exempt_nodes(self) -> frozenset[NodeId | None]:
        """The nodes on which the service has a slot that a drain does not remove."""
        tasks = self.tasks if survives_drain(self.spec) else ()
        return frozenset(
            task.pinned_node_id for task in tasks if task.desired_state is not DesiredState.REMOVE
        )

    @functools.cached_property
    def _constraint_results(self) -> dict[tuple[NodeId, int], bool]:
        return {}

    def _meets_constraints(self, node: Node, revision: int) -> bool:
        """Return whether a node meets a revision's constraints.

        The result is cached, because a node may have thousands of the service's tasks.
        """
        results, key = self._constraint_results, (node.id, revision)
        if key not in results:
            spec = self.spec_of(revision) or self.spec
            # The slots of a global group exist only where all of its members may run.
            others = self.dependents.values() if spec.mode is ServiceMode.GLOBAL else ()
            specs = (spec, *(member.spec for member in others))
            results[key] = all(are_met(item.task.placement.constraints, node) for item in specs)
        return results[key]

    def node_changed_at_ns(self, task: Task) -> int:
        """Return the time at which a task's node was last updated.

        This is an upper bound on when the task became due for eviction, unless it is evicted
        because the node has too many replicas.
        """
        node = self.nodes.get(task.node_id) if task.node_id is not None else None
        return 0 if node is None else node.updated_at_ns

    @functools.cached_property
    def placed_revisions(self) -> frozenset[int]:
        """The revisions of the desired tasks that are assigned to a node."""
        placed = (task for task in self.tasks if task.node_id is not None and task.is_wanted)
        return frozenset(task.revision for task in placed)

    @functools.cached_property
    def available_revisions(self) -> frozenset[int]:
        """The revisions of the desired tasks that are available."""
        return frozenset(t.revision for t in self.tasks if t.is_wanted and t.status.is_available)

    def has_left(self, node_id: NodeId | None) -> bool:
        """Return whether a global service's revision works elsewhere, but cannot use a node."""
        node, revision = self.nodes.get(node_id or NodeId("")), self.service.task_revision
        is_unfit = node is not None and self.unfit_reason(node, revision, is_placed=False)
        return bool(is_unfit) and revision in self.available_revisions

    def tasks_in_slot(self, slot: int) -> Sequence[Task]:
        """Return all tasks of a slot."""
        return self._by_slot.get(slot, ())

    @functools.cached_property
    def _by_slot(self) -> Mapping[int, Sequence[Task]]:
        by_slot: dict[int, list[Task]] = {}
        for task in self.tasks:
            by_slot.setdefault(task.slot, []).append(task)
        return by_slot

    @functools.cached_property
    def _crowded(self) -> frozenset[tuple[NodeId, int]]:
        """The slots that exceed their node's replica limit, chosen by highest slot number."""
        task_by_revision = {task.revision: task for task in self.tasks}
        if not any(
            self.spec_for(task).task.placement.max_replicas_per_node
            for task in task_by_revision.values()
        ):
            return frozenset()
        slots_by_node: dict[NodeId, dict[int, int | None]] = {}
        for task in self.tasks:
            if task.is_wanted and not task.is_terminal and task.node_id is not None:
                max_per_node = self.spec_for(task).task.placement.max_replicas_per_node
                slots_by_node.setdefault(task.node_id, {})[task.slot] = max_per_node
        return frozenset(
            (node_id, slot)
            for node_id, slots in slots_by_node.items()
            for rank, (slot, max_per_node) in enumerate(sorted(slots.items()))
            if max_per_node is not None and rank >= max_per_node
        )

    def new_task(self, slot: int, revision: int, pinned_node_id: NodeId | None = None) -> Task:
        """Build a new task, optionally pinned to a node. A dependent's task is bound."""
        task = Task(
            id=TaskId(self.new_id()),
            namespace=self.service.namespace,
            service_id=self.service.id,
            service_name=self.service.name,
            revision=revision,
            slot=slot,
            pinned_node_id=pinned_node_id,
        )
        if self.membership is None:
            return task
        earlier = (old for old in self.tasks_in_slot(slot) if old.pinned_node_id == pinned_node_id)
        return self.membership.bind(task, self.instances.get(slot), earlier)


def _find_network_owner(spec: ServiceSpec) -> str:
    return owner_in(spec.task.run.container.network_mode)


def passes_devices(old: Task, new: Task) -> bool:
    """Return whether a task was placed in the expectation that it gets another task's devices."""
    return old.node_id == new.node_id and are_in_conflict(old.devices, new.devices)


def _find_unlisted(task: Task) -> str | None:
    """Return the reason to replace a container that blocks once nothing reads its output."""
    is_replaceable = not (task.run or task.origin or task.pinned_node_id or task.is_terminal)
    return "engine lost its container" if task.status.is_unlisted and is_replaceable else None


def read_snapshot(
    view: View,
    service: Service,
    now_ns: int,
    new_id: Callable[[], str] = str,
    silent_ns: SilentNs = never_silent,
) -> Snapshot:
    """Read a service and all the state needed to reconcile it.

    `new_id` generates the IDs of new tasks.
    """
    tasks = tuple(view.tasks_of_service(service.id))
    requirements = RequirementsReader(view)

    @functools.cache
    def requirements_of(revision: int) -> TaskRequirements | None:
        return requirements.without_storage(
            Task(
                id=TaskId(""),
                service_id=service.id,
                service_name=service.name,
                revision=revision,
                slot=0,
            )
        )

    def incompatibility_reason(node: Node, revision: int) -> str | None:
        rules = None if service.spec.mode.is_counted else requirements.find_rules(service.id)
        if rules is not None and (reason := rules.find_exclusion(service.id, node.id)):
            return reason
        required = requirements_of(revision)
        return None if required is None else incompatibility(node, required)

    def is_excluding(revision: int) -> bool:
        required = requirements_of(revision)
        return required is not None and excludes_successor(required)

    capacity_checks: list[NodeId] = []
    capacity = CapacityChecker(view, requirements)

    def has_capacity(node_id: NodeId, task: Task) -> bool:
        capacity_checks.append(node_id)
        return capacity.has_capacity(node_id, task)

    members: dict[str, Snapshot] = {}

    def read_member(member: Service) -> Snapshot:
        if member.id not in members:
            members[member.id] = read_snapshot(view, member, now_ns, new_id, silent_ns)
        return members[member.id]

    writers = functools.cache(functools.partial(list_revision_writers, view, service))
    return Snapshot(
        service=service,
        tasks=tasks,
        nodes=_nodes(view, service, tasks),
        now_ns=now_ns,
        timeline=read_timeline(view),
        new_id=new_id,
        spec_of=functools.cache(lambda revision: spec_of(view, service.id, revision)),
        has_capacity=has_capacity,
        incompatibility=incompatibility_reason,
        excludes_successor=functools.cache(is_excluding),
        base_task_revision=base_task_revision(view, service),
        capacity_checks=capacity_checks,
        previous_writers=writers,
        writers_for_any_node=functools.partial(writers, include_lost=False),
        awaits_predecessor=functools.cache(
            lambda: awaits_predecessor(view, service, writers(service.task_revision))
        ),
        awaits_restored_dependency=lambda: awaits_restored_dependency(view, service),
        protected_task_revision=lambda: protected_task_revision(view, service),
        is_pinned=lambda task: is_pinned(view, requirements.read(task)),
        must_keep=lambda task: bool(why_must_keep(view, task)),
        can_be_done=lambda task: can_be_done(view, service, task, now_ns),
        is_cluster_paused=is_cluster_paused(view),
        queue_blocker=lambda: find_blocker(view, service),
        hold_blocker=lambda hold: find_blocker(view, service, hold),
        unmet_dependency=functools.cache(
            lambda: find_unmet_dependency(view, service, lambda t: _is_current(view, t, silent_ns))
        ),
        budget=functools.cache(lambda: find_budget(view, service)),
        budget_peers=lambda: [
            read_snapshot(view, peer, now_ns, new_id, silent_ns)
            for peer in find_peers(view, service)
        ],
        find_check_revision=lambda task: find_check_revision(view, service, task),
        silent_ns=silent_ns,
        provisional=list_provisional(view, service.id),
        membership=read_membership(view, service, tasks),
        read_member=read_member,
        stack_slots=functools.cache(lambda: _read_stack_slots(view, service)),
    )


def _is_current(view: View, task: Task, silent_ns: SilentNs) -> bool:
    """Return whether a task's node vouches for its stored status, which may predate a power cut."""
    node, silence_ns = view.get(Node, task.node_id or ""), silent_ns(task)
    if node is None or silence_ns is None or silence_ns >= MISSED_HEARTBEAT_NS:
        return False
    spec = spec_of(view, task.service_id, task.revision)
    is_observed = spec is not None and node.is_working(spec.task.engine)
    return is_observed and node.is_responsive and task.lost_at_ns is None


def _read_stack_slots(view: View, service: Service) -> dict[int, NodeId | None]:
    if service.stack_id is None or service.spec.mode is not ServiceMode.GLOBAL:
        return {}
    return {
        task.slot: task.pinned_node_id
        for row in view.all(Service)
        if row.stack_id == service.stack_id and row.id != service.id
        if row.spec.mode is ServiceMode.GLOBAL
        for task in view.tasks_of_service(row.id)
    }


def list_provisional(view: View, service_id: str) -> tuple[Task, ...]:
    """Return the provisional tasks that run alongside a service's tasks."""
    tasks = view.tasks_of_service(service_id, include_extra=True)
    return tuple([task for task in tasks if task.role is TaskRole.PROVISIONAL])


def _nodes(view: View, service: Service, tasks: Iterable[Task]) -> dict[NodeId, Node]:
    """Return the nodes of the service's tasks, or all nodes for a global service."""
    if not service.spec.mode.is_counted:
        return {node.id: node for node in view.all(Node)}
    node_ids = dict.fromkeys(task.node_id for task in tasks if task.node_id is not None)
    nodes = (view.get(Node, node_id) for node_id in node_ids)
    return {node.id: node for node in nodes if node is not None}


def base_task_revision(view: View, service: Service) -> int | None:
    """Return the task revision from before the update, or None if there is no update."""
    if service.update is None:
        return None
    row = view.get(Revision, revision_id(service.id, service.update.base_revision))
    return None if row is None else row.task_revision
