"""The session with the leader: `SessionCore` with a stream, a timer and the agent's inbox.

The reader waits until each frame is handled, so that a flood of frames slows the leader down
instead of filling the inbox. The writer has a queue of its own, so that a leader that doesn't read
can't block the actor; when the queue is full, the connection is closed."""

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
from skep.domain.messages.joining import DUPLICATE, FORMER_NODE, REMOVED
from skep.domain.messages.session import ImageResponse, LeaderMessage, WorkerMessage
from skep.errors import CallError, Fatal, Rejected, StreamBroken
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
    DatagramAnswered,
    Disconnect,
    Disconnected,
    FrameReceived,
    Invited,
    KeepStandby,
    Queued,
    RecordAnswer,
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
from skep.worker.requests.running import stream_of
from skep.worker.session.heartbeats import DatagramHeartbeats
from skep.worker.session.leader_contact import REGISTRATION, LeaderContact
from skep.worker.session.standby import StandbyConnections

log = logging.getLogger(__name__)

METHOD = "skep.v1.Workers/Session"
# One frame, a few timers, and the agent's commands: never near this.
SESSION_INBOX_LIMIT = 256
# Heartbeats and at most four batches; more means that the leader has stopped reading.
OUTBOX_LIMIT = 64


@dataclass(frozen=True, slots=True)
class SessionRestarted:
    """Sent to the agent: this actor has no state and waits for `AgentStarted`."""


@dataclass(frozen=True, slots=True)
class DuplicateRejected:
    """Sent to the agent: this machine is a duplicate. `was_node`: it has been the node."""

    was_node: bool


@dataclass(frozen=True, slots=True)
class _FromReader:
    """An event of a reader, which waits until it is handled."""

    reader: SessionActor
    event: SessionEvent
    reply: Reply[None]


class NodeRemoved(Fatal):
    """Managers refuse this node for good."""


@dataclass(frozen=True, slots=True)
class SessionParts:
    """The parts of a node's session besides its core. `agent` puts a message into the agent's
    inbox, waiting for room. `removed` is called when managers refuse the node for good."""

    node_id: NodeId
    agent: Callable[[AgentEvent | SessionRestarted | DuplicateRejected], Awaitable[None]]
    requests: LeaderRequests
    contact: LeaderContact
    save_managers: Callable[[tuple[str, ...]], Coroutine[Any, Any, None]]
    removed: Callable[[NodeRemoved], None]


SessionMessage = SessionEvent | _FromReader


class SessionActor(Actor[SessionMessage]):
    """See the module."""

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
            answered=lambda number: self._datagram(DatagramAnswered(number)),
            invited=lambda address: self._datagram(Invited(address)),
            queued=lambda: self._datagram(Queued()),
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
            # A reader of an earlier incarnation reports on that one's connection.
            if message.reader is self:
                await self._step(message.event)
        finally:
            message.reply.set(None)

    async def _step(self, event: SessionEvent) -> None:
        for effect in self._core.step(self.env.now(), event):
            await self._execute(effect)

    async def _execute(self, effect: SessionEffect) -> None:  # noqa: C901 - one case an effect
        parts = self._parts
        match effect:
            case Connect(connection, address, deadline_s):
                self._connect(connection, address, deadline_s)
            case Send(message):
                parts.contact.sending(message)
                await self._send(message)
            case UseDatagrams(session_id, key):
                self._heartbeats.open(session_id, key, self._core.address)
            case SendDatagram(number):
                parts.contact.sent(number)
                self._heartbeats.send(number)
            case KeepStandby(addresses):
                self._standby.keep(addresses)
            case RecordAnswer(number):
                parts.contact.answered(number)
            case Disconnect(why, is_lost):
                # Managers may be away for days, and there is an attempt every 2 s.
                if why not in self._logged:
                    self._logged.add(why)
                    level = logging.WARNING if is_lost else logging.INFO
                    what = "lost" if is_lost else "closed"
                    log.log(level, "session to=%s %s why=%s", self._core.address, what, why)
                self._disconnect()
            case SetTimer(due):
                if self._timer is not None:
                    self._timer.cancel()
                fire = partial(self.mailbox.send, TimerFired(due))
                self._timer = self.env.clock.call_at(due, fire)
            case SessionOpened(session_id, term):
                parts.contact.answered(REGISTRATION)
                self._logged.clear()
                log.info("session=%s term=%d to=%s", session_id, term, self._core.address)
                await parts.agent(effect)
            case MessageReceived(_, message):
                answer = partial(self._answer, self._outbox)
                if not parts.requests.begin(self._core.address, message, answer):
                    await parts.agent(effect)
            case SessionClosed():
                parts.requests.end_session()
                self._standby.pause()
                self._heartbeats.seek(self._core.managers, self._core.period_s)
                await parts.agent(effect)
            case SaveManagers(addresses):
                log.info("managers=%s", ",".join(addresses))
                self.env.spawn("session/managers", parts.save_managers(addresses))

    def _datagram(self, event: DatagramAnswered | Invited | Queued) -> None:
        with contextlib.suppress(InboxFull):  # As if it were lost.
            self.mailbox.send(event)

    def _answer(self, outbox: Mailbox[WorkerMessage] | None, answer: ImageResponse) -> None:
        """Answer on the connection that the question arrived on, or not at all."""
        if outbox is not None:
            with contextlib.suppress(InboxFull):  # The next heartbeat closes the connection.
                outbox.send(WorkerMessage(image=answer))

    async def _send(self, message: WorkerMessage) -> None:
        if self._outbox is None:
            return  # The connection has just been closed.
        try:
            self._outbox.send(message)
        except InboxFull:
            why = f"{self._outbox.name} does not read"
            await self._step(Disconnected(self._core.connection, why))

    def _disconnect(self) -> None:
        self._outbox = None
        if self._connection is not None:
            self._connection.cancel()
            self._connection = None

    # ------------------------------------------------------------------- one connection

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
            async with stream_of(connect(address), METHOD, deadline_s) as stream:
                why = await self._read(connection, address, stream, outbox)
        except CallError as error:
            why, leader = error.message, error.details.get("leader", "")
            if REMOVED in error.details:
                self._parts.removed(NodeRemoved(why))
            if DUPLICATE in error.details:
                # Its heartbeats would keep a dead node from being marked down.
                self._heartbeats.close()
                await self._parts.agent(DuplicateRejected(error.details[DUPLICATE] == FORMER_NODE))
        except (StreamBroken, Rejected, OSError) as error:
            why = str(error)
        await self._pass_on(Disconnected(connection, why, leader))

    async def _read(
        self, connection: int, address: str, stream: Stream, outbox: Mailbox[WorkerMessage]
    ) -> str:
        """Pass on a connection's frames until it ends. Returns why it did."""
        writer = self.env.spawn(f"session/{connection}/writer", self._write(stream, outbox))
        try:
            await self._pass_on(Connected(connection))
            while (frame := await stream.receive()) is not None:
                await self.env.turn()
                message = codec.decode(LeaderMessage, frame)
                await self._pass_on(FrameReceived(connection, message))
        finally:
            writer.cancel()
        return f"{address} closed the stream"

    async def _pass_on(self, event: SessionEvent) -> None:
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
