"""The session state machine, which finds the leader and maintains the worker's session.

The worker has one connection at a time. A follower redirects it to the leader; otherwise it tries
the next address with jittered backoff. Events carry a connection number so that events from earlier
connections can be ignored. A session is closed after two consecutive missed heartbeats, so that the
worker registers again before the next leader marks nodes as lost. Missed heartbeats are counted
rather than timed, so that a worker that was suspended does not treat the pause as a leader failure.

Heartbeats are sent as datagrams if the leader supports them. A heartbeat that follows a missed one
is also sent on the stream. So is the first heartbeat, unless an invitation from the leader has
already shown that datagrams get through.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from skep.domain.address import KnownManagers
from skep.domain.base import SECOND_NS, SessionId, replace
from skep.domain.messages.session import (
    SESSION_FORMAT,
    Heartbeat,
    LeaderMessage,
    LogOwnerQuery,
    MachineClaim,
    RegisterRequest,
    RegisterResponse,
    VolumeDeleted,
    WorkerMessage,
)
from skep.domain.rows.copies import CopyReport
from skep.domain.rows.nodes import NodeDescription
from skep.domain.rows.outages import OutageReport
from skep.runtime.backoff import backoff_delay, next_delay
from skep.runtime.env import Random
from skep.worker.core.events import (
    LeaveSession,
    MessageReceived,
    RaiseTerm,
    SendBatch,
    SessionClosed,
    SessionCommand,
    SessionOpened,
)

INITIAL_BACKOFF_S = 0.1
# An election takes about one second, so a longer delay would make the worker miss the new leader.
MAX_BACKOFF_S = 2.0
# A manager on the same network accepts within milliseconds. A hung manager must not delay the
# search beyond the next leader's grace period.
CONNECT_DEADLINE_S = 1.0
# The deadline grows after this many failures. Managers need seconds to accept a thousand
# simultaneous connections, so with a fixed deadline every attempt would time out.
EXTEND_DEADLINE_AFTER = 3
MAX_CONNECT_DEADLINE_S = 4.0
# On a slow path, the deadline is this many round trips: TCP, TLS and the stream need one each.
CONNECT_ROUND_TRIPS = 5
# A busy leader queues the worker and invites it later. If no invitation arrives within this time,
# the worker registers anyway.
INVITATION_TIMEOUT_S = 20.0
# After a long disconnection, the workers of a large cluster rely on invitations, and connect
# without one only this many reconnection windows apart. Otherwise, all of them would connect at
# once when a partition heals.
UNINVITED_WINDOWS = 5
# The leader commits the node before it responds; this allows for a slow disk.
REGISTER_DEADLINE_S = 5.0
# The deadline grows after each timeout, up to this limit.
MAX_REGISTER_DEADLINE_S = 20.0
# A hung leader is replaced within two seconds, and the new leader gives nodes 8 s to register. With
# this limit, a worker starts searching at most 6 s after the last response.
MISSED_LIMIT = 2
# Prevents a loop between two managers that redirect to each other.
REDIRECT_LIMIT = 3


class Phase(enum.Enum):
    """The state of the connection."""

    IDLE = "idle"  # The agent has not started yet.
    RESTING = "resting"  # Backing off between attempts.
    CONNECTING = "connecting"
    REGISTERING = "registering"
    IN_SESSION = "in session"


# Events. `connection` is the sequence number of the connection attempt.


@dataclass(frozen=True, slots=True)
class AgentStarted:
    """The agent has started or restarted.

    The worker registers with the leader, and rejects terms below `highest_term`.
    """

    highest_term: int
    machine: MachineClaim | None = None


@dataclass(frozen=True, slots=True)
class Connected:
    """The stream is open."""

    connection: int


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The stream failed to open or has closed.

    `leader` is the redirect address returned by the manager, if any.
    """

    connection: int
    reason: str
    leader: str = ""


@dataclass(frozen=True, slots=True)
class FrameReceived:
    """The manager has sent a frame."""

    connection: int
    message: LeaderMessage


@dataclass(frozen=True, slots=True)
class DatagramAcknowledged:
    """The leader has acknowledged heartbeat `number` with a datagram."""

    number: int


