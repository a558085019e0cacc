"""Detects files that a task writes outside its volumes, such as database files.

Two concurrent tasks could corrupt such files, so managers need this information before updating
the service. Files that are only open intermittently are not detected.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

from skep.domain.tasktext import quote
from skep.runtime.env import Clock
from skep.worker.engine.adapters import procfs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.process.adapters import impersonate, proc
from skep.worker.engine.process.adapters.task import TrackedTask
from skep.worker.engine.process.core.records import MainProcess, TaskRecord, UserIds
from skep.worker.engine.protocol import Healthy

# Network file systems may hang.
DEADLINE_S = 5.0
FILES_LIMIT = 1000
PATH_LIMIT = 200
# These databases have no open files when idle, but their working directory is their data directory.
DATABASES = ("postgres", "redis-server", "valkey-server")


async def scan_once(
    task: TrackedTask, test: tuple[str, ...], work: BackgroundWork, clock: Clock
) -> Healthy | None:
    """Scan a task that has passed a check for writes outside its volumes.

    A task is scanned once for each of its checks, because it may be healthy long before it opens
    its files and becomes ready. Later calls return None.
    """
    if test in task.scanned_tests or task.main is None:
        return None
    task.scanned_tests.add(test)
    # This must never fail a healthy task. TimeoutError is a subclass of OSError.
    with contextlib.suppress(OSError):
        searching = work.in_thread(find_written_file, task.record, task.main)
        if path := await clock.within(DEADLINE_S, searching):
            return Healthy(written_file=quote(path))
    return None


def find_written_file(record: TaskRecord, main: MainProcess) -> str:
    """Return a file or data directory that a task's processes write to, or "" if there is none.

    Files opened for appending (such as logs), volumes, and paths containing the task ID are
    ignored.
    """
    excluded = ("/dev", "/proc", "/sys", *(mount.target for mount in record.mounts))

    def is_shared(path: str) -> bool:
        is_excluded = any(Path(path).is_relative_to(directory) for directory in excluded)
        return path.startswith("/") and record.task_id not in path and not is_excluded

    for pid, fd in itertools.islice(_list_open(main), FILES_LIMIT):
        # Processes may exit or close files during the scan.
        with contextlib.suppress(OSError, ValueError, IndexError):
            if path := _get_written_path(pid, fd, record.user, is_shared):
                return os.fsencode(path).decode(errors="replace")[:PATH_LIMIT]
    return ""


def _list_open(main: MainProcess) -> Iterator[tuple[int, str | None]]:
    """Yield (pid, descriptor) for each of a task's open files.

    The descriptor is None for a working directory.
    """
    for pid in sorted(list_task_pids(main.pid)):
        yield pid, None
        with contextlib.suppress(OSError):
            yield from ((pid, fd) for fd in os.listdir(f"/proc/{pid}/fd"))


def list_task_pids(*roots: int) -> set[int]:
    """Return PIDs with their descendants, also in other sessions, such as PostgreSQL backends."""
    stats = procfs.all_stats()
    pids: set[int] = set()
    new_pids = set(roots)
    while new_pids:
        pids |= new_pids
        new_pids = {s.pid for s in stats if s.parent in pids or s.session in pids} - pids
    return pids


def _get_written_path(
    pid: int, fd: str | None, user: UserIds | None, is_shared: Callable[[str], bool]
) -> str:
    """Return the path of an open file or working directory if the process writes to it, or "".

    The task controls the path, so it is examined with the permissions of the task's `user`. Raises
    OSError (also for a deleted file), ValueError or IndexError.
    """
    path = os.readlink(f"/proc/{pid}/cwd" if fd is None else f"/proc/{pid}/fd/{fd}")
    if not is_shared(path):
        return ""
    process = proc.PROC / str(pid)
    if fd is None:
        if (process / "comm").read_text().strip() not in DATABASES:
            return ""
    else:
        info = (process / "fdinfo" / fd).read_text()
        flags = int(info.partition("flags:")[2].split(maxsplit=1)[0], 8)
        if not flags & (os.O_WRONLY | os.O_RDWR) or flags & os.O_APPEND:
            return ""
    with impersonate.as_user(user):
        status = os.lstat(path)
    if fd is None:
        return path if status.st_uid == process.stat().st_uid else ""
    return path if stat.S_ISREG(status.st_mode) else ""
