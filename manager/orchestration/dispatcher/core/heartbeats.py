"""Authenticates heartbeat datagrams and decides which workers may register next.

Datagrams are untrusted, because anyone can send them.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from dataclasses import dataclass
from typing import Generic, TypeVar

from skep.domain.base import NodeId, SessionId, replace
from skep.domain.messages.heartbeats import (
    HeartbeatDatagram,
    Sender,
    is_authentic,
    read_datagram,
    session_key,
    write_datagram,
)
from skep.domain.rows.authority import Authority
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.liveness import SUSPICIOUS_S

T = TypeVar("T")

# A registration takes 5 to 10 ms of the leader's time. If all workers connected at once, their
# connections would time out and none would ever register.
MAX_INVITATIONS = 32
# A worker that has not registered within this time may not have received its invitation.
INVITATION_TTL_S = 5.0
# The leader responds to a waiting worker's first heartbeat, and then to every nth heartbeat.
HEARTBEATS_PER_RESPONSE = 2


def heartbeat_secret(view: View) -> bytes | None:
    """Return the secret from which all session keys are derived, or None if there is no CA.

    The secret is the same on every manager.
    """
    authority = next(iter(view.all(Authority)), None)
    return None if authority is None else hashlib.sha256(b"heartbeats" + authority.key).digest()


@dataclass(slots=True)
class _Session:
    """Per-session heartbeat state.

    Holds the node, key, last sequence number, and whether the worker was told to wait.
    """

    node_id: NodeId
    key: bytes
    number: int = -1
    was_told_to_wait: bool = False


class Heartbeats:
    """Heartbeat authentication for one term. Only managers know `secret`."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._sessions: dict[SessionId, _Session] = {}
        # The latest session of each node that has been active in this term.
        self._latest: dict[NodeId, SessionId] = {}
        # Closed sessions that workers still use for heartbeats until they get a new session.
        self._ended: dict[NodeId, SessionId] = {}

    def key(self, session_id: SessionId, node_id: NodeId) -> bytes:
        """Return the key of a node's session."""
        return session_key(self._secret, session_id, node_id)

    def close(self, session_id: SessionId) -> None:
        """Forget a closed session."""
        self._sessions.pop(session_id, None)

    def read(self, data: bytes) -> HeartbeatDatagram | None:
        """Parse and authenticate a worker's heartbeat, or return None if it is forged or stale.

        The heartbeat may belong to a session with a previous leader.
        """
        heartbeat = read_datagram(data)
        if heartbeat is None or heartbeat.sender not in (Sender.WORKER, Sender.SEEKER):
            return None
        session = self._sessions.get(heartbeat.session_id)
        if session is None:
            key = self.key(heartbeat.session_id, heartbeat.node_id)
            session = _Session(heartbeat.node_id, key)
        is_expected = heartbeat.node_id == session.node_id and heartbeat.number > session.number
        if not is_expected or not is_authentic(session.key, data):
            return None
        if heartbeat.sender is Sender.SEEKER:
            if self._latest.get(heartbeat.node_id, heartbeat.session_id) != heartbeat.session_id:
                return None  # This is a replayed datagram.
            self._ended[heartbeat.node_id] = heartbeat.session_id
        self._sessions[heartbeat.session_id] = session
        session.number = heartbeat.number
        return heartbeat

    def session_active(self, node_id: NodeId, session_id: SessionId) -> None:
        """Mark a session as the node's only active session."""
        self._latest[node_id] = session_id
        closed_id = self._ended.pop(node_id, session_id)
        if closed_id != session_id:
            self.close(closed_id)

    def should_respond(self, heartbeat: HeartbeatDatagram) -> bool:
        """Return whether to respond to an accepted heartbeat from a waiting worker."""
        session = self._sessions[heartbeat.session_id]
        was_told, session.was_told_to_wait = session.was_told_to_wait, True
        return not was_told or heartbeat.number % HEARTBEATS_PER_RESPONSE == 0

    def build_response(self, heartbeat: HeartbeatDatagram, sender: Sender = Sender.LEADER) -> bytes:
        """Return the response datagram for an accepted heartbeat."""
        session = self._sessions.get(heartbeat.session_id)
        key = self.key(heartbeat.session_id, heartbeat.node_id) if session is None else session.key
        return write_datagram(key, replace(heartbeat, sender=sender))


class Invitations(Generic[T]):
    """Admission queue that lets disconnected workers register a few at a time.

    `T` is the handle used to contact a worker.
    """

    def __init__(self) -> None:
        # Outstanding invitations, oldest first.
        self._invited_at: dict[NodeId, float] = {}
        # Includes workers that ignored an invitation, so that they cannot block the queue.
        self._invited: set[NodeId] = set()
        # Ordered by first heartbeat. Each value holds the time of the latest heartbeat.
        self._waiting: OrderedDict[NodeId, tuple[float, T]] = OrderedDict()

    def invite(self, now: float, node_id: NodeId) -> bool:
        """Invite a worker if there is capacity, and return whether it was invited."""
        while self._invited_at and now - next(iter(self._invited_at.values())) >= INVITATION_TTL_S:
            del self._invited_at[next(iter(self._invited_at))]
        limit = MAX_INVITATIONS // 2 if node_id in self._invited else MAX_INVITATIONS
        if node_id in self._invited_at or len(self._invited_at) >= limit:
            return False
        self._invited_at[node_id] = now
        self._invited.add(node_id)
        self._waiting.pop(node_id, None)
        return True

    def enqueue(self, now: float, node_id: NodeId, handle: T) -> None:
        """Add a worker to the queue. A worker that is already queued keeps its position."""
        self._waiting[node_id] = now, handle

    def invite_next(self, now: float) -> T | None:
        """Invite the longest-waiting worker and return its handle, or None if none can be invited.

        Waiting for the worker's next heartbeat would be slow: workers lose their leader at the same
        time, so their heartbeats are synchronized.
        """
        while self._waiting:
            node_id, (last_seen_at, handle) = next(iter(self._waiting.items()))
            if now - last_seen_at < SUSPICIOUS_S:
                return handle if self.invite(now, node_id) else None
            del self._waiting[node_id]
        return None

    def has_to_wait(self, node_id: NodeId) -> bool:
        """Return whether a worker is still waiting for its first invitation."""
        return node_id not in self._invited

    def registered(self, node_id: NodeId) -> None:
        """Record that a worker has registered."""
        self._invited_at.pop(node_id, None)
        self._invited.discard(node_id)
        self._waiting.pop(node_id, None)
