"""Runs each container hook once, either in the task's container or in a pre-start container.

Hooks are run by the engine, so they outlive the agent. The agent stores their output; see
`hooklog`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections.abc import Mapping
from typing import Any

from skep.domain.base import TaskId, replace
from skep.domain.messages.logs import LogLine
from skep.domain.options.templates import expand_run
from skep.domain.spec.service import RunSpec
from skep.errors import Rejected, Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.core.exits import EXIT_KILLED, describe_exit
from skep.worker.engine.docker.adapters import execution, probe
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.adapters.files import Files
from skep.worker.engine.docker.adapters.hooklog import HookLog
from skep.worker.engine.docker.adapters.logs import read_tail
from skep.worker.engine.docker.adapters.tasks import KnownTask
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError, refusal
from skep.worker.engine.docker.core.hooklines import BoundedOutput
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import HookRecord, step_name
from skep.worker.engine.docker.core.state import is_live
from skep.worker.engine.protocol import HookRun

log = logging.getLogger(__name__)

OVER = "the task's main process has exited"
# Bounds of the backoff used to poll a hook.
FIRST_LOOK_S, LONGEST_LOOK_S = 0.05, 0.5
# A process left behind by the hook may keep its output stream open.
LAST_OUTPUT_S = 1.0
# The tail of a hook's output usually contains the error and is shown to users.
OUTPUT_BYTES = 2000
# Number of lines copied from each pre-start container's log.
STEP_LINES = 1000


class Hooks:
    """Runner for the hooks of container tasks."""

    def __init__(self, env: Env, api: Api, files: Files, work: Work) -> None:
        self._env = env
        self._api = api
        self._files = files
        self._work = work
        self._logs: weakref.WeakValueDictionary[TaskId, HookLog] = weakref.WeakValueDictionary()

    def get_log(self, task_id: TaskId) -> HookLog:
        """Return the stored output of a task's hooks and pre-start steps."""
        hook_log = HookLog(self._env, self._work, self._files.locate_hook_log(task_id))
        return self._logs.setdefault(task_id, hook_log)

    async def run(self, task: KnownTask, hook: HookRun) -> str:
        """Run a hook once and return why it failed, or "" on success. See `Engine.run_hook`."""
        try:
            return await (self._step(task, hook) if hook.is_before else self._inside(task, hook))
        except ApiError as error:
            raise refusal(error, "failed to run hook") from error

    # ------------------------------------------------------------------- inside the container

    async def _inside(self, task: KnownTask, hook: HookRun) -> str:
        name = f"docker-hook-{task.record.task_id}"
        hook_record = next((entry for entry in task.record.hooks if entry.name == hook.name), None)
        if hook_record is not None and hook_record.why is not None:
            return hook_record.why
        output = bytearray()
        reading: asyncio.Task[None] | None = None
        is_new = hook_record is None
        if hook_record is None:
            hook_record = await self._work.whole(name, self._create(task, hook))
        if is_new or await self._is_unstarted(hook_record):
            reading = await self._work.whole(name, self._start(task, hook_record, output))
        state = await self._ended(hook_record.exec_id, reading)
        if state is None or state["ExitCode"] == EXIT_KILLED:
            # If the task exited, that is what killed the hook, and it is the more useful error.
            await self._refuse_ended(task)
        if state is None:
            raise Retryable(OVER)
        if reading is not None:
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(LAST_OUTPUT_S, asyncio.wait((reading,)))
        reason = _explained(int(state["ExitCode"]), bytes(output).decode(errors="replace"))
        await self._work.whole(name, self._note(task, replace(hook_record, why=reason)))
        return reason

    async def _refuse_ended(self, task: KnownTask) -> None:
        """Raise Retryable if the task's main process exits within `OUTPUT_DRAIN_S`."""
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(LAST_OUTPUT_S, task.ended.wait())
        if task.ended.is_set():
            raise Retryable(OVER)

    async def _create(self, task: KnownTask, hook: HookRun) -> HookRecord:
        """Kill any earlier hook that is still running, and create the exec for this hook."""
        record = task.record
        if not task.is_running:
            raise Retryable(OVER)
        for previous in record.hooks:
            if previous.why is None:
                await probe.kill(self._api, self._env, previous.exec_id, record.container_id)
        spec = hook.hook
        if record.values is not None:
            spec = expand_run(RunSpec(post_start=(spec,)), record.values).post_start[0]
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
                await self._refuse_ended(task)
            raise
        hook_record = HookRecord(name=hook.name, exec_id=str(response["Id"]))
        # Record the hook before starting it, so that a restarted agent does not run it twice.
        await self._note(task, hook_record)
        return hook_record

    async def _is_unstarted(self, hook: HookRecord) -> bool:
        """Return whether a hook was created but not started, because the agent exited in
        between.
        """
        state = await self._api.get(ApiPath("exec", hook.exec_id, "json"))
        return not state.get("Running") and state.get("ExitCode") is None

    async def _start(
        self, task: KnownTask, hook: HookRecord, output: bytearray
    ) -> asyncio.Task[None]:
        """Start a hook and return the background task that reads its output."""
        stream = self._api.get_exec(hook.exec_id).start(detach=False)
        await self._api.ask(stream.__aenter__())
        reading = self._read(stream, task, output)
        return self._work.keep(f"docker-hook-{task.record.task_id}-output", reading)

    async def _note(self, task: KnownTask, hook: HookRecord) -> None:
        async with task.change:
            other_hooks = (entry for entry in task.record.hooks if entry.name != hook.name)
            task.record = replace(task.record, hooks=(*other_hooks, hook))
            await self._work.in_thread(self._files.write, task.record)

    async def _read(self, stream: Any, task: KnownTask, output: bytearray) -> None:
        hook_log, bounded = self.get_log(task.record.task_id), BoundedOutput()
        try:
            with hook_log.writing():
                with contextlib.suppress(*execution.STREAM_ERRORS):
                    while (chunk := await stream.read_out()) is not None:
                        output.extend(chunk.data)
                        del output[:-OUTPUT_BYTES]
                        await hook_log.append(bounded.take(chunk.data))
                await hook_log.append(bounded.finish())
        finally:
            with contextlib.suppress(*execution.STREAM_ERRORS):
                await stream.close()

    async def _ended(
        self, exec_id: str, reading: asyncio.Task[None] | None
    ) -> Mapping[str, Any] | None:
        """Wait for an exec to exit and return its state, or None if the engine no longer has it."""
        delay_s = FIRST_LOOK_S
        while True:
            if reading is None or reading.done():
                await self._env.clock.sleep(delay_s)
            else:
                with contextlib.suppress(TimeoutError):
                    await self._env.clock.within(delay_s, asyncio.wait((reading,)))
            delay_s = next_delay(delay_s, LONGEST_LOOK_S)
            try:
                state: dict[str, Any] = await self._api.get(ApiPath("exec", exec_id, "json"))
            except ApiError:
                return None
            if not state.get("Running") and state.get("ExitCode") is not None:
                return state

    # ------------------------------------------------------------------------ pre-start steps

    async def _step(self, task: KnownTask, hook: HookRun) -> str:
        name = f"{task.record.name}.{hook.name}"
        details = await self._work.whole(f"docker-step-{name}", self._begin_step(task, name))
        delay_s = FIRST_LOOK_S
        while is_live(details["State"]):
            await self._env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, LONGEST_LOOK_S)
            details = await self._inspect(name)
        await self._work.in_thread(self._files.unlink, details["Id"])
        code = int(details["State"].get("ExitCode") or 0)
        lines = await self._output(name, 10) if code else []
        return _explained(code, b"\n".join(line.text for line in lines).decode(errors="replace"))

    async def _begin_step(self, task: KnownTask, name: str) -> dict[str, Any]:
        async with task.change:
            details = await self._inspect(name)
            if details["State"]["Status"] in ("created", "configured"):
                record = replace(task.record, container_id=details["Id"])
                await self._work.in_thread(self._files.link, record)
                await self._api.start(details["Id"])
                details = await self._inspect(name)
            return details

    async def _inspect(self, name: str) -> dict[str, Any]:
        details = await self._find(name)
        if details is None:
            raise Rejected("hook container no longer exists")
        return details

    async def _output(self, name: str, count: int) -> list[LogLine]:
        # The log driver may not store logs locally.
        with contextlib.suppress(Retryable, Rejected):
            return await read_tail(self._api, self._env, name, count)
        return []

    async def failed_step(self, task: KnownTask) -> str:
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
            raise refusal(error, "failed to inspect hook container") from error

    async def end_steps(self, task: KnownTask) -> None:
        """Kill any running pre-start step of a task. Raises Rejected or Retryable on failure."""
        for number in range(task.record.steps):
            name, delay_s = step_name(task.record.name, number), FIRST_LOOK_S
            while (details := await self._find(name)) is not None and is_live(details["State"]):
                with contextlib.suppress(ApiError):  # It has just exited.
                    await self._api.kill(details["Id"], "9")
                await self._env.clock.sleep(delay_s)
                delay_s = next_delay(delay_s, LONGEST_LOOK_S)

    async def save_step_output(self, task: KnownTask) -> None:
        """Copy the output of a task's steps to its hook log. Idempotent until the task starts."""
        lines: list[LogLine] = []
        for number in range(task.record.steps):
            lines += await self._output(step_name(task.record.name, number), STEP_LINES)
        await self.get_log(task.record.task_id).replace_all(lines)

    async def remove_steps(self, task: KnownTask) -> None:
        """Remove the pre-start containers of a task that has started."""
        try:
            for number in range(task.record.steps):
                if (step := await self._find(step_name(task.record.name, number))) is not None:
                    await self._api.remove(step["Id"])
        except (ApiError, Retryable) as error:
            log.warning("task=%s steps=left why=%s", task.record.task_id, error)


def _explained(code: int, output: str) -> str:
    """Return a hook's failure reason with its last line of output, or "" on success."""
    last_line = next((line.strip() for line in reversed(output.splitlines()) if line.strip()), "")
    reason = describe_exit(code)
    return f"{reason}: {last_line}" if reason and last_line else reason
