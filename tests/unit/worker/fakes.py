"""In-memory fakes of an engine and a leader for agent tests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from zlib import crc32

from skep.api import codec
from skep.domain.base import (
    SECOND_NS,
    ClusterId,
    NodeId,
    ServiceId,
    SessionId,
    TaskId,
    replace,
)
from skep.domain.messages.execution import ExecSpec
from skep.domain.messages.logs import LogLine, LogStream
from skep.domain.messages.session import (
    SESSION_FORMAT,
    Assignment,
    AssignmentKind,
    AssignmentSet,
    Drained,
    FileDependency,
    LeaderMessage,
    RegisterRequest,
    RegisterResponse,
    RegistryCredentials,
    StatusesStored,
    WorkerMessage,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState, desired_order
from skep.domain.spec.service import HealthCheck, Port, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.stopping import StopPolicy
from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.runtime.env import Env, Listener, Service, Stream, StreamHandler
from skep.worker.agent.actor import AgentConfig, AgentRuntime
from skep.worker.agent.agent import Agent
from skep.worker.core.agent import AgentCore
from skep.worker.core.task import TaskMachine
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.protocol import (
    Execution,
    ExistingTask,
    Exit,
    HookRun,
    LogChunk,
    LogQuery,
    NodeFacts,
    PortState,
    PortWatch,
    Report,
    Started,
    ignore_report,
)
from skep.worker.logs.lazy import LazyLogStore
from skep.worker.volumes.tracker import CopyTracker
from tests.sim.environment.log_files import SimLogFiles

CLUSTER = ClusterId("cluster")
HEARTBEAT_S = 2.0
HEALTH = HealthCheck(test=("CMD", "check"), interval_ns=SECOND_NS, timeout_ns=SECOND_NS, retries=2)


def assignment(
    task_id: str = "t1",
    *,
    desired: DesiredState = DesiredState.RUNNING,
    state: TaskState = TaskState.ASSIGNED,
    health: HealthCheck | None = None,
    is_published: bool = False,
    slot: int | None = None,
    revision: int = 1,
) -> Assignment:
    """Return a scheduled task with its spec. By default, each task ID gets a distinct slot."""
    task = Task(
        id=TaskId(task_id),
        service_id=ServiceId("s1"),
        service_name="web",
        revision=revision,
        slot=slot or 1 + crc32(task_id.encode()),
        desired_state=desired,
        status=TaskStatus(state=state),
        node_id=NodeId("w1"),
    )
    run = RunSpec(command=("serve",), health=health)
    ports = (Port(target=80),) if is_published else ()
    return Assignment(
        task=task,
        spec=ServiceSpec(name="web", task=TaskSpec(run=run), ports=ports),
        principal=CLUSTER_PRINCIPAL,
    )


# ------------------------------------------------------------------------------------- engine


@dataclass
class FakeTask:
    """A task on the fake machine."""

    started: Started | None = None
    exit: Exit | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    lines: list[LogLine] = field(default_factory=list)


@dataclass
class FakeMachine:
    """The tasks and processes that outlive the agent, and their configured behavior."""

    tasks: dict[str, FakeTask] = field(default_factory=dict)
    calls: list[str] = field(default_factory=list)
    reports: dict[str, list[str]] = field(default_factory=dict)
    prepare_errors: dict[str, list[Exception]] = field(default_factory=dict)
    start_errors: dict[str, list[Exception]] = field(default_factory=dict)
    probe_failures: dict[str, str] = field(default_factory=dict)
    hooks: dict[str, str] = field(default_factory=dict)
    """Failure message of each hook, by hook name."""
    starts: dict[str, int] = field(default_factory=dict)
    stops: dict[str, StopPolicy | None] = field(default_factory=dict)
    call_duration_s: float = 0.01
    stop_duration_s: float = 0.1
    next_pid: int = 100
    readers: list[FakeLogReader] = field(default_factory=list)
    wrap_handler: set[TaskId] = field(default_factory=set)
    on_prepare: Callable[[Assignment], None] = lambda assignment: None

    def write(self, task_id: str, time_ns: int, text: str) -> None:
        """Append a line to a task's log."""
        task = self.tasks.setdefault(task_id, FakeTask())
        task.lines.append(LogLine(time_ns=time_ns, stream=LogStream.STDOUT, text=text.encode()))
        self._changed()

    def _changed(self) -> None:
        for reader in self.readers:
            reader.changed.set()

    @property
    def running(self) -> set[str]:
        """The IDs of the tasks that have a live process."""
        return {name for name, task in self.tasks.items() if task.started and not task.exit}

    def end(self, task_id: str, exit_code: int, reason: str = "") -> None:
        """Make a task's process exit."""
        task = self.tasks[task_id]
        assert task.started is not None
        task.exit = Exit(exit_code=exit_code, finished_at_ns=0, reason=reason)
        task.ended.set()
        self._changed()


