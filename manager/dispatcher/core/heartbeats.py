"""Reads the heartbeats that arrive as datagrams, which anyone may have sent, and decides which
workers may register now."""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from dataclasses import dataclass
from typing import Generic, TypeVar

from skep.domain.base import NodeId, SessionId, replace
from skep.domain.messages.heartbeats import (
    HeartbeatDatagram,
    Sender,
    is_genuine,
    read_datagram,
    session_key,
    write_datagram,
)
from skep.domain.rows.authority import Authority
from skep.manager.dispatcher.core.liveness import SUSPICIOUS_S
from skep.manager.store.core.tables import View

T = TypeVar("T")

# A registration takes 5 to 10 ms of the leader's time. If all workers came at once, connections
# would take longer than workers wait for them, and none would ever register.
INVITED_AT_ONCE = 32
# A worker that was invited, and hasn't registered by then, may not have received the invitation.
INVITED_FOR_S = 5.0
# The first heartbeat of a worker that has to wait is answered, and then one in so many.
HEARTBEATS_PER_ANSWER = 2


def heartbeat_secret(view: View) -> bytes | None:
    """The secret from which the keys of all sessions derive, the same on each manager; None without
    an authority."""
    authority = next(iter(view.all(Authority)), None)
    return None if authority is None else hashlib.sha256(b"heartbeats" + authority.key).digest()


@dataclass(slots=True)
class _Session:
    """A session's node and key, the number of its last heartbeat, and whether its worker knows that
    it has to wait."""

    node_id: NodeId
    key: bytes
    number: int = -1
    knows_to_wait: bool = False


class Heartbeats:
    """The heartbeats of one term. `secret` is known to managers only."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._sessions: dict[SessionId, _Session] = {}
        # The last session of each node that was active in this term.
        self._latest: dict[NodeId, SessionId] = {}
        # Ended sessions whose workers still send heartbeats, until they have another one.
        self._ended: dict[NodeId, SessionId] = {}

    def key(self, session_id: SessionId, node_id: NodeId) -> bytes:
        """The key of a node's session."""
        return session_key(self._secret, session_id, node_id)

    def close(self, session_id: SessionId) -> None:
        """Forget a session that has ended."""
        self._sessions.pop(session_id, None)

    def read(self, data: bytes) -> HeartbeatDatagram | None:
        """A worker's heartbeat, also one of an earlier leader's session; None if it isn't genuine,
        or an old one."""
        heartbeat = read_datagram(data)
        if heartbeat is None or heartbeat.sender not in (Sender.WORKER, Sender.SEEKER):
            return None
        session = self._sessions.get(heartbeat.session_id)
        if session is None:
            key = self.key(heartbeat.session_id, heartbeat.node_id)
            session = _Session(heartbeat.node_id, key)
        is_expected = heartbeat.node_id == session.node_id and heartbeat.number > session.number
        if not is_expected or not is_genuine(session.key, data):
            return None
        if heartbeat.sender is Sender.SEEKER:
            if self._latest.get(heartbeat.node_id, heartbeat.session_id) != heartbeat.session_id:
                return None  # It was recorded, and is sent again.
            self._ended[heartbeat.node_id] = heartbeat.session_id
        self._sessions[heartbeat.session_id] = session
        session.number = heartbeat.number
        return heartbeat

    def session_active(self, node_id: NodeId, session_id: SessionId) -> None:
        """A node uses this session, and no longer any other one."""
        self._latest[node_id] = session_id
        ended = self._ended.pop(node_id, session_id)
        if ended != session_id:
            self.close(ended)

    def is_answer_due(self, heartbeat: HeartbeatDatagram) -> bool:
        """Whether to answer a heartbeat that was read, of a worker that has to wait."""
        session = self._sessions[heartbeat.session_id]
        knew, session.knows_to_wait = session.knows_to_wait, True
        return not knew or heartbeat.number % HEARTBEATS_PER_ANSWER == 0

    def answer(self, heartbeat: HeartbeatDatagram, sender: Sender = Sender.LEADER) -> bytes:
        """The answer to a heartbeat that was read."""
        session = self._sessions.get(heartbeat.session_id)
        key = self.key(heartbeat.session_id, heartbeat.node_id) if session is None else session.key
        return write_datagram(key, replace(heartbeat, sender=sender))


class Invitations(Generic[T]):
    """The workers without a session that were invited to register, a few at a time, and those that
    wait for it. A `T` is the way to reach one."""

    def __init__(self) -> None:
        # In the order of the invitations.
        self._at: dict[NodeId, float] = {}
        # Also those who didn't come. They must not keep others waiting.
        self._invited: set[NodeId] = set()
        # In the order of their first heartbeats, with the time of the last.
        self._waiting: OrderedDict[NodeId, tuple[float, T]] = OrderedDict()

    def invite(self, now: float, node_id: NodeId) -> bool:
        """Whether to invite this worker now."""
        while self._at and now - next(iter(self._at.values())) >= INVITED_FOR_S:
            del self._at[next(iter(self._at))]
        at_once = INVITED_AT_ONCE // 2 if node_id in self._invited else INVITED_AT_ONCE
        if node_id in self._at or len(self._at) >= at_once:
            return False
        self._at[node_id] = now
        self._invited.add(node_id)
        self._waiting.pop(node_id, None)
        return True

    def enqueue(self, now: float, node_id: NodeId, way: T) -> None:
        """This worker has to wait. It keeps the place that it has."""
        self._waiting[node_id] = now, way

    def invite_next(self, now: float) -> T | None:
        """The way to the worker that has waited longest, if it is invited now. Its next heartbeat
        would be late: workers lose their leader together, and so they send in step."""
        while self._waiting:
            node_id, (heard_at, way) = next(iter(self._waiting.items()))
            if now - heard_at < SUSPICIOUS_S:
                return way if self.invite(now, node_id) else None
            del self._waiting[node_id]
        return None

    def has_to_wait(self, node_id: NodeId) -> bool:
        """Whether a worker has to wait for its first invitation."""
        return node_id not in self._invited

    def registered(self, node_id: NodeId) -> None:
        """This worker has registered."""
        self._at.pop(node_id, None)
        self._invited.discard(node_id)
        self._waiting.pop(node_id, None)
