"""Scripted workers. They speak the real session protocol, but start no processes."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from skep.api import codec
from skep.domain.base import NodeId, Struct, TaskId, replace
from skep.domain.messages import endpoints, session
from skep.domain.messages.logs import LogLine, LogReport, LogStream
from skep.domain.messages.paths import PathResponse
from skep.domain.rows.nodes import (
    ENCRYPTION_ATTRIBUTE,
    NodeDescription,
    NodeRole,
)
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.problems import Cause
from skep.domain.rows.states import TERMINAL, DesiredState, TaskState, order
from skep.domain.spec.service import ENGINES
from skep.domain.tasktext import Text, quote
from skep.errors import CallError, StreamBroken
from skep.manager.api.logs.service import PUBLISH
from skep.manager.orchestration.endpoints.service import METHOD as FOLLOW
from skep.manager.server.node import SESSION
from skep.runtime.env import Env, Stream
from skep.worker.engine.core.causes import quote_with_cause
from tests.sim.environment.identities import CLUSTER
from tests.support.problems import cause_of

CONNECT_DEADLINE_S = 1.0
RECONNECT_DELAY_S = 0.05


@dataclass(frozen=True)
class Run:
    """The task starts and keeps running."""

    output: Sequence[str] = ()


@dataclass(frozen=True)
class Hold:
    """The task stays in `state` until it is stopped or its script changes."""

    state: TaskState = TaskState.STARTING
    message: str = ""
    output: Sequence[str] = ()


@dataclass(frozen=True)
class Exit:
    """The task runs for `after_s` seconds (0: it never becomes healthy), then exits with `code`."""

    code: int = 0
    after_s: float = 0.0
    error: str = ""
    output: Sequence[str] = ()


@dataclass(frozen=True)
class Reject:
    """The task cannot be prepared, for example because its image does not exist."""

    error: str
    output: Sequence[str] = ()


Behavior = Run | Hold | Exit | Reject


@dataclass(frozen=True)
class _Rule:
    service: str | None
    revision: int | None
    slot: int | None
    command: str | None
    behavior: Behavior

    def matches(self, assignment: session.Assignment) -> bool:
        task, run = assignment.task, assignment.spec.task.run
        return (
            self.service in (None, task.service_name)
            and self.revision in (None, task.revision)
            and self.slot in (None, task.slot)
            and self.command in (None, *run.command, *run.args)
        )


class Agents:
    """All scripted workers. By default, tasks of jobs complete and other tasks keep running."""

    def __init__(self) -> None:
        self.by_name: dict[str, Agent] = {}
        self.output: dict[str, Sequence[str]] = {}
        """Log lines by task ID."""
        self.holds_shutdown = False
        """Whether tasks keep running after the manager tells them to stop."""
        self.local_images: set[str] = set()
        """The names of the images that every node has without a registry."""
        self.registry_error = ""
        """The error of every image lookup. If empty, each image resolves to a digest."""
        self.image_builds = 0
        """Increase it to move every tag."""
        self.is_frozen = False
        """Whether agents ignore their assignments. They still send heartbeats."""
        self.stop_graces: dict[TaskId, int] = {}
        """The grace period with which each task was stopped, in nanoseconds."""
        self._rules: list[_Rule] = []

    def script(
        self,
        service: str | None,
        behavior: Behavior,
        *,
        revision: int | None = None,
        slot: int | None = None,
        command: str | None = None,
    ) -> None:
        """Set the behavior of matching tasks, including existing ones. The latest match wins.

        Args:
            service: Full name of the service, or None for all services.
            behavior: What the tasks do.
            revision: Match only tasks of this revision of the service.
            slot: Match only tasks in this slot.
            command: Match only tasks that have this word in their command line.
        """
        self._rules.append(_Rule(service, revision, slot, command, behavior))
        self.sync()

    def reset(self) -> None:
        """Restore the default behavior, which releases all held tasks."""
        self._rules.clear()
        self.holds_shutdown = False
        self.sync()

    def sync(self) -> None:
        """Make every agent apply the script to its tasks again."""
        for agent in self.by_name.values():
            agent.changed.set()

    def behavior_of(self, assignment: session.Assignment) -> Behavior:
        """Return the scripted behavior of a task."""
        for rule in reversed(self._rules):
            if rule.matches(assignment):
                return rule.behavior
        return Exit() if assignment.spec.mode.is_job else Run()


class Agent:
    """The agent and the netproxy of one worker."""

    def __init__(self, agents: Agents, name: str, address: str, managers: Sequence[str]) -> None:
        self.node_id = NodeId(f"{name}-id")
        self.description = NodeDescription(
            hostname=name,
            address=address,
            os="linux",
            arch="amd64",
            cpu_nano=4 * 10**9,
            memory_bytes=8 << 30,
            engines=ENGINES,
            plane="relay",
            attributes=((ENCRYPTION_ATTRIBUTE, "wireguard"),),
        )
        self.changed = asyncio.Event()
        self._agents = agents
        self._managers = managers
        self._assignments: dict[TaskId, session.Assignment] = {}
        self._statuses: dict[TaskId, TaskStatus] = {}
        self._unsent: dict[TaskId, TaskStatus] = {}
        self._exit_at: dict[TaskId, float] = {}
        self._env: Env

    async def run(self, env: Env) -> None:
        """Stay connected to the leader until the process is killed."""
        self._env = env
        env.spawn("netproxy", self._keep_connected(FOLLOW, self._follow_endpoints))
        await self._keep_connected(SESSION, self._run_session)

    def report(self, task_id: TaskId, **fields: Any) -> None:
        """Queue a status update that changes these fields of `TaskStatus`."""
        old = self._statuses.get(task_id) or self._assignments[task_id].task.status
        new = replace(old, **{"since_ns": self._env.wall(), "counter": old.counter + 1, **fields})
        self._statuses[task_id] = self._unsent[task_id] = new
        self.changed.set()

    async def _keep_connected(self, method: str, serve: Any) -> None:
        while True:
            for address in self._managers:
                with contextlib.suppress(CallError, StreamBroken):
                    await serve(await self._open(address, method), address)
            await self._env.clock.sleep(RECONNECT_DELAY_S)

    async def _open(self, address: str, method: str) -> Stream:
        channel = self._env.transport.channel(address)
        return await channel.open(method, deadline_s=CONNECT_DEADLINE_S)

    async def _run_session(self, stream: Stream, address: str) -> None:
        register = session.RegisterRequest(
            format=session.SESSION_FORMAT,
            cluster_id=CLUSTER,
            node_id=self.node_id,
            name=self.description.hostname,
            role=NodeRole.WORKER,
            description=self.description,
        )
        await _send(stream, session.WorkerMessage(register=register))
        senders: list[asyncio.Task[None]] = []
        try:
            while (frame := await stream.receive()) is not None:
                message = codec.decode(session.LeaderMessage, frame)
                if message.registered is not None:
                    period_s = message.registered.heartbeat_period_ns / 1e9
                    senders += [
                        self._env.spawn("heartbeats", self._send_heartbeats(stream, period_s)),
                        self._env.spawn("statuses", self._send_statuses(stream)),
                    ]
                await self._handle(message, stream, address)
        finally:
            for sender in senders:
                sender.cancel()

    async def _handle(self, message: session.LeaderMessage, stream: Stream, address: str) -> None:
        if (update := message.assignments) is not None:
            self._assignments |= {item.task.id: item for item in update.assignments}
            for task_id in update.removed:
                self._assignments.pop(task_id, None)
            self.changed.set()
        if message.logs is not None:
            self._env.spawn("logs", self._publish_logs(message.logs, address))
        if message.image is not None:
            error = self._agents.registry_error
            content = message.image.image.encode() + bytes(self._agents.image_builds)
            digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
            response = session.ImageResponse(
                request_id=message.image.request_id,
                digest="" if error else digest,
                error=error,
                is_present=(message.image.local is session.LocalStep.FETCH and not error)
                or message.image.image in self._agents.local_images,
            )
            await _send(stream, session.WorkerMessage(image=response))
        if message.paths is not None:
            probe = PathResponse(request_id=message.paths.request_id)
            await _send(stream, session.WorkerMessage(paths=probe))
        for volume in message.directive.removed_volumes if message.directive else ():
            deleted = session.VolumeDeleted(
                id=volume.id, engine=volume.engine, requested_at_ns=volume.requested_at_ns
            )
            await _send(stream, session.WorkerMessage(volume=deleted))

    async def _send_heartbeats(self, stream: Stream, period_s: float) -> None:
        with contextlib.suppress(CallError, StreamBroken):
            while True:
                await self._env.clock.sleep(period_s)
                await _send(stream, session.WorkerMessage(heartbeat=session.Heartbeat(number=1)))

    async def _send_statuses(self, stream: Stream) -> None:
        with contextlib.suppress(CallError, StreamBroken):
            while True:
                await self.changed.wait()
                if not self._agents.is_frozen:
                    for assignment in self._assignments.values():
                        self._apply_script(assignment)
                self.changed.clear()
                unsent, self._unsent = self._unsent, {}
                if unsent:
                    reports = (session.TaskReport(task_id=i, status=s) for i, s in unsent.items())
                    batch = session.StatusBatch(number=1, reports=tuple(reports))
                    await _send(stream, session.WorkerMessage(statuses=batch))

    def _apply_script(self, assignment: session.Assignment) -> None:
        task = assignment.task
        status = self._statuses.get(task.id, task.status)
        if status.state in TERMINAL:
            return

        def advance(state: TaskState, **fields: Any) -> None:
            if order(state) > order(status.state):
                self.report(task.id, **{"state": state, "message": "", **fields})

        if not task.is_wanted:
            self._agents.stop_graces[task.id] = assignment.spec.task.run.stop_grace_ns
            if not self._agents.holds_shutdown:
                advance(TaskState.SHUTDOWN, pid=None)
            return
        behavior = self._agents.behavior_of(assignment)
        if behavior.output:
            self._agents.output[task.id] = behavior.output
        match behavior:
            case Reject(error) if order(status.state) < order(TaskState.STARTING):
                cause: Cause | None = cause_of(error, is_started=False)
                advance(TaskState.REJECTED, error=quote_with_cause(error, cause), cause=cause)
            case Hold(state, message) if order(state) < order(TaskState.READY):
                advance(state, message=quote(message))
            case _ if task.desired_state is DesiredState.READY:
                advance(TaskState.READY)
            case Hold(state, message):
                advance(state, message=quote(message))
            case Exit(code, after_s, error) if self._is_due(task.id, after_s):
                error = error or (f"task: non-zero exit ({code})" if code else "")
                state = TaskState.FAILED if error else TaskState.COMPLETE
                cause = cause_of(error) if error else None
                is_healthy = not error.startswith("unhealthy: ")
                text = _quote_details(error, cause)
                advance(
                    state, exit_code=code, error=text, cause=cause, pid=None, is_healthy=is_healthy
                )
            case _:
                advance(TaskState.RUNNING, pid=4000 + task.slot)

    def _is_due(self, task_id: TaskId, after_s: float) -> bool:
        """Return whether a task has run for `after_s` seconds. The first call starts its timer."""
        now = self._env.now()
        if task_id not in self._exit_at:
            self._exit_at[task_id] = now + after_s
            self._env.clock.call_at(now + after_s + 1e-6, self.changed.set)
        return now >= self._exit_at[task_id]

    async def _publish_logs(self, request: session.LogStreamRequest, address: str) -> None:
        header = session.LogsHeader(
            format=session.LOGS_FORMAT,
            cluster_id=CLUSTER,
            node_id=self.node_id,
            stream_id=request.stream_id,
        )
        with contextlib.suppress(CallError, StreamBroken):
            stream = await self._open(address, PUBLISH)
            await _send(stream, session.LogMessage(header=header))
            for task_request in request.tasks:
                await _send(stream, session.LogMessage(page=self._read_log(task_request, request)))
            if request.is_search:
                await _send(stream, session.LogMessage(report=LogReport()))
            await stream.receive()

    def _read_log(
        self, task_request: session.TaskLogRequest, request: session.LogStreamRequest
    ) -> session.LogPage:
        texts = self._agents.output.get(task_request.task_id, ())
        first = 0 if request.tail is None else max(len(texts) - request.tail, 0)
        lines = (
            LogLine(time_ns=self._env.wall(), stream=LogStream.STDOUT, text=text.encode())
            for text in texts[int(task_request.position or first) :]
        )
        return session.LogPage(
            task_id=task_request.task_id, position=str(len(texts)), is_last=True, lines=tuple(lines)
        )

    async def _follow_endpoints(self, stream: Stream, address: str) -> None:
        """Acknowledge every endpoint update, and respond to diagnostic queries."""
        follow = endpoints.FollowRequest(
            obeys_port_access=True,
            format=endpoints.ENDPOINT_FORMAT,
            cluster_id=CLUSTER,
            node_id=self.node_id,
            address=self.description.address,
        )
        await _send(stream, endpoints.NetproxyMessage(follow=follow))
        version = 0
        while (frame := await stream.receive()) is not None:
            update = codec.decode(endpoints.EndpointUpdate, frame)
            if update.version != version:
                version = update.version
                applied = endpoints.NetproxyApplied(version=version)
                await _send(stream, endpoints.NetproxyMessage(applied=applied))
            if update.query is not None:
                diagnosis = endpoints.Diagnosis(
                    query_id=update.query.id,
                    node_id=self.node_id,
                    plane=self.description.plane,
                    held_version=version,
                    applied_version=version,
                )
                await _send(stream, endpoints.NetproxyMessage(diagnosis=diagnosis))


def _quote_details(error: str, cause: Cause | None) -> Text:
    """Mark the part of a scripted error that a real agent would take from the task."""
    if output := error.startswith("unhealthy: ") and error.removeprefix("unhealthy: "):
        return "unhealthy: " + quote(output, "health check failed")
    own_words = re.match(r"task: non-zero exit \(\d+\)(: )?|", error)
    assert own_words is not None
    return own_words[0] + quote_with_cause(error[own_words.end() :], cause)


async def _send(stream: Stream, message: Struct) -> None:
    await stream.send(codec.encode(message))
