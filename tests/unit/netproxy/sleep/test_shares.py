"""Some services cannot take all of the holder's sockets from the others."""

from __future__ import annotations

from unittest import mock

import pytest

from skep.netproxy.sleep.adapters.listeners import PortListeners
from skep.netproxy.sleep.adapters.streams import NODE_LIMIT, Streams
from skep.netproxy.sleep.core.shares import SMALL_USE, is_within_share
from skep.netproxy.sleep.gate import HELD_LIMIT


def test_a_hundred_flooded_services_leave_room_for_another() -> None:
    counts: list[int] = []
    for _ in range(101):
        own, others = 0, sum(counts)
        while is_within_share(own + 1, others + own + 1, NODE_LIMIT):
            own += 1
        counts.append(own)
    assert counts[0] >= HELD_LIMIT
    assert counts[-1] == SMALL_USE
    assert not is_within_share(1, NODE_LIMIT + 1, NODE_LIMIT)


def test_a_service_with_too_many_ports_gets_no_listeners() -> None:
    listeners, gate = PortListeners(Streams(mock.Mock(), 100), str, "127.0.0.1"), mock.Mock()
    with pytest.raises(OSError, match="too many ports"):
        listeners.listen(gate, set(range(1, 50)))
