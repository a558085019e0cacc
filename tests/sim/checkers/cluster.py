"""Checks cluster invariants against committed state and running processes.

Every command that any manager applies is checked. The first manager to apply a command defines the
history, and all other managers must match it. Each task change is checked against the domain's
state transition table.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from skep.domain import ingress
from skep.domain.base import NodeId, TaskId, replace
from skep.domain.exposure import find_withheld, subtract
from skep.domain.options.constraints import are_met
from skep.domain.rows.handovers import Exposure
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Object, Service, Task
from skep.domain.rows.states import LEGAL_TRANSITIONS, DesiredState, TaskState, desired_order, order
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.dispatcher.core.liveness import GRACE_S
from tests.sim.checkers.affinity import AffinityChecker
from tests.sim.checkers.data import DataChecker
from tests.sim.checkers.groups import GroupChecker
from tests.sim.checkers.operations import OperationChecker
from tests.sim.checkers.permissions import PermissionChecker
from tests.sim.checkers.releases import ReleaseChecker
from tests.sim.checkers.reports import ReportChecker
from tests.sim.checkers.stack_rollbacks import StackRollbackChecker
from tests.sim.checkers.stacks import StackChecker
from tests.sim.checkers.storage import StorageChecker
from tests.sim.checkers.traffic import TrafficChecker
from tests.sim.checkers.updates import UpdateChecker
from tests.sim.environment.world import World
from tests.support.canary import track_of
from tests.support.networks import is_network_row, task_spec, violations
from tests.support.reservations import reserved

# Leaders are sampled periodically. This is an upper bound on the sampling interval.
SAMPLING_S = 0.5


def _closure() -> frozenset[tuple[TaskState, TaskState]]:
    """Return the transitive closure of the legal transitions. A stored status may skip states."""
    transitions = set(LEGAL_TRANSITIONS) | {(state, state) for state in TaskState}
    for middle in TaskState:
        transitions |= {
            (old, new)
            for old in TaskState
            for new in TaskState
            if (old, middle) in transitions and (middle, new) in transitions
        }
    return frozenset(transitions)


REACHABLE_TRANSITIONS = _closure()


class ClusterChecker:
    """Receives cluster events and reports violations to the world."""

    def __init__(self, world: World, *, is_calm: bool = False) -> None:
        self._world = world
        self.updates = UpdateChecker(self._fail, is_calm)
        self.stacks = StackChecker(self._fail)
        self.releases = ReleaseChecker(self._fail)
        self.stack_rollbacks = StackRollbackChecker(self._fail)
        self.traffic = TrafficChecker(self._fail)
        self.storage = StorageChecker(self._fail)
        self.data = DataChecker(lambda _, text: self._fail(text))
        self.permissions = PermissionChecker(self._fail)
        self.reports = ReportChecker(self._fail)
        self.operations = OperationChecker(self._fail)
        self.groups = GroupChecker(self._fail)
        self.affinity = AffinityChecker(self._fail)
        self.observers: list[Callable[[Sequence[Change], Tables], None]] = []
        """Called with each command that is applied for the first time."""
        self.expects_honesty = True
        """If false, workers may lie about their own tasks, and releases are not checked, because
        users may override their order and policies and move ports within a stack.
        """
        self.is_reverted = False
        """Whether the managers have lost commits, so that nodes may be ahead of them."""
        self._history: dict[int, bytes] = {}
        self._leaders: dict[int, str] = {}
        self._placed: dict[TaskId, NodeId] = {}
        self._addresses: dict[str, TaskId] = {}
        self._last_index = 0
        self._newest: Tables | None = None
        self._elected_at: dict[int, float] = {}
        self._proposed_in: dict[bytes, int] = {}
        self._term = 0
        self._nodes_before: list[Node] = []
        self._respecified: set[str] = set()
        self._up_or_lost: set[TaskId] = set()
        self._lost: set[TaskId] = set()
        self.nodes_down = 0
        self.moves: set[tuple[TaskState, TaskState]] = set()

    @property
    def last(self) -> int:
        """Index of the last command that any manager has applied."""
        return self._last_index

    def continue_after_revert(self, latest: ClusterChecker) -> None:
        """Take over from the checker of a history that the managers have lost."""
        self.is_reverted = True
        self._placed.update(latest._placed)

    def leads(self, manager: str, term: int) -> None:
        """Record a leader, and check that its term has no other leader."""
        first = self._leaders.setdefault(term, manager)
        self._elected_at.setdefault(term, self._world.now())
        if first != manager:
            self._fail(f"term {term} has two leaders, {first} and {manager}")

    def proposing(self, command: bytes, term: int) -> None:
        """Record the term in which a command is proposed. A later leader may apply it first."""
        self._proposed_in[command] = term

    def applying(self, manager: str, index: int, command: bytes) -> None:
        """Check that all managers apply the same command at each index."""
        if self._history.setdefault(index, command) != command:
            self._fail(
                f"{manager} applies a different command at index {index} than other managers"
            )

    def applied(self, manager: str, index: int, changes: Sequence[Change], tables: Tables) -> None:
        """Check a command the first time that any manager applies it."""
        if index <= self._last_index:
            return
        self._last_index = index
        self._newest = tables
        self._term = self._proposed_in.get(self._history[index], 0)
        self._world.trace.note("store", f"{manager} applied {index} changes={len(changes)}")
        # A command contains the writes of several callers, each based on the previous writes.
        self._nodes_before = [c.old for c in changes if isinstance(c.old, Node)]
        self._respecified = {
            c.row.id
            for c in changes
            if isinstance(c.row, Service)
            and isinstance(c.old, Service)
            and c.row.spec != c.old.spec
        }
        self.permissions.applied(changes, tables)
        self.reports.applied(changes)
        for change in changes:
            self._check_change(change, tables)
        if any(is_network_row(change.row) for change in changes):
            for fault in violations(tables):
                self._fail(fault)
        if self.expects_honesty:
            self.updates.applied(changes, tables)
            self.stacks.applied(changes, tables)
            self.releases.applied(changes, tables)
            self.stack_rollbacks.applied(changes, tables)
        self.affinity.applied(changes, tables)
        self.traffic.applied(changes, tables, self._world.now(), index)
        self.storage.applied(changes, tables)
        self.data.applied(changes, tables)
        self.operations.applied(changes, tables)
        self.groups.applied(changes, tables)
        for observe in self.observers:
            observe(changes, tables)

    def started(self, node_id: NodeId, task: Task, files: Mapping[str, bytes]) -> None:
        """Check that a starting process is assigned to this node and has the right files.

        The mapping holds the contents of its configs and secrets, by ID.
        """
        if self._placed.get(task.id) != node_id:
            self._fail(
                f"{node_id} starts {task.id}, which is assigned to {self._placed.get(task.id)}"
            )
        self.storage.started(task, files)

    def signaled(self, node_id: NodeId, task_id: TaskId, *, is_unwanted: bool) -> None:
        """Check a stop signal against the store.

        `is_unwanted` means that the agent believes the managers requested the stop. The store must
        then agree, because a task's desired state never moves back.
        """
        task = self._newest.get(Task, task_id) if self._newest is not None else None
        if is_unwanted and task is not None and task.is_wanted:
            self._fail(f"{node_id} stops {task_id} ({task.name}), which should still be running")

    def is_removed(self, task_id: TaskId) -> bool:
        """Return whether a task has been or is about to be removed from the store."""
        task = self._newest.get(Task, task_id) if self._newest is not None else None
        return task is None or task.desired_state is DesiredState.REMOVE

    def are_in_different_instances(self, old: Task, new: Task) -> bool:
        """Return whether two tasks have different owners. Engines know only the joined owners."""
        tables = Tables() if self._newest is None else self._newest
        rows = (tables.get(Task, task.id) or task for task in (old, new))
        return len({row.owner_task_ids for row in rows}) > 1

    def _check_change(self, change: Change, tables: Tables) -> None:
        row, old = change.row, change.old
        is_removed = tables.get(type(row), row.id) is None
        if isinstance(row, Node) and row.is_ahead and self.expects_honesty and not self.is_reverted:
            self._fail(f"{row.name} is recorded as ahead of managers that have lost nothing")
        if isinstance(row, Task):
            if is_removed:
                self._task_removed(row, tables)
            else:
                self._task_written(row, old, tables)
        elif isinstance(row, Service) and not is_removed:
            self._check_ports(row, tables)
        elif isinstance(row, Node) and isinstance(old, Node) and row.state is not old.state:
            self._check_down(row)

    def _task_written(self, new: Task, old: Object | None, tables: Tables) -> None:
        context = (
            f"task={new.id} slot={new.name} {new.status.state.value}/{new.desired_state.value}"
        )
        if isinstance(old, Task):
            transition = (old.status.state, new.status.state)
            self.moves.add(transition)
            if transition not in REACHABLE_TRANSITIONS and self.expects_honesty:
                self._fail(f"{context}: illegal transition from {old.status.state.value}")
            if desired_order(new.desired_state) < desired_order(old.desired_state):
                self._fail(f"{context}: desired state moved back from {old.desired_state.value}")
            if old.node_id not in (None, new.node_id):
                self._fail(f"{context}: moved from {old.node_id} to {new.node_id}")
            if new.status.counter < old.status.counter:
                self._fail(f"{context}: status counter moved back from {old.status.counter}")
            if new.address != old.address:
                # A waiting successor exchanges its provisional address for the slot's address.
                self._release(old)
        elif order(new.status.state) > order(TaskState.ASSIGNED):
            self._fail(f"{context}: invalid initial state")
        if new.status.is_up or new.lost_at_ns is not None:
            self._up_or_lost.add(new.id)
        if new.lost_at_ns is not None:
            self._lost.add(new.id)
        if new.node_id is not None and new.id not in self._placed:
            self._placed[new.id] = new.node_id
            self._check_placement(new, tables, context)
        self._check_address(new, tables, context)
        if old is None:
            # The end of a canary also adds tasks to a slot, until the next pass stops them.
            self._check_slot(new, tables)

    def _check_address(self, new: Task, tables: Tables, context: str) -> None:
        holder = tables.get(Task, self._addresses.get(new.address, ""))
        if holder is not None and holder.is_terminal:
            # One command may list the successor before the exit that has freed its address.
            self._release(holder)
        if new.is_terminal:
            self._release(new)
        elif new.address and self._addresses.setdefault(new.address, new.id) != new.id:
            self._fail(
                f"{context}: {new.address} is already allocated to {self._addresses[new.address]}"
            )

    def _check_down(self, node: Node) -> None:
        """Check that a new leader waits a full grace period before marking a node down."""
        if node.state is not NodeState.DOWN:
            return
        self.nodes_down += 1
        since_election_s = self._world.now() - self._elected_at.get(self._term, 0.0)
        if since_election_s < GRACE_S - SAMPLING_S:
            self._fail(f"{node.name} is marked down {since_election_s:.2f} s after an election")

    def _release(self, task: Task) -> None:
        if self._addresses.get(task.address) == task.id:
            del self._addresses[task.address]

    def _task_removed(self, task: Task, tables: Tables) -> None:
        self._release(task)
        node = tables.get(Node, task.node_id) if task.node_id is not None else None
        # One command may contain the removal, followed by the node's return.
        states = {row.state for row in self._list_versions(node)} if node else set()
        is_in_contact = bool(states) and NodeState.DOWN not in states
        if task.status.state is TaskState.RUNNING and is_in_contact:
            self._fail(f"task={task.id} slot={task.name} was removed while running")

    def _check_placement(self, task: Task, tables: Tables, context: str) -> None:
        node = tables.get(Node, task.node_id or "")
        spec = task_spec(tables, task)
        # After a revert, rows are created for tasks that are already running, to stop them.
        if node is None or spec is None or (self.is_reverted and not task.is_wanted):
            return
        rows = self._list_versions(node)
        if self._replaces_router(task, tables):
            # The ingress router keeps its slot on a drained or paused node.
            rows = [replace(row, availability=Availability.ACTIVE) for row in rows]
        if not any(map(_is_schedulable, rows)):
            self._fail(f"{context}: placed on {node.name}, which is not schedulable")
        # One command may contain a placement, followed by a newer spec that does not apply to it.
        is_same_spec = task.service_id not in self._respecified
        if is_same_spec and not are_met(spec.placement.constraints, node):
            self._fail(f"{context}: placed on {node.name} in violation of its constraints")
        active = [t for t in tables.tasks_of_node(node.id) if not t.is_terminal]
        used = reserved(tables, node.id, lambda of: of.cpu_nano)
        if used > node.description.cpu_nano:
            self._fail(f"{context}: {node.name} is overcommitted, with {used} nano CPUs reserved")
        limit = spec.placement.max_replicas_per_node
        # One command may also contain tasks of a later spec that has no such limit.
        service_tasks = [t for t in active if t.is_wanted and t.service_id == task.service_id]
        slots = {t.slot for t in service_tasks if _max_replicas_per_node(t, tables) == limit}
        if is_same_spec and limit is not None and len(slots | {task.slot}) > limit:
            self._fail(f"{context}: {node.name} has slots {sorted(slots)} (limit: {limit})")

    def _list_versions(self, node: Node) -> list[Node]:
        """Return every row that a node has had during the current command."""
        return [node, *(row for row in self._nodes_before if row.id == node.id)]

    def _replaces_router(self, task: Task, tables: Tables) -> bool:
        service = tables.get(Service, task.service_id)
        others = (row for row in tables.tasks_of_service(task.service_id) if row.id != task.id)
        is_router = service is not None and ingress.is_router(service.spec)
        return is_router and any(row.node_id == task.node_id for row in others)

    def _check_slot(self, task: Task, tables: Tables) -> None:
        """Check that a slot has one desired task, or two during a replacement.

        During a replacement, the older task must have been up or been lost with its node. It keeps
        running until the newer task serves. For a dependent, this applies to each instance.
        """
        desired = [
            sibling
            for sibling in tables.tasks_of_service(task.service_id)
            if sibling.run_slot == task.run_slot and sibling.is_wanted
            if track_of(tables, sibling) == track_of(tables, task)
            if sibling.owner_task_ids == task.owner_task_ids
            # Each attempt of a job stays desired when its node is lost, because it may complete.
            if not (sibling.run and (sibling.lost_at_ns is not None or sibling.id in self._lost))
        ]
        if len(desired) < 2:
            return
        desired.sort(key=lambda sibling: (sibling.created_at_ns, sibling.version))
        may_serve = desired[0].healthy_at_ns is not None or desired[0].id in self._up_or_lost
        if len(desired) > 2 or not may_serve:
            ids = ", ".join(f"{t.id}:{t.desired_state.value}" for t in desired)
            self._fail(f"slot {task.name} has {len(desired)} desired tasks: {ids}")

    def _check_ports(self, service: Service, tables: Tables) -> None:
        predecessors = [row for row in tables.all(Service) if row.handover]

        def list_served(row: Service) -> set[str]:
            allocated = Exposure(ports=() if row.is_removing else row.ports or ())
            served = (
                subtract(allocated, find_withheld(row, predecessors)) if row.ports else allocated
            )
            return {f"{port.published}/{port.protocol.value}" for port in served.ports}

        ports = list_served(service)
        for other in tables.all(Service):
            # While a port moves between the services of a stack, both may claim it.
            is_same_stack = service.stack_id is not None and other.stack_id == service.stack_id
            is_checked = other.id != service.id and (self.expects_honesty or not is_same_stack)
            if ports and is_checked and (shared := ", ".join(sorted(ports & list_served(other)))):
                self._fail(f"{service.name} and {other.name} both publish {shared}")

    def _fail(self, text: str) -> None:
        self._world.problem(f"violation: {text}")


def _is_schedulable(node: Node) -> bool:
    is_usable = node.state is NodeState.READY and node.runs_tasks
    return is_usable and node.availability is Availability.ACTIVE


def _max_replicas_per_node(task: Task, tables: Tables) -> int | None:
    spec = task_spec(tables, task)
    return None if spec is None else spec.placement.max_replicas_per_node
