"""Runs each of a task's hooks once, as a process that outlives the agent.

Each hook runs under a small wrapper shell, similar to a task's shim (`process/core/launch.py`). The
wrapper records the hook's process and exit status in the task's directory, appends its output to
the task's logs, and saves the tail of that output. It holds the hook's lock while it runs.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from skep.domain.base import pairs
from skep.domain.options.templates import expand_run
from skep.domain.spec.service import RunSpec
from skep.errors import Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.engine.adapters.procfs import read_boot_id
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.exits import describe_exit
from skep.worker.engine.process.adapters import files, pids, proc, programs, shim
from skep.worker.engine.process.adapters.task import TrackedTask
from skep.worker.engine.process.core.environment import environment_script
from skep.worker.engine.process.core.launch import Tools, has_pid_namespace, hook_command
from skep.worker.engine.process.core.records import STDOUT_FILE, MainProcess, parse_exit, parse_main
from skep.worker.engine.protocol import HookRun

log = logging.getLogger(__name__)

PREFIX = "hook."
# Bounds of the backoff used to poll a hook.
MIN_POLL_INTERVAL_S, MAX_POLL_INTERVAL_S = 0.02, 0.2
# A process left behind by the hook may keep its output open.
OUTPUT_DRAIN_S = 1.0
# How long to wait for the wrapper to record the hook's process.
RECORD_S = 30.0
TASK_EXITED = "the task's main process has exited"
KILLED = "killed before it finished"


@dataclass(frozen=True)
class HookRunner:
    """Runs the hooks of process tasks. `boot_id` identifies the current boot."""

    env: Env
    work: BackgroundWork
    tools: Tools
    boot_id: str

    async def run(self, task: TrackedTask, hook: HookRun) -> str:
        """Run a hook once. Return an error message, or "" on success. See `Engine.run_hook`."""
        path = task.directory / f"{PREFIX}{hook.name}"
        await self.work.run_shielded(
            f"engine-hook-{task.record.task_id}", self._ensure_started(task, hook)
        )
        delay_s = MIN_POLL_INTERVAL_S
        while (reason := await self.work.in_thread(_poll, path)) is None:
            await self.env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, MAX_POLL_INTERVAL_S)
        if not reason:
            return ""
        async with task.lock:  # A stop kills the hooks before it sets `task.stop`.
            is_task_exiting = task.stop is not None or (task.main and proc.has_exited(task.main))
        if is_task_exiting:
            # Report the task's exit instead, since it is the root cause.
            await task.ended.wait()
            raise Retryable(TASK_EXITED)
        await self._wait_while(_is_running, path, OUTPUT_DRAIN_S)
        last_output = await self.work.in_thread(files.last_line, _file(path, "out"))
        return f"{reason}: {last_output}" if last_output else reason

    async def _ensure_started(self, task: TrackedTask, hook: HookRun) -> None:
        async with task.lock:
            if task.exit is not None or (task.started is None) is not hook.is_pre_start:
                raise Retryable(TASK_EXITED)
            running = await self.work.in_thread(self._start, task, hook)
            if running is not None:
                running.reap_later(asyncio.get_running_loop())
            # Stopping a task finds its hooks by their records, so hold the lock until the record
            # exists.
            path = task.directory / f"{PREFIX}{hook.name}"
            await self._wait_while(_is_unrecorded, path, RECORD_S)

    async def _wait_while(
        self, condition: Callable[[Path], bool], path: Path, limit_s: float
    ) -> None:
        deadline = self.env.now() + limit_s
        while await self.work.in_thread(condition, path) and self.env.now() < deadline:
            await self.env.clock.sleep(MIN_POLL_INTERVAL_S)

    def _start(self, task: TrackedTask, hook: HookRun) -> programs.RunningProcess | None:
        """Start a hook unless it has already been started. Raises Retryable on failure."""
        path = task.directory / f"{PREFIX}{hook.name}"
        kill_all(task.directory, exclude=hook.name)
        try:
            lock = shim.take_lock(task.directory, _file(path, "lock").name)
            if lock is None:
                return None
            try:
                # The hook's process writes this file before it execs the command.
                if _read_main(_file(path, "main")) is not None:
                    return None
                return self._spawn(task, hook, path, lock)
            finally:
                os.close(lock)
        except OSError as error:
            raise Retryable(f"failed to start hook: {error}") from error

    def _spawn(
        self, task: TrackedTask, hook: HookRun, path: Path, lock: int
    ) -> programs.RunningProcess:
        record, tools = task.record, self.tools
        run = RunSpec(pre_start=(hook.hook,))
        spec = expand_run(run, record.values, secrets=hook.secrets).pre_start[0]
        environ = pairs({**dict(files.read_environment(record)), **dict(spec.env)})
        working_dir = spec.working_dir or record.working_dir
        text = environment_script(environ, working_dir, tools.python, tools.env)
        files.write_environment(task.directory, record, _file(path, "env").name, text)
        if hook.is_pre_start:
            files.write_environment_files(task.directory, record, tools)
        paths = str(path), str(task.directory / STDOUT_FILE)
        program = programs.Program(
            argv=hook_command(record, tools, self.boot_id, paths, spec.command),
            umask=shim.UMASK,
            creates_pid_namespace=hook.is_pre_start and has_pid_namespace(record, tools),
        )
        with pids.open_namespace(task, tools) as namespace, open(os.devnull, "r+b") as devnull:
            stdio = (lock, devnull.fileno(), devnull.fileno())
            return programs.start(tools.launcher, program, (*stdio, *namespace))


def kill_all(directory: Path, exclude: str = "") -> None:
    """Kill all running hooks of a task, except the one named `exclude`. Blocks."""
    paths = (
        path for path in directory.glob(f"{PREFIX}*.main") if path.name != f"{PREFIX}{exclude}.main"
    )
    mains = [main for path in paths if (main := _read_main(path)) is not None]
    if mains:
        _kill(mains)


def _poll(path: Path) -> str | None:
    """Return a hook's failure reason, "" if it succeeded, or None if it is still running.

    Once the hook has exited, any processes it left behind are killed.
    """
    is_running = _is_running(path)
    exit_record = parse_exit(files.read_text(_file(path, "exit")))
    if exit_record is None and is_running:
        return None
    if (main := _read_main(_file(path, "main"))) is not None:
        _kill([main])
    return KILLED if exit_record is None else describe_exit(exit_record.exit_code)


def _file(path: Path, kind: str) -> Path:
    return path.with_name(f"{path.name}.{kind}")


def _is_running(path: Path) -> bool:
    return shim.is_locked(path.parent, _file(path, "lock").name)


def _is_unrecorded(path: Path) -> bool:
    return _read_main(_file(path, "main")) is None and _is_running(path)


def _read_main(path: Path) -> MainProcess | None:
    return parse_main(files.read_text(path))


def _kill(mains: list[MainProcess]) -> None:
    """Kill the given processes and their children, ignoring those from a previous boot."""
    boot_id = read_boot_id()
    try:
        proc.kill_sessions([main for main in mains if main.boot_id == boot_id])
    except TimeoutError as error:
        log.warning("why=%s", error)
