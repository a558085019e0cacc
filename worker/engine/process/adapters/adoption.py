"""Adopts the tasks of a previous engine instance, even if their files are corrupt.

A task with unreadable files is located through its processes. If its record is intact, it keeps
running. Otherwise it can only be stopped and replaced.
"""

from __future__ import annotations

import contextlib
import logging
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from skep.domain.base import TaskId
from skep.domain.options.templates import TemplateValues
from skep.domain.spec.service import LogPolicy, Resources, RunSpec
from skep.errors import Retryable
from skep.runtime import quarantine
from skep.runtime.env import Clock
from skep.worker.engine.process.adapters import files, proc, shim
from skep.worker.engine.process.adapters.cgroup import Cgroups
from skep.worker.engine.process.core.launch import Tools
from skep.worker.engine.process.core.records import (
    EXIT_NOT_SET_UP,
    RECORD_FILE,
    RECORD_FORMAT,
    SCRIPT_FILE,
    STDERR_FILE,
    STDOUT_FILE,
    MainProcess,
    TaskRecord,
)

log = logging.getLogger(__name__)

# A shim reports the start within milliseconds. A machine slower than this cannot run tasks.
ANNOUNCE_DEADLINE_S = 20.0
ANNOUNCE_PERIOD_S = 0.02
# After this long, scan all processes for the task, which takes milliseconds.
SEARCH_AFTER_S = 1.0
# Placeholder for a process when only its exit status is available.
_EXITED_PROCESS = MainProcess(boot_id="", pid=0, shim_pid=0, start_ticks=0)

InThread = Callable[..., Awaitable[Any]]
Started = tuple[MainProcess, int]
"""A task's main process and its start time (wall clock, in nanoseconds)."""


def read_task(
    root: Path, task_id: TaskId, cgroups: Cgroups | None, tools: Tools
) -> tuple[TaskRecord, str] | None:
    """Return a task's record, and the reason it must be replaced ("" if it can keep running).

    Return None if the task has no readable record and was never started.
    """
    directory, reason = root / task_id, "file not found"
    try:
        record = files.read_record(directory)
        if record is not None and record.task_id == task_id:
            return record, ""
        if record is not None:
            raise files.UnreadableRecord(f"record belongs to task {record.task_id}")
    except files.UnreadableRecord as error:
        reason = str(error)
        quarantine.quarantine_path(root, directory / RECORD_FILE, reason)
    if not files.was_started(directory):
        return None
    cgroup_paths = () if cgroups is None else cgroups.paths(task_id)
    record = TaskRecord(
        format=RECORD_FORMAT,
        task_id=task_id,
        argv=(),
        env=(),
        working_dir="/",
        stop_signal=signal.SIGTERM,
        stop_grace_ns=RunSpec().stop_grace_ns,
        log=LogPolicy(),
        limits=Resources(),
        values=TemplateValues(task_id=task_id, task_name=_find_task_name(directory, task_id)),
        cgroups=tuple(path for path in cgroup_paths if Path(path).is_dir()),
    )
    return record, f"cannot read the task's record on this node: {reason}"


def _find_task_name(directory: Path, task_id: TaskId) -> str:
    """Return a task's full name, which is the last argument of its shim."""
    started = files.read_main(directory)
    main = started[0] if started is not None else _search(directory)
    args = proc.arguments(main.shim_pid) if main is not None else ()
    return args[-1] if args and args[-1].endswith(f".{task_id}") else f"..{task_id}"


async def find_main(directory: Path, in_thread: InThread, clock: Clock) -> Started | None:
    """Return a task's main process and start time, or None if it was never started.

    Raises Retryable if the shim does not start the task in time.
    """
    started_at = clock.now()
    started: Started | None = await in_thread(files.read_main, directory)
    while started is None and await in_thread(shim.is_locked, directory):
        # A previous engine instance has just started a shim, which has not started the task yet.
        waited_s = clock.now() - started_at
        if waited_s > ANNOUNCE_DEADLINE_S:
            raise Retryable(
                f"task {directory.name}: timed out waiting for the shim to start the task"
            )
        await clock.sleep(ANNOUNCE_PERIOD_S)
        find = _find_running if waited_s > SEARCH_AFTER_S else files.read_main
        started = await in_thread(find, directory)
    return (
        started
        or await in_thread(files.read_main, directory)
        or await in_thread(_recover_main, directory)
    )


def _find_running(directory: Path) -> Started | None:
    """Find a task's main process using its `main` file, falling back to a process scan."""
    if (started := files.read_main(directory)) is not None:
        return started
    main = _search(directory)
    return None if main is None else (main, proc.get_start_time_ns(main))


def _recover_main(directory: Path) -> Started | None:
    """Recover a task's main process when its shim has exited and its `main` file is unreadable."""
    if not files.was_started(directory):
        return None
    if (started := _find_running(directory)) is not None:
        return started
    with contextlib.suppress(OSError):
        exit_record = files.read_exit(directory)
        if exit_record is not None and exit_record.exit_code != EXIT_NOT_SET_UP:
            return _EXITED_PROCESS, exit_record.finished_at_ns or 0
    return None


def _search(directory: Path) -> MainProcess | None:
    outputs = tuple(str(directory / name) for name in (STDOUT_FILE, STDERR_FILE))
    return proc.find_main(str(directory / SCRIPT_FILE), outputs)


def remove_unstarted(directory: Path) -> None:
    """Remove the directory of a task that was never started."""
    log.warning(
        "task=%s folder=%s why=task has no record, removing its directory",
        directory.name,
        directory.parent,
    )
    try:
        files.remove_task(directory)
    except OSError as error:
        log.warning("task=%s folder=%s removed=no why=%s", directory.name, directory.parent, error)


def abandon(root: Path, task_id: TaskId, reason: object) -> None:
    """Kill the remaining processes of a task that cannot be adopted, and quarantine its files.

    The engine removes its cgroups separately.
    """
    directory = root / task_id
    with contextlib.suppress(TimeoutError):
        if (main := _search(directory)) is not None:
            proc.kill_sessions([main])
            proc.kill_stuck_shim(main)
    quarantine.quarantine_path(root, directory, reason)
