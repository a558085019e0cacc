"""A fake engine with processes that outlive the agent, start late, crash, and ignore signals.

`EngineHost` belongs to the machine, so its processes keep running when the agent dies, as they do
under a shim. Each incarnation of the agent uses it through a `FakeEngine`, which implements
`skep.worker.engine.protocol.Engine`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from random import Random

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.groups import network_owner_of, owner_in, owners_of
from skep.domain.messages.execution import ExecSpec
from skep.domain.messages.session import Assignment
from skep.domain.secret_variables import variable_secrets
from skep.domain.spec.hooks import per_replica
from skep.domain.spec.service import DOCKER, HealthCheck
from skep.domain.spec.stopping import StopPolicy, stop_policy
from skep.domain.spec.storage import content_of
from skep.domain.tasktext import Text
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine import supervision
from skep.worker.engine.adapters.port_watcher import RELOAD_S, SWEEP_PERIOD_S
from skep.worker.engine.core.log_origin import origin_of
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.protocol import (
    Execution,
    ExistingState,
    ExistingTask,
    Exit,
    HookRun,
    LogQuery,
    LogReader,
    LogsNotStored,
    NodeFacts,
    PortState,
    PortWatch,
    Prepared,
    Report,
    RunningTask,
    Started,
    ignore_report,
)
from skep.worker.storage.core.copies import ForeignMount
from tests.sim.cluster.containers import SimContainer, SimProcesses
from tests.sim.cluster.daemon import UNLISTED, Daemon, DaemonState
from tests.sim.cluster.logs import SimLogs
from tests.sim.cluster.operator_services import LATE_S, Bad, failure_mode
from tests.sim.cluster.volumes import Directory, MachineVolumes
from tests.sim.environment.network import EPOCH_NS
from tests.sim.environment.world import World

EXIT_KILLED = 137
CRASH_AFTER_S = 0.05
# Range of a job task's duration.
WORK_S = (1.0, 20.0)
# Mean duration of a hook.
HOOK_S = 0.2
READY_CHECK = HealthCheck(
    test=("CMD", "is-ready"), interval_ns=SECOND_NS, timeout_ns=2 * SECOND_NS, retries=1
)
"""A readiness check, whose results come from `EngineHost.is_ready`."""
LEADER_CHECK = replace(READY_CHECK, test=("CMD", "is-leader"))
"""A leader check, whose results come from `EngineHost.is_leader`."""
STOP_CHECK = replace(READY_CHECK, test=("CMD", "is-safe"))
"""A safe-to-stop check, whose results come from `EngineHost.is_safe`."""


@dataclass
class TaskBehavior:
    """Task behavior on one machine. Values are probabilities, seconds, or crashes per second."""

    prepare_error: float = 0.0
    start_error: float = 0.0
    is_final: float = 0.2  # Fraction of errors that are permanent.
    hang: float = 0.0
    mean_call_s: float = 0.02
    crash_rate: float = 0.0
    ignores_signal: float = 0.0
    sick: float = 0.0
    listen_s: float = 0.0  # The longest time that a task without a check takes to listen.
    unkillable_s: float = 0.0  # How long a process outlives SIGKILL, as in uninterruptible I/O.


@dataclass
class _Process:
    """A task's state on the machine. `files` holds its configs and secrets, by ID."""

    assignment: Assignment
    files: Mapping[str, bytes]
    state: ExistingState = ExistingState.PREPARED
    started: Started | None = None
    exit: Exit | None = None
    is_stopping: bool = False
    has_passed_check: bool = False
    is_recorded: bool = True
    """Whether the agent's engine has a record of it."""
    is_listening: bool = False
    """Whether the process accepts connections on its service's ports."""
    watches_namespace: bool = False
    listeners_changed: asyncio.Event = field(default_factory=asyncio.Event)
    hooks: dict[str, str | None] = field(default_factory=dict)
    """Error of each hook: "" on success, and None while it is running."""
    sick_at: float | None = None
    ended: list[asyncio.Future[None]] = field(default_factory=list)


