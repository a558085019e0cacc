"""Starts shims, and determines the exit of a task whose shim has ended."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
import time
from dataclasses import dataclass
from pathlib import Path

from skep.runtime import quarantine
from skep.runtime.env import Clock
from skep.worker.engine.core.exits import EXIT_KILLED, describe_exit
from skep.worker.engine.process.adapters import files, programs
from skep.worker.engine.process.core.environment import SHELL_PATH
from skep.worker.engine.process.core.launch import Tools, has_own_pids
from skep.worker.engine.process.core.records import (
    EXIT_FILE,
    EXIT_NOT_SET_UP,
    LOCK_FILE,
    SCRIPT_FILE,
    SHIM_LOG_FILE,
    STDERR_FILE,
    ExitRecord,
    MainProcess,
    TaskRecord,
    explain_exit,
)

log = logging.getLogger(__name__)

UMASK = 0o022


@dataclass(frozen=True)
class Launched:
    """A started shim. `output` is a pipe on which it sends a line when the task has started, and
    another one with the exit code. Its reader closes it."""

    pid: int
    output: int


def take_lock(folder: Path, name: str = LOCK_FILE) -> int | None:
    """The task's lock; None while a shim has it, or a process that is starting one."""
    fd = os.open(folder / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        return None
    return fd


def is_locked(folder: Path, name: str = LOCK_FILE) -> bool:
    """Whether a shim of this task is running, as far as its lock says."""
    try:
        fd = take_lock(folder, name)
    except OSError as error:
        quarantine.raise_passing(error)
        return False
    if fd is None:
        return True
    os.close(fd)
    return False


def launch(folder: Path, record: TaskRecord, boot_id: str, tools: Tools) -> Launched | None:
    """Start a task's shim; None if the task was started before. Raises OSError.

    The shim inherits the lock as an open file, so that one of them has it at any moment. While this
    process has the lock, an incomplete `main` file means that no command was ever run.
    """
    lock = take_lock(folder)
    if lock is None:
        return None
    try:
        if files.read_main(folder) is not None:
            return None
        # Remove the exit of an earlier shim that ended before it ran the command.
        (folder / EXIT_FILE).unlink(missing_ok=True)
        files.write_script(folder, record, tools)
        reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        os.set_blocking(writer, True)
        try:
            pid = _spawn(folder, record, boot_id, (lock, writer), tools)
        except OSError:
            os.close(reader)
            raise
        finally:
            os.close(writer)
        return Launched(pid, reader)
    finally:
        os.close(lock)


def _spawn(
    folder: Path, record: TaskRecord, boot_id: str, ends: tuple[int, int], tools: Tools
) -> int:
    program = programs.Program(
        argv=(SHELL_PATH, str(folder / SCRIPT_FILE), boot_id, record.values.task_name),
        umask=UMASK,
        begins_pids=has_own_pids(record, tools),
    )
    log = os.open(folder / SHIM_LOG_FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC)
    try:
        running = programs.start(tools.launcher, program, (*ends, log))
    finally:
        os.close(log)
    # It is watched by its pid, as an adopted one is.
    running.release()
    return running.pid


async def announced(launched: Launched, clock: Clock, deadline_s: float) -> None:
    """Wait until a shim has announced itself or has ended. The files in its folder say which."""
    loop = asyncio.get_running_loop()
    announced = asyncio.Event()
    loop.add_reader(launched.output, announced.set)
    try:
        with contextlib.suppress(TimeoutError):
            await clock.within(deadline_s, announced.wait())
    finally:
        loop.remove_reader(launched.output)


def settle(folder: Path, main: MainProcess, boot_id: str, own_exit: int | None) -> ExitRecord:
    """The exit of a task whose shim has ended.

    `own_exit` is the code that the shim has sent to this process. It counts for a shim that could
    not write its file on a full disk."""
    found = files.read_exit(folder)
    if found is not None:
        return found
    if main.boot_id != boot_id:
        return _exit_now(EXIT_KILLED, "the node was restarted while the task was running")
    if own_exit is not None:
        return _exit_now(own_exit, "")
    why = f"its shim (pid {main.shim_pid}) was killed, so the rest of the task was killed too"
    return _exit_now(EXIT_KILLED, why)


def keep(folder: Path, record: TaskRecord, found: ExitRecord, *, is_oom: bool) -> ExitRecord:
    """Add the reason to an exit, and make it durable if the disk allows: no reported exit may be
    lost by a power failure."""
    words = ""
    if found.exit_code == EXIT_NOT_SET_UP:
        words = files.last_line(folder / SHIM_LOG_FILE)
    words = words or files.last_line(folder / STDERR_FILE)
    reason = explain_exit(found, words, is_oom=is_oom, memory_bytes=record.limits.memory_bytes)
    explained = ExitRecord(exit_code=found.exit_code, ended_ns=found.ended_ns, reason=reason)
    try:
        if reason == describe_exit(found.exit_code) and (folder / EXIT_FILE).exists():
            files.sync_path(folder / EXIT_FILE)
        else:
            files.write_exit(folder, explained)
    except OSError as error:
        log.warning("task=%s exit=%s not written: %s", folder.name, found.exit_code, error)
    return explained


def _exit_now(exit_code: int, reason: str) -> ExitRecord:
    return ExitRecord(exit_code=exit_code, ended_ns=time.time_ns(), reason=reason)
