"""Tests for replying from the address that was dialed."""

from __future__ import annotations

import socket

from skep.runtime import packetinfo


def test_wildcard_socket_replies_from_the_dialed_address() -> None:
    with (
        socket.socket(type=socket.SOCK_DGRAM) as server,
        socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        server.bind(("0.0.0.0", 0))
        packetinfo.enable(server)
        dialed = ("127.0.0.9", server.getsockname()[1])
        client.sendto(b"ping", dialed)
        data, source, sender = packetinfo.receive(server, 16)
        server.sendmsg((data,), source, 0, sender)
        assert client.recvfrom(16) == (b"ping", dialed)
