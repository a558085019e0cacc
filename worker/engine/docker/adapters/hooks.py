"""Runs each container hook once, either in the task's container or in a pre-start container.

Hooks are run by the engine, so they outlive the agent. The agent stores their output; see
`hooklog`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from skep.domain.base import TaskId, replace
from skep.domain.messages.logs import LogLine
from skep.domain.options.templates import expand_run
from skep.domain.redaction import redact
from skep.domain.spec.service import RunSpec
from skep.errors import Rejected, Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.engine.adapters.pacing import charge_output
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.causes import quote_error
from skep.worker.engine.core.exits import EXIT_KILLED, describe_exit
from skep.worker.engine.docker.adapters import probe
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.container import TrackedTask
from skep.worker.engine.docker.adapters.files import ContainerFiles
from skep.worker.engine.docker.adapters.hooklog import HookLog
from skep.worker.engine.docker.adapters.logs import read_tail
from skep.worker.engine.docker.adapters.streams import STREAM_ERRORS
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.hooklines import BoundedOutput
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import HookRecord, step_name
from skep.worker.engine.docker.core.state import is_live
from skep.worker.engine.protocol import HookRun

log = logging.getLogger(__name__)

TASK_EXITED = "the task's main process has exited"
# Bounds of the backoff used to poll a hook.
MIN_POLL_INTERVAL_S, MAX_POLL_INTERVAL_S = 0.05, 0.5
# A process left behind by the hook may keep its output stream open.
OUTPUT_DRAIN_S = 1.0
# The tail of a hook's output usually contains the error and is shown to users.
OUTPUT_BYTES = 2000
# Number of lines copied from each pre-start container's log.
STEP_LINES = 1000


class HookRunner:
    """Runs the hooks of container tasks.

    `on_join` is called when a pre-start container has joined an owner's network namespace.
    """

    def __init__(
        self,
        env: Env,
        api: DockerApi,
        files: ContainerFiles,
        work: BackgroundWork,
        on_join: Callable[[], Awaitable[None]],
    ) -> None:
        self._on_join = on_join
        self._env = env
        self._api = api
        self._files = files
        self._work = work
        self._logs: weakref.WeakValueDictionary[TaskId, HookLog] = weakref.WeakValueDictionary()

    def get_log(self, task_id: TaskId) -> HookLog:
        """Return the stored output of a task's hooks and pre-start steps."""
        hook_log = HookLog(self._env, self._work, self._files.locate_hook_log(task_id))
        return self._logs.setdefault(task_id, hook_log)

    async def run(self, task: TrackedTask, hook: HookRun) -> str:
        """Run a hook once. Return an error message, or "" on success. See `Engine.run_hook`."""
        try:
            return await (
                self._run_step(task, hook)
                if hook.is_pre_start
                else self._run_in_container(task, hook)
            )
        except ApiError as error:
            raise translate_error(error, "failed to run hook") from error

    # ------------------------------------------------------------------- inside the container

    async def _run_in_container(self, task: TrackedTask, hook: HookRun) -> str:
        name = f"docker-hook-{task.record.task_id}"
        hook_record = next((entry for entry in task.record.hooks if entry.name == hook.name), None)
        if hook_record is not None and hook_record.reason is not None:
            return hook_record.reason
        output = bytearray()
        reading: asyncio.Task[None] | None = None
        is_new = hook_record is None
        if hook_record is None:
            hook_record = await self._work.run_shielded(name, self._create(task, hook))
        if is_new or await self._is_unstarted(hook_record):
            reading = await self._work.run_shielded(name, self._start(task, hook_record, output))
        state = await self._wait_for_exec(hook_record.exec_id, reading)
        if state is None or state["ExitCode"] == EXIT_KILLED:
            # If the task has exited, report that instead, since it is the root cause.
            await self._raise_if_exited(task)
        if state is None:
            raise Retryable(TASK_EXITED)
        if reading is not None:
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(OUTPUT_DRAIN_S, asyncio.wait((reading,)))
        reason = _describe_failure(int(state["ExitCode"]), bytes(output).decode(errors="replace"))
        reason = redact(hook.secrets.values(), reason) if hook.secrets else reason
        await self._work.run_shielded(
            name, self._save_hook(task, replace(hook_record, reason=reason))
        )
        return reason

    async def _raise_if_exited(self, task: TrackedTask) -> None:
        """Raise Retryable if the task's main process exits within `OUTPUT_DRAIN_S`."""
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(OUTPUT_DRAIN_S, task.ended.wait())
        if task.ended.is_set():
            raise Retryable(TASK_EXITED)

    async def _create(self, task: TrackedTask, hook: HookRun) -> HookRecord:
        """Kill any earlier hook that is still running, and create the exec for this hook."""
        record = task.record
        if not task.is_running:
            raise Retryable(TASK_EXITED)
        for previous in record.hooks:
            if previous.reason is None:
                await probe.kill(self._api, self._env, previous.exec_id, record.container_id)
        spec = hook.hook
        if record.values is not None:
            run = RunSpec(post_start=(spec,))
            spec = expand_run(run, record.values, secrets=hook.secrets).post_start[0]
        body = {
            "AttachStdout": True,
            "AttachStderr": True,
            "Cmd": list(spec.command),
            "User": spec.user,
            "WorkingDir": spec.working_dir,
            "Env": [f"{name}={value}" for name, value in spec.env],
            "Privileged": spec.is_privileged,
        }
        try:
            response = await self._api.post(
                ApiPath("containers", record.container_id, "exec"), body
            )
        except ApiError as error:
            if error.status in (CONFLICT, NOT_FOUND):
                await self._raise_if_exited(task)
            raise
        hook_record = HookRecord(name=hook.name, exec_id=str(response["Id"]))
        # Record the hook before starting it, so that a restarted agent does not run it twice.
        await self._save_hook(task, hook_record)
        return hook_record

    async def _is_unstarted(self, hook: HookRecord) -> bool:
        """Return whether a hook's exec was created but never started, due to an agent restart."""
        state = await self._api.get(ApiPath("exec", hook.exec_id, "json"))
        return not state.get("Running") and state.get("ExitCode") is None

    async def _start(
        self, task: TrackedTask, hook: HookRecord, output: bytearray
    ) -> asyncio.Task[None]:
        """Start a hook and return the background task that reads its output."""
        stream = self._api.get_exec(hook.exec_id).start(detach=False)
        await self._api.call(stream.__aenter__())
        reading = self._read(stream, task, output)
        return self._work.spawn(f"docker-hook-{task.record.task_id}-output", reading)

    async def _save_hook(self, task: TrackedTask, hook: HookRecord) -> None:
        async with task.lock:
            other_hooks = (entry for entry in task.record.hooks if entry.name != hook.name)
            task.record = replace(task.record, hooks=(*other_hooks, hook))
            await self._work.in_thread(self._files.write, task.record)

    async def _read(self, stream: Any, task: TrackedTask, output: bytearray) -> None:
        hook_log, bounded = self.get_log(task.record.task_id), BoundedOutput()
        try:
            with hook_log.writing():
                with contextlib.suppress(*STREAM_ERRORS):
                    while (chunk := await stream.read_out()) is not None:
                        output.extend(chunk.data)
                        del output[:-OUTPUT_BYTES]
                        await hook_log.append(bounded.feed(chunk.data))
                        if pause_s := charge_output(len(chunk.data)):
                            await self._env.clock.sleep(pause_s)
                await hook_log.append(bounded.finish())
        finally:
            with contextlib.suppress(*STREAM_ERRORS):
                await stream.close()

    async def _wait_for_exec(
        self, exec_id: str, reading: asyncio.Task[None] | None
    ) -> Mapping[str, Any] | None:
        """Wait for an exec to exit and return its state, or None if it no longer exists."""
        delay_s = MIN_POLL_INTERVAL_S
        while True:
            if reading is None or reading.done():
                await self._env.clock.sleep(delay_s)
            else:
                with contextlib.suppress(TimeoutError):
                    await self._env.clock.within(delay_s, asyncio.wait((reading,)))
            delay_s = next_delay(delay_s, MAX_POLL_INTERVAL_S)
            try:
                state: dict[str, Any] = await self._api.get(ApiPath("exec", exec_id, "json"))
            except ApiError:
                return None
            if not state.get("Running") and state.get("ExitCode") is not None:
                return state

    # ------------------------------------------------------------------------ pre-start steps

    async def _run_step(self, task: TrackedTask, hook: HookRun) -> str:
        name = f"{task.record.name}.{hook.name}"
        details = await self._work.run_shielded(f"docker-step-{name}", self._start_step(task, name))
        delay_s = MIN_POLL_INTERVAL_S
        while is_live(details["State"]):
            await self._env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, MAX_POLL_INTERVAL_S)
            details = await self._inspect(name)
        await self._work.in_thread(self._files.unlink, details["Id"])
        code = int(details["State"].get("ExitCode") or 0)
        lines = await self._read_output(name, 10) if code else []
        return _describe_failure(
            code, b"\n".join(line.text for line in lines).decode(errors="replace")
        )

    async def _start_step(self, task: TrackedTask, name: str) -> dict[str, Any]:
        async with task.lock:
            details = await self._inspect(name)
            if details["State"]["Status"] in ("created", "configured"):
                task.record = replace(task.record, step_id=details["Id"])
                await self._work.in_thread(self._files.write, task.record)
                record = replace(task.record, container_id=details["Id"])
                await self._work.in_thread(self._files.link, record)
                await self._api.start(details["Id"])
                details = await self._inspect(name)
            if task.record.network_owner_id is not None:
                task.step_pid = int(details["State"].get("Pid") or 0)
                await self._on_join()
            return details

    async def _inspect(self, name: str) -> dict[str, Any]:
        details = await self._find(name)
        if details is None:
            raise Rejected("hook container no longer exists")
        return details

    async def _read_output(self, name: str, count: int) -> list[LogLine]:
        # The log driver may not store logs locally.
        with contextlib.suppress(Retryable, Rejected):
            return await read_tail(self._api, self._env, name, count)
        return []

    async def find_failed_step(self, task: TrackedTask) -> str:
        """Return the name of the pre-start container that failed, or "" if none did."""
        for number in range(task.record.steps):
            name = step_name(task.record.name, number)
            details = await self._find(name)
            if details is not None and details["State"].get("ExitCode"):
                return name
        return ""

    async def _find(self, name: str) -> dict[str, Any] | None:
        try:
            return await self._api.inspect(name)
        except ApiError as error:
            raise translate_error(error, "failed to inspect hook container") from error

    async def kill_steps(self, task: TrackedTask) -> None:
        """Kill any running pre-start step of a task. Raises Rejected or Retryable on failure."""
        for number in range(task.record.steps):
            name, delay_s = step_name(task.record.name, number), MIN_POLL_INTERVAL_S
            while (details := await self._find(name)) is not None and is_live(details["State"]):
                with contextlib.suppress(ApiError):  # It has just exited.
                    await self._api.kill(details["Id"], "9")
                await self._env.clock.sleep(delay_s)
                delay_s = next_delay(delay_s, MAX_POLL_INTERVAL_S)

    async def save_step_output(self, task: TrackedTask) -> None:
        """Copy the output of a task's steps to its hook log. Idempotent until the task starts."""
        lines: list[LogLine] = []
        for number in range(task.record.steps):
            lines += await self._read_output(step_name(task.record.name, number), STEP_LINES)
        await self.get_log(task.record.task_id).replace_all(lines)

    async def remove_steps(self, task: TrackedTask) -> None:
        """Remove the pre-start containers of a task that has started."""
        try:
            for number in range(task.record.steps):
                if (step := await self._find(step_name(task.record.name, number))) is not None:
                    await self._api.remove(step["Id"])
        except (ApiError, Retryable) as error:
            log.warning("task=%s steps=left why=%s", task.record.task_id, quote_error(error))


def _describe_failure(code: int, output: str) -> str:
    """Return a hook's failure reason with its last line of output, or "" on success."""
    last_line = next((line.strip() for line in reversed(output.splitlines()) if line.strip()), "")
    reason = describe_exit(code)
    return f"{reason}: {last_line}" if reason and last_line else reason
