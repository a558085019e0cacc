"""Tests for resetting connections to an unresponsive machine, with real sockets on two nodes."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from skep.netproxy.linux import resets
from skep.netproxy.linux.resets import ConnectionTuple
from tests.support.netns import Lab, lab, needs_namespaces

pytestmark = [pytest.mark.process, needs_namespaces()]
DEADLINE_S = 10.0


@pytest.fixture
def machines() -> Iterator[Lab]:
    with lab(2) as new_lab:
        yield new_lab


def open_connection(machines: Lab) -> tuple[socket.socket, socket.socket]:
    """Return a client socket on n1 and the accepted socket on n2."""
    address = machines.address("n2"), 80
    with machines.run("n2", socket.create_server, address) as server:
        client = machines.run("n1", socket.create_connection, address, DEADLINE_S)
        accepted, _ = server.accept()
    accepted.settimeout(DEADLINE_S)
    return client, accepted


def test_both_ends_learn_that_the_connection_was_lost(machines: Lab) -> None:
    client, accepted = open_connection(machines)
    with closing(client), closing(accepted):
        accepted.sendall(b"!")
        assert client.recv(1) == b"!"
        machines.cut("n2")

        def is_lost(ends: ConnectionTuple) -> bool:
            return ends.peer_host == machines.address("n2")

        # The connection was just used, so it is not idle long enough.
        assert machines.run("n1", resets.destroy, is_lost, 60_000) == []
        assert machines.run("n1", resets.destroy, lambda ends: not is_lost(ends), 0) == []
        ends = machines.run("n1", resets.destroy, is_lost, 0)
        assert ends == [ConnectionTuple(*client_ends(machines, accepted))]
        with pytest.raises(ConnectionAbortedError):
            client.recv(1)

        machines.cut("n2", is_cut=False)
        accepted.setblocking(False)
        with pytest.raises(BlockingIOError):
            accepted.recv(1)
        accepted.settimeout(DEADLINE_S)
        machines.run("n1", resets.challenge, ends)
        with pytest.raises(ConnectionResetError):
            accepted.recv(1)


def client_ends(machines: Lab, accepted: socket.socket) -> tuple[str, int, str, int]:
    return machines.address("n1"), peer_port(accepted), machines.address("n2"), 80


def peer_port(accepted: socket.socket) -> int:
    return int(accepted.getpeername()[1])


def test_challenge_does_not_harm_a_live_connection(machines: Lab) -> None:
    client, accepted = open_connection(machines)
    with closing(client), closing(accepted):
        machines.run("n1", resets.challenge, [ConnectionTuple(*client_ends(machines, accepted))])
        for sender, receiver in ((client, accepted), (accepted, client)):
            sender.sendall(b"?")
            assert receiver.recv(1) == b"?"


def test_pending_connect_is_aborted_too(machines: Lab) -> None:
    machines.cut("n2")

    def start_connecting() -> socket.socket:
        client = socket.socket()
        client.setblocking(False)
        assert client.connect_ex((machines.address("n2"), 80)) == errno.EINPROGRESS
        return client

    with machines.run("n1", start_connecting) as client:
        assert len(machines.run("n1", resets.destroy, lambda _: True, 0)) == 1
        assert client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNABORTED
