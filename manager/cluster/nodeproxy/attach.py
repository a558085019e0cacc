"""Connects a client to the standard streams of its one-off run, and then starts the run."""

from __future__ import annotations

from dataclasses import dataclass

from skep.api import codec
from skep.domain.base import TaskId, replace
from skep.domain.identity import current_caller
from skep.domain.messages.execution import (
    ExecMessage,
    ExecStreamRequest,
    TaskAction,
    TaskJob,
)
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState
from skep.errors import CallError, Code, Retryable
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import caller_principal, principal_of
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import NotLeading
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.workloads.authorization.core.audit import record_denials
from skep.manager.workloads.authorization.core.ownership import denied
from skep.manager.workloads.authorization.core.permissions import check_exec, limited_user
from skep.manager.workloads.resources.core.find import find
from skep.runtime.env import Stream, StreamHandler

ATTACH = "skep.v1.Execution/AttachRun"


@dataclass(eq=False)
class AttachProxy:
    """Serves Execution/AttachRun."""

    execs: ExecProxy

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Return the handlers, keyed by method name."""
        return leader.stream_handlers(ATTACH, self._attach, self.execs.relay)

    async def _attach(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        job = codec.decode(ExecMessage, frame).job
        if job is None or job.action is not TaskAction.ATTACH:
            raise CallError(Code.INVALID_ARGUMENT, "job: a task and 'attach' are required")
        await catch_up(self.execs.store)
        task = find(self.execs.store.tables, Task, job.task)
        with record_denials(self.execs.note, ATTACH, task.name):
            self._authorize(task)
        if task.origin is None or not task.origin.is_attached or task.node_id is None:
            raise failed_precondition(f"task {task.name} is not a run that awaits a client")
        if sessions.session_of(task.node_id) is None:
            # Workers take a moment to register with a new leader.
            raise CallError(Code.UNAVAILABLE, "the run's node is not connected")
        self.execs.note(ATTACH, task.name, "")
        message = ExecStreamRequest(
            stream_id=self.execs.env.ids.new_id(),
            job=TaskJob(
                task=task.id, action=job.action, position=job.position, streams=job.streams
            ),
            principal=caller_principal(current_caller.get()),
        )
        await self.execs.run_on_node(
            stream, task.node_id, message, sessions, on_accepted=lambda: self._start(task.id)
        )

    def _authorize(self, task: Task) -> None:
        """Allow only admins, and the user who started the run and may still exec in it."""
        view = self.execs.store.tables
        user = limited_user(view, current_caller.get())
        if user is None:
            return
        check_exec(view, user, task)
        service = view.get(Service, task.service_id)
        author = "" if service is None or service.one_off is None else service.one_off.author
        if principal_of(author) != caller_principal(current_caller.get()):
            raise denied(f"only the user who started a run may attach to task {task.name}")

    async def _start(self, task_id: TaskId) -> None:
        """Let the task start, now that its node is capturing its output."""

        def release(tx: Transaction) -> None:
            task = tx.get(Task, task_id)
            if task is not None and task.desired_state is DesiredState.READY:
                tx.update(replace(task, desired_state=DesiredState.RUNNING))

        try:
            await self.execs.store.update(release)
        except (NotLeading, Retryable):
            raise CallError(Code.UNAVAILABLE, "leadership has just changed") from None
