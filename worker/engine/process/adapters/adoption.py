"""Adopts the tasks of a previous engine instance, whatever the state of their files.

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
    ENVIRONMENT_FILE,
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
# Placeholder for a process about which only the exit status is known.
_ENDED = MainProcess(boot_id="", pid=0, shim_pid=0, start_ticks=0)

InThread = Callable[..., Awaitable[Any]]
Started = tuple[MainProcess, int]
"""A task's main process and its start time (wall clock, in nanoseconds)."""


def read_task(
    root: Path, task_id: TaskId, cgroups: Cgroups | None, tools: Tools
) -> tuple[TaskRecord, str] | None:
    """Return a task's record and the reason it cannot keep running, or "" if it can.

    Return None if the task has no readable record and was never started.
    """
    directory, reason = root / task_id, "file not found"
    try:
        record = files.read_record(directory)
        if record is not None and record.task_id == task_id:
            if not (directory / ENVIRONMENT_FILE).exists():
                # Prepared by an earlier release. Health checks fail without this file.
                with contextlib.suppress(OSError):
                    files.write_surroundings(directory, record, tools)
            return record, ""
        if record is not None:
            raise files.Unreadable(f"record belongs to task {record.task_id}")
    except files.Unreadable as error:
        reason = str(error)
        quarantine.set_aside(root, directory / RECORD_FILE, reason)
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
        values=TemplateValues(task_id=task_id, task_name=_name(directory, task_id)),
        cgroups=tuple(path for path in cgroup_paths if Path(path).is_dir()),
    )
    return record, f"cannot read the task's record on this node: {reason}"


def _name(folder: Path, task_id: TaskId) -> str:
    """Return a task's full name, which is the last argument of its shim."""
    started = files.read_main(folder)
    main = started[0] if started is not None else _search(folder)
    args = proc.arguments(main.shim_pid) if main is not None else ()
    return args[-1] if args and args[-1].endswith(f".{task_id}") else f"..{task_id}"


async def find_main(folder: Path, in_thread: InThread, clock: Clock) -> Started | None:
    """Return a task's main process and start time, or None if it was never started.

    Raises Retryable if its shim does not start it in time.
    """
    started_at = clock.now()
    started: Started | None = await in_thread(files.read_main, folder)
    while started is None and await in_thread(shim.is_locked, folder):
        # A previous engine instance has just started a shim, which has not started the task yet.
        waited_s = clock.now() - started_at
        if waited_s > ANNOUNCE_DEADLINE_S:
            raise Retryable(f"task {folder.name}: timed out waiting for the shim to start the task")
        await clock.sleep(ANNOUNCE_PERIOD_S)
        find = _running if waited_s > SEARCH_AFTER_S else files.read_main
        started = await in_thread(find, folder)
    return started or await in_thread(files.read_main, folder) or await in_thread(_remains, folder)


def _running(folder: Path) -> Started | None:
    """Return a task's main process from its `main` file, or else by scanning all processes."""
    if (started := files.read_main(folder)) is not None:
        return started
    main = _search(folder)
    return None if main is None else (main, proc.started_ns(main))


def _remains(folder: Path) -> Started | None:
    """Return what is known about a task that has no shim and no readable `main` file."""
    if not files.was_started(folder):
        return None
    if (started := _running(folder)) is not None:
        return started
    with contextlib.suppress(OSError):
        exit_record = files.read_exit(folder)
        if exit_record is not None and exit_record.exit_code != EXIT_NOT_SET_UP:
            return _ENDED, exit_record.ended_ns or 0
    return None


def _search(folder: Path) -> MainProcess | None:
    outputs = tuple(str(folder / name) for name in (STDOUT_FILE, STDERR_FILE))
    return proc.find_main(str(folder / SCRIPT_FILE), outputs)


def forget(folder: Path) -> None:
    """Remove the directory of a task that was never started."""
    log.warning(
        "task=%s folder=%s why=task has no record, removing its directory",
        folder.name,
        folder.parent,
    )
    try:
        files.remove_task(folder)
    except OSError as error:
        log.warning("task=%s folder=%s removed=no why=%s", folder.name, folder.parent, error)


def give_up(root: Path, task_id: TaskId, why: object) -> None:
    """Kill the remaining processes of a task that cannot be adopted, and quarantine its files.

    The engine removes its cgroups separately.
    """
    directory = root / task_id
    with contextlib.suppress(TimeoutError):
        if (main := _search(directory)) is not None:
            proc.kill_sessions([main])
            proc.kill_silent_shim(main)
    quarantine.set_aside(root, directory, why)
