"""Tracks container tasks using the engine's events and container listings."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from skep.domain.base import TaskId, replace
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.runtime.pressure import FULL_BYTES
from skep.worker.engine.adapters.stopping import TaskStop
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import Explanation, quote_error
from skep.worker.engine.core.exits import EXIT_KILLED, describe_signal
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.files import ContainerFiles, ContainerPaths
from skep.worker.engine.docker.adapters.hostpaths import HostPaths
from skep.worker.engine.docker.adapters.logs import last_lines
from skep.worker.engine.docker.adapters.populate import Filler
from skep.worker.engine.docker.core import errors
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
from skep.worker.engine.docker.core.state import (
    EXITED_WHILE_ENGINE_DOWN,
    LIVE,
    explain_external_signal,
    explain_oom,
    is_live,
    parse_exit,
    parse_started,
    removed_exit,
)
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.protocol import Exit
from skep.worker.storage.adapters.storage import Storage

log = logging.getLogger(__name__)

SIGKILL = 9
# An exit within this time of an external signal is attributed to that signal. dockerd waits 15 s
# for containers when it shuts down.
EXTERNAL_SIGNAL_WINDOW_S = 30.0
# Keep this short: managers cannot replace a task until its exit is reported.
LAST_OUTPUT_DEADLINE_S = 2.0
# The OOM event can arrive after the exit event: 170 ms later was measured with Docker 20.10 on a
# busy machine.
OUT_OF_MEMORY_DEADLINE_S = 1.0


@dataclass
class TrackedTask:
    """In-memory state of a container task."""

    record: ContainerRecord
    may_run: bool = True
    """Whether the container may have been started."""
    has_died: bool = False
    """Whether the engine has reported that the container exited."""
    die_exit_code: int | None = None
    """Exit code from the engine's "die" event."""
    is_stop_requested: bool = False
    external_signal: tuple[str, float] | None = None
    """The most recent signal from outside Skep, and its monotonic timestamp."""
    stopping: asyncio.Task[None] | None = None
    """The background task that runs `stop`."""
    stop: TaskStop | None = None
    known_listeners: set[int] = field(default_factory=set)
    """Inodes of the listening sockets that built-in probes have attributed to the task."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    out_of_memory: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_running(self) -> bool:
        """Whether the task was started and is not known to have exited."""
        return self.record.started is not None and self.record.exit is None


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
    """The set of container tasks on this node, kept in sync with the engine."""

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
        self._network = config.network
        self._node_id = config.owner.node_id
        self._tasks: dict[TaskId, TrackedTask] = {}
        self._by_container: dict[str, TrackedTask] = {}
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

    def forget(self, task: TrackedTask) -> None:
        """Stop tracking a task and wake any callers waiting for it to exit."""
        self._tasks.pop(task.record.task_id, None)
        self._by_container.pop(task.record.container_id, None)
        task.ended.set()

    # -------------------------------------------------------------------- listings and events

    async def on_listing(self, listing: Sequence[Mapping[str, Any]]) -> None:
        """Reconcile tasks with a container listing, recording any exits that were missed."""
        reason = EXITED_WHILE_ENGINE_DOWN if self.listed.is_set() else None
        work = []
        states = {str(entry["Id"]): str(entry["State"]) for entry in listing}
        for entry in listing:
            is_known = entry["Id"] in self._by_container or is_helper(entry)
            if not self.listed.is_set() and not is_known:
                work.append(self._adopt(entry))
        for task in self._tasks.values():
            state = states.get(task.record.container_id)
            if task.is_running and state not in LIVE:
                task.has_died = True
                work.append(self.record_exit(task, reason if state else None))
            elif task.is_running:
                # Docker keeps listing a container as running if it exited while the disk was full
                # (findings/docker-list-after-full-disk.sh).
                self._work.spawn(
                    f"docker-end-{task.record.task_id}", self.record_exit(task, reason)
                )
            elif task.record.started is None and task.may_run and state != "created":
                work.append(self._adopt_and_record_exit(task, exists=state is not None))
            elif task.record.exit is not None and state in LIVE:
                work.append(self._kill_restarted(task))
        await self._work.run_all("docker-listed", work)
        for container in listing:
            # A record that was rebuilt from a container's labels does not list its volumes.
            tracked = self._by_container.get(container["Id"])
            if tracked is not None and not tracked.record.volumes:
                tracked.record = replace(tracked.record, volumes=generated_volumes(container))
        self.listed.set()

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
            case "oom":
                task.out_of_memory.set()
            case "die":
                task.has_died, task.die_exit_code = True, int(attributes.get("exitCode") or 0)
                self._work.spawn(f"docker-end-{task.record.task_id}", self.record_exit(task))
            case "start" if task.record.exit is not None:
                self._work.spawn(f"docker-again-{task.record.task_id}", self._kill_restarted(task))
            case "destroy" | "remove" if task.is_running:
                task.has_died = True
                self._work.spawn(f"docker-end-{task.record.task_id}", self.record_exit(task))

    async def _kill_restarted(self, task: TrackedTask) -> None:
        """Kill a container that was restarted externally after its task was replaced."""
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
            await self._api.kill(container_id, str(SIGKILL))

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
        await self._adopt_and_record_exit(task)

    async def _adopt_and_record_exit(self, task: TrackedTask, *, exists: bool = True) -> None:
        with contextlib.suppress(Retryable, Rejected):
            async with task.lock:
                await self.adopt_state(task)
        if not exists and task.record.started is None:
            # An interrupted attempt never created the container, so the task must be prepared
            # again.
            self.forget(task)
            await self._work.in_thread(self._files.unlink, task.record.container_id)
            await self._work.in_thread(self._files.remove_task, task.record.task_id)
        await self.record_exit(task)

    async def adopt_state(self, task: TrackedTask) -> None:
        """Update a task's record to reflect whether its container was started.

        Raises Retryable or Rejected on failure.
        """
        details = await self.inspect(task.record.container_id or task.record.name)
        if task.record.started is not None or details is None or not self._is_ours(details):
            return
        started = parse_started(details["State"], task.record.health)
        record = replace(task.record, container_id=details["Id"], started=started)
        await self._work.in_thread(self._files.write, record)
        task.record = record
        if self._tasks.get(record.task_id) is task:
            self._by_container[record.container_id] = task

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

    async def record_exit(self, task: TrackedTask, known: Explanation | None = None) -> None:
        """Record the exit of a task if its container has exited or was removed."""
        async with task.lock:
            if not task.is_running:
                return
            try:
                details = await self.inspect(task.record.container_id)
            except (Retryable, Rejected) as error:
                log.info("task=%s state=ended why=%r", task.record.task_id, quote_error(error))
                if task.die_exit_code is None:
                    # The next listing will record the exit.
                    return
                # An engine reports container exits as it shuts down, and may then be down for a
                # long time.
                details = {"State": {"ExitCode": task.die_exit_code}}
            if details is not None and is_live(details["State"]):
                return
            if details is not None and _may_be_oom_killed(task, details["State"]):
                with contextlib.suppress(TimeoutError):
                    await self._env.clock.within(
                        OUT_OF_MEMORY_DEADLINE_S, task.out_of_memory.wait()
                    )
            exit_ = self._build_exit(task, details["State"] if details else None, known)
            if (
                known is EXITED_WHILE_ENGINE_DOWN
                and not exit_.exit_code
                and await self._stops_containers_on_shutdown()
            ):
                exit_ = replace(exit_, is_interrupted=True)
            if exit_.exit_code and not (exit_.reason or task.is_stop_requested):
                exit_ = await self._explain_exit(task, exit_, (details or {}).get("LogPath", ""))
            await self.release(task.record.task_id)
            await self._work.in_thread(self._files.unlink, task.record.container_id)
            record = replace(task.record, exit=exit_)
            try:
                await self._work.in_thread(self._files.write, record)
            except Retryable as error:
                log.warning("task=%s exit=unsaved why=%s", record.task_id, error)
            task.record = record
            task.ended.set()

    async def _stops_containers_on_shutdown(self) -> bool:
        """Return whether the engine stops its containers when it shuts down.

        If so, a container that exited with code 0 while the engine was down may have been
        interrupted.
        """
        with contextlib.suppress(Retryable, ApiError):
            if not (await self._api.get_capabilities()).outlives_engine:
                return not (await self._api.info()).get("LiveRestoreEnabled")
        return False

    def _build_exit(
        self, task: TrackedTask, state: Mapping[str, Any] | None, known: Explanation | None
    ) -> Exit:
        now, is_interrupted = self._env.wall(), False
        if task.external_signal is not None and not task.is_stop_requested:
            signal, signaled_at = task.external_signal
            if self._env.now() - signaled_at < EXTERNAL_SIGNAL_WINDOW_S:
                known, is_interrupted = (
                    known or explain_external_signal(signal),
                    True,
                )
        if state is None:
            exit_ = removed_exit(now)
            code = exit_.exit_code if task.die_exit_code is None else task.die_exit_code
            return replace(exit_, exit_code=code)
        exit_ = parse_exit(state, task.record, now, known)
        exit_ = replace(exit_, is_interrupted=is_interrupted)
        if task.out_of_memory.is_set() and not state.get("OOMKilled"):
            reason, cause = explain_oom(exit_.exit_code, task.record.memory_bytes)
            return replace(exit_, reason=reason, cause=cause)
        if not exit_.reason and _may_be_oom_killed(task, state):
            # A busy engine may stop monitoring the container before it reports the OOM event.
            reason, cause = explain_oom(exit_.exit_code, task.record.memory_bytes)
            reason = f"{describe_signal(exit_.exit_code)}, possibly " + reason
            return replace(exit_, reason=reason, cause=cause)
        return exit_

    async def _explain_exit(self, task: TrackedTask, exit_: Exit, log_path: str) -> Exit:
        """Add a reason to an exit status, based on the container's last log lines."""
        # The log driver may not store logs locally, and the engine may be unavailable again.
        with contextlib.suppress(Retryable, Rejected, TimeoutError):
            lines = await self._env.clock.within(
                LAST_OUTPUT_DEADLINE_S,
                last_lines(self._api, self._env, task.record.container_id, errors.OUTPUT_LINES),
            )
            if explanation := errors.explain_output(lines, task.record):
                return replace(exit_, reason=explanation.text, cause=explanation.cause)
        if await self._work.in_thread(_is_disk_full, log_path):
            reasons = filter(None, (describe_signal(exit_.exit_code), errors.DISK_FULL))
            return replace(exit_, reason="; ".join(reasons))
        return exit_

    async def release(self, task_id: TaskId) -> None:
        """Remove an exited task's secrets and detach it from its networks."""
        await self._work.in_thread(self._files.remove_secrets, task_id)
        await self._network.detach(task_id)


def _may_be_oom_killed(task: TrackedTask, state: Mapping[str, Any]) -> bool:
    """Return whether a container with a memory limit was killed for an unknown reason."""
    return (
        task.record.memory_bytes is not None
        and state.get("ExitCode") == EXIT_KILLED
        and not (state.get("OOMKilled") or task.is_stop_requested or task.external_signal)
    )


def _is_disk_full(log_path: str) -> bool:
    """Return whether the local disk that holds a container's log is full or nearly full.

    Some space may have been reclaimed since the container's last write failed.
    """
    if not log_path:
        return False
    try:
        disk = os.statvfs(Path(log_path).parent)
    except OSError:
        return False
    return disk.f_bavail * disk.f_frsize < FULL_BYTES
