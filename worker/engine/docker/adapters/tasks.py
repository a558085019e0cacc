"""The Docker engine's tasks, kept up to date by its events and listings of containers."""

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
from skep.worker.engine.adapters.stopping import TaskStop
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.core.exits import EXIT_KILLED, describe_exit
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.adapters.files import Files, Places
from skep.worker.engine.docker.adapters.logs import last_lines
from skep.worker.engine.docker.adapters.populate import Filler
from skep.worker.engine.docker.core import errors
from skep.worker.engine.docker.core.anonymous import generated_volumes
from skep.worker.engine.docker.core.cleanup import CleanupPolicy
from skep.worker.engine.docker.core.create import Owner
from skep.worker.engine.docker.core.errors import ApiError, refusal
from skep.worker.engine.docker.core.records import (
    NODE_LABEL,
    ContainerRecord,
    is_helper,
    record_of_listed,
)
from skep.worker.engine.docker.core.state import (
    LIVE,
    WHILE_AWAY,
    by_others,
    exit_of,
    is_live,
    out_of_memory,
    started_of,
    taken_away,
)
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.protocol import FULL_BYTES, Exit
from skep.worker.storage.adapters.storage import Storage

log = logging.getLogger(__name__)

SIGKILL = 9
# A foreign signal explains an end within this time. When dockerd ends, it waits 15 s for
# containers.
OTHERS_SIGNAL_S = 30.0
# Managers wait for a task's end, to replace it.
LAST_OUTPUT_DEADLINE_S = 2.0
# The engine may report that a container was out of memory only after its end: 170 ms later with
# Docker 20.10 on a busy machine.
OUT_OF_MEMORY_DEADLINE_S = 1.0


@dataclass
class KnownTask:
    """One task in the engine's memory. `may_run` says that it may have been started. `has_died`
    says that the engine has reported its end, with the exit code `died_with`. `others_signal` is
    the last signal that Skep hasn't sent, with its time. `stopping` runs the `stop`."""

    record: ContainerRecord
    may_run: bool = True
    has_died: bool = False
    died_with: int | None = None
    is_stop_requested: bool = False
    others_signal: tuple[str, float] | None = None
    stopping: asyncio.Task[None] | None = None
    stop: TaskStop | None = None
    change: asyncio.Lock = field(default_factory=asyncio.Lock)
    out_of_memory: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_running(self) -> bool:
        """Whether it was started and is not known to have ended."""
        return self.record.started is not None and self.record.exit is None


@dataclass(frozen=True)
class Setting:
    """The containers' owner, the places of their files, and what their tasks depend on. Without a
    `cleanup` policy nothing is cleaned up. `storage` has the volumes that the engine hasn't.
    `filler` populates empty volumes; an agent that is not root has none."""

    owner: Owner
    places: Places
    network: TaskNetwork
    dependencies: Dependencies
    cleanup: CleanupPolicy | None = None
    storage: Storage | None = None
    filler: Filler | None = None


