"""Tests for deciding from the kernel's socket data which connections have pending work."""

from __future__ import annotations

import pytest

from skep.netproxy.linux.connections import (
    CLOSE_WAIT,
    ESTABLISHED,
    FIN_WAIT_1,
    IPV4,
    Connection,
    has_work,
    unanswered_inode,
)

LINE = (
    "   1: 0100007F:1F90 0100007F:C350 01 00000000:00000000 02:000004E2 00000000     0        0 "
    "{inode} 2 0000000000000000 20 4 {mode} 10 -1"
)


def connection(**changes: int) -> Connection:
    """Return an idle connection. Its last response was sent 10 s ago, 4 s after the request."""
    defaults = {
        "family": IPV4,
        "state": ESTABLISHED,
        "port": 80,
        "inode": 7,
        "unread_bytes": 0,
        "undelivered_bytes": 0,
        "received_bytes": 100,
        "sent_ms": 10_000,
        "received_ms": 14_000,
        "acknowledged_ms": 10_000,
    }
    return Connection(is_internal=False, host="", remote_host="", **(defaults | changes))


@pytest.mark.parametrize(
    ("changes", "is_expected"),
    [
        ({}, False),
        # The client sent last,
        ({"received_ms": 9_000}, True),
        # and has closed its sending side.
        ({"received_ms": 9_000, "state": CLOSE_WAIT}, True),
        ({"state": CLOSE_WAIT}, False),
        # A download, an upload, and a client that has just connected.
        ({"sent_ms": 900}, True),
        ({"received_ms": 900}, True),
        ({"received_bytes": 0, "sent_ms": 900, "received_ms": 900}, True),
        # Opened in advance, and never used.
        ({"received_bytes": 0, "sent_ms": 5_000, "received_ms": 5_000}, False),
        # The task has not read the request yet, or the client has not read the response.
        ({"unread_bytes": 1}, True),
        ({"undelivered_bytes": 1}, True),
        # The task has closed its end, with everything, everything but the FIN, or less delivered.
        ({"state": FIN_WAIT_1, "received_ms": 9_000}, False),
        ({"state": FIN_WAIT_1, "undelivered_bytes": 1}, False),
        ({"state": FIN_WAIT_1, "undelivered_bytes": 2}, True),
        # The response was sent in the same kernel clock tick, and acknowledged later.
        ({"received_ms": 10_000, "acknowledged_ms": 9_960}, False),
        # The order of the request and the response cannot be determined.
        ({"received_ms": 10_000}, None),
    ],
)
def test_pending_work_depends_on_which_end_sent_last(
    changes: dict[str, int], is_expected: bool | None
) -> None:
    assert has_work(connection(**changes)) is is_expected


def test_request_is_pending_if_its_ack_carried_no_data() -> None:
    # The lowest bit is the kernel's ping-pong mode; the higher bits count pending quick ACKs.
    assert unanswered_inode(LINE.format(inode=7, mode=28)) == 7
    assert unanswered_inode(LINE.format(inode=7, mode=29)) is None


def test_lines_without_a_socket_are_skipped() -> None:
    assert (
        unanswered_inode("  sl  local_address rem_address   st tx_queue rx_queue tr tm->when")
        is None
    )
    assert unanswered_inode(LINE.format(inode=0, mode=0).partition(" 2 ")[0]) is None
