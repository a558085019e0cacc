"""Runs a container's health test once, with its user and environment, as Docker does."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

import aiohttp

from skep.runtime.env import Env
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError, refusal
from skep.worker.engine.docker.core.paths import ApiPath

# The end of a test's output, which has the error, is shown to users.
OUTPUT_LIMIT_BYTES = 400
SHELL = ("/bin/sh", "-c")
# The exit code is known a moment after the end of the output.
LOOK_PERIOD_S = 0.01
# An engine that takes longer to start a process isn't expected to start it at all.
START_LIMIT_S = 10.0
# Longer than any timeout of a test, which is what counts.
LONGEST_S = 10 * 365 * 86400.0
NOT_RUNNING = "the task is not running"


async def run(
    api: Api, env: Env, container_id: str, test: tuple[str, ...], timeout_s: float
) -> str | None:
    """None for a test that succeeds in time, else its output. Raises Retryable if the engine
    doesn't answer, which says nothing about the container's health."""
    kind, *rest = test
    argv = (*SHELL, rest[0]) if kind == "CMD-SHELL" else tuple(rest)
    body = {"AttachStdout": True, "AttachStderr": True, "Cmd": list(argv)}
    try:
        made = await api.post(ApiPath("containers", container_id, "exec"), body)
    except ApiError as error:
        if error.status in (CONFLICT, NOT_FOUND):
            return NOT_RUNNING
        raise refusal(error, "its health can't be tested") from error
    exec_id, output = str(made["Id"]), bytearray()
    try:
        code = await env.clock.within(timeout_s, _code(api, env, exec_id, output))
    except TimeoutError:
        await kill(api, env, exec_id, container_id)
        text = _text(output)
        return f"no answer within {timeout_s:g} s" + (f": {text}" if text else "")
    except ApiError as error:
        raise refusal(error, "its health can't be tested") from error
    return None if code == 0 else _text(output) or f"exit code {code}"


async def _code(api: Api, env: Env, exec_id: str, output: bytearray) -> int:
    execution = api.get_exec(exec_id)
    async with contextlib.AsyncExitStack() as stack:
        stream = execution.start(detach=False)
        stack.push_async_callback(_close, stream)
        while (part := await api.ask(stream.read_out(), LONGEST_S)) is not None:
            output.extend(part.data)
            del output[:-OUTPUT_LIMIT_BYTES]
    return await exit_code(api, env, exec_id)


async def exit_code(api: Api, env: Env, exec_id: str) -> int:
    """The exit code of an execution whose output has ended. Raises ApiError, Retryable."""
    while True:
        state = await api.get(ApiPath("exec", exec_id, "json"))
        if not state.get("Running") and state.get("ExitCode") is not None:
            return int(state["ExitCode"])
        await env.clock.sleep(LOOK_PERIOD_S)


async def _close(stream: Any) -> None:
    with contextlib.suppress(aiohttp.ClientError, OSError, AssertionError):
        await stream.close()


async def kill(api: Api, env: Env, exec_id: str, container_id: str) -> None:
    """Kill an execution's process, if it is on this node. The API can't do it. A busy engine may
    start it only after the caller has given up."""
    until = env.now() + START_LIMIT_S
    while True:
        state = await api.get(ApiPath("exec", exec_id, "json"))
        pid = int(state.get("Pid") or 0)
        if state.get("Running") and pid > 1:
            break
        if state.get("ExitCode") is not None or env.now() > until:
            return
        await env.clock.sleep(LOOK_PERIOD_S)
    with contextlib.suppress(OSError):
        fd = os.pidfd_open(pid)
        try:
            # A remote engine's pid may be another process here.
            if is_in(container_id, pid):
                signal.pidfd_send_signal(fd, signal.SIGKILL)
        finally:
            os.close(fd)


def is_in(container_id: str, pid: int) -> bool:
    """Whether a process of this machine is in a container. Raises OSError."""
    return container_id in Path(f"/proc/{pid}/cgroup").read_text()


def _text(output: bytearray) -> str:
    return bytes(output).decode(errors="replace").strip()
