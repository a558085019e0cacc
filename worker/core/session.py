"""How a worker finds the leader and keeps its session.

There is one connection at a time. A manager that doesn't lead names the leader; otherwise the next
address is tried after a growing, jittered pause. Events name their connection, so that those of an
earlier one are ignored. A session ends when two heartbeats in a row stay unanswered, so that the
worker has registered again before the leader's successor decides which nodes are lost. Heartbeats
are counted, not timed: a worker that was suspended for a while doesn't blame the leader for it.

Heartbeats are datagrams where the leader takes them. Each one after an unanswered one is sent on
the stream as well, and so is the first, unless the leader's invitation has shown that they arrive.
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
    MachineClaim,
    RegisterRequest,
    RegisterResponse,
    VolumeDeleted,
    WorkerMessage,
)
from skep.domain.rows.nodes import NodeDescription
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

FIRST_BACKOFF_S = 0.1
# An election takes about one second; a worker should not sleep through the next one.
LONGEST_BACKOFF_S = 2.0
# A manager on the same network accepts in milliseconds. One that hangs must not delay the search
# for longer than the leader's successor waits.
CONNECT_DEADLINE_S = 1.0
# After this many failures the deadline grows: managers need seconds to accept a thousand workers
# that come at once, and all of them would otherwise be too late each time.
PATIENT_AFTER = 3
LONGEST_CONNECT_DEADLINE_S = 4.0
# A leader that has no time for a worker yet says so, and invites it later. Without an invitation,
# the worker registers by itself after so long.
INVITED_WITHIN_S = 20.0
# The leader commits the node before it answers; this allows for a slow disk.
REGISTER_DEADLINE_S = 5.0
# The deadline grows up to this, each time that it was too short.
LONGEST_REGISTER_DEADLINE_S = 20.0
# A leader that hangs is replaced within two seconds, and its successor gives nodes 8 s to register.
# By then, at most 6 s after the last answer, a worker is looking for it.
MISSED_LIMIT = 2
# Against two managers that each name the other one as the leader.
REDIRECT_LIMIT = 3


class Phase(enum.Enum):
    """The state of the connection."""

    IDLE = "idle"  # before the agent has started
    RESTING = "resting"  # between two attempts
    CONNECTING = "connecting"
    REGISTERING = "registering"
    IN_SESSION = "in session"


# Events. `connection` numbers the attempts.


@dataclass(frozen=True, slots=True)
class AgentStarted:
    """The agent has started or restarted: register, refusing leaders below `highest_term`."""

    highest_term: int
    machine: MachineClaim | None = None


@dataclass(frozen=True, slots=True)
class Connected:
    """The stream is open."""

    connection: int


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The stream could not be opened, or has ended. `leader` is the address that the manager
    named."""

    connection: int
    why: str
    leader: str = ""


@dataclass(frozen=True, slots=True)
class FrameReceived:
    """The manager has sent a frame."""

    connection: int
    message: LeaderMessage


@dataclass(frozen=True, slots=True)
class DatagramAnswered:
    """The leader has answered the heartbeat with this number by a datagram."""

    number: int


@dataclass(frozen=True, slots=True)
class Invited:
    """The manager at this address leads, and has time for this worker's registration."""

    address: str


@dataclass(frozen=True, slots=True)
class Queued:
    """A leader is waiting for this worker, but has to register others first."""


@dataclass(frozen=True, slots=True)
class TimerFired:
    """The timer that was set for `due` has fired. It may have been replaced by a later one."""

    due: float


@dataclass(frozen=True, slots=True)
class DescriptionChanged:
    """The node's description has changed."""

    description: NodeDescription


@dataclass(frozen=True, slots=True)
class VolumeReported:
    """A report on a removed volume's files. Without a session, the leader asks for it again."""

    deleted: VolumeDeleted


SessionEvent = (
    AgentStarted
    | Connected
    | Disconnected
    | FrameReceived
    | DatagramAnswered
    | Invited
    | Queued
    | TimerFired
    | DescriptionChanged
    | VolumeReported
    | SessionCommand
)


