"""The session actor, which connects `SessionCore` to a stream, a timer and the agent's inbox.

The reader waits until each frame has been handled, so a flood of frames applies backpressure to the
leader instead of filling the inbox. The writer has a separate queue, so a leader that stops reading
cannot block the actor. If that queue fills up, the connection is closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.joining import FORMER_NODE, REMOVED
from skep.domain.messages.session import LeaderMessage, RegisterRequest, WorkerMessage
from skep.errors import DUPLICATE, CallError, Fatal, Rejected, StreamBroken
from skep.runtime.actor import Actor, InboxFull, Mailbox, Reply
from skep.runtime.env import Env, Stream, Timer
from skep.worker.core.events import (
    AgentEvent,
    MessageReceived,
    SessionClosed,
    SessionOpened,
)
from skep.worker.core.session import (
    Connect,
    Connected,
    DatagramAcknowledged,
    Disconnect,
    Disconnected,
    FrameReceived,
    Invited,
    KeepStandby,
    LeaderBehind,
    Queued,
    RecordHeartbeatAck,
    SaveManagers,
    Send,
    SendDatagram,
    SessionCore,
    SessionEffect,
    SessionEvent,
    SetTimer,
    TimerFired,
    UseDatagrams,
)
from skep.worker.requests.leader_requests import LeaderRequests
from skep.worker.requests.running import open_channel_stream
from skep.worker.session.heartbeats import DatagramHeartbeats
from skep.worker.session.leader_contact import REGISTRATION, LeaderContact
from skep.worker.session.standby import StandbyConnections

log = logging.getLogger(__name__)

METHOD = "skep.v1.Workers/Session"
# The inbox holds one frame, a few timers and the agent's commands, so it never gets near this
# limit.
SESSION_INBOX_LIMIT = 256
# The outbox holds heartbeats and at most four batches; more means that the leader has stopped
# reading.
OUTBOX_LIMIT = 64


@dataclass(frozen=True, slots=True)
class SessionRestarted:
    """Notifies the agent that the session actor has restarted and is waiting for `AgentStarted`."""


@dataclass(frozen=True, slots=True)
class DuplicateRejected:
    """Tells the agent that this machine was rejected as a duplicate.

    `was_node` is set if the machine was previously accepted as the node.
    """

    was_node: bool


@dataclass(frozen=True, slots=True)
class _FromReader:
    """An event from a reader, which blocks until the event has been handled."""

    reader: SessionActor
    event: SessionEvent
    reply: Reply[None]


class NodeRemoved(Fatal):
    """The managers have permanently rejected this node."""


@dataclass(frozen=True, slots=True)
class SessionParts:
    """The session actor's dependencies.

    `agent` puts a message in the agent's inbox, blocking while it is full. `on_removed` is called
    when the managers permanently reject the node. `complete` adds the agent's current state to a
    registration.
    """

    node_id: NodeId
    agent: Callable[[AgentEvent | SessionRestarted | DuplicateRejected], Awaitable[None]]
    requests: LeaderRequests
    contact: LeaderContact
    save_managers: Callable[[tuple[str, ...]], Coroutine[Any, Any, None]]
    on_removed: Callable[[NodeRemoved], None]
    complete: Callable[[RegisterRequest], RegisterRequest] = lambda request: request


SessionMessage = SessionEvent | _FromReader


class SessionActor(Actor[SessionMessage]):
    """Actor that feeds events to `SessionCore` and executes its effects."""

    def __init__(
        self, env: Env, mailbox: Mailbox[SessionMessage], parts: SessionParts, core: SessionCore
    ) -> None:
        super().__init__(env, mailbox)
        self._parts = parts
        self._core = core
        self._timer: Timer | None = None
        self._connection: asyncio.Task[None] | None = None
        self._outbox: Mailbox[WorkerMessage] | None = None
        self._heartbeats = DatagramHeartbeats(
            env,
            parts.node_id,
            on_ack=lambda number: self._datagram(DatagramAcknowledged(number)),
            on_invited=lambda address: self._datagram(Invited(address)),
            on_queued=lambda: self._datagram(Queued()),
        )
        self._standby = StandbyConnections(env, METHOD)
        self._logged: set[str] = set()

    async def started(self) -> None:
        await self._parts.agent(SessionRestarted())

    async def stopped(self) -> None:
        self._parts.requests.cancel_all()
        self._disconnect()
        self._heartbeats.close()
        if self._timer is not None:
            self._timer.cancel()
        await self._standby.close()

    async def handle(self, message: SessionMessage) -> None:
        if not isinstance(message, _FromReader):
            await self._step(message)
            return
        try:
            # Ignore readers from before the actor restarted, because they belong to an old
            # connection.
            if message.reader is self:
                await self._step(message.event)
        finally:
            message.reply.set(None)

    async def _step(self, event: SessionEvent) -> None:
        for effect in self._core.step(self.env.now(), event):
            await self._execute(effect)

    async def _execute(self, effect: SessionEffect) -> None:  # noqa: C901 - one case per effect
        parts = self._parts
        match effect:
            case Connect(connection, address, deadline_s):
                self._connect(connection, address, deadline_s)
            case Send(message):
                if message.register is not None:
                    message = WorkerMessage(register=parts.complete(message.register))
                parts.contact.record_message(message)
                await self._send(message)
            case UseDatagrams(session_id, key):
                self._heartbeats.open(session_id, key, self._core.address)
            case SendDatagram(number):
                parts.contact.record_sent(number)
                self._heartbeats.send(number)
            case KeepStandby(addresses):
                self._standby.maintain(addresses)
            case RecordHeartbeatAck(number):
                parts.contact.record_ack(number)
            case Disconnect(reason, is_lost):
                # Log each reason only once: managers may be down for days, with an attempt every 2
                # s.
                if reason not in self._logged:
                    self._logged.add(reason)
                    level = logging.WARNING if is_lost else logging.INFO
                    outcome = "lost" if is_lost else "closed"
                    log.log(level, "session to=%s %s why=%s", self._core.address, outcome, reason)
                self._disconnect()
            case SetTimer(due):
                if self._timer is not None:
                    self._timer.cancel()
                fire = partial(self.mailbox.send, TimerFired(due))
                self._timer = self.env.clock.call_at(due, fire)
            case LeaderBehind():
                parts.contact.record_ack(REGISTRATION)
                log.warning("session to=%s why=this node is ahead of it", self._core.address)
            case SessionOpened(session_id, term):
                parts.contact.record_ack(REGISTRATION)
                self._logged.clear()
                log.info("session=%s term=%d to=%s", session_id, term, self._core.address)
                await parts.agent(effect)
            case MessageReceived(_, message):
                respond = partial(self._respond, self._outbox)
                if not parts.requests.dispatch(self._core.address, message, respond):
                    await parts.agent(effect)
            case SessionClosed():
                parts.requests.end_session()
                self._standby.pause()
                self._heartbeats.seek(self._core.managers, self._core.period_s)
                await parts.agent(effect)
            case SaveManagers(addresses):
                log.info("managers=%s", ",".join(addresses))
                self.env.spawn("session/managers", parts.save_managers(addresses))

    def _datagram(self, event: DatagramAcknowledged | Invited | Queued) -> None:
        with contextlib.suppress(InboxFull):  # Treat it as a lost datagram.
            self.mailbox.send(event)

    def _respond(self, outbox: Mailbox[WorkerMessage] | None, response: WorkerMessage) -> None:
        """Send a response on the request's connection, dropping it if the outbox is full."""
        if outbox is not None:
            with contextlib.suppress(InboxFull):  # The next heartbeat closes the connection.
                outbox.send(response)

    async def _send(self, message: WorkerMessage) -> None:
        if self._outbox is None:
            return  # The connection has just been closed.
        try:
            self._outbox.send(message)
        except InboxFull:
            reason = f"{self._outbox.name} has stopped reading"
            await self._step(Disconnected(self._core.connection, reason))

    def _disconnect(self) -> None:
        self._outbox = None
        if self._connection is not None:
            self._connection.cancel()
            self._connection = None

    # ------------------------------------------------------------------------ connection

    def _connect(self, connection: int, address: str, deadline_s: float) -> None:
        self._disconnect()
        self._outbox = Mailbox(address, OUTBOX_LIMIT)
        self._connection = self.env.spawn(
            f"session/{connection}", self._run(connection, address, deadline_s, self._outbox)
        )

    async def _run(
        self, connection: int, address: str, deadline_s: float, outbox: Mailbox[WorkerMessage]
    ) -> None:
        leader = ""
        connect = self._standby.take if self._core.is_invited else self.env.transport.channel
        try:
            async with open_channel_stream(connect(address), METHOD, deadline_s) as stream:
                reason = await self._read(connection, address, stream, outbox)
        except CallError as error:
            reason, leader = error.message, error.details.get("leader", "")
            if REMOVED in error.details:
                self._parts.on_removed(NodeRemoved(reason))
            if DUPLICATE in error.details:
                # Heartbeats from a duplicate node would keep the original from being marked down if
                # it fails.
                self._heartbeats.close()
                await self._parts.agent(DuplicateRejected(error.details[DUPLICATE] == FORMER_NODE))
        except (StreamBroken, Rejected, OSError) as error:
            reason = str(error)
        await self._forward(Disconnected(connection, reason, leader))

    async def _read(
        self, connection: int, address: str, stream: Stream, outbox: Mailbox[WorkerMessage]
    ) -> str:
        """Forward a connection's frames until it closes, and return the reason."""
        writer = self.env.spawn(f"session/{connection}/writer", self._write(stream, outbox))
        try:
            await self._forward(Connected(connection))
            while (frame := await stream.receive()) is not None:
                await self.env.turn()
                message = codec.decode(LeaderMessage, frame)
                await self._forward(FrameReceived(connection, message))
        finally:
            writer.cancel()
        return f"{address} closed the stream"

    async def _forward(self, event: SessionEvent) -> None:
        reply: Reply[None] = Reply()
        self.mailbox.send(_FromReader(self, event, reply))
        await reply.wait()

    async def _write(self, stream: Stream, outbox: Mailbox[WorkerMessage]) -> None:
        while True:
            message = await outbox.take()
            await self.env.turn()
            try:
                await stream.send(codec.encode(message))
            except (CallError, StreamBroken):
                return  # The reader reports the reason.