class FakeLogReader:
    """A reader that returns a fake task's log three lines at a time.

    Its position is the number of lines read.
    """

    def __init__(self, machine: FakeMachine, task_id: str, query: LogQuery) -> None:
        self._machine = machine
        self._task = machine.tasks[task_id]
        self._query = query
        count = len(self._task.lines)
        tail = count if query.tail is None else query.tail
        self._at = int(query.position) if query.position else max(0, count - tail)
        self.changed = asyncio.Event()

    @property
    def position(self) -> str:
        return str(self._at)

    async def read(self) -> LogChunk:
        self.changed.clear()
        lines = tuple(self._task.lines[self._at : self._at + 3])
        self._at += len(lines)
        is_finished = self._task.exit is not None or not self._query.follow
        return LogChunk(lines=lines, position=self.position, is_end=is_finished and not lines)

    async def more(self) -> None:
        await self.changed.wait()

    def close(self) -> None:
        if self in self._machine.readers:
            self._machine.readers.remove(self)


class FakeEngine:
    """An `Engine` implementation backed by a fake machine."""

    name = "process"

    def __init__(self, machine: FakeMachine, env: Env) -> None:
        self._machine = machine
        self._env = env

    async def prepare(
        self, assignment: Assignment, node: NodeFacts, report: Report = ignore_report
    ) -> None:
        task_id = assignment.task.id
        await self._begin("prepare", task_id)
        self._machine.on_prepare(assignment)
        for message in self._machine.reports.get(task_id, ()):
            report(message)
            await self._env.clock.sleep(self._machine.call_duration_s)
        if errors := self._machine.prepare_errors.get(task_id):
            raise errors.pop(0)
        self._machine.tasks.setdefault(task_id, FakeTask())

    async def start(self, task_id: TaskId) -> Started:
        await self._begin("start", task_id)
        if errors := self._machine.start_errors.get(task_id):
            raise errors.pop(0)
        task = self._machine.tasks[task_id]
        if task.started is None:
            self._machine.next_pid += 1
            self._machine.starts[task_id] = self._machine.starts.get(task_id, 0) + 1
            task.started = Started(pid=self._machine.next_pid, started_at_ns=self._env.wall())
        return task.started

    async def wait(self, task_id: TaskId) -> Exit:
        if task_id not in self._machine.tasks:
            raise Rejected(f"{task_id} is unknown")
        task = self._machine.tasks[task_id]
        await task.ended.wait()
        assert task.exit is not None
        return task.exit

    async def stop(self, task_id: TaskId, policy: StopPolicy | None = None) -> None:
        await self._begin("stop", task_id)
        self._machine.stops[task_id] = policy
        if task_id in self._machine.running:
            await self._env.clock.sleep(self._machine.stop_duration_s)
        if task_id in self._machine.running:
            self._machine.end(task_id, 143)

    async def remove(self, task_id: TaskId, *retained_volumes: str) -> None:
        await self._begin("remove", task_id)
        if task_id in self._machine.running:
            raise Rejected(f"{task_id} is running")
        self._machine.tasks.pop(task_id, None)

    async def probe(self, task_id: TaskId, health: HealthCheck) -> str | None:
        await self._begin("probe", task_id)
        return self._machine.probe_failures.get(task_id)

    async def watch_ports(self, task_id: TaskId, watch: PortWatch) -> PortState:
        if watch.open_ports is not None:
            await asyncio.Future()
        return PortState(ports=watch.ports, open_ports=watch.ports or (80,))

    async def run_hook(self, task_id: TaskId, run: HookRun) -> str:
        await self._begin(run.name, task_id)
        return self._machine.hooks.get(run.name, "")

    async def existing(self) -> Sequence[ExistingTask]:
        return [
            ExistingTask(
                task_id=TaskId(name),
                engine=self.name,
                started=task.started,
                exit=task.exit,
            )
            for name, task in self._machine.tasks.items()
        ]

    async def logs(self, task_id: TaskId, query: LogQuery) -> FakeLogReader:
        if task_id not in self._machine.tasks:
            raise Rejected(f"task {task_id} has not been prepared on this node")
        reader = FakeLogReader(self._machine, task_id, query)
        self._machine.readers.append(reader)
        return reader

    async def exec(self, task_id: TaskId, spec: ExecSpec) -> Execution:
        raise Rejected("nothing else can be run in tasks of this engine")

    async def close(self) -> None:
        pass

    async def _begin(self, call: str, task_id: str) -> None:
        self._machine.calls.append(f"{call} {task_id}")
        await self._env.clock.sleep(self._machine.call_duration_s)


