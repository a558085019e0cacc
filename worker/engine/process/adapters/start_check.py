"""Proves what can be proved about a process task before the task that it replaces is stopped."""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable

from skep.domain.base import lookup, replace
from skep.domain.rows.problems import ProblemCode
from skep.domain.tasktext import quote
from skep.errors import Rejected, Retryable
from skep.worker.engine.adapters.executables import CommandChecker, File
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.executables import HEAD_BYTES
from skep.worker.engine.process.adapters import files, impersonate
from skep.worker.engine.process.adapters.task import TrackedTask
from skep.worker.engine.process.core.environment import SHELL_PATH
from skep.worker.engine.process.core.launch import DEFAULT_PATH, Tools
from skep.worker.engine.process.core.records import TaskRecord

# Far more than the few mounts and the shell take on an overloaded node.
TIMEOUT_S = 60.0

RunCommand = Callable[[TrackedTask, tuple[str, ...], float], Awaitable[str | None]]
"""Runs a command in a task's environment, and returns its output if it fails."""


async def check_start(
    work: BackgroundWork, task: TrackedTask, tools: Tools, run: RunCommand | None
) -> None:
    """Raise Rejected if a prepared task is certain to fail before its command runs.

    `run` tries the task's namespaces, mounts, user and working directory with an empty command.
    """
    record = task.record

    async def inspect(path: str) -> File | None:
        return await work.in_thread(_inspect, record, path)

    await CommandChecker(
        inspect=inspect,
        search_path=lookup(files.read_environment(record), "PATH") or DEFAULT_PATH,
        working_dir=record.working_dir,
        place="on this node",
        code=ProblemCode.NO_EXECUTABLE,
        has_shell_fallback=True,
    ).check(record.argv[0])
    # A device or an export may not be safe to mount while the old task uses it.
    if run is not None and all(mount.options in ("bind", "bind,ro") for mount in record.mounts):
        try:
            await work.in_thread(files.write_environment_files, task.directory, record, tools)
        except OSError as error:
            raise Retryable(f"failed to prepare task {record.task_id}: {error}") from error
        # The task's cgroups are created when it starts.
        trial = TrackedTask(replace(record, cgroups=()), task.directory)
        if (failure := await run(trial, (SHELL_PATH, "-c", ":"), TIMEOUT_S)) is not None:
            raise Rejected("the task cannot start on this node: " + quote(failure))


def _inspect(record: TaskRecord, path: str) -> File | None:
    if any(f"{os.path.realpath(path)}/".startswith(f"{m.target}/") for m in record.mounts):
        return File()
    # The task reaches an exposed path even though its user cannot enter a directory above it.
    is_exposed = any(item.path == os.path.abspath(path) for item in record.exposed)
    with impersonate.as_user(None if is_exposed else record.user):
        try:
            mode = os.stat(path).st_mode
        except OSError:
            return None
        if not stat.S_ISREG(mode) or not os.access(path, os.X_OK, effective_ids=True):
            return File(is_executable=False)
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC)
        except OSError:
            return File()
        try:
            return File(head=os.read(descriptor, HEAD_BYTES))
        except OSError:
            return File()
        finally:
            os.close(descriptor)
