"""Runs a container's health check once, with the container's user and environment."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

import aiohttp

from skep.runtime.env import Env
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.paths import ApiPath

# The tail of the output usually contains the error and is shown to users.
OUTPUT_LIMIT_BYTES = 400
SHELL = ("/bin/sh", "-c")
# The exit code becomes available shortly after the output closes.
POLL_INTERVAL_S = 0.01
# If the engine has not started the process by then, assume that it never will.
START_LIMIT_S = 10.0
# Effectively infinite, so that only the health check's own timeout applies.
NO_DEADLINE_S = 10 * 365 * 86400.0
NOT_RUNNING = "the task is not running"


async def run(
    api: DockerApi, env: Env, container_id: str, test: tuple[str, ...], timeout_s: float
) -> str | None:
    """Run a health check. Return None if it passes in time, and its output otherwise.

    Raises:
        Retryable: The engine does not respond. This does not mean the container is unhealthy.
    """
    kind, *rest = test
    argv = (*SHELL, rest[0]) if kind == "CMD-SHELL" else tuple(rest)
    body = {"AttachStdout": True, "AttachStderr": True, "Cmd": list(argv)}
    try:
        response = await api.post(ApiPath("containers", container_id, "exec"), body)
    except ApiError as error:
        if error.status in (CONFLICT, NOT_FOUND):
            return NOT_RUNNING
        raise translate_error(error, "failed to run health check") from error
    exec_id, output = str(response["Id"]), bytearray()
    try:
        code = await env.clock.within(timeout_s, _run_exec(api, env, exec_id, output))
    except TimeoutError:
        await kill(api, env, exec_id, container_id)
        text = _text(output)
        return f"timed out after {timeout_s:g} s" + (f": {text}" if text else "")
    except ApiError as error:
        raise translate_error(error, "failed to run health check") from error
    return None if code == 0 else _text(output) or f"exit code {code}"


async def _run_exec(api: DockerApi, env: Env, exec_id: str, output: bytearray) -> int:
    execution = api.get_exec(exec_id)
    async with contextlib.AsyncExitStack() as stack:
        stream = execution.start(detach=False)
        stack.push_async_callback(_close, stream)
        while (chunk := await api.call(stream.read_out(), NO_DEADLINE_S)) is not None:
            output.extend(chunk.data)
            del output[:-OUTPUT_LIMIT_BYTES]
    return await wait_for_exit_code(api, env, exec_id)


async def wait_for_exit_code(api: DockerApi, env: Env, exec_id: str) -> int:
    """Return the exit code of an exec after its output closes. Raises ApiError or Retryable."""
    while True:
        state = await api.get(ApiPath("exec", exec_id, "json"))
        if not state.get("Running") and state.get("ExitCode") is not None:
            return int(state["ExitCode"])
        await env.clock.sleep(POLL_INTERVAL_S)


async def _close(stream: Any) -> None:
    with contextlib.suppress(aiohttp.ClientError, OSError, AssertionError):
        await stream.close()


async def kill(api: DockerApi, env: Env, exec_id: str, container_id: str) -> None:
    """Kill an exec's process if it runs on this node. The API has no call for this.

    A busy engine may start the process only after the caller has given up, so wait for it first.
    """
    deadline = env.now() + START_LIMIT_S
    while True:
        state = await api.get(ApiPath("exec", exec_id, "json"))
        pid = int(state.get("Pid") or 0)
        if state.get("Running") and pid > 1:
            break
        if state.get("ExitCode") is not None or env.now() > deadline:
            return
        await env.clock.sleep(POLL_INTERVAL_S)
    with contextlib.suppress(OSError):
        fd = os.pidfd_open(pid)
        try:
            # With a remote engine, the PID may belong to an unrelated local process.
            if is_in_container(container_id, pid):
                signal.pidfd_send_signal(fd, signal.SIGKILL)
        finally:
            os.close(fd)


def is_in_container(container_id: str, pid: int) -> bool:
    """Return whether a local process belongs to a container. Raises OSError if it has exited."""
    return container_id in Path(f"/proc/{pid}/cgroup").read_text()


def _text(output: bytearray) -> str:
    return bytes(output).decode(errors="replace").strip()