# ------------------------------------------------------------------------------------- leader


@dataclass
class FakeLeader:
    """A manager controlled by the test.

    `stored` holds the task statuses and follows the same rules as the real store.
    """

    env: Env
    address: str
    term: int = 1
    is_leading: bool = True
    leader_hint: str = ""
    is_acknowledging: bool = True
    is_responding: bool = True
    assignments: dict[TaskId, Assignment] = field(default_factory=dict)
    stored: dict[TaskId, TaskStatus] = field(default_factory=dict)
    registrations: list[RegisterRequest] = field(default_factory=list)
    seen: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    batches: int = 0
    files: dict[str, FileDependency] = field(default_factory=dict)
    logins: tuple[RegistryCredentials, ...] = ()
    extra_streams: dict[str, StreamHandler] = field(default_factory=dict)
    _sequence: int = 0
    _stream: Stream | None = None
    _listener: Listener | None = None
    _sending: asyncio.Lock = field(default_factory=asyncio.Lock)
    _registered: bool = False
    _serving: asyncio.Event | None = None
    history: dict[tuple[TaskId, int], TaskStatus] = field(default_factory=dict)

    async def serve(self) -> Listener:
        """Listen for workers."""

        async def publish(stream: Stream) -> None:
            await self.extra_streams["skep.v1.Workers/PublishLogs"](stream)

        streams = {"skep.v1.Workers/Session": self._session, "skep.v1.Workers/PublishLogs": publish}
        self._listener = await self.env.transport.listen(self.address, Service(streams=streams))
        return self._listener

    async def hang_up(self) -> None:
        """Close the current session, as a manager does when it loses leadership."""
        if self._serving is not None:
            self._serving.set()

    @property
    def has_session(self) -> bool:
        """Whether the worker is registered with this manager."""
        return self._registered

    def state(self, task_id: str) -> TaskState | None:
        """Return the stored state of a task."""
        status = self.stored.get(TaskId(task_id))
        return status.state if status else None

    def is_in(self, task_id: str, state: TaskState) -> bool:
        """Return whether the task's stored state is `state`."""
        return self.state(task_id) is state

    async def assign(self, *assignments: Assignment) -> None:
        """Add or update tasks in a single incremental assignment set."""
        for assigned in assignments:
            self.assignments[assigned.task.id] = assigned
        await self._increment(assignments, ())

    async def set_desired_state(self, task_id: str, desired: DesiredState) -> None:
        """Change a task's desired state."""
        assigned = self.assignments[TaskId(task_id)]
        assert desired_order(desired) >= desired_order(assigned.task.desired_state)
        await self.assign(replace(assigned, task=replace(assigned.task, desired_state=desired)))

    async def unassign(self, task_id: str) -> None:
        """Unassign a task."""
        self.assignments.pop(TaskId(task_id), None)
        await self._increment((), (TaskId(task_id),))

    async def change_dependencies(
        self, *, removed: Sequence[str] = (), logins: Sequence[RegistryCredentials]
    ) -> None:
        """Remove files and replace all credentials in a single incremental assignment set."""
        for id_ in removed:
            del self.files[id_]
        self.logins = tuple(logins)
        self._sequence += 1
        change = AssignmentSet(
            kind=AssignmentKind.INCREMENT,
            sequence=self._sequence,
            files_removed=tuple(removed),
            credentials=self.logins,
            has_credentials=True,
        )
        await self.send(LeaderMessage(assignments=change))

    async def report_drained(self, *task_ids: str) -> None:
        """Report that no netproxy sends these tasks new connections."""
        await self.send(LeaderMessage(drained=Drained(task_ids=tuple(map(TaskId, task_ids)))))

    async def send(self, message: LeaderMessage) -> None:
        """Send one frame, if there is a session."""
        # gRPC allows one write at a time.
        async with self._sending:
            if self._stream is not None:
                await self._stream.send(codec.encode(message))

    async def _increment(
        self, assignments: Sequence[Assignment], removed: tuple[TaskId, ...]
    ) -> None:
        if not self._registered:
            return  # The change is included in the next complete set.
        self._sequence += 1
        change = AssignmentSet(
            kind=AssignmentKind.INCREMENT,
            sequence=self._sequence,
            assignments=tuple(assignments),
            removed=removed,
        )
        await self.send(LeaderMessage(assignments=change))

    async def _session(self, stream: Stream) -> None:
        frame = await stream.receive()
        if frame is None:
            return
        request = codec.decode(WorkerMessage, frame).register
        assert request is not None
        self.registrations.append(request)
        if not self.is_leading:
            details = {"leader": self.leader_hint} if self.leader_hint else {}
            raise CallError(Code.FAILED_PRECONDITION, "not the leader", details)
        self._stream = stream
        session_id = SessionId(self.env.ids.new_id())
        try:
            await self._accept_registration(session_id)
            self._registered = True
            self._serving = asyncio.Event()
            reading = self.env.spawn("session", self._read(session_id, stream, self._serving))
            await self._serving.wait()
            reading.cancel()
        except StreamBroken:
            pass
        finally:
            if self._stream is stream:
                self._stream, self._registered = None, False

    async def _read(self, session_id: SessionId, stream: Stream, ended: asyncio.Event) -> None:
        try:
            while (frame := await stream.receive()) is not None:
                await self._handle_message(session_id, codec.decode(WorkerMessage, frame))
        except StreamBroken:
            pass
        finally:
            ended.set()

    async def _accept_registration(self, session_id: SessionId) -> None:
        response = RegisterResponse(
            format=SESSION_FORMAT,
            session_id=session_id,
            term=self.term,
            heartbeat_period_ns=int(HEARTBEAT_S * SECOND_NS),
        )
        await self.send(LeaderMessage(registered=response))
        self._sequence = 1
        # Like the dispatcher, send each task with its stored status.
        complete_set = AssignmentSet(
            kind=AssignmentKind.COMPLETE,
            sequence=1,
            assignments=tuple(
                replace(
                    assigned,
                    task=replace(
                        assigned.task, status=self.stored.get(task_id, assigned.task.status)
                    ),
                )
                for task_id, assigned in self.assignments.items()
            ),
            files=tuple(self.files.values()),
            credentials=self.logins,
            has_credentials=bool(self.logins),
        )
        await self.send(LeaderMessage(assignments=complete_set))

    async def _handle_message(self, session_id: SessionId, message: WorkerMessage) -> None:
        if message.heartbeat is not None and self.is_responding:
            await self.send(LeaderMessage(heartbeat=message.heartbeat))
        if message.statuses is None:
            return
        self.batches += 1
        for report in message.statuses.reports:
            if report.status.session_id != session_id:
                self.problems.append(f"{report} belongs to another session")
            self._store(report.task_id, replace(report.status, session_id=None))
        if self.is_acknowledging:
            stored = StatusesStored(number=message.statuses.number)
            await self.send(LeaderMessage(stored=stored))

    def _store(self, task_id: TaskId, status: TaskStatus) -> None:
        first_seen = self.history.setdefault((task_id, status.counter), status)
        if first_seen != status:
            self.problems.append(f"{task_id}: counter used twice: {first_seen} {status}")
        before = self.stored.get(task_id)
        if before is None or status.counter > before.counter:
            self.stored[task_id] = status
            self.seen.append(f"{task_id} {status.state.value}")


