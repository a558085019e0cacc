"""Tests for the format of heartbeat datagrams, and for sending them over real sockets."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import NodeId, SessionId, replace
from skep.domain.messages.heartbeats import (
    HeartbeatDatagram,
    Sender,
    is_authentic,
    read_datagram,
    session_key,
    write_datagram,
)
from skep.rpc.datagrams import UdpSockets
from skep.runtime.env import SendReply

KEY = session_key(b"secret", SessionId("s1"), NodeId("w1"))
FIRST = HeartbeatDatagram(
    sender=Sender.WORKER, session_id=SessionId("s1"), node_id=NodeId("w1"), number=1
)


def test_datagram_round_trips() -> None:
    data = write_datagram(KEY, FIRST)
    assert read_datagram(data) == FIRST
    assert is_authentic(KEY, data)


def test_datagram_from_another_session_or_modified_is_not_authentic() -> None:
    data = write_datagram(KEY, FIRST)
    assert not is_authentic(session_key(b"secret", SessionId("s2"), NodeId("w1")), data)
    for offset in range(len(data)):
        assert not is_authentic(KEY, data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :])


@pytest.mark.parametrize("data", [b"", b"w" * 50, b"w" * 400, b"x" * 60, b"w" + b"\xff" * 80])
def test_malformed_datagram_is_ignored(data: bytes) -> None:
    assert read_datagram(data) is None


def test_socket_replies_to_the_sender() -> None:
    async def run() -> None:
        replies: asyncio.Queue[bytes] = asyncio.Queue()
        early_replies: asyncio.Queue[bytes] = asyncio.Queue()

        def receive(data: bytes, reply: SendReply) -> None:
            reply(data.upper())

        sockets = UdpSockets()
        address = "127.201.7.7:7991"
        early = await sockets.connect(address, early_replies.put_nowait)
        early.send(b"to nobody")
        early.send(b"ignored")
        listening = sockets.listen(address, receive)
        with pytest.raises(OSError, match="in use"):
            sockets.listen(address, receive)
        clients = [await sockets.connect(address, replies.put_nowait) for _ in range(2)]
        async with asyncio.timeout(10.0):
            for sock, word in zip(clients, (b"one", b"two"), strict=True):
                sock.send(word)
                assert await replies.get() == word.upper()
        for sock in (*clients, early, listening):
            sock.close()
        assert early_replies.empty()

    asyncio.run(run())


def test_sequence_number_changes_the_datagram() -> None:
    assert write_datagram(KEY, FIRST) != write_datagram(KEY, replace(FIRST, number=2))