@dataclass(frozen=True, slots=True)
class Invited:
    """The manager at `address` is the leader and is ready to register this worker."""

    address: str


@dataclass(frozen=True, slots=True)
class Queued:
    """The leader has queued this worker's registration behind other workers."""


@dataclass(frozen=True, slots=True)
class TimerFired:
    """The timer set for `due` has fired. It may have been superseded by a later timer."""

    due: float


@dataclass(frozen=True, slots=True)
class DescriptionChanged:
    """The node's description has changed."""

    description: NodeDescription


@dataclass(frozen=True, slots=True)
class VolumeReported:
    """The result of deleting a removed volume's data.

    If there is no session, the leader requests the result again later.
    """

    deleted: VolumeDeleted


@dataclass(frozen=True, slots=True)
class CopiesReported:
    """The node's copies in one engine. Without a session, they are reported in the next one."""

    report: CopyReport


@dataclass(frozen=True, slots=True)
class LogOwnersQueried:
    """A query about the owners of logs. Without a session, it is repeated in the next one."""

    query: LogOwnerQuery


@dataclass(frozen=True, slots=True)
class OutagesChanged:
    """The node's outages have changed."""

    report: OutageReport


SessionEvent = (
    AgentStarted
    | Connected
    | Disconnected
    | FrameReceived
    | DatagramAcknowledged
    | Invited
    | Queued
    | TimerFired
    | DescriptionChanged
    | VolumeReported
    | CopiesReported
    | LogOwnersQueried
    | OutagesChanged
    | SessionCommand
)


# Effects. An effect that is also an agent event is forwarded to the agent.


@dataclass(frozen=True, slots=True)
class Connect:
    """Open a stream to `address`. Results in Connected or Disconnected."""

    connection: int
    address: str
    deadline_s: float = CONNECT_DEADLINE_S


@dataclass(frozen=True, slots=True)
class Send:
    """Send a frame on the current connection."""

    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class UseDatagrams:
    """Send this session's heartbeats as datagrams, using `key`."""

    session_id: SessionId
    key: bytes


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """Send a heartbeat as a datagram."""

    number: int


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Close the current connection, if any.

    `is_lost` is set if a session was closed unexpectedly.
    """

    reason: str
    is_lost: bool = False


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Send TimerFired at monotonic time `due`, replacing any previous timer."""

    due: float


@dataclass(frozen=True, slots=True)
class SaveManagers:
    """Persist the managers' addresses for the agent's next start."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class KeepStandby:
    """Maintain standby connections to these managers, one of which may become the next leader."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RecordHeartbeatAck:
    """Record that the leader has acknowledged heartbeat `number`."""

    number: int


@dataclass(frozen=True, slots=True)
class LeaderBehind:
    """This node is ahead of the leader that has registered it. The agent gets no session."""


SessionEffect = (
    Connect
    | Send
    | UseDatagrams
    | SendDatagram
    | Disconnect
    | SetTimer
    | SaveManagers
    | KeepStandby
    | RecordHeartbeatAck
    | LeaderBehind
    | SessionOpened
    | SessionClosed
    | MessageReceived
)


