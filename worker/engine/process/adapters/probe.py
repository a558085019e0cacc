"""Runs a health check once, killing its process group on timeout."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from dataclasses import dataclass

from skep.runtime.env import Clock
from skep.worker.engine.adapters.pacing import charge_output
from skep.worker.engine.adapters.probe_sockets import ProbedTask
from skep.worker.engine.core.causes import describe_timeout
from skep.worker.engine.core.check_output import classify_failure
from skep.worker.engine.process.adapters import openfiles, pids, proc
from skep.worker.engine.process.adapters.programs import Program, RunningProcess, start
from skep.worker.engine.process.adapters.task import TrackedTask
from skep.worker.engine.process.core.launch import Tools, exec_command
from skep.worker.engine.process.core.records import (
    ENVIRONMENT_FILE,
    EXIT_NOT_EXECUTABLE,
    EXIT_NOT_FOUND,
)

# The tail of the output usually contains the error and is shown to users.
OUTPUT_LIMIT_BYTES = 400
READ_BYTES = 65536
# The error of the shell that loads the task's environment and then executes the check.
_EXEC_FAILED = re.compile(r"sh: (?:line )?\d+: exec: .*: (?:not found|Permission denied)")


@dataclass(frozen=True)
class Probe:
    """A running health check. `output` is the read end of its combined stdout and stderr."""

    running: RunningProcess
    output: int


def describe(task: TrackedTask) -> ProbedTask:
    """Return the network and the processes of a running task, for a built-in probe."""

    def list_pids() -> list[int]:
        if task.main is None:
            return []
        if (shim := proc.open_shim(task.main)) is None:
            return sorted(openfiles.list_task_pids(task.main.pid))
        os.close(shim)
        # In a PID namespace, the shim adopts the servers that detach from the main process.
        return sorted(openfiles.list_task_pids(task.main.pid, task.main.shim_pid))

    namespace = task.record.namespace
    return ProbedTask(
        namespace=namespace,
        list_pids=None if namespace else list_pids,
        known_inodes=task.known_listeners,
    )


def spawn(task: TrackedTask, tools: Tools, test: tuple[str, ...]) -> Probe:
    """Start a health check in a new session. Raises OSError on failure."""
    environment = str(task.directory / ENVIRONMENT_FILE)
    argv = exec_command(task.record, str(task.directory), tools, environment, test)
    reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    os.set_blocking(writer, True)
    try:
        with pids.open_namespace(task, tools) as namespace, open(os.devnull) as devnull:
            stdio = (devnull.fileno(), writer, writer)
            running = start(tools.launcher, Program(argv=argv), (*stdio, *namespace))
    except OSError:
        os.close(reader)
        raise
    finally:
        os.close(writer)
    return Probe(running, reader)


async def wait_for_result(probe: Probe, clock: Clock, timeout_s: float) -> str | None:
    """Wait for a health check. Return None if it passes in time, and its output otherwise.

    Its process group is always killed afterward, even if the call is canceled. Raises Retryable if
    the check could not be started.
    """
    loop = asyncio.get_running_loop()
    exited = asyncio.Event()
    output = bytearray()
    resuming: asyncio.TimerHandle | None = None

    def read() -> None:
        nonlocal resuming
        size_bytes = _read(loop, probe.output, output)
        if size_bytes and (pause_s := charge_output(size_bytes)):
            loop.remove_reader(probe.output)
            resuming = loop.call_later(pause_s, loop.add_reader, probe.output, read)

    loop.add_reader(probe.output, read)
    loop.add_reader(probe.running.pidfd, exited.set)
    try:
        await clock.within(timeout_s, exited.wait())
    except TimeoutError:
        text = _text(output)
        return describe_timeout(timeout_s, text)
    finally:
        if resuming is not None:
            resuming.cancel()
        loop.remove_reader(probe.running.pidfd)
        loop.remove_reader(probe.output)
        _read(loop, probe.output, output)
        os.close(probe.output)
        _kill(probe)
        if exited.is_set():
            code = probe.running.reap()
        else:
            probe.running.reap_later(loop)
    if code == 0:
        return None
    text = _text(output) or ("killed by a signal" if code < 0 else f"exit code {code}")
    is_exec_error = code in (EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND) and _EXEC_FAILED.fullmatch(text)
    return classify_failure(text, is_started=not is_exec_error)


def _read(loop: asyncio.AbstractEventLoop, fd: int, output: bytearray) -> int:
    """Read one chunk of output, retain the tail, and return the number of bytes read.

    Reading only once per call keeps continuous output from blocking the event loop.
    """
    try:
        chunk = os.read(fd, READ_BYTES)
    except BlockingIOError:
        return 0
    if not chunk:
        loop.remove_reader(fd)
    output.extend(chunk)
    del output[:-OUTPUT_LIMIT_BYTES]
    return len(chunk)


def _text(output: bytearray) -> str:
    return bytes(output).decode(errors="replace").strip()


def abandon(spawning: asyncio.Task[Probe]) -> None:
    """Kill a health check that was canceled during startup."""
    if spawning.cancelled() or spawning.exception() is not None:
        return
    probe = spawning.result()
    os.close(probe.output)
    _kill(probe)
    probe.running.reap_later(asyncio.get_running_loop())


def _kill(probe: Probe) -> None:
    # The PID, which is also the process group ID, cannot be reused until the process is reaped.
    with contextlib.suppress(PermissionError):
        os.killpg(probe.running.pid, signal.SIGKILL)
