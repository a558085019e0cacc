"""Checks a cluster by what is committed and what really runs.

All applied commands of all managers are checked. The first manager that applies a command writes
the history; all others must repeat it. Tasks are checked on each change, by the domain's own table
of states.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import NodeId, TaskId
from skep.domain.options.constraints import are_met
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Object, Service, Task
from skep.domain.rows.states import LEGAL_TRANSITIONS, DesiredState, TaskState, desired_order, order
from skep.manager.dispatcher.core.liveness import GRACE_S
from skep.manager.store.core.command import Change
from skep.manager.store.core.tables import Tables
from tests.sim.checkers.data import DataChecker
from tests.sim.checkers.permissions import PermissionChecker
from tests.sim.checkers.reports import ReportChecker
from tests.sim.checkers.stack_rollbacks import StackRollbackChecker
from tests.sim.checkers.stacks import StackChecker
from tests.sim.checkers.storage import StorageChecker
from tests.sim.checkers.traffic import TrafficChecker
from tests.sim.checkers.updates import UpdateChecker
from tests.sim.environment.world import World
from tests.support.networks import faults, is_network_row, task_spec
from tests.support.reservations import reserved

# Leaders are checked only now and then; a pause between two checks is shorter than this.
SAMPLING_S = 0.5


def _closure() -> frozenset[tuple[TaskState, TaskState]]:
    """Every pair of states that legal changes connect: a stored status may skip states."""
    ways = set(LEGAL_TRANSITIONS) | {(state, state) for state in TaskState}
    for middle in TaskState:
        ways |= {
            (old, new)
            for old in TaskState
            for new in TaskState
            if (old, middle) in ways and (middle, new) in ways
        }
    return frozenset(ways)


LEGAL_WAYS = _closure()


class ClusterChecker:
    """Receives events, and reports violations as problems of the world."""

    def __init__(self, world: World, *, is_calm: bool = False) -> None:
        self._world = world
        self.updates = UpdateChecker(self._fail, is_calm)
        self.stacks = StackChecker(self._fail)
        self.stack_rollbacks = StackRollbackChecker(self._fail)
        self.traffic = TrafficChecker(self._fail)
        self.storage = StorageChecker(self._fail)
        self.data = DataChecker(lambda _, text: self._fail(text))
        self.permissions = PermissionChecker(self._fail)
        self.reports = ReportChecker(self._fail)
        self.expects_honesty = True
        """Without it, workers may lie about their own tasks, and releases are not checked: users
        may override their order and policies, and move ports within a stack."""
        self._history: dict[int, bytes] = {}
        self._leaders: dict[int, str] = {}
        self._placed: dict[TaskId, NodeId] = {}
        self._addresses: dict[str, TaskId] = {}
        self._last_index = 0
        self._newest: Tables | None = None
        self._elected_at: dict[int, float] = {}
        self._proposed_in: dict[bytes, int] = {}
        self._term = 0
        self._nodes_before: dict[str, Node] = {}
        self._respecified: set[str] = set()
        self._lost: set[TaskId] = set()
        self.nodes_down = 0
        self.moves: set[tuple[TaskState, TaskState]] = set()

    @property
    def last(self) -> int:
        """The last command that any manager has applied."""
        return self._last_index

    def leads(self, manager: str, term: int) -> None:
        """There is at most one leader per term."""
        first = self._leaders.setdefault(term, manager)
        self._elected_at.setdefault(term, self._world.now())
        if first != manager:
            self._fail(f"term {term} has two leaders, {first} and {manager}")

    def proposing(self, command: bytes, term: int) -> None:
        """A leader proposes a command; a later leader may be the first to apply it."""
        self._proposed_in[command] = term

    def applying(self, manager: str, index: int, command: bytes) -> None:
        """All managers apply the same commands at the same indexes."""
        if self._history.setdefault(index, command) != command:
            self._fail(f"{manager} applies another command at {index} than others did")

    def applied(self, manager: str, index: int, changes: Sequence[Change], tables: Tables) -> None:
        """Check a command when the first manager has applied it."""
        if index <= self._last_index:
            return
        self._last_index = index
        self._newest = tables
        self._term = self._proposed_in.get(self._history[index], 0)
        self._world.trace.note("store", f"{manager} applied {index} changes={len(changes)}")
        # One command has the writes of several callers, each made over the previous ones.
        self._nodes_before = {c.row.id: c.old for c in changes if isinstance(c.old, Node)}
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
            for fault in faults(tables):
                self._fail(fault)
        if self.expects_honesty:
            self.updates.applied(changes, tables)
            self.stacks.applied(changes, tables)
            self.stack_rollbacks.applied(changes, tables)
        self.traffic.applied(changes, tables, self._world.now(), index)
        self.storage.applied(changes, tables)
        self.data.applied(changes, tables)

    def started(self, node_id: NodeId, task: Task, given: Mapping[str, bytes]) -> None:
        """A machine starts a process with these configs and secrets, by id: the store must have
        placed it there, with what its revision names."""
        if self._placed.get(task.id) != node_id:
            self._fail(f"{node_id} starts {task.id}, placed on {self._placed.get(task.id)}")
        self.storage.started(task, given)

    def signalled(self, node_id: NodeId, task_id: TaskId, *, is_unwanted: bool) -> None:
        """A machine stops a process because (`is_unwanted`) its agent thinks that managers want
        that: the store must agree, since a task is never wanted again."""
        task = self._newest.get(Task, task_id) if self._newest is not None else None
        if is_unwanted and task is not None and task.is_wanted:
            self._fail(f"{node_id} ends {task_id} ({task.name}), which is still wanted")

    def is_removed(self, task_id: TaskId) -> bool:
        """Whether a task is removed from the store, or will be."""
        task = self._newest.get(Task, task_id) if self._newest is not None else None
        return task is None or task.desired_state is DesiredState.REMOVE

    def _check_change(self, change: Change, tables: Tables) -> None:
        row, old = change.row, change.old
        is_removed = tables.get(type(row), row.id) is None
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
        story = f"task={new.id} slot={new.name} {new.status.state.value}/{new.desired_state.value}"
        if isinstance(old, Task):
            move = (old.status.state, new.status.state)
            self.moves.add(move)
            if move not in LEGAL_WAYS and self.expects_honesty:
                self._fail(f"{story}: no way leads there from {old.status.state.value}")
            if desired_order(new.desired_state) < desired_order(old.desired_state):
                self._fail(f"{story}: desired was {old.desired_state.value}")
            if old.node_id not in (None, new.node_id):
                self._fail(f"{story}: moved from {old.node_id} to {new.node_id}")
            if new.status.counter < old.status.counter:
                self._fail(f"{story}: the counter was {old.status.counter}")
        elif order(new.status.state) > order(TaskState.ASSIGNED):
            self._fail(f"{story}: created like this")
        if new.lost_at_ns is not None:
            self._lost.add(new.id)
        if new.node_id is not None and new.id not in self._placed:
            self._placed[new.id] = new.node_id
            self._check_placement(new, tables, story)
        if new.is_terminal:
            self._release(new)
        elif new.address and self._addresses.setdefault(new.address, new.id) != new.id:
            self._fail(f"{story}: {new.address} is that of {self._addresses[new.address]}")
        self._check_slot(new, tables)

    def _check_down(self, node: Node) -> None:
        """A leader gives all nodes a whole grace period before it considers one down."""
        if node.state is not NodeState.DOWN:
            return
        self.nodes_down += 1
        since_election_s = self._world.now() - self._elected_at.get(self._term, 0.0)
        if since_election_s < GRACE_S - SAMPLING_S:
            self._fail(f"{node.name} is considered down {since_election_s:.2f} s after an election")

    def _release(self, task: Task) -> None:
        if self._addresses.get(task.address) == task.id:
            del self._addresses[task.address]

    def _task_removed(self, task: Task, tables: Tables) -> None:
        self._release(task)
        node = tables.get(Node, task.node_id) if task.node_id is not None else None
        # One command may have the removal, followed by the node's return.
        before = None if node is None else self._nodes_before.get(node.id, node)
        states = {each.state for each in (node, before) if each is not None}
        is_in_contact = bool(states) and NodeState.DOWN not in states
        if task.status.state is TaskState.RUNNING and is_in_contact:
            self._fail(f"task={task.id} slot={task.name} forgotten while it runs")

    def _check_placement(self, task: Task, tables: Tables, story: str) -> None:
        node = tables.get(Node, task.node_id or "")
        spec = task_spec(tables, task)
        if node is None or spec is None:
            return
        before = self._nodes_before.get(node.id, node)
        if not (_is_open(node) or _is_open(before)):
            self._fail(f"{story}: placed on {node.name}, which is not open to tasks")
        # One command may have a placement, followed by a newer spec that it wasn't made for.
        is_under_it = task.service_id not in self._respecified
        if is_under_it and not are_met(spec.placement.constraints, node):
            self._fail(f"{story}: placed on {node.name} against its constraints")
        there = [t for t in tables.tasks_of_node(node.id) if not t.is_terminal]
        used = reserved(tables, node.id, lambda of: of.cpu_nano)
        if used > node.description.cpu_nano:
            self._fail(f"{story}: {node.name} has {used} of its CPU given away")
        most = spec.placement.max_replicas_per_node
        # One command may also have tasks of a later spec without such a limit.
        mine = [t for t in there if t.is_wanted and t.service_id == task.service_id]
        slots = {t.slot for t in mine if _most(t, tables) == most}
        if is_under_it and most is not None and len(slots | {task.slot}) > most:
            self._fail(f"{story}: {node.name} has slots {sorted(slots)}, {most} are allowed")

    def _check_slot(self, task: Task, tables: Tables) -> None:
        """One task of a slot is wanted, or two while one replaces the other: then the older one
        has served, or was lost with its node, and goes on until the newer one serves."""
        wanted = [
            other
            for other in tables.tasks_of_service(task.service_id)
            if other.run_slot == task.run_slot and other.is_wanted
        ]
        if len(wanted) < 2:
            return
        wanted.sort(key=lambda other: (other.created_at_ns, other.version))
        may_serve = wanted[0].healthy_at_ns is not None or wanted[0].id in self._lost
        if len(wanted) > 2 or not may_serve:
            ids = ", ".join(f"{t.id}:{t.desired_state.value}" for t in wanted)
            self._fail(f"slot {task.name} has {len(wanted)} wanted tasks: {ids}")

    def _check_ports(self, service: Service, tables: Tables) -> None:
        mine = {(port.published, port.protocol) for port in service.ports or ()}
        for other in tables.all(Service):
            # While a port moves between the services of a stack, both may claim it.
            is_same_stack = service.stack_id is not None and other.stack_id == service.stack_id
            if other.id != service.id and (self.expects_honesty or not is_same_stack):
                shared = mine & {(port.published, port.protocol) for port in other.ports or ()}
                if shared:
                    text = ", ".join(f"{number}/{protocol.value}" for number, protocol in shared)
                    self._fail(f"{service.name} and {other.name} both publish {text}")

    def _fail(self, text: str) -> None:
        self._world.problem(f"violation: {text}")


def _is_open(node: Node) -> bool:
    is_usable = node.state is NodeState.READY and node.runs_tasks
    return is_usable and node.availability is Availability.ACTIVE


def _most(task: Task, tables: Tables) -> int | None:
    spec = task_spec(tables, task)
    return None if spec is None else spec.placement.max_replicas_per_node
