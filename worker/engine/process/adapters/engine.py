"""The process engine: runs tasks as plain processes, without a daemon and without root.

Every task runs under a shim (`process/core/launch.py`) that outlives this process, and has a folder
(`process/core/records.py`) from which a restarted engine adopts it. A pidfd of the shim reports the
task's end at once, even if the shim is no child of this process.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
from collections.abc import Sequence
from pathlib import Path

from skep.domain.base import SECOND_NS, Pairs, TaskId
from skep.domain.messages.execution import ExecSpec
from skep.domain.messages.session import Assignment
from skep.domain.options.templates import expand
from skep.domain.signals import parse_signal
from skep.domain.spec.service import PROCESS, HealthCheck
from skep.domain.spec.stopping import StopPolicy
from skep.errors import Fatal, Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.adapters.stopping import StopActions, TaskStop
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.core.exits import EXIT_KILLED
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.process.adapters import (
    adoption,
    cgroup,
    execution,
    files,
    hooks,
    host,
    openfiles,
    probe,
    proc,
    shim,
)
from skep.worker.engine.process.adapters.leftovers import ProcessLeftovers, has_logs
from skep.worker.engine.process.adapters.logkeeper import LogKeeper
from skep.worker.engine.process.adapters.logread import TaskReader
from skep.worker.engine.process.adapters.prepare import Prepare, TaskDefaults
from skep.worker.engine.process.adapters.proc import Sweeper
from skep.worker.engine.process.adapters.task import KnownTask
from skep.worker.engine.process.core.launch import health_command
from skep.worker.engine.process.core.records import SHIM_LOG_FILE, ExitRecord
from skep.worker.engine.protocol import (
    ExistingTask,
    Exit,
    Healthy,
    HookRun,
    LogQuery,
    LogReader,
    LogsReclaimed,
    NodeFacts,
    Report,
    Started,
    ignore_report,
)

log = logging.getLogger(__name__)

# Two can spawn processes while others sync or read /proc; more would only compete.
THREADS = 4
CLOSE_DEADLINE_S = 5.0
NO_DEFAULTS = TaskDefaults()


class ProcessEngine:
    """See `skep.worker.engine.protocol.Engine`.

    `root` is this engine's own folder; `cgroup_name` names the node's control groups, and is unique
    on this machine. `network` connects tasks to networks.
    """

    def __init__(
        self,
        root: Path,
        env: Env,
        cgroup_name: str,
        network: TaskNetwork | None = None,
        defaults: TaskDefaults = NO_DEFAULTS,
    ) -> None:
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._root = root.absolute()
        self._env = env
        self._boot_id = proc.read_boot_id()
        shared = defaults.storage.places.shared if defaults.storage else ""
        self._tools = host.find_tools(defaults.launcher, shared)
        self._cgroups = cgroup.detect(cgroup_name)
        self._network = network or TaskNetwork(env)
        self._prepare = Prepare(self._cgroups, env.node, defaults)
        self._tasks: dict[TaskId, KnownTask] = {}
        self._loading: dict[TaskId, asyncio.Task[KnownTask | None]] = {}
        self._work = Work(env, "process-engine", THREADS)
        # It may wait for names of file servers, which must not hold up the tasks that run.
        self._preparing = Work(env, "process-prepare", THREADS)
        self._hooks = hooks.Hooks(env, self._work, self._tools, self._boot_id)
        self._sweeper = Sweeper(env, self._work.in_thread)
        self._logs = LogKeeper(env)
        self.leftovers = ProcessLeftovers((str(self._root),), self._tasks, self._logs, self._work)
        self._is_closed = False

    @property
    def name(self) -> str:
        return PROCESS

    @property
    def notes(self) -> Pairs:
        """The limits that this engine can enforce, for the node's description."""
        return host.notes(self._cgroups.note if self._cgroups is not None else "")

    async def prepare(
        self, assignment: Assignment, node: NodeFacts, report: Report = ignore_report
    ) -> None:
        """See `Engine.prepare`. A started task stays as it is."""
        task_id = TaskId(assignment.task.id)
        known = await self._find(task_id)
        if known is not None and known.started is not None:
            return
        folder, undo = self._folder(task_id), f"engine-undo-{task_id}"
        await self._work.ended(undo)  # It would take away what this attempt makes.
        try:
            attached = await self._network.attach(assignment)
            record = await self._preparing.in_thread(
                self._prepare.write, folder, assignment, node, attached
            )
        except BaseException:
            # An unknown task would never be detached. The next attempt attaches it again.
            self._work.keep(undo, self._network.detach(task_id))
            raise
        self._tasks.setdefault(task_id, KnownTask(record, folder)).record = record

    async def start(self, task_id: TaskId) -> Started:
        """See `Engine.start`. An ended task is not started again; `wait` reports its exit."""
        task = await self._get(task_id)
        if task.started is None:
            await self._work.whole(f"engine-start-{task_id}", self._start(task))
        assert task.started is not None
        return task.started

    async def wait(self, task_id: TaskId) -> Exit:
        task = await self._get(task_id)
        await task.ended.wait()
        if task.exit is None:
            raise Rejected(f"task {task_id} was removed before it was ever started")
        return task.exit

    async def stop(self, task_id: TaskId, policy: StopPolicy | None = None) -> None:
        """See `Engine.stop`. The signal goes to the task's own process, as with Docker."""
        task = await self._find(task_id)
        if task is None:
            return
        async with task.change:
            await self._work.in_thread(hooks.end, task.folder)
            if task.started is None:
                await self._logs.ended(task_id)
                await self._network.detach(task_id)
            if not task.is_running:
                return
            if task.stop is None or task.stopping is None:
                prepared = StopPolicy(signal="", grace_ns=task.record.stop_grace_ns)
                task.stop = TaskStop(policy or prepared, self._stop_actions(task), task.ended)
                task.stopping = self._work.keep(f"engine-stop-{task_id}", task.stop.run(task_id))
            elif policy is not None:
                task.stop.change(policy)
        await asyncio.shield(task.stopping)

    async def remove(self, task_id: TaskId, *retained_volumes: str) -> None:
        """See `Engine.remove`. Raises Rejected for a running task."""
        task = await self._find(task_id)
        if task is None:
            await self._work.in_thread(files.remove_task, self._folder(task_id))
            return
        await self._work.whole(f"engine-remove-{task_id}", self._remove(task_id, task))

    async def probe(self, task_id: TaskId, health: HealthCheck) -> str | Healthy | None:
        """See `Engine.probe`. The test has the task's environment, user, folder and limits."""
        task = await self._get(task_id)
        if task.problem or not task.is_running:
            return task.problem or "the task is not running"
        field, values = "spec.task.run.health.test", task.record.values
        test = health_command(tuple(expand(part, values, field) for part in health.test))
        work = self._work.in_thread(probe.spawn, task, self._tools, test)
        spawning = self._work.keep(f"engine-probe-{task_id}", work)
        try:
            running = await asyncio.shield(spawning)
        except OSError as error:
            return f"{test[0]}: {error.strerror}"
        except asyncio.CancelledError:
            spawning.add_done_callback(probe.abandon)
            raise
        complaint = await probe.result(running, self._env.clock, health.timeout_ns / SECOND_NS)
        return complaint or await openfiles.look(task, self._work, self._env.clock)

    async def run_hook(self, task_id: TaskId, run: HookRun) -> str:
        """See `Engine.run_hook`. It has the task's user, limits and networks."""
        task = await self._get(task_id)
        if task.problem:
            return task.problem
        if run.is_confined:
            self._prepare.check_confined_program(task.record)
        if run.is_before:
            await self._make_cgroups(task)
            self._logs.watch(task_id, task.place)
        return await self._hooks.run(task, run)

    async def check_confined_program(self, task_id: TaskId) -> None:
        """Raise Rejected if deployers may not run programs in a task. Other engines' tasks pass."""
        if task_id.isalnum() and (task := await self._find(task_id)) is not None:
            self._prepare.check_confined_program(task.record)

    async def exec(self, task_id: TaskId, spec: ExecSpec) -> execution.ProcessExecution:
        task = await self._get(task_id)
        if task.problem or not task.is_running:
            raise Rejected(f"task {task_id} is {task.problem or 'not running'}")
        starting = execution.start(self._env, self._work, task, self._tools, spec)
        return await self._work.begin(f"engine-exec-{task_id}", starting)

    async def existing(self) -> Sequence[ExistingTask]:
        found = []
        task_ids = await self._work.in_thread(files.list_tasks, self._root)
        tasks = await asyncio.gather(*map(self._find, task_ids), return_exceptions=True)
        for task_id, task in zip(task_ids, tasks, strict=True):
            if isinstance(task, Retryable):
                # No single task may keep the agent from its others.
                await self._work.in_thread(adoption.give_up, self._root, task_id, task)
            elif isinstance(task, BaseException):
                raise task
            elif task is None:
                await self._work.in_thread(adoption.forget, self._folder(task_id))
            else:
                found.append(task.describe())
        if self._cgroups is not None:
            await self._work.in_thread(self._cgroups.clean, self._tasks.__contains__)
        live = (task_id for task_id, task in self._tasks.items() if task.exit is None)
        self._network.take_over(live)
        return found

    async def logs(self, task_id: TaskId, query: LogQuery) -> LogReader:
        task = await self._get(task_id)
        if task.exit is not None and not await self._work.in_thread(has_logs, task.folder):
            raise LogsReclaimed

        def has_ended() -> bool:
            return task.started is not None and not self._logs.is_running(task_id)

        reader = TaskReader(self._logs, task_id, query, has_ended)
        await reader.open(task.place)
        return reader

    async def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        for task in self._tasks.values():
            if task.stopping is not None:
                task.stopping.cancel()
        await self._work.close(CLOSE_DEADLINE_S)
        await self._preparing.close(CLOSE_DEADLINE_S)
        for task in self._tasks.values():
            task.unwatch()
            task.close_output()
        self._logs.close()
        await self._network.close()

    # ------------------------------------------------------------------------ finding tasks

    def _folder(self, task_id: TaskId) -> Path:
        if not task_id.isalnum():
            raise Rejected(f'"{task_id}" is no task id')
        return self._root / task_id

    async def _get(self, task_id: TaskId) -> KnownTask:
        task = await self._find(task_id)
        if task is None:
            raise Rejected(f"task {task_id} was never prepared on this node")
        return task

    async def _find(self, task_id: TaskId) -> KnownTask | None:
        """The task, which may have to be adopted from its folder."""
        if self._is_closed:
            raise Fatal("the process engine is closed")
        if task_id in self._tasks:
            return self._tasks[task_id]
        loading = self._loading.get(task_id)
        if loading is None:
            loading = self._work.keep(f"engine-adopt-{task_id}", self._adopt(task_id))
            self._loading[task_id] = loading
            loading.add_done_callback(lambda _: self._loading.pop(task_id))
        return await asyncio.shield(loading)

    async def _adopt(self, task_id: TaskId) -> KnownTask | None:
        folder = self._folder(task_id)
        read = adoption.read_task
        found = await self._work.in_thread(read, self._root, task_id, self._cgroups, self._tools)
        if found is None:
            return None
        record, problem = found
        task = KnownTask(record, folder, problem=problem)
        await self._inspect(task)
        if problem and task.started is None:
            return None
        return self._tasks.setdefault(task_id, task)

    async def _inspect(self, task: KnownTask) -> None:
        """Read from its folder whether a task was started, and watch or settle it."""
        clock = self._env.clock
        found = await adoption.find_main(task.folder, self._work.in_thread, clock)
        if found is None:
            return
        task.main, started_ns = found
        is_old = task.main.boot_id != self._boot_id
        task.shim_fd = None if is_old else proc.open_shim(task.main)
        if task.shim_fd is None and self._logs.is_read(task.record.task_id):
            # It ended too soon to be watched. Readers who follow its output since before its start
            # must get all of it before they get its end.
            self._logs.watch(task.record.task_id, task.place)
        task.started = Started(pid=task.main.pid, started_ns=started_ns)
        if task.shim_fd is None:
            await self._settle(task)
        else:
            self._watch(task, task.shim_fd)

    # ---------------------------------------------------------------------- starting tasks

    async def _start(self, task: KnownTask) -> None:
        async with task.change:
            if task.started is not None:
                return
            await self._make_cgroups(task)
            try:
                launched = await self._work.in_thread(
                    shim.launch, task.folder, task.record, self._boot_id, self._tools
                )
            except OSError as error:
                raise Retryable(f"task {task.record.task_id} can't be started: {error}") from error
            if launched is not None:
                task.shim_output = launched.output
                await shim.announced(launched, self._env.clock, adoption.ANNOUNCE_DEADLINE_S)
            await self._inspect(task)
            if task.started is None:
                if launched is not None:
                    task.close_output()
                    proc.reap(launched.pid)
                words = files.last_line(task.folder / SHIM_LOG_FILE)
                raise Retryable(f"task {task.record.task_id}: its shim ended early: {words}")

    async def _make_cgroups(self, task: KnownTask) -> None:
        task_id, limits = task.record.task_id, task.record.limits
        if self._cgroups is not None and task.record.cgroups:
            try:
                await self._work.in_thread(self._cgroups.create, task_id, limits)
            except OSError as error:
                raise Retryable(f"task {task_id} can't be started: {error}") from error

    def _watch(self, task: KnownTask, shim_fd: int) -> None:
        def end() -> None:
            task.unwatch()
            self._work.keep(f"engine-end-{task.record.task_id}", self._settle(task))

        asyncio.get_running_loop().add_reader(shim_fd, end)
        self._logs.watch(task.record.task_id, task.place)

    # ------------------------------------------------------------------------ ending tasks

    async def _settle(self, task: KnownTask) -> None:
        """End what is left of a task whose shim has ended, and record its exit."""
        assert task.main is not None
        main, record = task.main, task.record
        own_exit = task.close_output()
        if main.boot_id == self._boot_id:
            proc.reap_shim(main)
            await self._work.in_thread(hooks.end, task.folder)
            await self._sweep(task)
        is_oom = self._cgroups is not None and self._cgroups.was_out_of_memory(record.task_id)
        try:
            found = await self._work.in_thread(
                shim.settle, task.folder, main, self._boot_id, own_exit
            )
            keep = functools.partial(shim.keep, task.folder, record, found, is_oom=is_oom)
            kept = await self._work.in_thread(keep)
        except OSError as error:
            kept = ExitRecord(exit_code=EXIT_KILLED, reason=f"how it ended is unknown: {error}")
        await self._logs.ended(record.task_id)
        # Managers may give its address to another task once its end is reported.
        await self._network.detach(record.task_id)
        ended_ns = self._env.wall() if kept.ended_ns is None else kept.ended_ns
        task.exit = Exit(exit_code=kept.exit_code, ended_ns=ended_ns, reason=kept.reason)
        task.ended.set()

    def _stop_actions(self, task: KnownTask) -> StopActions:
        main = task.main
        assert main is not None

        async def send(name: str) -> None:
            """Send a signal; "" is the one that the task was prepared with."""
            number = parse_signal(name, "stop_signal") if name else task.record.stop_signal
            proc.signal_main(main, number)

        async def kill() -> None:
            """Kill the task's own process. The shim waits for it and records its exit."""
            proc.signal_main(main, 9)

        async def force() -> None:
            await self._sweep(task)
            await self._work.in_thread(proc.kill_silent_shim, main)

        return StopActions(send, kill, force)

    async def _sweep(self, task: KnownTask) -> None:
        """Kill all processes in a task's session and control groups."""
        assert task.main is not None
        if task.record.cgroups:
            with contextlib.suppress(TimeoutError):
                await self._work.in_thread(cgroup.kill_all, task.record.cgroups)
        await self._sweeper.sweep(task.main)

    async def _remove(self, task_id: TaskId, task: KnownTask) -> None:
        async with task.change:
            if task.is_running:
                raise Rejected(f"task {task_id} is running: stop it first")
            if self._cgroups is not None and task.record.cgroups:
                await self._work.in_thread(self._cgroups.remove, task_id)
            await self._logs.forget(task_id)
            if task.exit is None:
                await self._network.detach(task_id)
            await self._work.in_thread(files.remove_task, task.folder)
            self._tasks.pop(task_id, None)
            task.ended.set()
