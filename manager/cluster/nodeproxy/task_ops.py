"""Proxies task stats, process lists and file copies between a client and the task's node.

Streams are routed as in `exec`. Users who may read a task's logs may see its resource usage. Its
processes require the same access as an exec. Only admins may copy files.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import current_caller
from skep.domain.messages.execution import (
    ExecMessage,
    ExecStreamRequest,
    TaskAction,
    TaskJob,
)
from skep.domain.rows.objects import Task
from skep.domain.rows.users import User, UserRole
from skep.errors import CallError, Code
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.nodeproxy.exec import METHOD, READ_ONLY_ACTIONS, ExecProxy
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.workloads.authorization.core.permissions import check_exec, check_visible
from skep.runtime.env import Stream, StreamHandler

log = logging.getLogger(__name__)

OBSERVE = "skep.v1.Execution/ObserveTask"
COPY = "skep.v1.Execution/Copy"


@dataclass(eq=False)
class TaskOperations:
    """Serves Execution/ObserveTask and Execution/Copy."""

    execs: ExecProxy

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Return the handlers, keyed by method name."""
        return {
            **leader.stream_handlers(OBSERVE, self._observe, self.execs.relay),
            **leader.stream_handlers(COPY, self._copy, self.execs.relay),
        }

    async def _observe(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        operation = _decode_operation(frame)
        if operation.action not in READ_ONLY_ACTIONS:
            is_signal = operation.action is TaskAction.SIGNAL
            raise _wrong_method_error(operation.action, METHOD if is_signal else COPY)
        check = _check_reader if operation.action is TaskAction.USAGE else _check_processes
        task = await self.execs.get_running_task(operation.task, OBSERVE, check)
        await self._run(stream, task, operation, sessions)

    async def _copy(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        operation = _decode_operation(frame)
        if operation.action in READ_ONLY_ACTIONS:
            raise _wrong_method_error(operation.action, OBSERVE)
        if operation.action not in (TaskAction.READ, TaskAction.WRITE):
            raise CallError(Code.INVALID_ARGUMENT, "job.action: must be 'read' or 'write'")
        if not operation.path:
            raise CallError(Code.INVALID_ARGUMENT, "job.path: a path is required")
        task = await self.execs.get_running_task(operation.task, COPY, _reject_copy)
        self.execs.note(COPY, task.name, "")
        await self._run(stream, task, operation, sessions)

    async def _run(
        self, stream: Stream, task: Task, operation: TaskJob, sessions: Dispatcher
    ) -> None:
        message = ExecStreamRequest(
            stream_id=self.execs.env.ids.new_id(),
            principal=caller_principal(current_caller.get()),
            job=replace(operation, task=task.id),
        )
        log.info("job=%s task=%s action=%s", message.stream_id, task.id, operation.action.value)
        assert task.node_id is not None
        await self.execs.run_on_node(stream, task.node_id, message, sessions)


def _decode_operation(frame: bytes) -> TaskJob:
    operation = codec.decode(ExecMessage, frame).job
    if operation is None:
        raise CallError(Code.INVALID_ARGUMENT, "job: a task and an action are required")
    return operation


def _wrong_method_error(action: TaskAction, method: str) -> CallError:
    return CallError(Code.INVALID_ARGUMENT, f"job.action: {action.value} must be sent to {method}")


def _reject_copy(view: View, user: User, task: Task) -> None:
    """Reject a file copy by a stack-scoped user.

    The engine prepares a copy as root on the node, following paths that the running task controls.
    A user who also controls the task must therefore not be able to start one.
    """
    check_exec(view, user, task)
    raise CallError(
        Code.PERMISSION_DENIED,
        "only admins may use `docker cp`, because the engine copies as root; run tar in the task "
        "instead: docker exec CONTAINER tar -c PATH | tar -x",
    )


def _check_processes(view: View, user: User, task: Task) -> None:
    check_exec(view, user, task, "list the processes of")
    if user.role is UserRole.VIEWER:
        raise CallError(
            Code.PERMISSION_DENIED, "viewers cannot list processes, because they show commands"
        )


def _check_reader(view: View, user: User, task: Task) -> None:
    check_visible(view, user, (task,))