@dataclass
class EngineHost:
    """One machine's processes.

    `on_start` and `on_signal` notify the checkers. `has_namespace` returns whether a task's network
    namespace exists. Scenarios replace `is_ready` and `is_leader` to script the results of a live
    task's `READY_CHECK` and `LEADER_CHECK`. `execute` models any command that is run in a task.
    """

    world: World
    machine: str
    rng: Random
    on_start: Callable[[Assignment, Mapping[str, bytes]], None]
    on_signal: Callable[[Assignment], None]
    has_namespace: Callable[[TaskId], bool]
    volumes: MachineVolumes
    behavior: TaskBehavior = field(default_factory=TaskBehavior)
    is_ready: Callable[[Assignment], bool] = lambda _: True
    is_leader: Callable[[Assignment], bool] = lambda _: False
    is_safe: Callable[[Assignment], bool] = lambda _: True
    listen_delay_s: Callable[[Assignment], float] = lambda _: 0.0
    """Returns how long a new process takes to listen, which is `math.inf` if it never does."""
    serves_port: Callable[[Assignment, int], bool] = lambda *_: True
    """Returns whether a listening process has a port open."""
    execute: Callable[[Assignment], Awaitable[Execution]] | None = None
    ends_one_offs: bool = True
    """Whether the tasks of one-off runs exit by themselves, as those of jobs do."""
    logs: SimLogs | None = None
    """If None, the tasks use a log driver that stores nothing."""
    _tasks: dict[TaskId, _Process] = field(default_factory=dict)
    _busy: dict[TaskId, float] = field(default_factory=dict)
    _calls: dict[Callable[[], None], bool] = field(default_factory=dict)
    _next_pid: int = 100
    daemon: Daemon = field(init=False)

    def __post_init__(self) -> None:
        self.daemon = Daemon(self.world, self.machine)
        # Raises Retryable if the machine cannot get an image.
        self.pull: Callable[[], None] = lambda: None

    def running(self) -> set[TaskId]:
        """Return the IDs of the tasks with a live process."""
        return {id_ for id_, task in self._tasks.items() if task.state is ExistingState.RUNNING}

    def assignments(self) -> list[Assignment]:
        """Return the assignments of the tasks with a live process."""
        return [self._tasks[task_id].assignment for task_id in sorted(self.running())]

    def all_held(self) -> set[TaskId]:
        """Return the IDs of all tasks that have not been removed."""
        return set(self._tasks)

    def agent_died(self, is_power_lost: bool) -> None:
        """Handle the agent's death: each pending call randomly completes or is dropped.

        A power loss also kills all processes, and leaves only their files.
        """
        calls, self._calls = list(self._calls), {}
        for call in calls:
            if not is_power_lost and self.rng.random() < 0.5:
                call()
        self._busy.clear()
        if is_power_lost:
            # Owners end first, as it appears to the next agent.
            for task_id in sorted(sorted(self.running()), key=self._count_owners):
                self._end(task_id, EXIT_KILLED, "the machine went down")

    def _count_owners(self, task_id: TaskId) -> int:
        owner_ids = self._tasks[task_id].assignment.task.owner_task_ids
        return sum(1 + self._count_owners(id_) for id_ in owner_ids if id_ in self._tasks)

    def existing(self, engine: str) -> list[ExistingTask]:
        return [
            ExistingTask(
                task_id=id_,
                engine=engine,
                started=task.started,
                exit=task.exit,
                name=task.assignment.task.name,
                volumes=self.volumes.list_anonymous(id_),
                owner_task_ids=task.assignment.task.owner_task_ids,
                log_origin=origin_of(task.assignment),
            )
            for id_, task in self._tasks.items()
            if task.assignment.spec.task.engine == engine and task.is_recorded
        ]

    async def list_running(self) -> list[RunningTask]:
        """Return the running containers that the agent's engine has a record of."""
        return [
            RunningTask(
                task_id=task.assignment.task.id,
                storage=tuple(directory.name for directory in self._list_written(task)),
                devices=task.assignment.task.devices,
            )
            for task in self._list_containers()
            if task.is_recorded
        ]

    def list_unlisted(self) -> frozenset[TaskId]:
        """Return the running containers that the daemon has forgotten."""
        ids = (task.assignment.task.id for task in self._list_containers() if task.is_recorded)
        return frozenset(ids) - self.daemon.containers

    def list_stray_mounts(self) -> list[ForeignMount]:
        """Return the mounts of the other running containers."""
        return [
            ForeignMount(
                directory=self.volumes.locate(directory.name, DOCKER), pid=task.started.pid
            )
            for task in self._list_containers()
            if task.started is not None and not task.is_recorded
            for directory in self._list_written(task)
        ]

    def _list_containers(self) -> list[_Process]:
        tasks = (self._tasks[task_id] for task_id in sorted(self.running()))
        return [task for task in tasks if task.assignment.spec.task.engine == DOCKER]

    def _list_written(self, task: _Process) -> list[Directory]:
        mounts = self.volumes.list_mounts(task.assignment.task.id)
        return [mounted.directory for mounted in mounts if not mounted.mount.is_read_only]

    def next_change(self, task_id: TaskId) -> asyncio.Future[None]:
        """Return a future that is resolved when a running task exits."""
        waiter: asyncio.Future[None] = asyncio.Future()
        self._tasks[task_id].ended.append(waiter)
        return waiter

    def find(self, task_id: TaskId) -> _Process | None:
        return self._tasks.get(task_id)

    async def call(self, task_id: TaskId, delay_s: float, work: Callable[[], None]) -> None:
        """Run `work` after the delay, and after all earlier calls for this task.

        If the caller is canceled or dies first, `work` runs either immediately or never.
        """
        at = max(self.world.now(), self._busy.get(task_id, 0.0) + 1e-6) + delay_s
        self._busy[task_id] = at
        done: asyncio.Future[None] = asyncio.Future()

        def run() -> None:
            try:
                work()
            except (Rejected, Retryable) as error:
                if not done.done():
                    done.set_exception(error)
            else:
                if not done.done():
                    done.set_result(None)

        def run_when_due() -> None:
            if self._calls.pop(run, False):
                run()

        self._calls[run] = True
        self.world.after(at - self.world.now(), run_when_due)
        try:
            await done
        except asyncio.CancelledError:
            if self._calls.pop(run, False) and self.rng.random() < 0.5:
                run()
            self._busy[task_id] = self.world.now()
            raise

    # ------------------------------------------------------------------------------- operations

    def prepare(self, assignment: Assignment, files: Mapping[str, bytes]) -> None:
        if failure_mode(assignment.spec) is Bad.IMAGE:
            raise Rejected("there is no such image")
        self.pull()
        if self.rng.random() < self.behavior.prepare_error:
            raise self._error("can't be prepared")
        self.world.trace.note("engine", f"{self.machine} prepares {assignment.task.id}")
        self._require_owners(assignment)
        task = self._tasks.setdefault(assignment.task.id, _Process(assignment, files))
        task.files = files
        if task.started is None:
            bound = replace(task.assignment.task, owner_task_ids=assignment.task.owner_task_ids)
            task.assignment = replace(task.assignment, task=bound)
        self.volumes.create_container(assignment)
        self.daemon.containers.add(assignment.task.id)

    def start(self, task_id: TaskId) -> None:
        task = self._tasks.get(task_id)
        if task is None:
            raise Rejected(f"task {task_id} is not prepared")
        if task.started is not None:
            return
        self._join(task)
        mode = task.assignment.spec.task.run.container.network_mode
        if not (mode == "host" or owner_in(mode) or self.has_namespace(task_id)):
            raise Retryable("its network is gone")
        steps = per_replica(task.assignment.spec.task.run.pre_start)
        missed = [number for number in range(len(steps)) if task.hooks.get(f"pre_start.{number}")]
        assert len(task.hooks) == len(steps), (
            f"{task_id} starts before its hooks have run: {task.hooks}"
        )
        assert not missed, f"{task_id} starts although its hooks failed: {task.hooks}"
        bad = failure_mode(task.assignment.spec)
        if bad is Bad.START:
            raise Rejected("this release can't be started")
        if self.rng.random() < self.behavior.start_error:
            raise self._error("can't be started")
        self.volumes.start_container(task_id)
        self.on_start(task.assignment, task.files)
        self._next_pid += 1
        task.state = ExistingState.RUNNING
        task.started = Started(pid=self._next_pid, started_at_ns=self._wall_ns())
        self.world.trace.note("engine", f"{self.machine} starts {task_id}")
        self._schedule_crash(task_id)
        self._schedule_listening(task_id, task.assignment)
        if bad is not None:
            self._schedule_release_failure(task_id, task, bad)
        elif task.assignment.task.run and (self.ends_one_offs or not task.assignment.task.origin):
            # A job's task does its work and exits.
            self.world.after(self.rng.uniform(*WORK_S), lambda: self._end(task_id, 0, ""))

    def _require_owners(self, assignment: Assignment) -> list[_Process]:
        if not self.running().issuperset(assignment.task.owner_task_ids):
            raise Retryable("its owner is not running")
        return [self._tasks[owner_id] for owner_id in assignment.task.owner_task_ids]

    def _join(self, task: _Process) -> None:
        """Verify that a process may start in the namespaces of a task's owners."""
        name, spec = task.assignment.task.full_name, task.assignment.spec
        if not (task.assignment.task.owner_task_ids or owners_of(spec)):
            return
        owners = self._require_owners(task.assignment)
        joined = {owner.assignment.task.service_name for owner in owners}
        if not joined.issuperset(owners_of(spec)):
            self.world.problem(f"{name} starts outside its owners' namespaces")
        for owner in owners:
            if owner.is_stopping:
                raise Retryable("its owner is stopping")
            health = owner.assignment.spec.task.run.health
            if health is not None and health.has_test and not owner.has_passed_check:
                self.world.problem(f"{name} starts before its owner has become healthy")

    def _list_dependents(self, task_id: TaskId) -> list[_Process]:
        """Return the live processes that are bound to a task and that an agent has started."""
        return [
            task
            for task in self._tasks.values()
            if task_id in task.assignment.task.owner_task_ids
            and task.state is ExistingState.RUNNING
            and task.exit is None
        ]

    def begin_hook(self, task_id: TaskId, run: HookRun) -> None:
        """Start a hook unless it has already run, and kill the previous hook."""
        task = self._tasks.get(task_id)
        if task is None:
            raise Rejected(f"task {task_id} is not prepared")
        if run.name in task.hooks:
            return
        if task.state is not (
            ExistingState.PREPARED if run.is_pre_start else ExistingState.RUNNING
        ):
            raise Retryable("the task's main process has exited")
        if run.is_pre_start:
            self._join(task)
        self._kill_hooks(task)
        task.hooks[run.name] = None
        self.world.trace.note("engine", f"{self.machine} runs {run.name} of {task_id}")

        def end() -> None:
            # Hooks never fail spontaneously: the operator does not model the resulting stack
            # rollback.
            if task.hooks[run.name] is None:
                task.hooks[run.name] = ""

        self.world.after(self.rng.expovariate(1.0 / HOOK_S), end)

    def result_of(self, task_id: TaskId, hook: str) -> str | None:
        """Return a hook's error, "" on success, or None while it is running."""
        task = self._tasks.get(task_id)
        if task is None or task.state is ExistingState.ENDED:
            raise Retryable("the task's main process has exited")
        return task.hooks[hook]

    def _kill_hooks(self, task: _Process) -> None:
        task.hooks |= {name: "killed" for name, error in task.hooks.items() if error is None}

    def responds(self, task_id: TaskId) -> bool:
        """Return whether a live task serves requests, as far as its health check could tell."""
        task = self._tasks[task_id]
        if not task.is_listening:
            return False
        is_ill = task.sick_at is not None and task.sick_at <= self.world.now()
        return not is_ill or task.assignment.spec.task.run.health is None

    def is_sick(self, task_id: TaskId) -> bool:
        """Return whether the task's health check fails."""
        task = self._tasks.get(task_id)
        is_ill = task is not None and task.sick_at is not None and task.sick_at <= self.world.now()
        return is_ill or self.rng.random() < self.behavior.sick

    def signal(self, task_id: TaskId, policy: StopPolicy | None) -> None:
        """Send the stop signal. The task exits, or is killed after its grace period."""
        task = self._tasks.get(task_id)
        if task is None or task.state is not ExistingState.RUNNING:
            return
        prepared = stop_policy(task.assignment.spec.task.run)
        grace_s = (policy or prepared).grace_ns / SECOND_NS
        is_hurried = (policy or prepared).grace_ns < prepared.grace_ns
        if task.is_stopping:
            if is_hurried and task.assignment.task.owner_task_ids:
                killed_s = grace_s + self.behavior.unkillable_s
                self.world.after(killed_s, lambda: self._end(task_id, EXIT_KILLED, "killed"))
            return
        if not is_hurried and any(live.is_recorded for live in self._list_dependents(task_id)):
            name = task.assignment.task.full_name
            self.world.problem(f"{name} is signaled before its dependents have exited")
        task.is_stopping = True
        self.on_signal(task.assignment)
        self.world.trace.note("engine", f"{self.machine} signals {task_id}")
        ignores_signal = failure_mode(task.assignment.spec) is Bad.STOP
        if ignores_signal or self.rng.random() < self.behavior.ignores_signal:
            killed_s = grace_s + self.behavior.unkillable_s
            self.world.after(killed_s, lambda: self._end(task_id, EXIT_KILLED, "killed"))
        else:
            delay_s = min(grace_s, self.rng.expovariate(1.0 / 0.1))
            self.world.after(delay_s, lambda: self._end(task_id, 0, ""))

    def remove(self, task_id: TaskId, retained_volumes: tuple[str, ...]) -> None:
        task = self._tasks.get(task_id)
        if task is not None and task.state is ExistingState.RUNNING:
            raise Retryable(f"task {task_id} still runs")
        self.volumes.remove_container(task_id, retained_volumes)
        self.daemon.containers.discard(task_id)
        if self._tasks.pop(task_id, None) is not None:
            self.world.trace.note("engine", f"{self.machine} removes {task_id}")

    def crash(self, task_id: TaskId, reason: Text = "crashed") -> None:
        """Make a running task exit with an error."""
        self._end(task_id, 1, reason)

    def revive(self, task_id: TaskId) -> None:
        """Run an exited container again, as `docker start` does."""
        self._tasks[task_id].state = ExistingState.RUNNING

    def lose_record(self, task_id: TaskId) -> None:
        """Hide a container from the engine of the next agent."""
        self._tasks[task_id].is_recorded = False

    def turn_bad(self, behavior: TaskBehavior) -> None:
        """Apply a new behavior to all tasks, including running tasks."""
        self.behavior = behavior
        for task_id in sorted(self.running()):
            self._schedule_crash(task_id)

    def set_listening(self, task_id: TaskId, is_listening: bool) -> None:
        """Open or close the listening sockets of a running task."""
        task = self._tasks.get(task_id)
        if task is not None and task.state is ExistingState.RUNNING:
            task.is_listening = is_listening
            # Other tasks may share the network namespace.
            for other in self._tasks.values():
                if other is task or other.watches_namespace:
                    other.listeners_changed.set()
                    other.listeners_changed = asyncio.Event()

    def list_open_ports(self, task_id: TaskId, ports: Iterable[int]) -> tuple[int, ...]:
        """Return the ports on which any process in a task's network namespace listens."""
        namespace = self._find_namespace(task_id)
        servers = [
            task.assignment
            for id_, task in self._tasks.items()
            if task.is_listening and self._find_namespace(id_) == namespace
        ]
        return tuple(port for port in ports if any(self.serves_port(s, port) for s in servers))

    def _find_namespace(self, task_id: TaskId) -> TaskId:
        assignment = self._tasks[task_id].assignment
        for owner_id in assignment.task.owner_task_ids:
            owner = self._tasks.get(owner_id)
            if owner and owner.assignment.task.service_name == network_owner_of(assignment.spec):
                return self._find_namespace(owner_id)
        return task_id

    def _schedule_listening(self, task_id: TaskId, assignment: Assignment) -> None:
        delay_s = self.listen_delay_s(assignment)
        if self.behavior.listen_s and assignment.listen is not None:
            delay_s += self.rng.uniform(0.0, self.behavior.listen_s)
        if not delay_s:
            self.set_listening(task_id, True)
        elif delay_s < math.inf:
            self.world.after(delay_s, lambda: self.set_listening(task_id, True))

    def _schedule_release_failure(self, task_id: TaskId, task: _Process, bad: Bad) -> None:
        """Schedule the failure of a bad release."""
        late_s = self.rng.uniform(*LATE_S)
        if bad is Bad.SICK:
            task.sick_at = self.world.now() + late_s
        elif bad in (Bad.CRASH, Bad.LATE):
            after_s = CRASH_AFTER_S if bad is Bad.CRASH else late_s
            self.world.after(after_s, lambda: self._end(task_id, 1, "a bad release"))

    def _schedule_crash(self, task_id: TaskId) -> None:
        if self.behavior.crash_rate:
            lifetime_s = self.rng.expovariate(self.behavior.crash_rate)
            self.world.after(lifetime_s, lambda: self._crash(task_id))

    def _crash(self, task_id: TaskId) -> None:
        if self.behavior.crash_rate and task_id in self.running():
            self.world.trace.fault("task_crash", f"{self.machine} {task_id}")
            self._end(task_id, self.rng.choice((0, 1, 139)), "crashed")

    def _end(self, task_id: TaskId, exit_code: int, reason: Text) -> None:
        task = self._tasks.get(task_id)
        if task is None or task.state is not ExistingState.RUNNING:
            return
        if task.assignment.task.owner_task_ids:
            self.set_listening(task_id, False)
        task.state, task.is_listening = ExistingState.ENDED, False
        self._kill_hooks(task)
        task.exit = Exit(exit_code=exit_code, finished_at_ns=self._wall_ns(), reason=reason)
        if owner_ids := task.assignment.task.owner_task_ids:
            task.exit = replace(task.exit, has_lost_owner=not self.running().issuperset(owner_ids))
        self.world.trace.note("engine", f"{self.machine} {task_id} ended {exit_code}")
        ended, task.ended = task.ended, []
        for waiter in ended:
            if not waiter.done():
                waiter.set_result(None)
        # The kernel empties a PID namespace, and the engine's guard a network namespace.
        for dependent in self._list_dependents(task_id):
            container = dependent.assignment.spec.task.run.container
            joined = owner_in(container.network_mode), owner_in(container.pid)
            if task.assignment.task.service_name in joined:
                self._end(dependent.assignment.task.id, EXIT_KILLED, "")

    def _error(self, text: str) -> Exception:
        self.world.trace.fault("engine_error", f"{self.machine} {text}")
        return Rejected(text) if self.rng.random() < self.behavior.is_final else Retryable(text)

    def _wall_ns(self) -> int:
        return EPOCH_NS + int(self.world.now() * 1e9)

    def delay_s(self) -> float:
        """Return the duration of the next call, which is occasionally long enough to look hung."""
        if self.rng.random() < self.behavior.hang:
            self.world.trace.fault("engine_hang", self.machine)
            return self.rng.uniform(1.0, 20.0)
        return self.rng.expovariate(1.0 / self.behavior.mean_call_s)


