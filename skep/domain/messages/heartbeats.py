"""UDP heartbeats between a worker and the leader.

A thousand workers send 500 heartbeats per second. On the session streams, these would use a third
of a core and queue behind a busy leader's other traffic. A datagram costs a tenth as much and is
not queued behind anything.

    1 byte     sender
    25 bytes   session ID
    8 bytes    heartbeat sequence number, big-endian
    n bytes    node ID
    16 bytes   BLAKE2b MAC of the above, keyed with the session key

The key is sent over the encrypted stream at registration. Every manager can derive it, so a new
leader can tell which workers are alive before they have registered with it.
"""

from __future__ import annotations

import enum
import hashlib
import hmac
import struct

from skep.domain.base import NodeId, SessionId, Struct

_HEAD = struct.Struct(">c25sQ")
_MAC_BYTES = 16
# Generated node IDs have 25 characters. Some nodes use their name as their ID, which can have up to
# 253 characters.
NODE_ID_LIMIT = 255


class Sender(enum.Enum):
    """The sender of a datagram."""

    WORKER = b"w"
    LEADER = b"l"
    # A worker that has lost its session and is looking for the leader.
    SEEKER = b"s"
    # The leader responds to a SEEKER as LEADER once it has capacity to register it. Until then, it
    # periodically responds as BUSY_LEADER.
    BUSY_LEADER = b"b"


_SENDERS = {sender.value: sender for sender in Sender}


class HeartbeatDatagram(Struct, frozen=True, kw_only=True):
    """A session heartbeat, or the leader's response with the same number."""

    sender: Sender
    session_id: SessionId
    node_id: NodeId
    number: int


def session_key(secret: bytes, session_id: SessionId, node_id: NodeId) -> bytes:
    """Derive a session's key from a manager-only secret."""
    return hmac.digest(secret, f"{session_id}/{node_id}".encode(), "sha256")


def write_datagram(key: bytes, heartbeat: HeartbeatDatagram) -> bytes:
    """Encode and sign a heartbeat."""
    session = heartbeat.session_id.encode()
    head = _HEAD.pack(heartbeat.sender.value, session, heartbeat.number)
    content = head + heartbeat.node_id.encode()
    return content + _mac(key, content)


def read_datagram(data: bytes) -> HeartbeatDatagram | None:
    """Parse an untrusted datagram. Return None if it is not a heartbeat."""
    if not 0 < len(data) - _HEAD.size - _MAC_BYTES <= NODE_ID_LIMIT:
        return None
    initial, session, number = _HEAD.unpack_from(data)
    sender = _SENDERS.get(initial)
    if sender is None:
        return None
    try:
        return HeartbeatDatagram(
            sender=sender,
            session_id=SessionId(session.rstrip(b"\0").decode()),
            node_id=NodeId(data[_HEAD.size : -_MAC_BYTES].decode()),
            number=number,
        )
    except ValueError:
        return None


def is_authentic(key: bytes, data: bytes) -> bool:
    """Return whether a datagram was signed with this key."""
    return hmac.compare_digest(data[-_MAC_BYTES:], _mac(key, data[:-_MAC_BYTES]))


def _mac(key: bytes, content: bytes) -> bytes:
    return hashlib.blake2b(content, key=key, digest_size=_MAC_BYTES).digest()
