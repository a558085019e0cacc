"""Takes up the tasks of an earlier engine, whatever state their files are in.

A task of which some file can't be read is found by its processes. With its record, it goes on;
without one it can only be stopped, and is then replaced."""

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

# A shim announces itself within milliseconds; a slower machine can't start tasks.
ANNOUNCE_DEADLINE_S = 20.0
ANNOUNCE_PERIOD_S = 0.02
# After this, its task is looked for among all processes, which takes milliseconds.
SEARCH_AFTER_S = 1.0
# A process whose end is known, and nothing else.
_ENDED = MainProcess(boot_id="", pid=0, shim_pid=0, start_ticks=0)

InThread = Callable[..., Awaitable[Any]]
Started = tuple[MainProcess, int]
"""A task's own process, and the wall time of its start."""


def read_task(
    root: Path, task_id: TaskId, cgroups: Cgroups | None, tools: Tools
) -> tuple[TaskRecord, str] | None:
    """A task's record, and why the task can't go on, or "". None for a task that has no readable
    record and was never started."""
    folder, why = root / task_id, "it is missing"
    try:
        record = files.read_record(folder)
        if record is not None and record.task_id == task_id:
            if not (folder / ENVIRONMENT_FILE).exists():
                # An earlier release has prepared it. Without the file, health tests fail.
                with contextlib.suppress(OSError):
                    files.write_surroundings(folder, record, tools)
            return record, ""
        if record is not None:
            raise files.Unreadable(f"it is of task {record.task_id}")
    except files.Unreadable as error:
        why = str(error)
        quarantine.set_aside(root, folder / RECORD_FILE, why)
    if not files.was_started(folder):
        return None
    groups = () if cgroups is None else cgroups.paths(task_id)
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
        values=TemplateValues(task_id=task_id, task_name=_name(folder, task_id)),
        cgroups=tuple(group for group in groups if Path(group).is_dir()),
    )
    return record, f"its record on this node can't be read: {why}"


def _name(folder: Path, task_id: TaskId) -> str:
    """A task's full name, which is the last argument of its shim."""
    found = files.read_main(folder)
    main = found[0] if found is not None else _search(folder)
    words = proc.arguments(main.shim_pid) if main is not None else ()
    return words[-1] if words and words[-1].endswith(f".{task_id}") else f"..{task_id}"


async def find_main(folder: Path, in_thread: InThread, clock: Clock) -> Started | None:
    """A task's own process; None if it was never started. Raises Retryable if its shim doesn't
    start it."""
    began = clock.now()
    found: Started | None = await in_thread(files.read_main, folder)
    while found is None and await in_thread(shim.is_locked, folder):
        # A former engine has just started a shim, which has yet to start the task.
        waited_s = clock.now() - began
        if waited_s > ANNOUNCE_DEADLINE_S:
            raise Retryable(f"task {folder.name}: its shim doesn't start it")
        await clock.sleep(ANNOUNCE_PERIOD_S)
        find = _running if waited_s > SEARCH_AFTER_S else files.read_main
        found = await in_thread(find, folder)
    return found or await in_thread(files.read_main, folder) or await in_thread(_remains, folder)


def _running(folder: Path) -> Started | None:
    """A task's own process, from its file or else among all processes."""
    if (found := files.read_main(folder)) is not None:
        return found
    main = _search(folder)
    return None if main is None else (main, proc.started_ns(main))


def _remains(folder: Path) -> Started | None:
    """The known facts about a task without a shim whose `main` file can't be read."""
    if not files.was_started(folder):
        return None
    if (found := _running(folder)) is not None:
        return found
    with contextlib.suppress(OSError):
        ended = files.read_exit(folder)
        if ended is not None and ended.exit_code != EXIT_NOT_SET_UP:
            return _ENDED, ended.ended_ns or 0
    return None


def _search(folder: Path) -> MainProcess | None:
    outputs = tuple(str(folder / name) for name in (STDOUT_FILE, STDERR_FILE))
    return proc.find_main(str(folder / SCRIPT_FILE), outputs)


def forget(folder: Path) -> None:
    """Remove the folder of a task that was never started."""
    log.warning("task=%s folder=%s why=no record: removed", folder.name, folder.parent)
    try:
        files.remove_task(folder)
    except OSError as error:
        log.warning("task=%s folder=%s removed=no why=%s", folder.name, folder.parent, error)


def give_up(root: Path, task_id: TaskId, why: object) -> None:
    """Kill whatever still runs of a task that can't be taken up, and set its folder aside. The
    engine removes its control groups."""
    folder = root / task_id
    with contextlib.suppress(TimeoutError):
        if (main := _search(folder)) is not None:
            proc.kill_sessions([main])
            proc.kill_silent_shim(main)
    quarantine.set_aside(root, folder, why)