class Tasks:
    """See the module."""

    def __init__(self, env: Env, api: Api, files: Files, work: Work, setting: Setting) -> None:
        self._env = env
        self._api = api
        self._files = files
        self._work = work
        self._network = setting.network
        self._node_id = setting.owner.node_id
        self._tasks: dict[TaskId, KnownTask] = {}
        self._by_container: dict[str, KnownTask] = {}
        self.preparing: dict[TaskId, float] = {}
        """Tasks that are being prepared, with the monotonic time at which that started."""
        self.is_reported = False
        """Whether the agent has been given the tasks that an earlier one had."""
        self.late: list[TaskId] = []
        """Tasks that were found too late for that, so that the agent has replaced them."""
        self.listed = asyncio.Event()
        """Set when all containers of the first listing are known."""

    def __iter__(self) -> Iterator[KnownTask]:
        return iter(tuple(self._tasks.values()))

    def ids(self) -> set[TaskId] | None:
        """The known tasks; None while there may be unknown ones."""
        return {*self._tasks, *self.preparing} if self.listed.is_set() else None

    def find(self, task_id: TaskId) -> KnownTask | None:
        """A task, if it is known."""
        return self._tasks.get(task_id)

    def add(self, task: KnownTask) -> None:
        """Add or replace a task."""
        before = self._tasks.get(task.record.task_id)
        if before is not None:
            self._by_container.pop(before.record.container_id, None)
        self._tasks[task.record.task_id] = task
        if task.record.container_id:
            self._by_container[task.record.container_id] = task
        if task.record.exit is not None:
            task.ended.set()

    def forget(self, task: KnownTask) -> None:
        """Remove a task, and release those who wait for its end."""
        self._tasks.pop(task.record.task_id, None)
        self._by_container.pop(task.record.container_id, None)
        task.ended.set()

    # -------------------------------------------------------------------- what the engine says

    async def on_listing(self, listing: Sequence[Mapping[str, Any]]) -> None:
        """Handle a listing. Containers that have ended unnoticed are settled first."""
        why = WHILE_AWAY if self.listed.is_set() else ""
        work = []
        there = {str(each["Id"]): str(each["State"]) for each in listing}
        for each in listing:
            is_known = each["Id"] in self._by_container or is_helper(each)
            if not self.listed.is_set() and not is_known:
                work.append(self._adopt(each))
        for task in self._tasks.values():
            state = there.get(task.record.container_id)
            if task.is_running and state not in LIVE:
                task.has_died = True
                work.append(self.settle(task, why if state else ""))
            elif task.is_running:
                # Docker keeps listing a container as running if it exited while the disk was full
                # (findings/docker-list-after-full-disk.sh).
                self._work.keep(f"docker-end-{task.record.task_id}", self.settle(task, why))
            elif task.record.started is None and task.may_run and state != "created":
                work.append(self._adopt_whole(task, is_there=state is not None))
            elif task.record.exit is not None and state in LIVE:
                work.append(self._kill_again(task))
        await self._work.all("docker-listed", work)
        for container in listing:
            # Records of earlier releases do not list anonymous volumes.
            known = self._by_container.get(container["Id"])
            if known is not None and not known.record.volumes:
                known.record = replace(known.record, volumes=generated_volumes(container))
        self.listed.set()

    def on_event(self, event: Mapping[str, Any]) -> None:
        """Handle an event of a container."""
        actor = event.get("Actor") or {}
        task, more = self._by_container.get(actor.get("ID", "")), actor.get("Attributes") or {}
        if task is None:
            return
        match event.get("Action"):
            case "kill" if not task.is_stop_requested:
                task.others_signal = (str(more.get("signal", "")), self._env.now())
            case "oom":
                task.out_of_memory.set()
            case "die":
                task.has_died, task.died_with = True, int(more.get("exitCode") or 0)
                self._work.keep(f"docker-end-{task.record.task_id}", self.settle(task, ""))
            case "start" if task.record.exit is not None:
                self._work.keep(f"docker-again-{task.record.task_id}", self._kill_again(task))
            case "destroy" | "remove" if task.is_running:
                task.has_died = True
                self._work.keep(f"docker-end-{task.record.task_id}", self.settle(task, ""))

    async def _kill_again(self, task: KnownTask) -> None:
        """Kill a container that was started again after its task's end. Managers have replaced
        it."""
        container_id = task.record.container_id
        with contextlib.suppress(Retryable, Rejected, ApiError):
            found = await self.inspect(container_id)
            if found is None or not is_live(found["State"]):
                # Podman may report the task's own start after its end.
                return
            log.warning(
                "task=%s why=it has ended, and was started again: killed", task.record.task_id
            )
            await self._api.kill(container_id, str(SIGKILL))

    async def _adopt(self, listed: Mapping[str, Any]) -> None:
        """Take up a container by the record in its label."""
        record = record_of_listed(listed)
        if record is None:
            log.warning("container=%s why=its labels name no task: left alone", listed["Id"])
            return
        known = self._tasks.get(record.task_id)
        is_known = known is not None and known.record.container_id
        if is_known or record.task_id in self.preparing:
            return
        task = KnownTask(record)
        self.add(task)
        if self.is_reported:
            self.late.append(record.task_id)
        await self._adopt_whole(task)

    async def _adopt_whole(self, task: KnownTask, *, is_there: bool = True) -> None:
        with contextlib.suppress(Retryable, Rejected):
            async with task.change:
                await self.adopt_state(task)
        if not is_there and task.record.started is None:
            # An interrupted attempt has made no container, so the task has to be prepared again.
            self.forget(task)
            await self._work.in_thread(self._files.unlink, task.record.container_id)
            await self._work.in_thread(self._files.forget, task.record.task_id)
        await self.settle(task, "")

    async def adopt_state(self, task: KnownTask) -> None:
        """Read whether a container was started. Raises Retryable, Rejected."""
        found = await self.inspect(task.record.container_id or task.record.name)
        if task.record.started is not None or found is None or not self._is_ours(found):
            return
        started = started_of(found["State"], task.record.health)
        record = replace(task.record, container_id=found["Id"], started=started)
        await self._work.in_thread(self._files.write, record)
        task.record = record
        if self._tasks.get(record.task_id) is task:
            self._by_container[record.container_id] = task

    def _is_ours(self, inspected: Mapping[str, Any]) -> bool:
        labels = inspected["Config"].get("Labels") or {}
        return bool(labels.get(NODE_LABEL) == self._node_id)

    async def inspect(self, container: str) -> dict[str, Any] | None:
        """A container's details, if there is one. Raises Rejected, Retryable."""
        try:
            return await self._api.inspect(container)
        except ApiError as error:
            raise refusal(error, "its state can't be read") from error

    # ------------------------------------------------------------------------- what came of it

    async def settle(self, task: KnownTask, why: str) -> None:
        """Record the exit of a container that has ended or was removed."""
        async with task.change:
            if not task.is_running:
                return
            try:
                found = await self.inspect(task.record.container_id)
            except (Retryable, Rejected) as error:
                log.info("task=%s state=ended why=%r", task.record.task_id, str(error))
                if task.died_with is None:
                    # The next listing settles it.
                    return
                # An engine that shuts down reports its containers' ends, and may be away for long.
                found = {"State": {"ExitCode": task.died_with}}
            if found is not None and is_live(found["State"]):
                return
            if found is not None and _may_have_lacked_memory(task, found["State"]):
                with contextlib.suppress(TimeoutError):
                    await self._env.clock.within(
                        OUT_OF_MEMORY_DEADLINE_S, task.out_of_memory.wait()
                    )
            exit_ = self._exit(task, found["State"] if found else None, why)
            if why == WHILE_AWAY and not exit_.exit_code and await self._ends_containers():
                exit_ = replace(exit_, is_interrupted=True)
            is_explained = exit_.reason != describe_exit(exit_.exit_code)
            if exit_.exit_code and not (is_explained or task.is_stop_requested):
                exit_ = await self._explained(task, exit_, (found or {}).get("LogPath", ""))
            await self.leave(task.record.task_id)
            await self._work.in_thread(self._files.unlink, task.record.container_id)
            record = replace(task.record, exit=exit_)
            try:
                await self._work.in_thread(self._files.write, record)
            except Retryable as error:
                log.warning("task=%s exit=unsaved why=%s", record.task_id, error)
            task.record = record
            task.ended.set()

    async def _ends_containers(self) -> bool:
        """Whether containers end with the engine, so that one which has exited with 0 meanwhile may
        have been stopped."""
        with contextlib.suppress(Retryable, ApiError):
            if not (await self._api.traits()).outlives_engine:
                return not (await self._api.info()).get("LiveRestoreEnabled")
        return False

    def _exit(self, task: KnownTask, state: Mapping[str, Any] | None, why: str) -> Exit:
        now, is_interrupted = self._env.wall(), False
        if task.others_signal is not None and not task.is_stop_requested:
            signal, at = task.others_signal
            if self._env.now() - at < OTHERS_SIGNAL_S:
                why, is_interrupted = why or by_others(signal), True
        if state is None:
            exit_ = taken_away(now)
            code = exit_.exit_code if task.died_with is None else task.died_with
            return replace(exit_, exit_code=code)
        exit_ = exit_of(state, task.record, now, why)
        exit_ = replace(exit_, is_interrupted=is_interrupted)
        if task.out_of_memory.is_set() and not state.get("OOMKilled"):
            reason = out_of_memory(exit_.exit_code, task.record.memory_bytes)
            return replace(exit_, reason=reason)
        if exit_.reason == describe_exit(EXIT_KILLED) and _may_have_lacked_memory(task, state):
            # An engine with much to do may end a container's watcher before it reports this.
            reason = out_of_memory(exit_.exit_code, task.record.memory_bytes)
            return replace(exit_, reason=f"{exit_.reason}, perhaps {reason}")
        return exit_

    async def _explained(self, task: KnownTask, exit_: Exit, log_path: str) -> Exit:
        """Add the reason from a container's last output, if that has one."""
        # The log driver may keep no output here, and the engine may be gone again.
        with contextlib.suppress(Retryable, Rejected, TimeoutError):
            lines = await self._env.clock.within(
                LAST_OUTPUT_DEADLINE_S,
                last_lines(self._api, self._env, task.record.container_id, errors.OUTPUT_LINES),
            )
            if reason := errors.explain_output(lines, task.record):
                return replace(exit_, reason=reason)
        if await self._work.in_thread(_is_full, log_path):
            return replace(exit_, reason=f"{exit_.reason}; {errors.DISK_FULL}")
        return exit_

    async def leave(self, task_id: TaskId) -> None:
        """Remove an ended task's secrets, and detach it from its networks."""
        await self._work.in_thread(self._files.forget_secrets, task_id)
        await self._network.detach(task_id)


def _may_have_lacked_memory(task: KnownTask, state: Mapping[str, Any]) -> bool:
    """Whether a container with a memory limit was killed for no reason known so far."""
    return (
        task.record.memory_bytes is not None
        and state.get("ExitCode") == EXIT_KILLED
        and not (state.get("OOMKilled") or task.is_stop_requested or task.others_signal)
    )


def _is_full(log_path: str) -> bool:
    """Whether the disk of a container's log is full, if that is on this node. Some space may have
    been reclaimed since its last output failed to fit."""
    if not log_path:
        return False
    try:
        disk = os.statvfs(Path(log_path).parent)
    except OSError:
        return False
    return disk.f_bavail * disk.f_frsize < FULL_BYTES