class SessionCore:
    """The session state machine of one worker.

    The highest accepted term and the known managers are added to `request` when registering.
    """

    def __init__(self, request: RegisterRequest, managers: KnownManagers, rng: Random) -> None:
        self._request = request
        self._managers = managers
        self._rng = rng
        self._next_manager = rng.randrange(len(managers.candidates(0)))
        self.phase = Phase.IDLE
        self.session_id: SessionId | None = None
        self.connection = 0
        self.address = ""
        self._leader = ""  # The most recent redirect target.
        self._unresponsive = ""  # The address that timed out, which the next attempt skips.
        self._redirects = 0
        self._failures = 0
        self._register_deadline_s = REGISTER_DEADLINE_S
        self._return_within_s = 0.0
        self._due = 0.0
        self.period_s = 0.0
        self._heartbeat_number = 0
        self._missed = 0
        self._heartbeat_at = 0.0
        # The latest round-trip times of heartbeats. The lowest one excludes a busy leader's delay.
        self._rtts_s: tuple[float, ...] = ()
        self._has_datagrams = False
        self._acked_datagram = 0
        self.is_invited = False  # Applies to this connection until its first heartbeat is due.

    @property
    def managers(self) -> tuple[str, ...]:
        """The addresses to try when searching for the leader."""
        return tuple(self._managers.candidates(0))

    def step(  # noqa: C901 - one case per event
        self, now: float, event: SessionEvent
    ) -> list[SessionEffect]:
        """Handle one event."""
        match event:
            case Connected(number) | Disconnected(number) | FrameReceived(number) if (
                number != self.connection
            ):
                return []
            case LeaveSession(session_id) | SendBatch(session_id) if session_id != self.session_id:
                return []
            case AgentStarted(highest_term, machine):
                self._request = replace(self._request, machine=machine)
                self._raise_term(highest_term)
                if self.phase is Phase.CONNECTING:
                    return []  # Nothing has been sent yet.
                return [*self._disconnect("the agent has started"), *self._connect(now)]
            case Connected():
                self.phase = Phase.REGISTERING
                request = replace(self._request, managers=self._managers.reported)
                send = Send(WorkerMessage(register=request))
                return [send, *self._set_timer(now + self._register_deadline_s)]
            case Disconnected(_, reason, leader):
                return self._disconnected(now, reason, leader)
            case FrameReceived(_, message):
                return self._handle_message(now, message)
            case DatagramAcknowledged(number):
                return self._handle_datagram_ack(now, number)
            case Invited(address):
                is_elsewhere = self.phase is Phase.CONNECTING and self.address != address
                if not (self._can_wait or is_elsewhere):
                    return []
                self._leader = address
                closed = self._disconnect(f"{address} is the leader")
                self.is_invited = True
                return [*closed, *self._connect(now, MAX_CONNECT_DEADLINE_S)]
            case Queued() if self._can_wait:
                closed, self.phase = self._disconnect("the leader is busy"), Phase.RESTING
                due = now + INVITATION_TIMEOUT_S * self._rng.uniform(0.5, 1.0)
                return [*closed, *self._set_timer(due)]
            case Queued():
                return []
            case TimerFired(due):
                return self._timer_fired(now) if due >= self._due else []
            case SendBatch(_, batch):
                return [Send(WorkerMessage(statuses=batch))]
            case LeaveSession(_, reason):
                return self._retry(now, reason)
            case RaiseTerm(term):
                self._raise_term(term)
                return []
            case DescriptionChanged(description):
                return self._update_description(now, description)
            case VolumeReported(deleted):
                return self._send_in_session(WorkerMessage(volume=deleted))
            case CopiesReported(report):
                return self._send_in_session(WorkerMessage(copies=report))
            case LogOwnersQueried(query):
                return self._send_in_session(WorkerMessage(log_owners=query))
            case OutagesChanged(outages):
                self._request = replace(self._request, outages=outages.outages)
                has_registered = self.phase in (Phase.REGISTERING, Phase.IN_SESSION)
                return [Send(WorkerMessage(outages=outages))] if has_registered else []

    @property
    def _relies_on_invitation(self) -> bool:
        """Whether a large cluster has been unreachable for a while, and datagrams used to work."""
        has_datagrams = bool(self._return_within_s and self._acked_datagram)
        return has_datagrams and self._failures > EXTEND_DEADLINE_AFTER

    @property
    def _can_wait(self) -> bool:
        """Whether the worker has no connection attempt that is better than an invitation."""
        is_blind = self.phase is Phase.CONNECTING and not self.is_invited
        return self.phase is Phase.RESTING or (is_blind and self._relies_on_invitation)

    def _send_in_session(self, message: WorkerMessage) -> list[SessionEffect]:
        return [Send(message)] if self.phase is Phase.IN_SESSION else []

    def _raise_term(self, term: int) -> None:
        highest_term = max(term, self._request.highest_term)
        self._request = replace(self._request, highest_term=highest_term)

    def _update_description(self, now: float, description: NodeDescription) -> list[SessionEffect]:
        self._request = replace(self._request, description=description)
        if self.phase not in (Phase.REGISTERING, Phase.IN_SESSION):
            return []  # The next registration will include it.
        # Only a RegisterRequest carries the description, so register again with the same manager.
        self._leader = self.address
        return [*self._disconnect("the node's description has changed"), *self._connect(now)]

    # -------------------------------------------------------------------------- connecting

    def _connect(
        self, now: float, min_deadline_s: float = CONNECT_DEADLINE_S
    ) -> list[SessionEffect]:
        self.connection += 1
        self.phase = Phase.CONNECTING
        if self._leader:
            self.address, self._leader = self._leader, ""
        else:
            self.address = self._next_address()
            if self.address == self._unresponsive:
                # A hung process still accepts connections, so retrying it would waste the whole
                # deadline.
                self.address = self._next_address()
        self._unresponsive = ""
        deadline_s = backoff_delay(
            self._failures - EXTEND_DEADLINE_AFTER, CONNECT_DEADLINE_S, MAX_CONNECT_DEADLINE_S
        )
        path_s = CONNECT_ROUND_TRIPS * min(self._rtts_s, default=0.0)
        deadline_s = max(deadline_s, min_deadline_s, min(path_s, MAX_CONNECT_DEADLINE_S))
        connect = Connect(self.connection, self.address, deadline_s)
        return [connect, *self._set_timer(now + REGISTER_DEADLINE_S)]

    def _next_address(self) -> str:
        addresses = self._managers.candidates(self._failures)
        index = self._next_manager % len(addresses)
        self._next_manager = index + 1
        return addresses[index]

    def _disconnected(self, now: float, reason: str, leader: str) -> list[SessionEffect]:
        if leader and leader != self.address and self._redirects < REDIRECT_LIMIT:
            self._redirects += 1
            self._leader = leader
            return [*self._disconnect(reason), *self._connect(now)]
        return self._retry(now, reason)

    def _retry(self, now: float, reason: str) -> list[SessionEffect]:
        """Close the connection and try the next address after a delay."""
        effects = self._disconnect(reason, is_lost=self.session_id is not None)
        self.phase = Phase.RESTING
        self._redirects = 0
        delay_s = backoff_delay(self._failures, INITIAL_BACKOFF_S, MAX_BACKOFF_S)
        self._failures += 1
        # Add jitter so that workers that lost the same leader do not all reconnect at once.
        min_fraction = 0.5
        if self._failures == 1 and self._return_within_s > delay_s:
            # In a large cluster, the leader specifies a window within which workers must reconnect
            # to its successor. If datagrams work, the new leader sends invitations during the first
            # half of that window.
            delay_s, min_fraction = self._return_within_s, 0.5 if self._acked_datagram else 0.0
        elif self._relies_on_invitation:
            delay_s = max(delay_s, UNINVITED_WINDOWS * self._return_within_s)
        return [*effects, *self._set_timer(now + delay_s * self._rng.uniform(min_fraction, 1.0))]

    def _disconnect(self, reason: str, *, is_lost: bool = False) -> list[SessionEffect]:
        effects: list[SessionEffect] = []
        if self.phase in (Phase.CONNECTING, Phase.REGISTERING, Phase.IN_SESSION):
            effects.append(Disconnect(reason, is_lost))
        if self.session_id is not None:
            effects.append(SessionClosed())
        self.session_id, self.is_invited = None, False
        self.connection += 1  # Ignore any further events from this connection.
        return effects

    # ----------------------------------------------------------------------------- session

    def _handle_message(self, now: float, message: LeaderMessage) -> list[SessionEffect]:
        if self.phase is Phase.REGISTERING:
            if message.registered is None:
                return self._retry(
                    now, f"{self.address} sent a message before its registration response"
                )
            return self._registered(now, message.registered)
        if self.phase is not Phase.IN_SESSION or message.registered is not None:
            return self._retry(now, f"{self.address} sent a duplicate registration response")
        assert self.session_id is not None
        if message.heartbeat is not None:
            self._record_ack(now)
            return [RecordHeartbeatAck(message.heartbeat.number)]
        if message.managers is not None:
            addresses = message.managers.addresses
            if not addresses or addresses == self._managers.reported:
                return []
            self._managers.reported = addresses
            return [SaveManagers(addresses), *self._standby()]
        return [MessageReceived(self.session_id, message)]

    def _registered(self, now: float, response: RegisterResponse) -> list[SessionEffect]:
        highest = self._request.highest_term
        if response.format != SESSION_FORMAT:
            reason = (
                f"{self.address} uses session format {response.format}, but this node uses "
                f"{SESSION_FORMAT}"
            )
            return self._retry(now, reason)
        if response.term < highest and not (response.is_behind or response.resets_term):
            return self._retry(
                now, f"stale leader term {response.term}: already accepted term {highest}"
            )
        if response.heartbeat_period_ns <= 0:
            return self._retry(
                now, f"{self.address} sent an invalid heartbeat period: must be positive"
            )
        self.phase = Phase.IN_SESSION
        self.session_id = response.session_id
        self._failures = self._redirects = self._missed = 0
        self._register_deadline_s = REGISTER_DEADLINE_S
        self._return_within_s = response.return_within_ns / SECOND_NS
        self.period_s = response.heartbeat_period_ns / SECOND_NS
        self._has_datagrams, self._acked_datagram = bool(response.heartbeat_key), 0
        if response.resets_term:
            self._request = replace(self._request, highest_term=0)
        opened: list[SessionEffect] = [
            LeaderBehind()
            if response.is_behind
            else SessionOpened(response.session_id, response.term, response.resets_term)
        ]
        if self._has_datagrams:
            opened.append(UseDatagrams(response.session_id, response.heartbeat_key))
        return [*opened, *self._set_timer(now)]

    def _handle_datagram_ack(self, now: float, number: int) -> list[SessionEffect]:
        if self.phase is not Phase.IN_SESSION or number <= self._acked_datagram:
            return []
        self._record_ack(now)
        is_first, self._acked_datagram = not self._acked_datagram, number
        return [RecordHeartbeatAck(number), *(self._standby() if is_first else ())]

    def _record_ack(self, now: float) -> None:
        self._missed = 0
        self._rtts_s = (*self._rtts_s[-7:], now - self._heartbeat_at)

    def _standby(self) -> list[SessionEffect]:
        """Request standby connections if the cluster is large and datagram heartbeats work.

        A standby connection is used only after the new leader invites this worker to register. The
        connection may have failed silently, and until that is detected, datagram heartbeats must
        keep the node from being marked down.
        """
        if not (self._return_within_s and self._acked_datagram):
            return []
        return [KeepStandby(tuple(address for address in self.managers if address != self.address))]

    def _timer_fired(self, now: float) -> list[SessionEffect]:
        match self.phase:
            case Phase.RESTING:
                return self._connect(now)
            case Phase.CONNECTING | Phase.REGISTERING:
                self._unresponsive = self.address
                if self.phase is Phase.REGISTERING:
                    self._register_deadline_s = next_delay(
                        self._register_deadline_s, MAX_REGISTER_DEADLINE_S
                    )
                return self._retry(now, f"{self.address} did not register this node in time")
            case Phase.IN_SESSION if self._missed >= MISSED_LIMIT:
                self._unresponsive = self.address
                return self._retry(now, f"{self.address} missed {self._missed} heartbeats")
            case Phase.IN_SESSION:
                self._heartbeat_at = now
                return [*self._send_heartbeat(), *self._set_timer(now + self.period_s)]
            case _:
                return []

    def _send_heartbeat(self) -> list[SessionEffect]:
        was_acked = self.is_invited or self._acked_datagram == self._heartbeat_number > 0
        self.is_invited = False
        self._missed += 1
        self._heartbeat_number += 1
        effects: list[SessionEffect] = []
        if self._has_datagrams:
            effects.append(SendDatagram(self._heartbeat_number))
        if not (self._has_datagrams and was_acked):
            effects.append(Send(WorkerMessage(heartbeat=Heartbeat(number=self._heartbeat_number))))
        return effects

    def _set_timer(self, due: float) -> list[SessionEffect]:
        self._due = due
        return [SetTimer(due)]

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests and the simulator call this after every step."""
        assert (self.session_id is not None) == (self.phase is Phase.IN_SESSION)
        assert self._missed <= MISSED_LIMIT
        assert self._redirects <= REDIRECT_LIMIT
