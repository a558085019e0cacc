"""Runs a task's hooks as processes that outlive the agent, each once.

A hook has a small shell of its own, as a task has its shim (`process/core/launch.py`). That records
the hook's process and exit in the task's folder, adds its output to the task's, and keeps the last
of it. It has the hook's lock while it runs.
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
# The interval of looks at a hook, which grows to the longest one.
FIRST_LOOK_S, LONGEST_LOOK_S = 0.02, 0.2
# A process that the hook has left behind may keep its output open.
LAST_OUTPUT_S = 1.0
# How long a hook's shell may take to record its process.
RECORD_S = 30.0
OVER = "the task's program has ended"
KILLED = "it was killed before it had ended"


@dataclass(frozen=True)
class Hooks:
    """The hooks of an engine's tasks. `boot_id` is the machine's present one."""

    env: Env
    work: Work
    tools: Tools
    boot_id: str

    async def run(self, task: KnownTask, hook: HookRun) -> str:
        """See `Engine.run_hook`."""
        path = task.folder / f"{PREFIX}{hook.name}"
        await self.work.whole(f"engine-hook-{task.record.task_id}", self._begin(task, hook))
        delay_s = FIRST_LOOK_S
        while (why := await self.work.in_thread(_look, path)) is None:
            await self.env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, LONGEST_LOOK_S)
        if not why:
            return ""
        async with task.change:  # A stop kills the hooks first, and then says so.
            is_over = task.stop is not None or (task.main and proc.has_ended(task.main))
        if is_over:
            # That has killed the hook, and says more.
            await task.ended.wait()
            raise Retryable(OVER)
        await self._wait_while(_is_running, path, LAST_OUTPUT_S)
        words = await self.work.in_thread(files.last_line, _file(path, "out"))
        return f"{why}: {words}" if words else why

    async def _begin(self, task: KnownTask, hook: HookRun) -> None:
        async with task.change:
            if task.exit is not None or (task.started is None) is not hook.is_before:
                raise Retryable(OVER)
            running = await self.work.in_thread(self._start, task, hook)
            if running is not None:
                running.reap_later(asyncio.get_running_loop())
            # A stop finds a hook by its record, and so must not come before that.
            path = task.folder / f"{PREFIX}{hook.name}"
            await self._wait_while(_is_unrecorded, path, RECORD_S)

    async def _wait_while(self, holds: Callable[[Path], bool], path: Path, limit_s: float) -> None:
        until = self.env.now() + limit_s
        while await self.work.in_thread(holds, path) and self.env.now() < until:
            await self.env.clock.sleep(FIRST_LOOK_S)

    def _start(self, task: KnownTask, hook: HookRun) -> programs.Running | None:
        """Start a hook, unless it was started before. Raises Retryable."""
        path = task.folder / f"{PREFIX}{hook.name}"
        end(task.folder, but=hook.name)
        try:
            lock = shim.take_lock(task.folder, _file(path, "lock").name)
            if lock is None:
                return None
            try:
                # Its process writes this before it becomes the command.
                if _main_in(_file(path, "main")) is not None:
                    return None
                return self._spawn(task, hook, path, lock)
            finally:
                os.close(lock)
        except OSError as error:
            raise Retryable(f"it can't be started: {error}") from error

    def _spawn(self, task: KnownTask, hook: HookRun, path: Path, lock: int) -> programs.Running:
        record, tools = task.record, self.tools
        of = expand_run(RunSpec(pre_start=(hook.hook,)), record.values).pre_start[0]
        environ = pairs({**dict(record.env), **dict(of.env)})
        folder = of.working_dir or record.working_dir
        text = environment_script(environ, folder, tools.python, tools.env)
        files.write_open(task.folder, {_file(path, "env").name: text})
        if hook.is_before:
            files.write_surroundings(task.folder, record, tools)
        paths = str(path), str(task.folder / STDOUT_FILE)
        program = programs.Program(
            argv=hook_command(record, tools, self.boot_id, paths, of.command),
            umask=shim.UMASK,
            begins_pids=hook.is_before and has_own_pids(record, tools),
        )
        with pids.of_task(task, tools) as namespace, open(os.devnull, "r+b") as nothing:
            ends = (lock, nothing.fileno(), nothing.fileno())
            return programs.start(tools.launcher, program, (*ends, *namespace))


def end(folder: Path, but: str = "") -> None:
    """Kill what still runs of a task's hooks, except for the one called `but`. Blocks."""
    found = (path for path in folder.glob(f"{PREFIX}*.main") if path.name != f"{PREFIX}{but}.main")
    mains = [main for path in found if (main := _main_in(path)) is not None]
    if mains:
        _kill(mains)


def _look(path: Path) -> str | None:
    """Why a hook has failed, or ""; None while it runs. Ends what it has left behind."""
    is_running = _is_running(path)
    found = parse_exit(files.read_text(_file(path, "exit")))
    if found is None and is_running:
        return None
    if (main := _main_in(_file(path, "main"))) is not None:
        _kill([main])
    return KILLED if found is None else describe_exit(found.exit_code)


def _file(path: Path, kind: str) -> Path:
    return path.with_name(f"{path.name}.{kind}")


def _is_running(path: Path) -> bool:
    return shim.is_locked(path.parent, _file(path, "lock").name)


def _is_unrecorded(path: Path) -> bool:
    return _main_in(_file(path, "main")) is None and _is_running(path)


def _main_in(path: Path) -> MainProcess | None:
    return parse_main(files.read_text(path))


def _kill(mains: list[MainProcess]) -> None:
    """Kill these processes and their children, unless they are of an earlier boot."""
    boot_id = proc.read_boot_id()
    try:
        proc.kill_sessions([main for main in mains if main.boot_id == boot_id])
    except TimeoutError as error:
        log.warning("why=%s", error)
