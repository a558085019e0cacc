"""Tracks container tasks, using their processes and the engine's events and listings.

See `skep.worker.engine.supervision` for what decides that a task has exited.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from skep.domain.base import TaskId, replace
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.adapters import processes
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.container import EngineClient, EngineContainer, TrackedTask
from skep.worker.engine.docker.adapters.files import ContainerFiles, ContainerPaths
from skep.worker.engine.docker.adapters.groups import ContainerGroups
from skep.worker.engine.docker.adapters.hostpaths import HostPaths
from skep.worker.engine.docker.adapters.populate import Filler
from skep.worker.engine.docker.adapters.processes import ContainerProcesses
from skep.worker.engine.docker.core.anonymous import generated_volumes
from skep.worker.engine.docker.core.cleanup import CleanupPolicy
from skep.worker.engine.docker.core.create import Owner
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.records import (
    NODE_LABEL,
    ContainerRecord,
    is_helper,
    record_from_listing,
)
from skep.worker.engine.docker.core.state import LIVE, UNLISTED, is_live, parse_started
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.protocol import Exit, RunningTask, Started
from skep.worker.storage.adapters.storage import Storage

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class DockerEngineConfig:
    """Configuration and dependencies of a `DockerEngine`."""

    owner: Owner
    paths: ContainerPaths
    network: TaskNetwork
    dependencies: Dependencies
    cleanup: CleanupPolicy | None = None
    """Garbage collection policy, or None to disable garbage collection."""
    storage: Storage | None = None
    """Provides the volumes that are not managed by the engine."""
    filler: Filler | None = None
    """Populates empty volumes. None if the agent is not running as root."""
    host_paths: HostPaths | None = None
    """Verifies and creates the sources of bind mounts."""


class TaskTracker:
    """The set of container tasks on this node, kept in sync with the kernel and the engine."""

    def __init__(
        self,
        env: Env,
        api: DockerApi,
        files: ContainerFiles,
        work: BackgroundWork,
        config: DockerEngineConfig,
    ) -> None:
        self._env = env
        self._api = api
        self._files = files
        self._work = work
        self.engine = EngineClient(env, api, work)
        self._network = config.network
        self._node_id = config.owner.node_id
        self._tasks: dict[TaskId, TrackedTask] = {}
        self._by_container: dict[str, TrackedTask] = {}
        self.groups = ContainerGroups(self.engine, self._tasks, config.paths.running)
        self.preparing: dict[TaskId, float] = {}
        """Monotonic start time of each task that is being prepared."""
        self.is_reported = False
        """Whether the existing tasks have been reported to the agent after its start."""
        self.late: list[TaskId] = []
        """Tasks discovered after that report. The agent has already replaced them."""
        self.listed = asyncio.Event()
        """Set once the first container listing has been processed."""

    def __iter__(self) -> Iterator[TrackedTask]:
        return iter(tuple(self._tasks.values()))

    def ids(self) -> set[TaskId] | None:
        """Return the IDs of all known tasks, or None while the set may be incomplete."""
        return {*self._tasks, *self.preparing} if self.listed.is_set() else None

    def find(self, task_id: TaskId) -> TrackedTask | None:
        """Return the task with the given ID, or None."""
        return self._tasks.get(task_id)

    def container_ids(self) -> set[str]:
        """Return the IDs of the containers that belong to known tasks."""
        return {*self._by_container, *(task.record.step_id for task in self._tasks.values())}

    def add(self, task: TrackedTask) -> None:
        """Add or replace a task."""
        previous = self._tasks.get(task.record.task_id)
        if previous is not None:
            self._by_container.pop(previous.record.container_id, None)
        self._tasks[task.record.task_id] = task
        if task.record.container_id:
            self._by_container[task.record.container_id] = task
        if task.record.exit is not None:
            task.ended.set()
        self._open_processes(task)

    def forget(self, task: TrackedTask) -> None:
        """Stop tracking a task and wake any callers waiting for it to exit."""
        self._tasks.pop(task.record.task_id, None)
        self._by_container.pop(task.record.container_id, None)
        task.ended.set()
        self.unwatch(task)

    async def list_running(self) -> list[RunningTask]:
        """Return the tasks that have processes, and kill any that a task has after its exit."""
        containers = await self._work.in_thread(processes.list_containers)
        running = []
        for task in self._tasks.values():
            record = task.record
            if record.container_id in containers or record.step_id in containers:
                volumes = (name for _, name in record.volumes)
                storage = None if record.storage is None else (*record.storage, *volumes)
                running.append(
                    RunningTask(task_id=record.task_id, storage=storage, devices=record.devices)
                )
                if record.exit is not None:
                    self._work.spawn(f"docker-again-{record.task_id}", self.kill_processes(record))
        return running

    async def kill_processes(self, record: ContainerRecord) -> None:
        """Kill the processes of a task that is not supposed to have any, without the engine."""
        for container_id in (record.container_id, record.step_id):
            if count := await processes.kill_container(self._work, container_id):
                log.warning("task=%s killed=%d why=stray processes", record.task_id, count)

    # -------------------------------------------------------------------- listings and events

    async def on_listing(self, listing: Sequence[Mapping[str, Any]]) -> None:
        """Reconcile tasks with a container listing, which may show exits that were missed."""
        work = []
        states = {str(entry["Id"]): str(entry["State"]) for entry in listing}
        for entry in listing:
            is_known = entry["Id"] in self._by_container or is_helper(entry)
            if not is_known and (entry["State"] in LIVE or not self.listed.is_set()):
                work.append(self._adopt(entry))
        for task in self._tasks.values():
            state = states.get(task.record.container_id)
            if task.record.started is not None:
                self._note_listed(task, state)
            if task.record.started is None and task.may_run and state != "created":
                work.append(self._adopt_state_or_forget(task, exists=state is not None))
            elif task.record.exit is not None and state in LIVE:
                work.append(self._kill_restarted(task))
        await self._work.run_all("docker-listed", work)
        for container in listing:
            # A record that was rebuilt from a container's labels does not list its volumes.
            tracked = self._by_container.get(container["Id"])
            if tracked is not None and not tracked.record.volumes:
                tracked.record = replace(tracked.record, volumes=generated_volumes(container))
        await self.engine.read_live_restore()
        self.listed.set()

    def _note_listed(self, task: TrackedTask, state: str | None) -> None:
        """Note a started container's state in a listing, which is None if it is missing."""
        is_alive = task.processes is not None and not task.processes.has_exited
        if is_alive and state is None:
            log.warning("task=%s state=running why=%r", task.record.task_id, UNLISTED)
        if is_alive or (task.processes is None and state in LIVE):
            task.is_unlisted, task.is_exit_missed = state is None, False
        elif state not in LIVE:
            task.has_died = True
        # Docker keeps listing a container as running if it exited while the disk was full
        # (findings/docker-list-after-full-disk.sh).
        task.notify()

    def on_disconnect(self) -> None:
        """Note that the engine is down, so that its events are missed."""
        for task in self._tasks.values():
            # An exit that precedes the agent's start need not have anything to do with the outage.
            task.is_exit_missed |= task.is_running and (self.listed.is_set() or not task.is_ending)

    def on_event(self, event: Mapping[str, Any]) -> None:
        """Handle a container event."""
        actor = event.get("Actor") or {}
        task, attributes = (
            self._by_container.get(actor.get("ID", "")),
            actor.get("Attributes") or {},
        )
        if task is None:
            return
        match event.get("Action"):
            case "kill" if not task.is_stop_requested:
                task.external_signal = (str(attributes.get("signal", "")), self._env.now())
                self.groups.note_signal(task, task.external_signal[0])
            case "oom":
                task.out_of_memory.set()
            case "die":
                task.has_died, task.die_exit_code = True, int(attributes.get("exitCode") or 0)
                task.notify()
            case "start" if task.has_died or task.record.exit is not None:
                self._work.spawn(f"docker-again-{task.record.task_id}", self._kill_restarted(task))
            case "start":
                task.is_unlisted = False  # The last listing may predate the container.
            case "destroy" | "remove" if task.is_running:
                task.has_died = True
                task.notify()

    async def _kill_restarted(self, task: TrackedTask) -> None:
        """Kill a container that was restarted externally after its task had exited."""
        # The first exit may not have been recorded yet, and the kill must not change its status.
        await task.ended.wait()
        container_id = task.record.container_id
        with contextlib.suppress(Retryable, Rejected, ApiError):
            details = await self.inspect(container_id)
            if details is None or not is_live(details["State"]):
                # Podman may report the original start event after the exit event.
                return
            log.warning(
                "task=%s why=container was restarted after the task exited, killing it",
                task.record.task_id,
            )
            await self._api.kill(container_id, str(signal.SIGKILL.value))

    async def _adopt(self, listed: Mapping[str, Any]) -> None:
        """Adopt a container using the record stored in its label."""
        record = record_from_listing(listed)
        if record is None:
            log.warning(
                "container=%s why=labels do not identify a task, ignoring container", listed["Id"]
            )
            return
        tracked = self._tasks.get(record.task_id)
        is_known = tracked is not None and tracked.record.container_id
        if is_known or record.task_id in self.preparing:
            return
        task = TrackedTask(record)
        self.add(task)
        if self.is_reported:
            self.late.append(record.task_id)
        await self._adopt_state_or_forget(task)

    async def _adopt_state_or_forget(self, task: TrackedTask, *, exists: bool = True) -> None:
        with contextlib.suppress(Retryable, Rejected):
            async with task.lock:
                await self.adopt_state(task)
        if not exists and task.record.started is None:
            # An interrupted attempt never created the container, so the task must be prepared
            # again. The engine may also have lost track of the container after starting it.
            await self.kill_processes(task.record)
            self.forget(task)
            await self._work.in_thread(self._files.unlink, task.record.container_id)
            await self._work.in_thread(self._files.remove_task, task.record.task_id)

    async def adopt_state(self, task: TrackedTask) -> None:
        """Update a task's record to reflect whether its container was started.

        Raises Retryable or Rejected on failure.
        """
        details = await self.inspect(task.record.container_id or task.record.name)
        if task.record.started is not None or details is None or not self._is_ours(details):
            return
        task.record = replace(task.record, container_id=details["Id"])
        if self._tasks.get(task.record.task_id) is task:
            self._by_container[task.record.container_id] = task
        if (started := parse_started(details["State"], task.record.health)) is not None:
            task.has_died |= not is_live(details["State"])
            self.record_start(task, started)
        await self._work.in_thread(self._files.write, task.record)

    def _is_ours(self, inspected: Mapping[str, Any]) -> bool:
        labels = inspected["Config"].get("Labels") or {}
        return bool(labels.get(NODE_LABEL) == self._node_id)

    async def inspect(self, container: str) -> dict[str, Any] | None:
        """Inspect a container, or return None if it does not exist.

        Raises Retryable or Rejected on failure.
        """
        try:
            return await self._api.inspect(container)
        except ApiError as error:
            raise translate_error(error, "failed to inspect container") from error

    # ----------------------------------------------------------------------------- task exits

    def record_start(self, task: TrackedTask, started: Started) -> None:
        """Note that a task's container has started, and watch it. The caller saves the record."""
        task.record = replace(task.record, started=started)
        self._open_processes(task)
        self.watch(task)

    def _open_processes(self, task: TrackedTask) -> None:
        record = task.record
        if record.started is None or record.exit is not None or task.processes is not None:
            return
        container_id, pid = record.container_id, record.started.pid
        try:
            if identity := record.main_process or processes.identify_main(container_id, pid):
                task.record = replace(record, main_process=identity)
                task.processes = ContainerProcesses(self._work, container_id, pid, identity)
        except OSError as error:
            log.warning("task=%s watched=no why=%s", record.task_id, error)

    def watch(self, task: TrackedTask) -> None:
        """Record a started task's exit when it happens. Idempotent."""
        is_open = task.is_running or (task.record.exit and task.record.exit.is_provisional)
        if is_open and task.watching is None:
            task.watching = self._work.spawn(f"docker-end-{task.record.task_id}", self._watch(task))
            task.watching.add_done_callback(lambda _: task.close())

    def unwatch(self, task: TrackedTask) -> None:
        """Stop watching a task. Its container is not affected."""
        if task.watching is not None:
            task.watching.cancel()
        else:
            task.close()

    async def _watch(self, task: TrackedTask) -> None:
        container = EngineContainer(self.engine, task)
        if (exit_ := task.record.exit) is None:
            exit_ = await self.groups.wait_for_exit(task)
            await self._record_exit(task, exit_)
        if exit_.is_provisional:
            final = replace(await container.wait(), has_lost_owner=exit_.has_lost_owner)
            await self._record_exit(task, final)

    async def _record_exit(self, task: TrackedTask, exit_: Exit) -> None:
        async with task.lock:
            if task.is_running:
                await self.release(task.record.task_id)
                with contextlib.suppress(OSError):
                    await self._work.in_thread(self._files.unlink, task.record.container_id)
            record = replace(task.record, exit=exit_)
            try:
                await self._work.in_thread(self._files.write, record)
            except Retryable as error:
                log.warning("task=%s exit=unsaved why=%s", record.task_id, error)
            task.record = record
            task.ended.set()

    async def release(self, task_id: TaskId) -> None:
        """Remove an exited task's secrets and detach it from its networks."""
        await self._work.in_thread(self._files.remove_secrets, task_id)
        await self._network.detach(task_id)