# Effects. Those that are events of the agent go to the agent.


@dataclass(frozen=True, slots=True)
class Connect:
    """Open a stream to `address`; leads to Connected or Disconnected."""

    connection: int
    address: str
    deadline_s: float = CONNECT_DEADLINE_S


@dataclass(frozen=True, slots=True)
class Send:
    """Send a frame on the present connection."""

    message: WorkerMessage


@dataclass(frozen=True, slots=True)
class UseDatagrams:
    """The leader takes this session's heartbeats as datagrams with this key."""

    session_id: SessionId
    key: bytes


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """Send a heartbeat as a datagram."""

    number: int


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Close the present connection, if it is open. If `is_lost`, a session ends with it that
    neither the worker nor its leader wanted to end."""

    why: str
    is_lost: bool = False


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Send TimerFired at monotonic time `due`, instead of at any earlier set time."""

    due: float


@dataclass(frozen=True, slots=True)
class SaveManagers:
    """Save the managers' addresses on disk, for the agent's next start."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class KeepStandby:
    """Keep connections to these managers, one of which may be the next leader."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RecordAnswer:
    """Record that the leader has answered this heartbeat."""

    number: int


SessionEffect = (
    Connect
    | Send
    | UseDatagrams
    | SendDatagram
    | Disconnect
    | SetTimer
    | SaveManagers
    | KeepStandby
    | RecordAnswer
    | SessionOpened
    | SessionClosed
    | MessageReceived
)


