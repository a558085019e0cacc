"""Finds files of its node that a task writes to without a volume, such as a database's.

Two tasks could damage them, so managers must know of them before they update the service. Programs
that open their files only at times aren't found."""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

from skep.runtime.env import Clock
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.process.adapters import impersonate, proc
from skep.worker.engine.process.adapters.task import KnownTask
from skep.worker.engine.process.core.records import MainProcess, TaskRecord, UserIds
from skep.worker.engine.protocol import Healthy

# File systems of other machines may hang.
DEADLINE_S = 5.0
FILES_LIMIT = 1000
PATH_LIMIT = 200
# An idle one has no file open, but its data folder is its current one.
DATABASES = ("postgres", "redis-server", "valkey-server")


async def look(task: KnownTask, work: Work, clock: Clock) -> Healthy | None:
    """Finds a file that a healthy task writes to. Looks once, and finds nothing afterwards."""
    if task.is_searched or task.main is None:
        return None
    task.is_searched = True
    # It must never fail a healthy task. A TimeoutError is an OSError too.
    with contextlib.suppress(OSError):
        searching = work.in_thread(written_file, task.record, task.main)
        if found := await clock.within(DEADLINE_S, searching):
            return Healthy(written_file=found)
    return None


def written_file(record: TaskRecord, main: MainProcess) -> str:
    """A file or data folder that a task's processes write to; "" if there is none. Log files, which
    several may append to, don't count, nor do volumes and paths with the task's id."""
    others = ("/dev", "/proc", "/sys", *(mount.target for mount in record.mounts))

    def is_shared(path: str) -> bool:
        is_elsewhere = any(Path(path).is_relative_to(other) for other in others)
        return path.startswith("/") and record.task_id not in path and not is_elsewhere

    for pid, fd in itertools.islice(_list_open(main), FILES_LIMIT):
        # Processes may end and close files meanwhile.
        with contextlib.suppress(OSError, ValueError, IndexError):
            if path := _written(pid, fd, record.user, is_shared):
                return os.fsencode(path).decode(errors="replace")[:PATH_LIMIT]
    return ""


def _list_open(main: MainProcess) -> Iterator[tuple[int, str | None]]:
    """Yield (pid, descriptor) for a task's open files, with None for a working directory."""
    for pid in sorted(_family(main)):
        yield pid, None
        with contextlib.suppress(OSError):
            yield from ((pid, fd) for fd in os.listdir(f"/proc/{pid}/fd"))


def _family(main: MainProcess) -> set[int]:
    """A task's processes. Those of PostgreSQL lead sessions of their own."""
    stats = proc.all_stats()
    found: set[int] = set()
    more = {main.pid}
    while more:
        found |= more
        more = {s.pid for s in stats if s.parent in found or s.session in found} - found
    return found


def _written(
    pid: int, fd: str | None, user: UserIds | None, is_shared: Callable[[str], bool]
) -> str:
    """Return the path of an open file or working directory if the process writes there, else "".
    The task controls that path, so it is examined with the permissions of the task's `user`.
    Raises OSError, also for a deleted file, ValueError and IndexError."""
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
