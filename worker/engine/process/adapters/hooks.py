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
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.core.exits import describe_exit
from skep.worker.engine.process.adapters import files, pids, proc, programs, shim
from skep.worker.engine.process.adapters.task import KnownTask
from skep.worker.engine.process.core.environment import environment_script
from skep.worker.engine.process.core.launch import Tools, has_own_pids, hook_command
from skep.worker.engine.process.core.records import STDOUT_FILE, MainProcess, parse_exit, parse_main
from skep.worker.engine.protocol import HookRun

log = logging.getLogger(__name__)

PREFIX = "hook."
# Bounds of the backoff used to poll a hook.
FIRST_LOOK_S, LONGEST_LOOK_S = 0.02, 0.2
# A process left behind by the hook may keep its output open.
LAST_OUTPUT_S = 1.0
# How long to wait for the wrapper to record the hook's process.
RECORD_S = 30.0
OVER = "the task's main process has exited"
KILLED = "killed before it finished"


@dataclass(frozen=True)
class Hooks:
    """Runner for the hooks of process tasks. `boot_id` identifies the current boot."""

    env: Env
    work: Work
    tools: Tools
    boot_id: str

    async def run(self, task: KnownTask, hook: HookRun) -> str:
        """Run a hook once and return why it failed, or "" on success. See `Engine.run_hook`."""
        path = task.folder / f"{PREFIX}{hook.name}"
        await self.work.whole(f"engine-hook-{task.record.task_id}", self._begin(task, hook))
        delay_s = FIRST_LOOK_S
        while (reason := await self.work.in_thread(_look, path)) is None:
            await self.env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, LONGEST_LOOK_S)
        if not reason:
            return ""
        async with task.change:  # A stop kills the hooks before it sets `task.stop`.
            is_task_exiting = task.stop is not None or (task.main and proc.has_ended(task.main))
        if is_task_exiting:
            # The task's exit killed the hook, and is the more useful error.
            await task.ended.wait()
            raise Retryable(OVER)
        await self._wait_while(_is_running, path, LAST_OUTPUT_S)
        last_output = await self.work.in_thread(files.last_line, _file(path, "out"))
        return f"{reason}: {last_output}" if last_output else reason

    async def _begin(self, task: KnownTask, hook: HookRun) -> None:
        async with task.change:
            if task.exit is not None or (task.started is None) is not hook.is_before:
                raise Retryable(OVER)
            running = await self.work.in_thread(self._start, task, hook)
            if running is not None:
                running.reap_later(asyncio.get_running_loop())
            # A stop finds hooks by their records, so hold the lock until the record exists.
            path = task.folder / f"{PREFIX}{hook.name}"
            await self._wait_while(_is_unrecorded, path, RECORD_S)

    async def _wait_while(self, holds: Callable[[Path], bool], path: Path, limit_s: float) -> None:
        deadline = self.env.now() + limit_s
        while await self.work.in_thread(holds, path) and self.env.now() < deadline:
            await self.env.clock.sleep(FIRST_LOOK_S)

    def _start(self, task: KnownTask, hook: HookRun) -> programs.Running | None:
        """Start a hook unless it has already been started. Raises Retryable on failure."""
        path = task.folder / f"{PREFIX}{hook.name}"
        end(task.folder, but=hook.name)
        try:
            lock = shim.take_lock(task.folder, _file(path, "lock").name)
            if lock is None:
                return None
            try:
                # The hook's process writes this file before it execs the command.
                if _main_in(_file(path, "main")) is not None:
                    return None
                return self._spawn(task, hook, path, lock)
            finally:
                os.close(lock)
        except OSError as error:
            raise Retryable(f"failed to start hook: {error}") from error

    def _spawn(self, task: KnownTask, hook: HookRun, path: Path, lock: int) -> programs.Running:
        record, tools = task.record, self.tools
        spec = expand_run(RunSpec(pre_start=(hook.hook,)), record.values).pre_start[0]
        environ = pairs({**dict(record.env), **dict(spec.env)})
        working_dir = spec.working_dir or record.working_dir
        text = environment_script(environ, working_dir, tools.python, tools.env)
        files.write_open(task.folder, {_file(path, "env").name: text})
        if hook.is_before:
            files.write_surroundings(task.folder, record, tools)
        paths = str(path), str(task.folder / STDOUT_FILE)
        program = programs.Program(
            argv=hook_command(record, tools, self.boot_id, paths, spec.command),
            umask=shim.UMASK,
            begins_pids=hook.is_before and has_own_pids(record, tools),
        )
        with pids.of_task(task, tools) as namespace, open(os.devnull, "r+b") as devnull:
            stdio = (lock, devnull.fileno(), devnull.fileno())
            return programs.start(tools.launcher, program, (*stdio, *namespace))


def end(folder: Path, but: str = "") -> None:
    """Kill all running hooks of a task, except the one named `exclude`. Blocks."""
    paths = (path for path in folder.glob(f"{PREFIX}*.main") if path.name != f"{PREFIX}{but}.main")
    mains = [main for path in paths if (main := _main_in(path)) is not None]
    if mains:
        _kill(mains)


def _look(path: Path) -> str | None:
    """Return a hook's failure reason, "" if it succeeded, or None if it is still running.

    Once the hook has exited, any processes it left behind are killed.
    """
    is_running = _is_running(path)
    exit_record = parse_exit(files.read_text(_file(path, "exit")))
    if exit_record is None and is_running:
        return None
    if (main := _main_in(_file(path, "main"))) is not None:
        _kill([main])
    return KILLED if exit_record is None else describe_exit(exit_record.exit_code)


def _file(path: Path, kind: str) -> Path:
    return path.with_name(f"{path.name}.{kind}")


def _is_running(path: Path) -> bool:
    return shim.is_locked(path.parent, _file(path, "lock").name)


def _is_unrecorded(path: Path) -> bool:
    return _main_in(_file(path, "main")) is None and _is_running(path)


def _main_in(path: Path) -> MainProcess | None:
    return parse_main(files.read_text(path))


def _kill(mains: list[MainProcess]) -> None:
    """Kill the processes and their children, unless they are from an earlier boot."""
    boot_id = proc.read_boot_id()
    try:
        proc.kill_sessions([main for main in mains if main.boot_id == boot_id])
    except TimeoutError as error:
        log.warning("why=%s", error)