def no_copies(env: Env) -> CopyTracker:
    """Return the tracker of a node whose engines have no volumes."""
    node = Node(
        id=NodeId("n"),
        name="n",
        role=NodeRole.WORKER,
        description=NodeDescription(hostname="n", address="n"),
    )
    return CopyTracker(env, {}, lambda: node, lambda: None, lambda _: None)


def agent(
    env: Env,
    machine: FakeMachine,
    managers: tuple[str, ...],
    problems: list[str] | None = None,
    dependencies: Dependencies | None = None,
) -> Agent:
    """Return an agent that checks its core's invariants after every step."""

    def check(core: AgentCore) -> None:
        core.check_invariants()

    def escalate(error: BaseException) -> None:
        if problems is not None:
            problems.append(f"escalated: {error!r}")

    config = AgentConfig(
        name="w1",
        node_id=NodeId("w1"),
        cluster_id=CLUSTER,
        description=NodeDescription(hostname="w1", address="127.0.0.4", engines=("process",)),
        managers=managers,
    )

    def guard(tasks: Iterable[TaskMachine]) -> None:
        machine.wrap_handler |= {task.assignment.task.id for task in tasks if task.status.pid}

    equipment = AgentRuntime(
        {"process": FakeEngine(machine, env)},
        dependencies or Dependencies(),
        log_store=LazyLogStore(env, SimLogFiles(env.disk)),
        ensure_watchdogs=guard,
    )
    return Agent(env, config, equipment, escalate, on_step=check)
