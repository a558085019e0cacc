"""The Docker engine, which runs tasks as containers.

Containers outlive the agent, and also dockerd if live-restore is enabled. Only containers labeled
with this node's ID are ever modified.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from collections.abc import Sequence
from functools import partial
from typing import Any

from skep.domain.base import Pairs, TaskId, replace
from skep.domain.messages.execution import ExecSpec, TaskJob
from skep.domain.messages.session import Assignment
from skep.domain.rows.devices import DeviceInventory
from skep.domain.shipping import is_shipped
from skep.domain.signals import parse_signal
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import DOCKER, HealthCheck
from skep.domain.spec.stopping import StopPolicy
from skep.errors import Fatal, Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine import supervision
from skep.worker.engine.adapters import builtin_probe
from skep.worker.engine.adapters.generator_execution import GeneratorExecution
from skep.worker.engine.adapters.http_prober import HttpProber
from skep.worker.engine.adapters.port_watcher import PortWatcher
from skep.worker.engine.adapters.stopping import StopActions, TaskStop
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters import cgroups, execution, probe, task_ops, volumes
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.attach import ContainerAttachment
from skep.worker.engine.docker.adapters.cleanup import Cleaner, ContainerOwnership
from skep.worker.engine.docker.adapters.container import EngineContainer, TrackedTask
from skep.worker.engine.docker.adapters.devices import DeviceScanner
from skep.worker.engine.docker.adapters.files import ContainerFiles, unmount_tmpfs
from skep.worker.engine.docker.adapters.hooklog import open_merged_log
from skep.worker.engine.docker.adapters.hooks import HookRunner
from skep.worker.engine.docker.adapters.images import Images
from skep.worker.engine.docker.adapters.leftovers import ContainerLeftovers
from skep.worker.engine.docker.adapters.logs import open_log
from skep.worker.engine.docker.adapters.populate import Populator
from skep.worker.engine.docker.adapters.preflight import PreflightChecker
from skep.worker.engine.docker.adapters.prepare import Preparer
from skep.worker.engine.docker.adapters.probe import ContainerNetwork
from skep.worker.engine.docker.adapters.tasks import DockerEngineConfig, TaskTracker
from skep.worker.engine.docker.adapters.volumes import (
    DockerVolumes,
    remove_container,
    remove_scratch_volumes,
)
from skep.worker.engine.docker.adapters.watch import ContainerWatcher
from skep.worker.engine.docker.core.capabilities import EngineCapabilities
from skep.worker.engine.docker.core.description import (
    build_attributes,
    data_paths,
    find_unsupported_reason,
)
from skep.worker.engine.docker.core.devices import read_support
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.namespaces import select_owners
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import (
    NODE_LABEL,
    TASK_LABEL,
    ContainerRecord,
    expand_check,
    get_started,
)
from skep.worker.engine.docker.core.state import is_live, parse_started
from skep.worker.engine.protocol import (
    ExistingState,
    ExistingTask,
    Exit,
    HookRun,
    LogQuery,
    LogReader,
    LogsReclaimed,
    NodeFacts,
    PortState,
    PortWatch,
    Prepared,
    Report,
    RunningTask,
    SaveLogs,
    Started,
    discard_logs,
    ignore_report,
)

log = logging.getLogger(__name__)

# After this, fall back to the saved records so that the agent can adopt its other tasks.
FIRST_LISTING_DEADLINE_S = 5.0
CLOSE_DEADLINE_S = 5.0
PRUNE_DEADLINE_S = 2.0
PRUNE_PERIOD_S = 0.05
# Bounds the wait for the engine's word on whether a task that must stop has started.
CANCEL_START_DEADLINE_S = 5.0
THREADS = 2
# dockerd's error for a running container that it has lost track of.
ID_IN_USE_ERROR = "id already in use"
STARTED_IN_ISOLATION = "the container was started outside of Skep, without its owner's namespaces"


class DockerEngine:
    """An `Engine` that runs tasks as containers. Create, use and close it on one event loop."""

    def __init__(
        self, env: Env, api: DockerApi, config: DockerEngineConfig, prober: HttpProber
    ) -> None:
        self._env = env
        self._prober = prober
        self._api = api
        self._config = config
        self._network = config.network
        self._files = ContainerFiles(config.paths)
        self._work = BackgroundWork(env, "docker-engine", THREADS)
        self._ports = PortWatcher(env.clock, self._work)
        node_id = config.owner.node_id
        self._tasks = TaskTracker(env, api, self._files, self._work, config)
        self.groups = self._tasks.groups
        self.leftovers = ContainerLeftovers(
            api, self._tasks, self._files, self._work, self._remove_containers
        )
        self.save_logs: SaveLogs = discard_logs
        self.cleaner: Cleaner | None = None
        if config.cleanup is not None:
            label = ContainerOwnership(
                NODE_LABEL, node_id, self._tasks.ids, self._tasks.preparing.values
            )
            self.cleaner = Cleaner(api, env, label, config.cleanup)
        self.images = Images(api, env, self.cleaner)
        self.volumes = DockerVolumes(env, api, self._work, node_id, self._tasks.container_ids)
        self.watch = ContainerWatcher(api, env, f"{NODE_LABEL}={node_id}")
        self.watch.on_disconnect = self._tasks.on_disconnect
        self._preflight = PreflightChecker(api, self._files, self._work)
        populator = Populator(api, self._work, config.filler)
        self.devices = DeviceScanner(is_local=api.url.startswith("unix://"))
        self._preparer = Preparer(
            api,
            self.images,
            self._files,
            self._work,
            config,
            self._preflight,
            populator,
            self.volumes,
            self.devices,
        )
        self._hooks = HookRunner(env, api, self._files, self._work, self.groups.update_watchdog)
        self._watching: asyncio.Task[None] | None = None
        self._notes: tuple[EngineCapabilities, Pairs] | None = None
        self._unpruned: set[str] = set()
        self._has_info = False
        self._is_closed = False

    @property
    def name(self) -> str:
        return DOCKER

    async def ping(self) -> None:
        """Raise Retryable if the engine is unavailable."""
        if not self._has_info:
            # dockerd responds to pings even while containerd is hung.
            await self.notes()
        else:
            await self._api.ping()

    async def notes(self) -> Pairs:
        """Return the engine's node attributes. Raises Retryable if the engine is unavailable."""
        try:
            notes = await self._read_notes()
        except Retryable:
            self._has_info = False
            raise
        self._has_info = True
        return notes

    async def _read_notes(self) -> Pairs:
        capabilities = await self._api.get_capabilities()
        try:
            if (
                capabilities.has_slow_info
                and self._notes is not None
                and self._notes[0] is capabilities
            ):
                await self._api.read(ApiPath("_ping"))
                return self._notes[1]
            info = await self._api.info()
        except ApiError as error:
            raise Retryable(f"failed to get Docker engine info: {error}") from error
        # A reload of the engine's configuration can change this at any time.
        has_live_restore = capabilities.outlives_engine or bool(info.get("LiveRestoreEnabled"))
        self._tasks.engine.has_live_restore = has_live_restore
        self.leftovers.data_paths = data_paths(info)
        if self.cleaner is not None:
            self.cleaner.data_paths = self.leftovers.data_paths
        if reason := find_unsupported_reason(info):
            raise Retryable(reason)
        version = await self._api.version()
        self.devices.set_engine(capabilities, read_support(info, version))
        self._notes = capabilities, build_attributes(info, version)
        return self._notes[1]

    async def read_inventory(self) -> DeviceInventory:
        """Return the node's devices, according to the engine's last response to `notes`."""
        return await self._work.in_thread(self.devices.read)

    async def get_data_root(self) -> str:
        """Return the engine's data directory. Raises Retryable if it is unknown."""
        if not self.leftovers.data_paths:
            await self.notes()
        if not self.leftovers.data_paths:
            raise Retryable("the Docker engine does not report its data directory")
        return self.leftovers.data_paths[0]

    async def check_task_volumes(self, task_id: TaskId) -> None:
        """Verify that a task uses no admin-only volume. Tasks of other engines are ignored.

        Raises:
            Rejected: The task uses an admin-only volume.
            Retryable: The volumes cannot be inspected.
        """
        if (task := self._tasks.find(task_id)) is not None:
            await volumes.check_container(self._api, task.record.container_id)

    async def remove_volume(self, name: str) -> None:
        """Remove an engine volume and its data, if it exists.

        Exited task containers that still reference the volume are removed first.

        Raises:
            Retryable: The volume is still in use or cannot be removed.
        """
        try:
            node_label = f"{NODE_LABEL}={self._config.owner.node_id}"
            containers = await self._api.containers(node_label, volume=[name])
            exited = [container for container in containers if container["State"] != "running"]
            # Otherwise, the deadlines of the copies would add up.
            await self.save_logs([_get_task_id(container) for container in exited])
            for container in exited:
                await self._remove_container(container)
            await self._api.delete(ApiPath("volumes", name))
        except ApiError as error:
            if error.status == CONFLICT:
                raise Retryable("volume is in use by another container") from error
            if error.status != NOT_FOUND:
                raise Retryable(
                    f"the Docker engine failed to remove the volume: {error}"
                ) from error
        await self.volumes.remove_protected(name)

    async def prepare(
        self, assignment: Assignment, node: NodeFacts, report: Report = ignore_report
    ) -> Prepared:
        """Create a task's container. Do nothing if the task has already been started."""
        self._start_watching()
        task_id = assignment.task.id
        task = self._tasks.find(task_id)
        if task is not None and (task.record.started or task.record.exit):
            return Prepared(volumes=task.record.volumes)
        undo = f"docker-undo-{task_id}"
        await self._work.wait_for(undo)  # A pending cleanup would undo this attempt's work.
        self._tasks.preparing[task_id] = self._env.now()
        try:
            has_project = any(map(is_shipped, assignment.spec.task.run.mounts))
            root = await self.volumes.locate_root() if has_project else None
            owners = self.groups.require_owners(assignment.task.owner_task_ids)
            joined = select_owners(assignment.spec.task.run.container, owners)
            attached = await self._preparer.attach(assignment)
            record = await self._preparer.create(assignment, node, attached, joined, report)
        except BaseException:
            # An untracked task would never be detached. The next attempt reattaches it.
            self._work.spawn(undo, self._undo_prepare(task_id))
            raise
        finally:
            self._tasks.preparing.pop(task_id, None)
        self._tasks.add(TrackedTask(record, may_run=False, project_root=root))
        return Prepared(volumes=record.volumes)

    async def _check_project_root(self, task: TrackedTask) -> None:
        """Raise Rejected if a container would write to a data root that the engine has left."""
        if task.project_root and task.project_root != await self.volumes.locate_root():
            raise Rejected("the engine's data root has moved since the container was created")

    async def start(self, task_id: TaskId) -> Started:
        """Start a task's container. An exited task is not restarted; `wait` reports its exit."""
        task = self._get(task_id)
        if task.record.started is None:
            # A request to an engine that hangs could not be withdrawn if the task must stop.
            await self._api.ping()
            await self._check_project_root(task)
            with self.groups.joining(task):
                await self._work.run_shielded(f"docker-start-{task_id}", self._start(task))
        started = get_started(task.record)
        assert started is not None
        return started

    async def wait(self, task_id: TaskId) -> Exit:
        """Wait for a task to exit, even while the engine is unavailable. See `Engine.wait`."""
        task = self._get(task_id)
        await task.ended.wait()
        if task.record.exit is None:
            raise Rejected(f"task {task_id} was removed before it started")
        return task.record.exit

    async def stop(self, task_id: TaskId, policy: StopPolicy | None = None) -> None:
        """Stop a task by signaling its container's main process. See `Engine.stop`."""
        task = self._tasks.find(task_id)
        if task is None:
            return
        if task.record.started is None:
            await self._cancel_start(task)
        if not task.is_running:
            return
        if task.stop is None or task.stopping is None or task.stopping.done():
            task.is_stop_requested = True
            prepared = StopPolicy(
                signal=task.record.stop_signal, grace_ns=task.record.stop_grace_ns
            )
            task.stop = TaskStop(policy or prepared, task.ended)
            stopping = task.stop.run(task_id, self._stop_actions(task))
            task.stopping = self._work.spawn(f"docker-stop-{task_id}", stopping)
        elif policy is not None:
            task.stop.change(policy)
        await asyncio.shield(task.stopping)

    async def signal(self, task_id: TaskId, name: str) -> None:
        """Send a signal to a task's main process. Raises Rejected if the task is not running."""
        task = self._get(task_id)
        if not task.is_running:
            raise Rejected(f"task {task_id} is not running")
        await self._stop_actions(task).send(name)

    async def remove(self, task_id: TaskId, *retained_volumes: str) -> None:
        """Remove a task's containers and files. Raises Rejected if the task is running."""
        await self._work.run_shielded(
            f"docker-remove-{task_id}", self._remove(task_id, retained_volumes)
        )

    async def probe(self, task_id: TaskId, health: HealthCheck) -> str | None:
        """Run one of a task's checks once. Raises Retryable if it could not be started."""
        task = self._get(task_id)
        if not task.is_running:
            return probe.NOT_RUNNING
        if health.is_builtin:
            probed = probe.describe(task.record, task.known_listeners)
            return await builtin_probe.run(
                self._env.clock, self._work, self._prober, probed, health
            )
        check = expand_check(task.record, health)
        return await probe.run(self._api, self._env, self._work, task.record.container_id, check)

    async def watch_ports(self, task_id: TaskId, watch: PortWatch) -> PortState:
        """Wait until a task starts or stops listening. See `Engine.watch_ports`."""
        task = self._get(task_id)
        if (started := task.record.started) is None:
            raise Rejected(probe.NOT_RUNNING)
        try:
            probed = probe.describe(task.record, task.known_listeners)
        except Retryable as error:
            raise Rejected(str(error)) from None
        return await self._ports.watch(probed, started.pid, watch)

    async def run_hook(self, task_id: TaskId, run: HookRun) -> str:
        task = self._get(task_id)
        if not run.is_pre_start:
            return await self._hooks.run(task, run)
        await self._check_project_root(task)
        with self.groups.joining(task):
            error = await self._hooks.run(task, run)
        # The step may have been killed because of an owner.
        self.groups.require_owners(task.record.owner_task_ids)
        return error

    async def existing(self) -> Sequence[ExistingTask]:
        """Return all existing container tasks.

        If the engine does not respond, the saved records are checked against the kernel only.
        """
        for record in await self._work.in_thread(self._files.read_records):
            if self._tasks.find(record.task_id) is None:
                self._tasks.add(TrackedTask(record))
        self._start_watching()
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(FIRST_LISTING_DEADLINE_S, self.watch.attempted.wait())
        for task in self._tasks:
            self._tasks.watch(task)
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(FIRST_LISTING_DEADLINE_S, self._wait_for_past_exits())
        await self.groups.update_watchdog()
        tasks = [_to_existing_task(task.record) for task in self._tasks]
        live = [existing.task_id for existing in tasks if existing.state is not ExistingState.ENDED]
        self._network.take_over(live, DOCKER)
        self._tasks.is_reported = True
        return tasks

    async def list_running(self) -> Sequence[RunningTask]:
        """Return the tasks that have processes, without using the engine."""
        return await self._tasks.list_running()

    def list_unlisted(self) -> frozenset[TaskId]:
        """Return the running tasks that were missing from the engine's last listing."""
        return frozenset(t.record.task_id for t in self._tasks if t.is_unlisted and t.is_running)

    async def logs(self, task_id: TaskId, query: LogQuery) -> LogReader:
        task = self._get(task_id)
        if task.record.is_reclaimed:
            raise LogsReclaimed
        if task.record.started is None and (step := await self._hooks.find_failed_step(task)):
            return await open_log(self._api, self._env, step, query)
        name = task.record.container_id or task.record.name
        open_container = partial(open_log, self._api, self._env, name)
        return await open_merged_log(open_container, self._hooks.get_log(task_id), query)

    async def exec(self, task_id: TaskId, spec: ExecSpec) -> execution.ContainerExecution:
        task = self._get(task_id)
        if not task.is_running:
            raise Rejected(f"task {task_id} is not running")
        return await execution.start(self._api, self._env, task.record.container_id, spec)

    async def find_network(self, task_id: TaskId) -> ContainerNetwork:
        """Return a running task's network. Raises Rejected or Retryable on failure."""
        return await probe.find_network(self._api, self._get(task_id).record)

    async def attach(self, task_id: TaskId, spec: ContainerSpec) -> ContainerAttachment:
        """Attach to a prepared task's standard streams. Raises Rejected or Retryable on failure."""
        attachment = ContainerAttachment(
            self._api,
            self._env,
            self._get(task_id),
            is_tty=spec.is_tty,
            has_input=spec.is_stdin_open,
        )
        await attachment.open()
        return attachment

    def start_operation(self, job: TaskJob) -> GeneratorExecution:
        """Start an operation, such as top or cp, on a task.

        Raises Rejected if the task is not running.
        """
        task = self._get(TaskId(job.task))
        if not task.is_running:
            raise Rejected(f"task {job.task} is not running")
        return task_ops.start(self._api, task.record.container_id, job)

    def unmount_secrets(self) -> None:
        """Unmount the secrets tmpfs. Call this only when no tasks are left."""
        unmount_tmpfs(self._config.paths.secrets)

    async def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._prober.close()
        if self.cleaner is not None:
            await self.cleaner.close()
        for task in self._tasks:
            self._tasks.unwatch(task)
        long_running = [task.stopping for task in self._tasks] + [self._watching]
        for background in long_running:
            if background is not None:
                background.cancel()
        await self.images.close()
        await self.volumes.close()
        await self._work.close(CLOSE_DEADLINE_S)
        await self._api.close()

    # ------------------------------------------------------------------------ finding tasks

    def _get(self, task_id: TaskId) -> TrackedTask:
        if self._is_closed:
            raise Fatal("the Docker engine is closed")
        task = self._tasks.find(task_id)
        if task is None:
            raise Rejected(f"task {task_id} has not been prepared on this node")
        return task

    def _start_watching(self) -> None:
        if self._watching is None and not self._is_closed:
            watching = self.watch.run(self._on_listing, self._tasks.on_event)
            self._watching = self._work.spawn("docker-watch", watching)
            if self.cleaner is not None:
                self.cleaner.start()

    async def _wait_for_past_exits(self) -> None:
        for task in self._tasks:
            if task.is_ending:
                await task.ended.wait()

    async def _on_listing(self, listing: Sequence[dict[str, Any]]) -> None:
        await self._tasks.on_listing(listing)
        late, self._tasks.late = self._tasks.late, []
        for task_id in late:
            log.warning(
                "task=%s why=task was already replaced when it was discovered, stopping it", task_id
            )
            self._work.spawn(f"docker-late-{task_id}", self._stop_and_remove(task_id))

    async def _stop_and_remove(self, task_id: TaskId) -> None:
        with contextlib.suppress(Rejected, Retryable):
            await self.stop(task_id)
            # Without an assignment, there is no way to tell whether its anonymous volumes are
            # retained.
            await self.remove(task_id, *dict(self._get(task_id).record.volumes).values())

    # ---------------------------------------------------------------- starting and stopping

    async def _start(self, task: TrackedTask) -> None:
        async with task.lock:
            if task.record.started is not None:
                return
            # A task can wait for a long time after it has been prepared.
            await self._preparer.verify_devices(task.record.devices)
            await self._hooks.save_step_output(task)
            task.may_run = True
            record = task.record = replace(task.record, is_start_withheld=False)
            await self._work.in_thread(self._files.write, record)
            try:
                await self._work.in_thread(self._files.link, record)
                self.groups.require_owners(record.owner_task_ids)
                await self._api.start(record.container_id)
            except ApiError as error:
                self._preflight.clear_cache()
                if ID_IN_USE_ERROR in str(error):
                    # dockerd was killed after starting this container but before saving its state.
                    # It cannot start the container again while it is running.
                    await self._tasks.kill_processes(record)
                raise translate_error(error, "failed to start container") from error
            details = await self._tasks.inspect(record.container_id)
            state = details["State"] if details is not None else {}
            started = parse_started(state, record.health)
            if started is None:
                # The container was removed right after it started.
                started = Started(pid=0, started_at_ns=self._env.wall(), health=record.health)
            if started.pid and any(grant.is_cdi for grant in record.devices):
                await self._check_devices(record, started.pid)
            task.has_died |= not is_live(state)
            self._tasks.record_start(task, started)
            await self._work.in_thread(self._files.write, task.record)
            if record.network_owner_id is not None:
                # The runtime now refuses a restart, whose processes nothing would watch.
                await self._work.in_thread(self._files.unlink, record.container_id)
                await self.groups.update_watchdog()
            if record.steps:
                self._work.spawn(f"docker-steps-{record.task_id}", self._hooks.remove_steps(task))

    async def _check_devices(self, record: ContainerRecord, pid: int) -> None:
        """Kill a container that has been given the wrong device, and raise Rejected."""
        is_cached = (await self._api.get_capabilities()).caches_device_numbers
        check = partial(self.devices.check_container, pid, record.devices, is_cached=is_cached)
        try:
            await self._work.in_thread(check)
        except Rejected:
            await self._tasks.kill_processes(record)
            raise

    async def _cancel_start(self, task: TrackedTask) -> None:
        """Leave a task either started, or without processes. Raises Rejected or Retryable."""

        async def ask_engine() -> None:
            async with task.lock:
                if task.record.started is None and task.may_run:
                    await self._tasks.adopt_state(task)
                if task.record.started is None:
                    await self._hooks.kill_steps(task)

        is_certain = True
        try:
            await self._env.clock.within(CANCEL_START_DEADLINE_S, ask_engine())
        except (Retryable, TimeoutError):
            is_certain = task.record.is_start_withheld and not task.lock.locked()
        if task.record.started is not None:
            return
        if task.may_run or task.record.step_id:
            await self._tasks.kill_processes(task.record)
        if not is_certain:
            raise Retryable("the Docker engine has not responded to a request to start the task")
        await self._tasks.release(task.record.task_id)

    def _stop_actions(self, task: TrackedTask) -> StopActions:
        container = EngineContainer(self._tasks.engine, task)
        send = partial(supervision.send_signal, self._env.clock, task.processes, container)

        async def inspect_again() -> None:
            task.notify()

        return StopActions(
            lambda name: send(parse_signal(name or task.record.image_stop_signal, "stop_signal")),
            kill=lambda: send(signal.SIGKILL.value),
            force=inspect_again,
        )

    async def _undo_prepare(self, task_id: TaskId) -> None:
        await self._tasks.release(task_id)
        if self._tasks.find(task_id) is None:
            # A canceled creation continues, and may write project files after their charge is gone.
            await self._preparer.wait_for_creation(task_id)
            await self._work.in_thread(self._files.remove_secrets, task_id)
            with contextlib.suppress(Retryable):
                await self._preparer.release(task_id)

    async def _remove(self, task_id: TaskId, retained_volumes: Sequence[str]) -> None:
        await self._preparer.wait_for_creation(task_id)
        task = self._tasks.find(task_id)
        try:
            if task is None:
                await self._remove_containers(task_id)
                # The preflight container of a rejected task has created the parent cgroup.
                record = await self._work.in_thread(self._files.find_record, task_id)
                await self._preparer.release(task_id)
                await self._work.in_thread(self._files.remove_task, task_id)
                await self._prune("" if record is None else record.cgroup_parent)
                return
            async with task.lock:
                if task.is_running:
                    raise Rejected(
                        f"cannot remove task {task_id} while it is running: stop it first"
                    )
                await self._remove_containers(task_id)
                await remove_scratch_volumes(self._api, task.record, retained_volumes)
                if task.record.started is None and task.may_run:
                    await self._tasks.kill_processes(task.record)
                if task.record.exit is None:
                    await self._network.detach(task_id)
                await self._work.in_thread(self._files.unlink, task.record.container_id)
                await self._preparer.release(task_id)
                await self._work.in_thread(self._files.remove_task, task_id)
                self._tasks.forget(task)
            await self._prune(task.record.cgroup_parent)
        except ApiError as error:
            raise translate_error(error, "failed to remove container") from error

    async def _prune(self, cgroup_parent: str) -> None:
        """Remove empty cgroups, waiting briefly for Podman's conmon process to exit.

        While a container may be starting, this is left to a later removal. Otherwise, the runtime
        could lose the parent between creating it and creating the container's cgroup.
        """
        self._unpruned.add(cgroup_parent)
        deadline = self._env.now() + PRUNE_DEADLINE_S
        while self._unpruned and not self._may_start_containers():
            parent = self._unpruned.pop()
            known = {task.record.container_id for task in self._tasks}
            has_only_conmon = await self._work.in_thread(cgroups.prune, parent, known)
            if has_only_conmon and self._env.now() < deadline:
                self._unpruned.add(parent)
                await self._env.clock.sleep(PRUNE_PERIOD_S)

    def _may_start_containers(self) -> bool:
        records = (task.record for task in self._tasks)
        return bool(self._tasks.preparing) or any(not (r.started or r.exit) for r in records)

    async def _remove_containers(self, task_id: TaskId) -> None:
        """Remove all of a task's containers, including any left by interrupted attempts."""
        label = f"{TASK_LABEL}={task_id}"
        for container in await self._api.containers(label):
            if container["Labels"].get(NODE_LABEL) == self._config.owner.node_id:
                await self._remove_container(container)
                await self._work.in_thread(self._files.unlink, container["Id"])
                if (await self._api.get_capabilities()).leaves_conmon_running:
                    await self._work.in_thread(cgroups.kill_conmon, container["Id"])

    async def _remove_container(self, listed: dict[str, Any]) -> None:
        task_id = _get_task_id(listed)
        await self.save_logs((task_id,))
        dependents = self.groups.list_dependents(task_id)
        if dependents and (await self._api.get_capabilities()).tracks_dependents:
            for dependent in dependents:
                if dependent.is_running:
                    raise Retryable(f"its dependent {dependent.record.name} is still running")
                await self._remove_containers(dependent.record.task_id)
        task = self._tasks.find(task_id)
        await remove_container(self._api, listed, None if task is None else task.record)


def _get_task_id(listed: dict[str, Any]) -> TaskId:
    return TaskId(listed["Labels"].get(TASK_LABEL, ""))


def _to_existing_task(record: ContainerRecord) -> ExistingTask:
    return ExistingTask(
        task_id=record.task_id,
        engine=DOCKER,
        name=record.name.removesuffix(f".{record.task_id}"),
        started=get_started(record),
        exit=record.exit,
        volumes=record.volumes,
        owner_task_ids=record.owner_task_ids,
        log_origin=record.log_origin,
        problem=STARTED_IN_ISOLATION if record.is_isolated and record.started else "",
    )
