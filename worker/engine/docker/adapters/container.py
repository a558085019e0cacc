"""A container task in memory, and what its engine reports about it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from skep.domain.base import replace
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.runtime.pressure import FULL_BYTES
from skep.worker.engine.adapters.stopping import TaskStop
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import Explanation, quote_error
from skep.worker.engine.core.exits import EXIT_KILLED, describe_signal
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.logs import last_lines
from skep.worker.engine.docker.adapters.processes import ContainerProcesses
from skep.worker.engine.docker.core import errors
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.records import ContainerRecord
from skep.worker.engine.docker.core.state import (
    EXITED_WHILE_ENGINE_DOWN,
    UNLISTED,
    explain_external_signal,
    explain_oom,
    is_live,
    parse_exit,
    removed_exit,
)
from skep.worker.engine.protocol import Exit

log = logging.getLogger(__name__)

# An exit within this time of an external signal is attributed to that signal. dockerd waits 15 s
# for containers when it shuts down.
EXTERNAL_SIGNAL_WINDOW_S = 30.0
# Keep this short: managers cannot replace a task until its exit is reported.
LAST_OUTPUT_DEADLINE_S = 1.5
# The OOM event can arrive after the exit event: 170 ms later was measured with Docker 20.10 on a
# busy machine.
OUT_OF_MEMORY_DEADLINE_S = 1.0
# How often to query an engine that has not reported an exit that has happened.
RETRY_PERIOD_S = 2.0
# Logged for a task if its error may be missing the cause for that reason.
NO_DETAILS = "the engine did not provide the details of the exit in time"
# What Podman and Docker report if the process that monitored a container was killed too.
_MISSED_CODES = (-1, 255)


@dataclass
class TrackedTask:
    """In-memory state of a container task."""

    record: ContainerRecord
    may_run: bool = True
    """Whether the container may have been started."""
    project_root: Path | None = None
    """Where the volumes of its relative mounts were when the container was created."""
    processes: ContainerProcesses | None = None
    """The processes of a started container, if they are visible to the agent."""
    has_died: bool = False
    """Whether the engine has reported that the container exited."""
    die_exit_code: int | None = None
    """Exit code from the engine's "die" event."""
    is_unlisted: bool = False
    """Whether the engine has lost track of the container while it was running."""
    is_exit_missed: bool = False
    """Whether the engine went down, and has not listed the container as running since."""
    is_stop_requested: bool = False
    step_pid: int = 0
    """The first process of the pre-start container that was started last, if it is known."""
    is_evicting: bool = False
    """Whether the containers in its network namespace are killed, and no others may join it."""
    external_signal: tuple[str, float] | None = None
    """The most recent signal from outside Skep, and its monotonic timestamp."""
    watching: asyncio.Task[None] | None = None
    """The background task that records the exit."""
    stopping: asyncio.Task[None] | None = None
    """The background task that runs `stop`."""
    stop: TaskStop | None = None
    eviction: asyncio.Task[None] | None = None
    """The background task that kills the containers in its network namespace."""
    known_listeners: set[int] = field(default_factory=set)
    """Inodes of the listening sockets that built-in probes have attributed to the task."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    changed: asyncio.Event | None = None
    """Set when the engine may have news about the container's exit. Created by the first waiter."""
    out_of_memory: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_running(self) -> bool:
        """Whether the task was started and is not known to have exited."""
        return self.record.started is not None and self.record.exit is None

    @property
    def is_ending(self) -> bool:
        """Whether the container has exited, but its exit has not been recorded yet."""
        has_exited = self.has_died if self.processes is None else self.processes.has_exited
        return self.is_running and has_exited

    def close(self) -> None:
        """Release what `watching` has used. It must be done."""
        self.watching = None
        if self.processes is not None:
            self.processes.close()

    def notify(self) -> None:
        """Have the container inspected again, if anything is waiting for the engine's report."""
        if self.changed is not None:
            self.changed.set()


@dataclass
class EngineClient:
    """What all containers of an engine share."""

    env: Env
    api: DockerApi
    work: BackgroundWork
    has_live_restore: bool = False
    """Whether containers were last known to keep running when the engine shuts down or starts."""

    async def read_live_restore(self) -> None:
        """Update `has_live_restore` if the engine responds."""
        with contextlib.suppress(Retryable, ApiError):
            is_daemonless = (await self.api.get_capabilities()).outlives_engine
            info = {} if is_daemonless else await self.api.info()
            self.has_live_restore = is_daemonless or bool(info.get("LiveRestoreEnabled"))


