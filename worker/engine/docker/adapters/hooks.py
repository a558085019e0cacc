"""Runs the hooks of containers, each once: inside a task's container, or in one before it.

The engine runs them, so they outlive the agent. Their output is stored by the agent: see
`hooklog`."""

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

OVER = "the task's program has ended"
# The interval of looks at a hook, which grows to the longest one.
FIRST_LOOK_S, LONGEST_LOOK_S = 0.05, 0.5
# A process that the hook has left behind may keep its output open.
LAST_OUTPUT_S = 1.0
# The end of a hook's output, which has the error, is shown to users.
OUTPUT_BYTES = 2000
# Of a step before the program, which has an output of its own until then.
STEP_LINES = 1000


class Hooks:
    """See the module."""

    def __init__(self, env: Env, api: Api, files: Files, work: Work) -> None:
        self._env = env
        self._api = api
        self._files = files
        self._work = work
        self._logs: weakref.WeakValueDictionary[TaskId, HookLog] = weakref.WeakValueDictionary()

    def get_log(self, task_id: TaskId) -> HookLog:
        """Return the stored output of a task's hooks and steps."""
        hook_log = HookLog(self._env, self._work, self._files.locate_hook_log(task_id))
        return self._logs.setdefault(task_id, hook_log)

    async def run(self, task: KnownTask, hook: HookRun) -> str:
        """See `Engine.run_hook`."""
        try:
            return await (self._step(task, hook) if hook.is_before else self._inside(task, hook))
        except ApiError as error:
            raise refusal(error, "it can't be run") from error

    # ------------------------------------------------------------------- inside the container

    async def _inside(self, task: KnownTask, hook: HookRun) -> str:
        name = f"docker-hook-{task.record.task_id}"
        known = next((each for each in task.record.hooks if each.name == hook.name), None)
        if known is not None and known.why is not None:
            return known.why
        output = bytearray()
        reading: asyncio.Task[None] | None = None
        is_new = known is None
        if known is None:
            known = await self._work.whole(name, self._create(task, hook))
        if is_new or await self._is_unstarted(known):
            reading = await self._work.whole(name, self._start(task, known, output))
        state = await self._ended(known.exec_id, reading)
        if state is None or state["ExitCode"] == EXIT_KILLED:
            # If the program has ended, that has killed the hook, and says more.
            await self._refuse_ended(task)
        if state is None:
            raise Retryable(OVER)
        if reading is not None:
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(LAST_OUTPUT_S, asyncio.wait((reading,)))
        why = _explained(int(state["ExitCode"]), bytes(output).decode(errors="replace"))
        await self._work.whole(name, self._note(task, replace(known, why=why)))
        return why

    async def _refuse_ended(self, task: KnownTask) -> None:
        """Raise Retryable if the task's program has just ended."""
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(LAST_OUTPUT_S, task.ended.wait())
        if task.ended.is_set():
            raise Retryable(OVER)

    async def _create(self, task: KnownTask, hook: HookRun) -> HookRecord:
        """Prepare to run a hook, and end the one before."""
        record = task.record
        if not task.is_running:
            raise Retryable(OVER)
        for other in record.hooks:
            if other.why is None:
                await probe.kill(self._api, self._env, other.exec_id, record.container_id)
        of = hook.hook
        if record.values is not None:
            of = expand_run(RunSpec(post_start=(of,)), record.values).post_start[0]
        body = {
            "AttachStdout": True,
            "AttachStderr": True,
            "Cmd": list(of.command),
            "User": of.user,
            "WorkingDir": of.working_dir,
            "Env": [f"{name}={value}" for name, value in of.env],
            "Privileged": of.is_privileged,
        }
        try:
            made = await self._api.post(ApiPath("containers", record.container_id, "exec"), body)
        except ApiError as error:
            if error.status in (CONFLICT, NOT_FOUND):
                await self._refuse_ended(task)
            raise
        begun = HookRecord(name=hook.name, exec_id=str(made["Id"]))
        # Before it starts, so that another agent doesn't run it again.
        await self._note(task, begun)
        return begun

    async def _is_unstarted(self, hook: HookRecord) -> bool:
        """Whether an agent has ended before it could start a hook."""
        state = await self._api.get(ApiPath("exec", hook.exec_id, "json"))
        return not state.get("Running") and state.get("ExitCode") is None

    async def _start(
        self, task: KnownTask, hook: HookRecord, output: bytearray
    ) -> asyncio.Task[None]:
        """Start a hook. Returns the work that reads its output."""
        stream = self._api.get_exec(hook.exec_id).start(detach=False)
        await self._api.ask(stream.__aenter__())
        reading = self._read(stream, task, output)
        return self._work.keep(f"docker-hook-{task.record.task_id}-output", reading)

    async def _note(self, task: KnownTask, hook: HookRecord) -> None:
        async with task.change:
            others = (each for each in task.record.hooks if each.name != hook.name)
            task.record = replace(task.record, hooks=(*others, hook))
            await self._work.in_thread(self._files.write, task.record)

    async def _read(self, stream: Any, task: KnownTask, output: bytearray) -> None:
        hook_log, bounded = self.get_log(task.record.task_id), BoundedOutput()
        try:
            with hook_log.writing():
                with contextlib.suppress(*execution.STREAM_ERRORS):
                    while (part := await stream.read_out()) is not None:
                        output.extend(part.data)
                        del output[:-OUTPUT_BYTES]
                        await hook_log.append(bounded.take(part.data))
                await hook_log.append(bounded.finish())
        finally:
            with contextlib.suppress(*execution.STREAM_ERRORS):
                await stream.close()

    async def _ended(
        self, exec_id: str, reading: asyncio.Task[None] | None
    ) -> Mapping[str, Any] | None:
        """The state of an ended execution; None if the engine has forgotten it."""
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

    # ------------------------------------------------------------- before the task's program

    async def _step(self, task: KnownTask, hook: HookRun) -> str:
        name = f"{task.record.name}.{hook.name}"
        found = await self._work.whole(f"docker-step-{name}", self._begin_step(task, name))
        delay_s = FIRST_LOOK_S
        while is_live(found["State"]):
            await self._env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, LONGEST_LOOK_S)
            found = await self._inspect(name)
        await self._work.in_thread(self._files.unlink, found["Id"])
        code = int(found["State"].get("ExitCode") or 0)
        lines = await self._output(name, 10) if code else []
        return _explained(code, b"\n".join(line.text for line in lines).decode(errors="replace"))

    async def _begin_step(self, task: KnownTask, name: str) -> dict[str, Any]:
        async with task.change:
            found = await self._inspect(name)
            if found["State"]["Status"] in ("created", "configured"):
                record = replace(task.record, container_id=found["Id"])
                await self._work.in_thread(self._files.link, record)
                await self._api.start(found["Id"])
                found = await self._inspect(name)
            return found

    async def _inspect(self, name: str) -> dict[str, Any]:
        found = await self._find(name)
        if found is None:
            raise Rejected("its container is gone")
        return found

    async def _output(self, name: str, count: int) -> list[LogLine]:
        # The log driver may keep no output here.
        with contextlib.suppress(Retryable, Rejected):
            return await read_tail(self._api, self._env, name, count)
        return []

    async def failed_step(self, task: KnownTask) -> str:
        """The container of the step that has kept a task from starting; "" if there is none."""
        for number in range(task.record.steps):
            name = step_name(task.record.name, number)
            found = await self._find(name)
            if found is not None and found["State"].get("ExitCode"):
                return name
        return ""

    async def _find(self, name: str) -> dict[str, Any] | None:
        try:
            return await self._api.inspect(name)
        except ApiError as error:
            raise refusal(error, "its state can't be read") from error

    async def end_steps(self, task: KnownTask) -> None:
        """Kill the step that still runs before a task's program. Raises Rejected, Retryable."""
        for number in range(task.record.steps):
            name, delay_s = step_name(task.record.name, number), FIRST_LOOK_S
            while (found := await self._find(name)) is not None and is_live(found["State"]):
                with contextlib.suppress(ApiError):  # It has just ended.
                    await self._api.kill(found["Id"], "9")
                await self._env.clock.sleep(delay_s)
                delay_s = next_delay(delay_s, LONGEST_LOOK_S)

    async def save_step_output(self, task: KnownTask) -> None:
        """Copy the output of a task's steps to its hook log. Idempotent until the task starts."""
        lines: list[LogLine] = []
        for number in range(task.record.steps):
            lines += await self._output(step_name(task.record.name, number), STEP_LINES)
        await self.get_log(task.record.task_id).replace_all(lines)

    async def remove_steps(self, task: KnownTask) -> None:
        """Remove the containers of a started task's steps."""
        try:
            for number in range(task.record.steps):
                if (step := await self._find(step_name(task.record.name, number))) is not None:
                    await self._api.remove(step["Id"])
        except (ApiError, Retryable) as error:
            log.warning("task=%s steps=left why=%s", task.record.task_id, error)


def _explained(code: int, output: str) -> str:
    """Why a hook has failed, with its last line; "" if it hasn't."""
    last = next((line.strip() for line in reversed(output.splitlines()) if line.strip()), "")
    why = describe_exit(code)
    return f"{why}: {last}" if why and last else why
