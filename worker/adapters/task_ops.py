"""Operations on running tasks: report resource usage, list processes and copy files."""

from __future__ import annotations

import asyncio
import json
import os
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from skep.domain.messages.execution import ExecOutput, TaskAction, TaskJob, TaskUsage, UsageReport
from skep.errors import Rejected
from skep.runtime.env import Env
from skep.worker.core.task import TaskMachine
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.protocol import Execution

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine

REPORT_PERIOD_S = 1.0

Usages = Mapping[str, Callable[[int], TaskUsage | None]]
"""Maps each engine to a function that reads a task's usage given its main PID."""


class TaskOperations:
    """Handles task operations.

    `tasks` returns the node's tasks, and `docker` is its Docker engine.
    """

    def __init__(
        self,
        env: Env,
        tasks: Callable[[], Iterable[TaskMachine]],
        usages: Usages,
        docker: DockerEngine | None,
    ) -> None:
        self._env = env
        self._tasks = tasks
        self._usages = usages
        self._docker = docker
        self._work = BackgroundWork(env, "usage", 1)

    async def start(self, job: TaskJob) -> Execution:
        """Start an operation; see `skep.worker.requests.exec.WorkOnTask`."""
        task = next(
            (machine for machine in self._tasks() if machine.assignment.task.id == job.task), None
        )
        if task is None or not task.status.pid:
            raise Rejected(f"task {job.task} is not running on this node")
        engine, pid = task.assignment.spec.task.engine, task.status.pid
        if job.action is TaskAction.USAGE:
            return GeneratorExecution(partial(self._stream_usage, self._usages[engine], pid))
        if self._docker is not None and engine == self._docker.name:
            return self._docker.start_operation(job)
        if job.action is TaskAction.PROCESSES:
            return GeneratorExecution(partial(_list_processes, pid))
        raise Rejected(
            f"task {task.assignment.task.name} does not run in a container and uses its node's "
            "file system; use 'skep exec' to copy files"
        )

    async def _stream_usage(
        self, read: Callable[[int], TaskUsage | None], pid: int, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        while (usage := await self._work.in_thread(read, pid)) is not None:
            report = UsageReport(
                usage=usage,
                wall_ns=self._env.wall(),
                time_ns=int(self._env.now() * 1e9),
                cpus=os.cpu_count() or 1,
            )
            yield ExecOutput(usage=report)
            await self._env.clock.sleep(REPORT_PERIOD_S)
        yield ExecOutput(exit_code=0)


async def _list_processes(pid: int, stdin: AsyncIterator[bytes]) -> Outputs:
    """List the processes of a non-container task. Its main process is a session leader."""
    try:
        ps = await asyncio.create_subprocess_exec(
            *("ps", "-f", "-s", str(pid)), stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL
        )
    except OSError as error:
        yield ExecOutput(problem=f"cannot list processes on the node: {error}")
        return
    text, _ = await ps.communicate()
    titles, *rows = (line.split() for line in text.decode(errors="replace").splitlines())
    # The last column is the command line, which may contain spaces.
    processes = [(*row[: len(titles) - 1], " ".join(row[len(titles) - 1 :])) for row in rows]
    table = {"Titles": titles, "Processes": processes}
    yield ExecOutput(data=json.dumps(table).encode(), exit_code=0)
