"""Tests for the lab itself: its nodes reach each other, and it cleans up after itself."""

from __future__ import annotations

import socket

from tests.support.netns import NETNS_DIR, lab, needs_namespaces

pytestmark = needs_namespaces()


def test_nodes_reach_each_other_and_lab_is_cleaned_up() -> None:
    with lab(2) as machine:
        server = machine.run("n2", socket.create_server, (machine.address("n2"), 0))
        with server:
            port = server.getsockname()[1]
            client = machine.run("n1", socket.create_connection, (machine.address("n2"), port), 5.0)
            with client, server.accept()[0] as accepted:
                assert accepted.getpeername()[0] == machine.address("n1")
        sleeper = machine.start(machine.path("n1"), "sleep", "100")
        assert sleeper.poll() is None
    assert sleeper.poll() is not None
    assert not list(NETNS_DIR.glob(f"{machine.name}-*"))
