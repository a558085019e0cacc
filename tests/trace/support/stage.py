"""Runs the leader's reconcilers on an in-memory store, with simulated workers.

There is no Raft and no event loop. A pass runs when a test requests it, and its changes are
committed and checked immediately. Time passes only when a test advances it. Events are recorded as
lines of text.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, TypeVar, cast

from skep.domain.base import SECOND_NS, NodeId, Pairs, SessionId, TaskId, pairs, replace
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    DeployStackRequest,
    PauseJobRequest,
    RemoveNodeRequest,
    RemoveRequest,
    RestartTaskRequest,
    RollbackServiceRequest,
    RunJobRequest,
    UpdateNodeRequest,
    UpdateServiceRequest,
    WatchAction,
)
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.messages.session import TaskReport
from skep.domain.rows.devices import DeviceInventory
from skep.domain.rows.nodes import (
    Availability,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
)
from skep.domain.rows.objects import (
    AddressLease,
    Cluster,
    Network,
    Service,
    Task,
    TaskStatus,
    Volume,
)
from skep.domain.rows.problems import Cause
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TERMINAL, DesiredState, TaskState, Writer, order
from skep.domain.spec.jobs import JobStatus
from skep.domain.spec.service import ENGINES, NetworkSpec, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.system_memory import DEFAULT_SYSTEM_MEMORY_BYTES
from skep.domain.tasktext import reveal
from skep.manager.api.control.core import jobs, services, stacks
from skep.manager.api.control.core.planning import plan_stack
from skep.manager.controllers.instances.actor import InstanceTracker
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.reconciler.loop import Reconciler, key_queue
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.snapshot import Loader
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.allocator.actor import Allocator
from skep.manager.orchestration.dispatcher.core.statuses import store_reports
from skep.manager.orchestration.orchestrator.actor import Orchestrator, Reaper
from skep.manager.orchestration.scheduler.actor import Scheduler
from skep.manager.workloads.nodes.core import nodes
from skep.manager.workloads.resources.core import networks
from skep.manager.workloads.stacks.core.releases import opening
from skep.manager.workloads.stacks.core.releases.progress import handle_failure
from skep.manager.workloads.stacks.preview_reaper import PreviewReaper
from skep.manager.workloads.stacks.updater import StackUpdater
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env, RandomIds
from tests.trace.support.instant import InstantClock, InstantStore
from tests.trace.support.promises import check, check_move, check_starts

T = TypeVar("T")

# Given the state that a healthy worker would move a task to, returns the state to report instead.
# None leaves the task unchanged.
Behavior = Callable[[Task, TaskState | None], TaskState | None]

# Far more than any test needs. Only reconcilers that never settle reach it.
PASSES_LIMIT = 3_000

SHARED_DELETED: list[str] = []
"""The shared volumes whose files were deleted."""


async def _delete_files(volume: Volume) -> None:
    SHARED_DELETED.append(volume.name)


ACTORS: dict[str, tuple[Callable[..., Reconciler], Writer]] = {
    "orchestrator": (
        partial(Orchestrator, on_failure=handle_failure),
        Writer.ORCHESTRATOR,
    ),
    "allocator": (Allocator, Writer.ALLOCATOR),
    "scheduler": (Scheduler, Writer.SCHEDULER),
    "instances": (InstanceTracker, Writer.ORCHESTRATOR),
    "reaper": (Reaper, Writer.ORCHESTRATOR),
    "stacks": (StackUpdater, Writer.ORCHESTRATOR),
    "previews": (partial(PreviewReaper, delete_files=_delete_files), Writer.ORCHESTRATOR),
}


def run_sync(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        work.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)
    raise AssertionError("the coroutine suspended")


def spec(name: str = "web", **changes: Any) -> ServiceSpec:
    """Return a service spec. Fields of `TaskSpec` and `RunSpec` can be passed directly."""
    run = {k: changes.pop(k) for k in RunSpec.__struct_fields__ if k in changes}
    task = {k: changes.pop(k) for k in TaskSpec.__struct_fields__ if k in changes}
    return ServiceSpec(
        name=name,
        task=TaskSpec(run=RunSpec(**{"command": ("serve",), **run}), **task),
        **changes,
    )


@dataclass
class Worker:
    """A node's worker, and the statuses of its tasks."""

    is_alive: bool = True
    statuses: dict[TaskId, TaskStatus] = field(default_factory=dict)
    sent: list[TaskReport] = field(default_factory=list)


class Stage:
    """A cluster that a test controls step by step."""

    def __init__(self, seed: int = 0, plane: str = "relay") -> None:
        LiveIndex.passes_per_check = 1
        rng = Random(seed)
        self.clock = InstantClock()
        self.store = InstantStore(self.clock)
        self.store.on_commit = self._committed
        self.env = Env(
            node="m1",
            clock=self.clock,
            rng=rng,
            ids=RandomIds(rng),
            tasks=cast("Any", None),
            transport=cast("Any", None),
            disk=cast("Any", None),
        )
        self.workers: dict[NodeId, Worker] = {}
        self.actors: dict[str, Reconciler] = {}
        self.plane = plane
        self.term = 0
        self.passes = 0
        # The `start_bound_ns` that workers report for the health checks of starting tasks.
        self.start_bound_ns = 0
        # The time since the leader's last contact with each silent node; see `SilentNs`.
        self.silent_ns: dict[str | None, int | None] = {}
        self._mailboxes: dict[str, Mailbox[Any]] = {}
        self._lines: list[str] = []
        self._names: dict[TaskId, str] = {}
        self._attempts: dict[str, int] = {}
        self._lost: set[TaskId] = set()
        self._writer = Writer.DISPATCHER
        self.store.commit(lambda tx: tx.create(Cluster(id="c1")))
        self.lead()

    # Leader

    def lead(self) -> None:
        """Start the reconcilers of a new leader, which has no state other than the store."""
        for actor in self.actors.values():
            run_sync(actor.stopped())
        self.actors = {}
        self.term += 1
        self._mailboxes = {name: key_queue(name) for name in ACTORS}
        for name in ACTORS:
            self.restart(name)

    def load(self, chunks: Iterable[bytes]) -> None:
        """Continue from the snapshot of a stage that had another seed, under a new leader."""
        loader = Loader()
        for chunk in chunks:
            loader.add(chunk)
        self.store.database = loader.finish(0)
        self.clock.wall_offset_s += (self.store.database.wall_ns - self.clock.wall()) / SECOND_NS
        self.workers = {node.id: Worker() for node in self.store.tables.all(Node)}
        for task in self.store.tables.all(Task):
            self._record_task(WatchAction.CREATE, task, None)
        self.lead()

    def restart(self, name: str) -> None:
        """Replace a reconciler as if it had crashed. The new one keeps the mailbox."""
        if name in self.actors:
            run_sync(self.actors[name].stopped())
        kind = ACTORS[name][0]
        if name == "orchestrator":
            kind = partial(kind, silent_ns=lambda task: self.silent_ns.get(task.node_id, 0))
        store = cast("Store", self.store)
        self.actors[name] = kind(self.env, self._mailboxes[name], store, self.term)
        run_sync(self.actors[name].started())

    def step(self, name: str) -> bool:
        """Run one pass of a reconciler. Return False if no key is queued."""
        if not len(self._mailboxes[name]):
            return False
        self.passes += 1
        self._writer = ACTORS[name][1]
        try:
            run_sync(self.actors[name].reconcile(run_sync(self._mailboxes[name].take())))
        finally:
            self._writer = Writer.DISPATCHER
        return True

    def share_command(self, *steps: str | Callable[[Transaction], object]) -> None:
        """Commit several writes as one command. A name stands for that service's next plan."""
        orchestrator = cast("Orchestrator", self.actors["orchestrator"])

        def write(command: Transaction) -> None:
            for step in steps:
                tx = Transaction(command, command.now_ns)
                if isinstance(step, str):
                    orchestrator._write(tx, self.service(step).id)
                else:
                    step(tx)
                command.merge(tx)

        self.store.commit(write)

    def settle(self) -> int:
        """Run the reconcilers until no key is queued, and return the number of passes."""
        before = self.passes
        while any([self.step(name) for name in ACTORS]):
            assert self.passes - before < PASSES_LIMIT, "the reconcilers never settled"
        return self.passes - before

    def advance(self, seconds: float) -> None:
        """Advance the clock by slightly more than `seconds`, and run everything that is due."""
        self.clock.advance(seconds + 0.001)
        self.settle()

    def run(self) -> None:
        """Run the reconcilers and workers until nothing changes, without advancing the clock."""
        for _ in range(PASSES_LIMIT):
            self.settle()
            if not self.work():
                return
        raise AssertionError("the workers and reconcilers never settled")

    # User actions

    accepts_new_storage = True
    """Whether the user confirms the changes that start a service without its data."""

    def create(self, service_spec: ServiceSpec, stack: str = "") -> Service:
        request = CreateServiceRequest(request_id="r", spec=service_spec, stack=stack)
        new_id = self.env.ids.new_id
        return self.store.commit(lambda tx: services.create_service(tx, request, new_id))

    def update(self, service_spec: ServiceSpec) -> Service:
        request = UpdateServiceRequest(
            request_id="r",
            ref=service_spec.name,
            spec=service_spec,
            accept_new_storage=self.accepts_new_storage,
        )
        new_id = self.env.ids.new_id
        return self.store.commit(lambda tx: services.update_service(tx, request, new_id))

    def deploy(self, stack_spec: StackSpec, **options: Any) -> Stack:
        request = DeployStackRequest(
            request_id="r", spec=stack_spec, accept_new_storage=self.accepts_new_storage, **options
        )
        new_id = self.env.ids.new_id

        def write(tx: Transaction) -> Stack:
            stack = stacks.deploy_stack(tx, request, new_id).stack
            return opening.hold_back(tx, stack.id)

        return self.store.commit(write)

    def plan(self, stack_spec: StackSpec, **options: Any) -> PlanStackResponse:
        deploy = DeployStackRequest(request_id="r", spec=stack_spec, **options)
        tx = Transaction(self.store.tables, self.clock.wall())
        return plan_stack(tx, PlanStackRequest(deploy=deploy), self.env.ids.new_id)

    def remove_stack(self, name: str = "shop") -> None:
        request = RemoveRequest(request_id="r", ref=name)
        self.store.commit(lambda tx: stacks.remove_stack(tx, request))

    def stack(self, name: str = "shop") -> Stack:
        return cast("Stack", self.store.tables.named(Stack, name))

    def roll_back(self, ref: str, revision: int | None = None) -> Service:
        request = RollbackServiceRequest(
            request_id="r", ref=ref, revision=revision, accept_new_storage=self.accepts_new_storage
        )
        return self.store.commit(lambda tx: services.rollback_service(tx, request))

    def run_job(self, ref: str = "web") -> int:
        request = RunJobRequest(request_id="r", ref=ref)
        return self.store.commit(lambda tx: jobs.run_job(tx, request)).run

    def pause_job(self, ref: str = "web", *, is_paused: bool = True) -> None:
        request = PauseJobRequest(request_id="r", ref=ref, pause=is_paused)
        self.store.commit(lambda tx: jobs.pause_job(tx, request))

    def remove(self, ref: str) -> None:
        request = RemoveRequest(request_id="r", ref=ref)
        new_id = self.env.ids.new_id
        self.store.commit(lambda tx: services.remove_service(tx, request, new_id))

    def create_network(self, network_spec: NetworkSpec) -> Network:
        request = CreateNetworkRequest(request_id="r", spec=network_spec)
        new_id = self.env.ids.new_id
        return self.store.commit(lambda tx: networks.create_network(tx, request, new_id))

    def remove_network(self, ref: str) -> None:
        request = RemoveRequest(request_id="r", ref=ref)
        self.store.commit(lambda tx: networks.remove_network(tx, request))

    def remove_task(self, ref: str) -> None:
        request = RemoveRequest(request_id="r", ref=ref)
        self.store.commit(lambda tx: services.remove_task(tx, request))

    def restart_task(self, ref: str) -> Task:
        request = RestartTaskRequest(request_id="r", ref=ref)
        new_id = self.env.ids.new_id
        return self.store.commit(lambda tx: services.restart_task(tx, request, new_id))

    def set_availability(
        self, node: str, availability: Availability, job_deadline_s: float | None = None
    ) -> None:
        deadline_ns = None if job_deadline_s is None else int(job_deadline_s * SECOND_NS)
        request = UpdateNodeRequest(
            request_id="r", ref=node, availability=availability, job_deadline_ns=deadline_ns
        )
        self._record(f"{node} is set to {availability.value}")
        self.store.commit(lambda tx: nodes.update_node(tx, request))

    def label(self, node: str, **labels: str) -> None:
        removed = tuple(dict(self.node(node).labels).keys() - labels.keys())
        request = UpdateNodeRequest(
            request_id="r", ref=node, labels_set=pairs(labels), labels_removed=removed
        )
        self._record(f"{node} is labelled {labels}")
        self.store.commit(lambda tx: nodes.update_node(tx, request))

    def remove_node(self, node: str) -> None:
        request = RemoveNodeRequest(request_id="r", ref=node)
        self._record(f"{node} is removed")
        self.store.commit(lambda tx: nodes.remove_node(tx, request))
        del self.workers[NodeId(node)]

    # Nodes

    def register(
        self,
        name: str,
        *,
        labels: Pairs = (),
        cpu_nano: int = 8 * SECOND_NS,
        memory_bytes: int = (8 << 30) + DEFAULT_SYSTEM_MEMORY_BYTES,
        attributes: Pairs = (),
        inventory: DeviceInventory | None = None,
    ) -> None:
        """Register a worker, or register it again after it was down."""
        description = NodeDescription(
            hostname=name,
            plane=self.plane,
            cpu_nano=cpu_nano,
            memory_bytes=memory_bytes,
            engines=ENGINES,
            attributes=attributes,
            inventory=inventory or DeviceInventory(),
        )
        node_id = NodeId(name)

        def write(tx: Transaction) -> None:
            node = tx.get(Node, node_id)
            if node is None:
                fresh = Node(
                    id=node_id,
                    name=name,
                    role=NodeRole.WORKER,
                    description=description,
                    labels=labels,
                    state=NodeState.READY,
                )
                tx.create(fresh)
            else:
                tx.update(replace(node, state=NodeState.READY, description=description))

        self.store.commit(write)
        worker = self.workers.setdefault(node_id, Worker())
        worker.is_alive = True
        assigned = {task.id for task in self.store.tables.tasks_of_node(node_id)}
        worker.statuses = {k: status for k, status in worker.statuses.items() if k in assigned}

    def mark_down(self, name: str) -> None:
        """Mark a node as down after missed heartbeats. Its tasks keep running."""
        node = self.node(name)
        if node.state is not NodeState.DOWN:
            self._record(f"{name} is down")
            self.store.commit(lambda tx: tx.update(replace(node, state=NodeState.DOWN)))

    def kill_node(self, name: str) -> None:
        """Kill a node with its tasks, and mark it as down.

        When the node returns, its worker reports the tasks as failed.
        """
        worker = self.workers[NodeId(name)]
        worker.is_alive = False
        statuses = {task.id: self.status(task) for task in self.store.tables.tasks_of_node(name)}
        worker.statuses = {
            task_id: replace(
                status, state=TaskState.FAILED, error="its machine died", counter=status.counter + 1
            )
            for task_id, status in statuses.items()
            if status.state in (TaskState.STARTING, TaskState.RUNNING)
        }
        self.mark_down(name)

    def node(self, name: str) -> Node:
        return cast("Node", self.store.tables.get(Node, name))

    def can_report(self, name: str) -> bool:
        worker = self.workers.get(NodeId(name))
        return worker is not None and worker.is_alive and self.node(name).state is NodeState.READY

    # Workers

    def work(self, behave: Behavior | None = None) -> bool:
        """Move every task to its desired state, or to the state that `behave` returns.

        Return whether anything was reported.
        """
        reported = False
        for task in tuple(self.store.tables.all(Task)):
            if task.node_id is not None and self.can_report(task.node_id):
                desired = task.desired_state
                if desired is DesiredState.RUNNING and self._is_blocked(task):
                    desired = DesiredState.READY
                state = _next_state(self.status(task).state, desired)
                state = self._order_group(task, state)
                if behave is not None:
                    state = behave(task, state)
                if state is not None:
                    self.report(task, state, "" if state not in _BAD_ENDS else "exit 1")
                    reported = True
                elif self.status(task).counter > task.status.counter or task.lost_at_ns is not None:
                    reported |= self.send(
                        task.node_id, TaskReport(task_id=task.id, status=self.status(task))
                    )
        return reported

    def _order_group(self, task: Task, state: TaskState | None) -> TaskState | None:
        """Return a task's next state, given that it runs only while its owners do."""
        tables, current = self.store.tables, self.status(task).state
        owners = (tables.get(Task, task_id) for task_id in task.owner_task_ids)
        states = {TaskState.SHUTDOWN if o is None else self.status(o).state for o in owners}
        if states & TERMINAL and current not in TERMINAL:
            return TaskState.SHUTDOWN
        if state is TaskState.RUNNING and states - {TaskState.RUNNING}:
            return _next_state(current, DesiredState.READY)
        bound = (t for t in tables.tasks_bound_to(task.id) if t.node_id)
        is_awaited = any(self.status(t).state is TaskState.RUNNING for t in bound)
        return None if state is TaskState.SHUTDOWN and is_awaited else state

    def _is_blocked(self, task: Task) -> bool:
        """Return whether a task must wait for another task of its slot on the same node, or for
        its slot's addresses.
        """
        return task.address_lease is AddressLease.PROVISIONAL or any(
            other.id != task.id
            and (other.name, other.owner_task_ids) == (task.name, task.owner_task_ids)
            and self.status(other).state in (TaskState.STARTING, TaskState.RUNNING)
            and not (other.is_wanted and (other.revision, other.run) != (task.revision, task.run))
            for other in self.store.tables.tasks_of_node(task.node_id)
        )

    def report(
        self,
        task: Task,
        state: TaskState,
        error: str = "",
        *,
        is_lost: bool = False,
        cause: Cause | None = None,
    ) -> None:
        """Report a task's state from its worker. With `is_lost`, the report is not delivered
        yet.
        """
        assert task.node_id is not None
        old = self.status(task)
        status = TaskStatus(
            state=state,
            error=error,
            cause=cause,
            counter=old.counter + 1,
            volumes=old.volumes,
            since_ns=self.clock.wall(),
            exit_code={TaskState.COMPLETE: 0, TaskState.FAILED: 1}.get(state),
            start_bound_ns=self.start_bound_ns if state is TaskState.STARTING else 0,
        )
        worker = self.workers[task.node_id]
        worker.statuses[task.id] = status
        report = TaskReport(task_id=task.id, status=status)
        worker.sent.append(report)
        if not is_lost:
            self.send(task.node_id, report)

    def resend(self, node: str, index: int) -> None:
        """Deliver an old report, either late or as a duplicate."""
        sent = self.workers[NodeId(node)].sent
        if sent:
            self.send(NodeId(node), sent[index % len(sent)])

    def send(self, node_id: NodeId, report: TaskReport) -> bool:
        session = SessionId(f"session-{node_id}")
        writer, self._writer = self._writer, Writer.WORKER
        try:
            return bool(self.store.commit(lambda tx: store_reports(tx, node_id, session, [report])))
        finally:
            self._writer = writer

    def status(self, task: Task) -> TaskStatus:
        assert task.node_id is not None
        return self.workers[task.node_id].statuses.get(task.id, task.status)

    # Lookups

    def service(self, name: str = "web") -> Service:
        service = self.store.tables.named(Service, name)
        assert service is not None, name
        return cast("Service", service)

    def tasks(self, name: str = "web") -> list[Task]:
        """Return a service's tasks, ordered by slot and then by age."""
        rows = [task for task in self.store.tables.all(Task) if task.service_name == name]
        return sorted(rows, key=lambda task: (task.slot, task.created_at_ns))

    def network(self, name: str) -> Network | None:
        return cast("Network | None", self.store.tables.named(Network, name))

    def task(self, name: str) -> Task:
        """Return the latest task of a slot, such as "web.1"."""
        return [task for task in self.tasks(name.rpartition(".")[0]) if task.name == name][-1]

    def fail(
        self,
        name: str,
        state: TaskState = TaskState.FAILED,
        error: str = "exit 1",
        cause: Cause | None = None,
    ) -> None:
        self.report(
            self.task(name), state, "" if state is TaskState.COMPLETE else error, cause=cause
        )

    # Events

    def events(self) -> str:
        """Return the events since the last call, one per line."""
        lines, self._lines = self._lines, []
        return "\n".join(lines)

    def _record(self, text: str) -> None:
        self._lines.append(f"{self.clock.at:.1f} {text}")

    def _committed(self, changes: list[Change]) -> None:
        for change in changes:
            row, old = change.row, change.old
            if isinstance(row, Task):
                self._record_task(change.action, row, cast("Task | None", old))
            elif isinstance(row, Service) and change.action is WatchAction.REMOVE:
                self._record(f"{row.name} is gone")
            elif isinstance(row, Service) and row.update is not None:
                before = old.update if isinstance(old, Service) else None
                if before is None or before.state is not row.update.state:
                    text = reveal(row.update.message)
                    for task_id, name in self._names.items():
                        text = text.replace(f"{name[:-1]} ({task_id[:12]})", name)
                    self._record(f"{row.name} {row.update.state.value}: {text}")
            if isinstance(row, Service) and row.job is not None:
                self._record_runs(row.name, row.job, old.job if isinstance(old, Service) else None)
        tasks = [change.row for change in changes if isinstance(change.row, Task)]
        self._lost |= {task.id for task in tasks if task.lost_at_ns is not None}
        check(self.store, self._lost)
        check_starts(self.store, changes)

    def _record_runs(self, name: str, job: JobStatus, before: JobStatus | None) -> None:
        previous = before or JobStatus()
        for run in job.runs:
            if run.number not in {old_run.number for old_run in previous.runs}:
                self._record(f"{name} run {run.number} begins")
            if not run.is_active and run not in previous.runs:
                counts = f"{run.completed} of {run.desired}"
                reason = f" ({run.message})" if run.message else ""
                self._record(f"{name} run {run.number} {run.state.value}, {counts}{reason}")
        for gap in job.gaps:
            if gap not in previous.gaps:
                self._record(f"{name} {gap.reason.value}: {gap.message}")

    def _record_task(self, action: WatchAction, task: Task, old: Task | None) -> None:
        if action is WatchAction.CREATE:
            count = self._attempts[task.name] = self._attempts.get(task.name, 0) + 1
            name = self._names[task.id] = (
                f"{task.name}{'abcdefghijklmnopqrstuvwxyz'[count % 26 - 1]}"
            )
            self._record(f"{name} created, to be {task.desired_state.value}")
            return
        name = self._names[task.id]
        if action is WatchAction.REMOVE:
            self._record(f"{name} forgotten")
            return
        assert old is not None
        check_move(old, task, self._writer)
        parts = []
        if task.desired_state is not old.desired_state:
            parts.append(f"to {_WANTED[task.desired_state]}")
        if task.status.state is not old.status.state and task.status.state is not TaskState.PENDING:
            where = f" to {task.node_id}" if task.status.state is TaskState.ASSIGNED else ""
            parts.append(f"{task.status.state.value}{where}")
        if task.status.error and task.status.error != old.status.error:
            parts.append(f"({task.status.error})")
        if parts:
            self._record(f"{name} {' '.join(parts)}")


_BAD_ENDS = (TaskState.FAILED, TaskState.REJECTED)

_WANTED = {
    DesiredState.READY: "be ready",
    DesiredState.RUNNING: "run",
    DesiredState.SHUTDOWN: "stop",
    DesiredState.REMOVE: "be removed",
}


def _next_state(state: TaskState, desired: DesiredState) -> TaskState | None:
    """Return the state that a healthy worker moves a task to, or None if there is nothing to do."""
    if state in TERMINAL:
        return None
    if desired in (DesiredState.SHUTDOWN, DesiredState.REMOVE):
        return TaskState.SHUTDOWN
    goal = TaskState.READY if desired is DesiredState.READY else TaskState.RUNNING
    return goal if order(state) < order(goal) else None
