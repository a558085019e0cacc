"""The resources, processes and files of tasks: the leader connects a client with a task's node.

Streams are routed like those of `programs`. Users who may read a task's logs may see its resource
usage and processes. Only admins may copy files.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from skep.api import codec
from skep.domain.base import TaskId, replace
from skep.domain.messages.execution import (
    ExecMessage,
    ExecSpec,
    ExecStreamRequest,
    TaskAction,
    TaskJob,
)
from skep.domain.rows.objects import Task
from skep.domain.rows.people import User
from skep.errors import CallError, Code
from skep.manager.authorization.core.permissions import check_program, check_rows
from skep.manager.dispatcher.actor import Dispatcher
from skep.manager.leader.client import LeaderClient
from skep.manager.nodeproxy.programs import OBSERVING, Execs
from skep.manager.store.core.tables import View
from skep.runtime.env import Stream, StreamHandler

log = logging.getLogger(__name__)

OBSERVE = "skep.v1.Execution/Observe"
COPY = "skep.v1.Execution/Copy"


@dataclass(eq=False)
class TaskJobs:
    """Serves Execution/Observe and Execution/Copy."""

    execs: Execs

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Handlers by method name."""
        return {
            **leader.streams(OBSERVE, self._observe, self.execs.relay),
            **leader.streams(COPY, self._copy, self.execs.relay),
        }

    async def _observe(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        job = _job_in(frame)
        if job.action not in OBSERVING:
            raise _refused(job.action, COPY)
        task = await self.execs.running_task(job.task, OBSERVE, _check_reader)
        await self._run(stream, task, job, sessions)

    async def _copy(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        job = _job_in(frame)
        if job.action in OBSERVING:
            raise _refused(job.action, OBSERVE)
        if not job.path:
            raise CallError(Code.INVALID_ARGUMENT, "job.path: which file is missing")
        task = await self.execs.running_task(job.task, COPY, _reject_copy)
        self.execs.note(COPY, task.name, "")
        await self._run(stream, task, job, sessions)

    async def _run(self, stream: Stream, task: Task, job: TaskJob, sessions: Dispatcher) -> None:
        message = ExecStreamRequest(
            stream_id=self.execs.env.ids.new_id(),
            # Releases that know no such work look for this task, and refuse the request.
            task_id=TaskId(""),
            spec=ExecSpec(argv=()),
            job=replace(job, task=task.id),
        )
        log.info("job=%s task=%s action=%s", message.stream_id, task.id, job.action.value)
        assert task.node_id is not None
        await self.execs.run_on_node(stream, task.node_id, message, sessions)


def _job_in(frame: bytes) -> TaskJob:
    job = codec.decode(ExecMessage, frame).job
    if job is None:
        raise CallError(Code.INVALID_ARGUMENT, "job: the task, and what to do, is missing")
    return job


def _refused(action: TaskAction, method: str) -> CallError:
    return CallError(Code.INVALID_ARGUMENT, f"job.action: {action.value} is work of {method}")


def _reject_copy(view: View, user: User, task: Task) -> None:
    """The engine prepares a copy as root on the node, along paths that the running task controls.
    So a user who also controls the task must not be able to start one."""
    check_program(view, user, task)
    raise CallError(
        Code.PERMISSION_DENIED,
        "only admins may use `docker cp`, because the engine copies as root; run tar in the task "
        "instead: docker exec CONTAINER tar -c PATH | tar -x",
    )


def _check_reader(view: View, user: User, task: Task) -> None:
    check_rows(view, user, (task,))
