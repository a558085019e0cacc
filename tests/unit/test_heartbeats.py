"""Heartbeats by datagram: their content, and real sockets."""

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


def test_a_datagram_is_read_as_it_was_written() -> None:
    data = write_datagram(KEY, FIRST)
    assert read_datagram(data) == FIRST
    assert is_authentic(KEY, data)


def test_a_datagram_of_another_session_or_with_other_content_is_not_genuine() -> None:
    data = write_datagram(KEY, FIRST)
    assert not is_authentic(session_key(b"secret", SessionId("s2"), NodeId("w1")), data)
    for place in range(len(data)):
        assert not is_authentic(KEY, data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :])


@pytest.mark.parametrize("data", [b"", b"w" * 50, b"w" * 400, b"x" * 60, b"w" + b"\xff" * 80])
def test_anything_else_is_no_heartbeat(data: bytes) -> None:
    assert read_datagram(data) is None


def test_a_socket_answers_the_one_that_has_sent() -> None:
    async def run() -> None:
        answers: asyncio.Queue[bytes] = asyncio.Queue()
        refused: asyncio.Queue[bytes] = asyncio.Queue()

        def receive(data: bytes, answer: SendReply) -> None:
            answer(data.upper())

        sockets = UdpSockets()
        address = "127.201.7.7:7991"
        early = await sockets.connect(address, refused.put_nowait)
        early.send(b"to nobody")
        early.send(b"which is no error")
        listening = sockets.listen(address, receive)
        with pytest.raises(OSError, match="in use"):
            sockets.listen(address, receive)
        both = [await sockets.connect(address, answers.put_nowait) for _ in range(2)]
        async with asyncio.timeout(10.0):
            for each, word in zip(both, (b"one", b"two"), strict=True):
                each.send(word)
                assert await answers.get() == word.upper()
        for each in (*both, early, listening):
            each.close()
        assert refused.empty()

    asyncio.run(run())


def test_a_number_beyond_the_last_one_is_another_datagram() -> None:
    assert write_datagram(KEY, FIRST) != write_datagram(KEY, replace(FIRST, number=2))
