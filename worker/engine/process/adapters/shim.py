"""Starts shims, and determines a task's exit status after its shim exits."""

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
from skep.runtime.diskwork import open_fd
from skep.runtime.env import Clock
from skep.worker.engine.core.exits import EXIT_KILLED
from skep.worker.engine.process.adapters import files, programs
from skep.worker.engine.process.core.environment import SHELL_PATH
from skep.worker.engine.process.core.launch import Stdio, Tools, has_pid_namespace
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
class LaunchedShim:
    """A started shim."""

    pid: int
    output: int
    """Pipe on which the shim writes one line when the task starts, and another with the exit code.
    The reader must close it.
    """


def take_lock(directory: Path, name: str = LOCK_FILE) -> int | None:
    """Acquire a task's lock and return its descriptor, or None if the lock is already held.

    The lock is held by the task's shim, or by the process that is starting the shim.
    """
    fd = os.open(directory / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        return None
    return fd


def is_locked(directory: Path, name: str = LOCK_FILE) -> bool:
    """Return whether a task's lock is held, which indicates that its shim is running."""
    try:
        fd = take_lock(directory, name)
    except OSError as error:
        quarantine.raise_if_transient(error)
        return False
    if fd is None:
        return True
    os.close(fd)
    return False


def launch(
    directory: Path, record: TaskRecord, boot_id: str, tools: Tools, stdio: Stdio | None = None
) -> LaunchedShim | None:
    """Start a task's shim. Return None if the task was already started. Raises OSError.

    The shim inherits the lock's file descriptor, so the lock is held continuously. While this
    process holds the lock, an incomplete `main` file means that the command was never run.
    """
    lock = take_lock(directory)
    if lock is None:
        return None
    try:
        if files.read_main(directory) is not None:
            return None
        # Remove any exit file from an earlier shim that exited before running the command.
        (directory / EXIT_FILE).unlink(missing_ok=True)
        files.write_script(directory, record, tools, stdio)
        reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        os.set_blocking(writer, True)
        try:
            pid = _spawn(directory, record, boot_id, (lock, writer), tools)
        except OSError:
            os.close(reader)
            raise
        finally:
            os.close(writer)
        return LaunchedShim(pid, reader)
    finally:
        os.close(lock)


def _spawn(
    directory: Path, record: TaskRecord, boot_id: str, stdio: tuple[int, int], tools: Tools
) -> int:
    program = programs.Program(
        argv=(SHELL_PATH, str(directory / SCRIPT_FILE), boot_id, record.values.task_name),
        umask=UMASK,
        creates_pid_namespace=has_pid_namespace(record, tools),
    )
    with open_fd(directory / SHIM_LOG_FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND) as log:
        running = programs.start(tools.launcher, program, (*stdio, log))
    # The shim is watched by PID, the same way as an adopted shim.
    running.release()
    return running.pid


async def wait_for_start(launched: LaunchedShim, clock: Clock, deadline_s: float) -> None:
    """Wait until a shim reports that the task has started, or until the shim exits.

    Check the task's files to tell the two cases apart.
    """
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(launched.output, readable.set)
    try:
        with contextlib.suppress(TimeoutError):
            await clock.within(deadline_s, readable.wait())
    finally:
        loop.remove_reader(launched.output)


def determine_exit(
    directory: Path, main: MainProcess, boot_id: str, reported_code: int | None
) -> ExitRecord:
    """Return the exit status of a task after its shim has exited.

    `reported_code` is the exit code that the shim sent over its pipe. It is used if the shim could
    not write its exit file because the disk was full.
    """
    exit_record = files.read_exit(directory)
    if exit_record is not None:
        return exit_record
    if main.boot_id != boot_id:
        return _exit_now(EXIT_KILLED, "the node was restarted while the task was running")
    if reported_code is not None:
        return _exit_now(reported_code, "")
    reason = f"the task was killed because its shim (pid {main.shim_pid}) was killed"
    return _exit_now(EXIT_KILLED, reason)


def save_exit(
    directory: Path, record: TaskRecord, exit_record: ExitRecord, *, is_oom: bool
) -> ExitRecord:
    """Add a reason to an exit status, and persist it on a best-effort basis.

    The status is synced so that a reported exit survives a power failure.
    """
    last_error = ""
    if exit_record.exit_code == EXIT_NOT_SET_UP:
        last_error = files.last_line(directory / SHIM_LOG_FILE)
    last_error = last_error or files.last_line(directory / STDERR_FILE)
    explained = explain_exit(
        exit_record, last_error, is_oom=is_oom, memory_bytes=record.limits.memory_bytes
    )
    try:
        if not explained.reason and (directory / EXIT_FILE).exists():
            files.sync_path(directory / EXIT_FILE)
        else:
            files.write_exit(directory, explained)
    except OSError as error:
        log.warning(
            "task=%s exit=%s failed to write exit status: %s",
            directory.name,
            exit_record.exit_code,
            error,
        )
    return explained


def _exit_now(exit_code: int, reason: str) -> ExitRecord:
    return ExitRecord(exit_code=exit_code, finished_at_ns=time.time_ns(), reason=reason)
