"""Proxies TCP connections between a client and a port of a task, one per stream."""

from __future__ import annotations

from dataclasses import dataclass, field

from skep.api import codec
from skep.domain.identity import current_caller
from skep.domain.messages.execution import (
    ExecMessage,
    ExecStreamRequest,
    TaskAction,
    TaskJob,
)
from skep.errors import CallError, Code
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.runtime.env import Stream, StreamHandler

FORWARD = "skep.v1.Execution/Forward"
PORT_LIMIT = 65535
# A user's connections to one task are audited once per period. One entry per connection would evict
# the rest of the audit log.
AUDIT_PERIOD_S = 60.0


@dataclass(eq=False)
class ForwardProxy:
    """Serves Execution/Forward."""

    execs: ExecProxy
    _audited: set[tuple[str, str]] = field(default_factory=set)
    _period_ends_at: float = 0.0

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Return the handlers, keyed by method name."""
        return leader.stream_handlers(FORWARD, self._forward, self.execs.relay, is_frequent=True)

    async def _forward(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        job = codec.decode(ExecMessage, frame).job
        if job is None or job.action is not TaskAction.CONNECT or not 0 < job.port <= PORT_LIMIT:
            raise CallError(Code.INVALID_ARGUMENT, "job: a task, 'connect' and a port are required")
        task = await self.execs.get_running_task(job.task, FORWARD)
        assert task.node_id is not None
        self._audit(f"{task.name}:{job.port}")
        message = ExecStreamRequest(
            stream_id=self.execs.env.ids.new_id(),
            job=TaskJob(task=task.id, action=job.action, port=job.port),
            principal=caller_principal(current_caller.get()),
        )
        await self.execs.run_on_node(stream, task.node_id, message, sessions)

    def _audit(self, subject: str) -> None:
        caller, now = current_caller.get(), self.execs.env.now()
        if now >= self._period_ends_at:
            self._audited, self._period_ends_at = set(), now + AUDIT_PERIOD_S
        key = ("" if caller is None else caller.identity.name, subject)
        if key not in self._audited:
            self._audited.add(key)
            self.execs.note(FORWARD, subject, "")