class SessionCore:
    """The session of one worker. `request` lacks only the highest term and the managers."""

    def __init__(self, request: RegisterRequest, managers: KnownManagers, rng: Random) -> None:
        self._request = request
        self._managers = managers
        self._rng = rng
        self._next_manager = rng.randrange(len(managers.candidates(0)))
        self.phase = Phase.IDLE
        self.session_id: SessionId | None = None
        self.connection = 0
        self.address = ""
        self._leader = ""  # the address that a manager named last
        self._silent = ""  # the address that was given up for its silence, and is not tried next
        self._redirects = 0
        self._failures = 0
        self._register_deadline_s = REGISTER_DEADLINE_S
        self._return_within_s = 0.0
        self._due = 0.0
        self.period_s = 0.0
        self._beat = 0
        self._missed = 0
        self._has_datagrams = False
        self._answered_datagram = 0
        self.is_invited = False  # to this connection, on which no heartbeat was due yet

    @property
    def managers(self) -> tuple[str, ...]:
        """The addresses at which a leader may be found."""
        return tuple(self._managers.candidates(0))

    def step(  # noqa: C901 - one case an event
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
                    return []  # Nothing is sent yet.
                return [*self._disconnect("the agent has started"), *self._connect(now)]
            case Connected():
                self.phase = Phase.REGISTERING
                request = replace(self._request, managers=self._managers.reported)
                sent = Send(WorkerMessage(register=request))
                return [sent, *self._set_timer(now + self._register_deadline_s)]
            case Disconnected(_, why, leader):
                return self._disconnected(now, why, leader)
            case FrameReceived(_, message):
                return self._received(now, message)
            case DatagramAnswered(number):
                return self._answered_by_datagram(number)
            case Invited(address):
                is_elsewhere = self.phase is Phase.CONNECTING and self.address != address
                if self.phase is not Phase.RESTING and not is_elsewhere:
                    return []
                self._leader = address
                closed = self._disconnect(f"{address} leads")
                self.is_invited = True
                return [*closed, *self._connect(now, LONGEST_CONNECT_DEADLINE_S)]
            case Queued() if self.phase is Phase.RESTING:
                return self._set_timer(now + INVITED_WITHIN_S * self._rng.uniform(0.5, 1.0))
            case Queued():
                return []
            case TimerFired(due):
                return self._timer_fired(now) if due >= self._due else []
            case SendBatch(_, batch):
                return [Send(WorkerMessage(statuses=batch))]
            case LeaveSession(_, why):
                return self._retry(now, why)
            case RaiseTerm(term):
                self._raise_term(term)
                return []
            case DescriptionChanged(description):
                return self._described(now, description)
            case VolumeReported(deleted):
                is_heard = self.phase is Phase.IN_SESSION
                return [Send(WorkerMessage(volume=deleted))] if is_heard else []

    def _raise_term(self, term: int) -> None:
        highest_term = max(term, self._request.highest_term)
        self._request = replace(self._request, highest_term=highest_term)

    def _described(self, now: float, description: NodeDescription) -> list[SessionEffect]:
        self._request = replace(self._request, description=description)
        if self.phase not in (Phase.REGISTERING, Phase.IN_SESSION):
            return []  # The next request has it.
        # Only a RegisterRequest carries the description, so register again with the same manager.
        self._leader = self.address
        return [*self._disconnect("the node's description has changed"), *self._connect(now)]

    # -------------------------------------------------------------------------- connecting

    def _connect(
        self, now: float, shortest_deadline_s: float = CONNECT_DEADLINE_S
    ) -> list[SessionEffect]:
        self.connection += 1
        self.phase = Phase.CONNECTING
        if self._leader:
            self.address, self._leader = self._leader, ""
        else:
            self.address = self._next_address()
            if self.address == self._silent:
                # A process that hangs still accepts connections, and would cost the whole deadline.
                self.address = self._next_address()
        self._silent = ""
        deadline_s = backoff_delay(
            self._failures - PATIENT_AFTER, CONNECT_DEADLINE_S, LONGEST_CONNECT_DEADLINE_S
        )
        deadline_s = max(deadline_s, shortest_deadline_s)
        connect = Connect(self.connection, self.address, deadline_s)
        return [connect, *self._set_timer(now + REGISTER_DEADLINE_S)]

    def _next_address(self) -> str:
        addresses = self._managers.candidates(self._failures)
        at = self._next_manager % len(addresses)
        self._next_manager = at + 1
        return addresses[at]

    def _disconnected(self, now: float, why: str, leader: str) -> list[SessionEffect]:
        if leader and leader != self.address and self._redirects < REDIRECT_LIMIT:
            self._redirects += 1
            self._leader = leader
            return [*self._disconnect(why), *self._connect(now)]
        return self._retry(now, why)

    def _retry(self, now: float, why: str) -> list[SessionEffect]:
        """Close this connection and try the next address after a pause."""
        effects = self._disconnect(why, is_lost=self.session_id is not None)
        self.phase = Phase.RESTING
        self._redirects = 0
        pause_s = backoff_delay(self._failures, FIRST_BACKOFF_S, LONGEST_BACKOFF_S)
        self._failures += 1
        # Workers that lost one leader must not all return at once: part of the pause is jitter.
        shortest = 0.5
        if self._failures == 1 and self._return_within_s > pause_s:
            # They are so many that the leader has named a time, after which the next one waits for
            # them no longer. But if it reads datagrams, it says in the first half whom it expects.
            pause_s, shortest = self._return_within_s, 0.5 if self._answered_datagram else 0.0
        return [*effects, *self._set_timer(now + pause_s * self._rng.uniform(shortest, 1.0))]

    def _disconnect(self, why: str, *, is_lost: bool = False) -> list[SessionEffect]:
        effects: list[SessionEffect] = []
        if self.phase in (Phase.CONNECTING, Phase.REGISTERING, Phase.IN_SESSION):
            effects.append(Disconnect(why, is_lost))
        if self.session_id is not None:
            effects.append(SessionClosed())
        self.session_id, self.is_invited = None, False
        self.connection += 1  # Ignore further events of this connection.
        return effects

    # ----------------------------------------------------------------------------- session

    def _received(self, now: float, message: LeaderMessage) -> list[SessionEffect]:
        if self.phase is Phase.REGISTERING:
            if message.registered is None:
                return self._retry(now, f"{self.address} did not answer the registration first")
            return self._registered(now, message.registered)
        if self.phase is not Phase.IN_SESSION or message.registered is not None:
            return self._retry(now, f"{self.address} answered a registration twice")
        assert self.session_id is not None
        if message.heartbeat is not None:
            self._missed = 0
            return [RecordAnswer(message.heartbeat.number)]
        if message.managers is not None:
            addresses = message.managers.addresses
            if not addresses or addresses == self._managers.reported:
                return []
            self._managers.reported = addresses
            return [SaveManagers(addresses), *self._standby()]
        return [MessageReceived(self.session_id, message)]

    def _registered(self, now: float, answer: RegisterResponse) -> list[SessionEffect]:
        highest = self._request.highest_term
        if answer.format != SESSION_FORMAT:
            why = f"{self.address} has session format {answer.format}, this is {SESSION_FORMAT}"
            return self._retry(now, why)
        if answer.term < highest:
            return self._retry(now, f"term {answer.term} is over: {highest} was accepted")
        if answer.heartbeat_period_ns <= 0:
            return self._retry(now, f"{self.address} wants a heartbeat every 0 s")
        self.phase = Phase.IN_SESSION
        self.session_id = answer.session_id
        self._failures = self._redirects = self._missed = 0
        self._register_deadline_s = REGISTER_DEADLINE_S
        self._return_within_s = answer.return_within_ns / SECOND_NS
        self.period_s = answer.heartbeat_period_ns / SECOND_NS
        self._has_datagrams, self._answered_datagram = bool(answer.heartbeat_key), 0
        opened: list[SessionEffect] = [SessionOpened(answer.session_id, answer.term)]
        if self._has_datagrams:
            opened.append(UseDatagrams(answer.session_id, answer.heartbeat_key))
        return [*opened, *self._set_timer(now)]

    def _answered_by_datagram(self, number: int) -> list[SessionEffect]:
        if self.phase is not Phase.IN_SESSION or number <= self._answered_datagram:
            return []
        self._missed = 0
        is_first, self._answered_datagram = not self._answered_datagram, number
        return [RecordAnswer(number), *(self._standby() if is_first else ())]

    def _standby(self) -> list[SessionEffect]:
        """Only large clusters need it, and only an invitation uses such a connection: it may have
        died unnoticed, and meanwhile datagrams must show the leader that this node isn't lost."""
        if not (self._return_within_s and self._answered_datagram):
            return []
        return [KeepStandby(tuple(each for each in self.managers if each != self.address))]

    def _timer_fired(self, now: float) -> list[SessionEffect]:
        match self.phase:
            case Phase.RESTING:
                return self._connect(now)
            case Phase.CONNECTING | Phase.REGISTERING:
                self._silent = self.address
                if self.phase is Phase.REGISTERING:
                    self._register_deadline_s = next_delay(
                        self._register_deadline_s, LONGEST_REGISTER_DEADLINE_S
                    )
                return self._retry(now, f"{self.address} did not register this node in time")
            case Phase.IN_SESSION if self._missed >= MISSED_LIMIT:
                self._silent = self.address
                return self._retry(now, f"{self.address} missed {self._missed} heartbeats")
            case Phase.IN_SESSION:
                return [*self._send_heartbeat(), *self._set_timer(now + self.period_s)]
            case _:
                return []

    def _send_heartbeat(self) -> list[SessionEffect]:
        was_answered = self.is_invited or self._answered_datagram == self._beat > 0
        self.is_invited = False
        self._missed += 1
        self._beat += 1
        effects: list[SessionEffect] = []
        if self._has_datagrams:
            effects.append(SendDatagram(self._beat))
        if not (self._has_datagrams and was_answered):
            effects.append(Send(WorkerMessage(heartbeat=Heartbeat(number=self._beat))))
        return effects

    def _set_timer(self, due: float) -> list[SessionEffect]:
        self._due = due
        return [SetTimer(due)]

    def check_invariants(self) -> None:
        """Called by tests and the simulator after every step."""
        assert (self.session_id is not None) == (self.phase is Phase.IN_SESSION)
        assert self._missed <= MISSED_LIMIT
        assert self._redirects <= REDIRECT_LIMIT