@dataclass(slots=True)
class EngineContainer:
    """Implements `skep.worker.engine.supervision.Container`."""

    engine: EngineClient
    task: TrackedTask

    @property
    def has_custom_runtime(self) -> bool:
        return self.task.record.has_custom_runtime

    @property
    def _kernel_code(self) -> int | None:
        processes = self.task.processes
        return None if processes is None or self.has_custom_runtime else processes.exit_code

    async def is_responding(self, deadline_s: float) -> bool:
        if self.task.has_died:
            return True
        with contextlib.suppress(Retryable):
            await self.engine.api.ping(deadline_s)
            return True
        return self.task.has_died

    async def signal(self, number: int) -> None:
        try:
            await self.engine.api.kill(self.task.record.container_id, str(number))
        except ApiError as error:
            raise translate_error(error, "failed to stop container") from error

    async def wait(self) -> Exit:
        task = self.task
        changed = task.changed = asyncio.Event()
        while (exit_ := await self._read_exit()) is None:
            if task.processes is None and task.record.exit is None:
                await changed.wait()
            else:
                try:
                    await self.engine.env.clock.within(RETRY_PERIOD_S, changed.wait())
                except TimeoutError:
                    # Podman notices an exit that it has missed only when it sends a signal.
                    with contextlib.suppress(Rejected, Retryable):
                        await self.signal(signal.SIGKILL)
            changed.clear()
        return exit_

    def describe_exit(self, exit_code: int | None) -> Exit:
        task = self.task
        log.info("task=%s why=%r", task.record.task_id, NO_DETAILS)
        # The exit code of a sandbox need not be that of its application.
        exit_code = None if self.has_custom_runtime else exit_code
        is_explained = self.engine.has_live_restore or task.is_stop_requested
        known = None if is_explained or self._find_signal() else EXITED_WHILE_ENGINE_DOWN
        exit_ = self._build_exit({"ExitCode": exit_code}, known)
        # Many applications also exit with 0 when an engine without live-restore stops them.
        if exit_code is None or (known and not exit_code):
            is_interrupted = exit_.is_interrupted or known is not None
            return replace(
                exit_, exit_code=None, is_interrupted=is_interrupted, is_provisional=True
            )
        return exit_

    async def _read_exit(self) -> Exit | None:
        """Return the exit status according to the engine, or None if it does not report one."""
        task, clock = self.task, self.engine.env.clock
        try:
            details = await self.engine.api.inspect(task.record.container_id)
        except (Retryable, ApiError) as error:
            log.debug("task=%s exit=unknown why=%r", task.record.task_id, quote_error(error))
            details = None if task.die_exit_code is None else self._describe_death()
            # An engine reports container exits as it shuts down, and may then be down for long.
            if details is None:
                return None
        if details is None:
            return self._describe_removal()
        if is_live(details["State"]):
            # A user may have restarted the container, which does not revive the task.
            if task.die_exit_code is None or task.processes is None:
                return None
            details = self._describe_death()
        if _may_be_oom_killed(task, details["State"]):
            with contextlib.suppress(TimeoutError):
                await clock.within(OUT_OF_MEMORY_DEADLINE_S, task.out_of_memory.wait())
        if task.is_exit_missed and not self.engine.has_live_restore:
            await self.engine.read_live_restore()
        if details["State"].get("ExitCode") in _MISSED_CODES and self._kernel_code is not None:
            details["State"]["ExitCode"] = self._kernel_code
        is_missed = task.is_exit_missed and not self.engine.has_live_restore
        exit_ = self._build_exit(details["State"], EXITED_WHILE_ENGINE_DOWN if is_missed else None)
        if is_missed and not exit_.exit_code:
            return replace(exit_, is_interrupted=True)
        if exit_.exit_code and not (exit_.reason or task.is_stop_requested):
            return await self._explain_exit(exit_, details.get("LogPath", ""))
        return exit_

    def _describe_death(self) -> dict[str, Any]:
        return {"State": {"ExitCode": self.task.die_exit_code}}

    def _describe_removal(self) -> Exit:
        task, now = self.task, self.engine.env.wall()
        code = self._kernel_code if task.die_exit_code is None else task.die_exit_code
        if task.is_unlisted or task.record.exit is not None:
            return Exit(exit_code=code, finished_at_ns=now, reason=UNLISTED)
        return removed_exit(now) if code is None else replace(removed_exit(now), exit_code=code)

    def _find_signal(self) -> Explanation | None:
        """Explain the exit if a user or the engine has recently signaled the container."""
        if self.task.external_signal is None or self.task.is_stop_requested:
            return None
        name, signaled_at = self.task.external_signal
        is_recent = self.engine.env.now() - signaled_at < EXTERNAL_SIGNAL_WINDOW_S
        return explain_external_signal(name) if is_recent else None

    def _build_exit(self, state: Mapping[str, Any], known: Explanation | None) -> Exit:
        task, signaled = self.task, self._find_signal()
        exit_ = parse_exit(state, task.record, self.engine.env.wall(), known or signaled)
        exit_, code = replace(exit_, is_interrupted=signaled is not None), exit_.exit_code or 0
        if task.out_of_memory.is_set() and not state.get("OOMKilled"):
            reason, cause = explain_oom(code, task.record.memory_bytes)
            return replace(exit_, reason=reason, cause=cause)
        if not exit_.reason and _may_be_oom_killed(task, state):
            # A busy engine may stop monitoring the container before it reports the OOM event.
            reason, cause = explain_oom(code, task.record.memory_bytes)
            reason = f"{describe_signal(code)}, possibly " + reason
            return replace(exit_, reason=reason, cause=cause)
        return exit_

    async def _explain_exit(self, exit_: Exit, log_path: str) -> Exit:
        """Add a reason to an exit status, based on the container's last log lines."""
        env, record = self.engine.env, self.task.record
        # The log driver may not store logs locally, and the engine may be unavailable again.
        with contextlib.suppress(Retryable, Rejected):
            reading = last_lines(self.engine.api, env, record.container_id, errors.OUTPUT_LINES)
            try:
                lines = await env.clock.within(LAST_OUTPUT_DEADLINE_S, reading)
            except TimeoutError:
                log.info("task=%s why=%r", record.task_id, NO_DETAILS)
                lines = []
            if explanation := errors.explain_output(lines, record):
                return replace(exit_, reason=explanation.text, cause=explanation.cause)
        if await self.engine.work.in_thread(_is_disk_full, log_path):
            reasons = filter(None, (describe_signal(exit_.exit_code or 0), errors.DISK_FULL))
            return replace(exit_, reason="; ".join(reasons))
        return exit_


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