class FakeEngine:
    """An agent's engine, backed by the machine's `EngineHost`.

    Tasks are attached to networks as in the process engine, and get configs and secrets as in the
    Docker engine.
    """

    def __init__(
        self,
        host: EngineHost,
        env: Env,
        network: TaskNetwork,
        dependencies: Dependencies,
        name: str,
    ) -> None:
        self.name = name
        self._host = host
        self._env = env
        self._network = network
        self._dependencies = dependencies
        self._settling: dict[TaskId, asyncio.Task[None]] = {}

    async def reach(self) -> None:
        """Send a request to the engine's daemon, if it has one. Raises Retryable on failure."""
        if self.name == DOCKER:
            await self._host.daemon.reach(self._env)

    async def _reach_container(self, task_id: TaskId, error: type[Rejected | Retryable]) -> None:
        """Raise as `reach` does, or `error` if the daemon has forgotten the task's container."""
        await self.reach()
        is_container = self.name == DOCKER and self._host.find(task_id) is not None
        if is_container and task_id not in self._host.daemon.containers:
            raise error(UNLISTED)

    async def prepare(
        self, assignment: Assignment, node: NodeFacts, report: Report = ignore_report
    ) -> Prepared | None:
        host, task_id = self._host, assignment.task.id
        try:
            await self._network.attach(assignment)
            await self.reach()
            files = self._given(assignment)
            await host.call(task_id, host.delay_s(), lambda: host.prepare(assignment, files))
        except BaseException:
            if host.find(task_id) is None:
                self._env.spawn(f"undo-{task_id}", self._network.detach(task_id))
            raise
        volumes = host.volumes.list_anonymous(task_id)
        return Prepared(volumes=volumes) if volumes else None

    async def start(self, task_id: TaskId) -> Started:
        host = self._host
        if (task := host.find(task_id)) is None or task.started is None:
            await self._reach_container(task_id, Rejected)
        await host.call(task_id, host.delay_s(), lambda: host.start(task_id))
        task = host.find(task_id)
        if task is None or task.started is None:
            raise Retryable(f"task {task_id} was removed meanwhile")
        return task.started

    async def wait(self, task_id: TaskId) -> Exit:
        task = self._host.find(task_id)
        if task is None or task.started is None:
            raise Rejected(f"task {task_id} was never started")
        if self.name == DOCKER:
            exit_ = await supervision.wait_for_exit(self._env.clock, *self._views(task_id, None))
            await self._settled(task_id)
            return replace(exit_, has_lost_owner=bool(task.exit and task.exit.has_lost_owner))
        await self._ended(task)
        assert task.exit is not None
        return task.exit

    async def stop(self, task_id: TaskId, policy: StopPolicy | None = None) -> None:
        host = self._host
        if self.name == DOCKER:
            await host.call(task_id, 0.0, lambda: None)
            if task_id in host.running():
                views = self._views(task_id, policy)
                await supervision.send_signal(self._env.clock, *views, signal.SIGTERM)
        else:
            await host.call(task_id, 0.0, lambda: host.signal(task_id, policy))
        task = host.find(task_id)
        if task is not None and task.started is None:
            await self._network.detach(task_id)
        elif task is not None:
            await self._ended(task)

    async def remove(self, task_id: TaskId, *retained_volumes: str) -> None:
        host = self._host
        await self.reach()
        task = host.find(task_id)
        if task is not None and task.state is ExistingState.PREPARED:
            await self._network.detach(task_id)
        await host.call(task_id, host.delay_s(), lambda: host.remove(task_id, retained_volumes))

    async def probe(self, task_id: TaskId, health: HealthCheck) -> str | None:
        host = self._host
        if not health.is_builtin:
            await self._reach_container(task_id, Retryable)
        delay_s = min(host.delay_s(), health.timeout_ns / 1e9)
        if health.test not in (READY_CHECK.test, LEADER_CHECK.test, STOP_CHECK.test):
            await host.call(task_id, delay_s, lambda: None)
            if host.is_sick(task_id):
                # Real checks, such as `mysqladmin ping`, may print the password.
                return " ".join(("sick", *self._dependencies.variables.get(task_id).values()))
            if (task := host.find(task_id)) is not None:
                task.has_passed_check = True
            return None
        # These checks do not queue behind the task's other calls.
        await self._env.clock.sleep(delay_s)
        task = host.find(task_id)
        if task is None or task.state is not ExistingState.RUNNING:
            return "the task is not running"
        checks = {READY_CHECK.test: host.is_ready, LEADER_CHECK.test: host.is_leader}
        passes = checks.get(health.test, host.is_safe)
        return None if passes(task.assignment) else "exit code 1"

    async def watch_ports(self, task_id: TaskId, watch: PortWatch) -> PortState:
        task, clock = self._host.find(task_id), self._env.clock
        if task is None:
            raise Rejected(f"task {task_id} is not prepared")

        task.watches_namespace = watch.is_shared

        def inspect(task: _Process) -> PortState:
            ports: tuple[int, ...] = watch.ports or (80,)
            if watch.is_shared:
                ports = self._host.list_open_ports(task_id, ports)
            else:
                served = (port for port in ports if self._host.serves_port(task.assignment, port))
                ports = tuple(served) if task.is_listening else ()
            return PortState(ports=watch.ports, open_ports=ports)

        async def wait_for_change(task: _Process) -> None:
            while inspect(task).open_ports == watch.open_ports:
                await task.listeners_changed.wait()
                if not set(inspect(task).open_ports).issuperset(watch.open_ports or ()):
                    await clock.sleep(SWEEP_PERIOD_S + RELOAD_S)

        if watch.timeout_s is None or watch.timeout_s == math.inf or watch.open_ports is None:
            await wait_for_change(task)
        else:
            with contextlib.suppress(TimeoutError):
                await clock.within(watch.timeout_s, wait_for_change(task))
        return inspect(task)

    async def run_hook(self, task_id: TaskId, run: HookRun) -> str:
        host = self._host
        await self._reach_container(task_id, Rejected)
        await host.call(task_id, 0.0, lambda: host.begin_hook(task_id, run))
        while (error := host.result_of(task_id, run.name)) is None:
            await self._env.clock.sleep(HOOK_S / 2)
        return error

    async def existing(self) -> list[ExistingTask]:
        existing = self._host.existing(self.name)
        ended = [task.task_id for task in existing if task.state is ExistingState.ENDED]
        await asyncio.gather(*map(self._settled, ended))
        live = [task.task_id for task in existing if task.task_id not in ended]
        self._network.take_over(live, self.name)
        if self.name == DOCKER and self._host.daemon.state is not DaemonState.RUNNING:
            unknown = Exit(exit_code=None, finished_at_ns=self._env.wall(), is_provisional=True)
            return [replace(task, exit=task.exit and unknown) for task in existing]
        return existing

    async def logs(self, task_id: TaskId, query: LogQuery) -> LogReader:
        if self._host.logs is None:
            raise LogsNotStored("tasks of this engine write nothing")
        await self._reach_container(task_id, Rejected)
        if (task := self._host.find(task_id)) is None:
            raise Rejected(f"task {task_id} is not prepared")
        return self._host.logs.open(task_id, task.started, query)

    async def exec(self, task_id: TaskId, spec: ExecSpec) -> Execution:
        await self._reach_container(task_id, Rejected)
        task = self._host.find(task_id)
        if self._host.execute is None or task is None or task.state is not ExistingState.RUNNING:
            raise Rejected("nothing else can be run in this task")
        return await self._host.execute(task.assignment)

    async def close(self) -> None:
        await self._network.close()

    def _views(
        self, task_id: TaskId, policy: StopPolicy | None
    ) -> tuple[SimProcesses, SimContainer]:
        host = self._host
        stop = partial(host.signal, task_id, policy)
        return SimProcesses(host, task_id, stop), SimContainer(host, self._env, task_id, stop)

    def _given(self, assignment: Assignment) -> dict[str, bytes]:
        run, files = assignment.spec.task.run, {}
        for use in (*run.configs, *run.secrets, *content_of(run.mounts)):
            file = self._dependencies.files.get(use.id)
            if file is None:
                raise Retryable(f"{use.name} has not arrived yet")
            files[use.id] = file.data
        variables = self._dependencies.variables.get(assignment.task.id)
        for key, use in variable_secrets(run).items():
            files[use.id] = variables[key].encode()
        return files

    async def _ended(self, task: _Process) -> None:
        while task.state is ExistingState.RUNNING:
            await self._host.next_change(task.assignment.task.id)
        if task.state is ExistingState.ENDED:
            await self._settled(task.assignment.task.id)

    async def _settled(self, task_id: TaskId) -> None:
        """Detach an exited task. Once managers learn of the exit, they may reuse its address."""
        if task_id not in self._settling:
            work = self._network.detach(task_id)
            self._settling[task_id] = self._env.spawn(f"settle-{task_id}", work)
        await asyncio.shield(self._settling[task_id])
