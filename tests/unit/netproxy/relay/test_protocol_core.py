"""Tests for the messages between the netproxy and its relay workers, and for their statistics."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import ServiceId, TaskId, replace
from skep.netproxy.ipc.adapters.stream import FRAME_LIMIT_BYTES, FrameError, pack, unpack
from skep.netproxy.relay.core.counts import AllCounts, Totals
from skep.netproxy.relay.core.protocol import (
    COMMANDS,
    UDP,
    WORKER_MESSAGES,
    Applied,
    Apply,
    Candidate,
    Command,
    Count,
    Drain,
    Key,
    Listener,
    Opened,
    Plan,
    Report,
    Start,
)
from tests.unit.netproxy.support import web_counts

WEB = Listener(
    host="127.33.0.7",
    port=80,
    service_id=ServiceId("id-web"),
    service_name="web",
    target=8080,
    candidates=(
        Candidate(task_id=TaskId("t1"), address="127.0.16.1"),
        Candidate(task_id=TaskId("t2"), address="127.0.16.2"),
    ),
    sends_proxy="v2",
    accepts_proxy=True,
)
SENT = (
    Start(task_source="127.0.0.1", connection_limit=9, report_period_s=1.0),
    Opened(addresses=(Key("::1", 80), Key("::1", 80, UDP))),
    Apply(changed=(WEB,), removed=(Key("127.0.0.1", 81, UDP),)),
    Drain(),
)


@given(st.integers(1, 40))
def test_frames_are_reassembled_from_any_chunks(size: int) -> None:
    data = b"".join(pack(command) for command in SENT)
    buffer = bytearray()
    received: list[Command] = []
    for start in range(0, len(data), size):
        buffer += data[start : start + size]
        received += unpack(buffer, COMMANDS)
    assert tuple(received) == SENT
    assert not buffer


def test_responses_round_trip() -> None:
    count = Count(service_name="web", way="ingress", active=1, latencies=(1, 2), errors={"x": 1})
    for response in (Applied(), Report(counts=(count,), connections=2)):
        assert list(unpack(bytearray(pack(response)), WORKER_MESSAGES)) == [response]


def test_invalid_frame_is_rejected() -> None:
    with pytest.raises(FrameError, match="exceeds the limit"):
        list(unpack(bytearray((FRAME_LIMIT_BYTES + 1).to_bytes(4, "big")), COMMANDS))
    with pytest.raises(FrameError):
        list(unpack(bytearray(b"\0\0\0\1\xc1"), WORKER_MESSAGES))


def test_workers_get_only_changes() -> None:
    second = replace(WEB, port=81)
    plan = Plan()
    assert plan.update((WEB, second)) == Apply(changed=(WEB, second))
    assert plan.update((WEB, second)) == Apply()
    moved = replace(WEB, target=9)
    assert plan.update((moved,)) == Apply(changed=(moved,), removed=(second.key,))
    assert plan.full_state() == Apply(changed=(moved,))


# -------------------------------------------------------------------------------------- counting


def test_only_changed_counts_are_reported_and_removed_ones_dropped() -> None:
    counts = AllCounts()
    web = counts.get("web", "ingress")
    web.connections = web.active = 1
    web.connected(0.000_2)
    web.connected(99.0)
    [reported] = counts.changed()
    assert (reported.connections, reported.latencies[1], reported.latencies[-1]) == (1, 1, 1)
    assert counts.changed() == ()
    counts.forget(())
    assert counts.forgotten() == ()  # one connection is still open
    web.active = 0
    counts.forget(("web",))
    assert counts.get("web", "ingress") is web
    counts.forget(())
    assert counts.forgotten() == (("web", "ingress"),)
    assert counts.changed() == ()


def make_report(**numbers: int) -> Report:
    counts = AllCounts().get("web", "ingress")
    for name, number in numbers.items():
        setattr(counts, name, number)
    return Report(counts=(counts.snapshot(),), connections=numbers.get("active", 0))


def test_totals_outlive_their_workers() -> None:
    totals = Totals()
    totals.add_report(0, make_report(connections=5, active=2))
    totals.add_report(1, make_report(connections=7, active=1))
    assert (web_counts(totals).connections, totals.connections) == (12, 3)
    totals.remove_worker(0)
    assert web_counts(totals).active == 1
    totals.add_report(0, make_report(connections=1, active=1))
    web = web_counts(totals)
    assert (web.connections, web.active, totals.connections) == (13, 2, 2)
    totals.forget(frozenset())
    assert web_counts(totals).connections == 13  # it has open connections
    totals.add_report(1, Report(forgotten=(("web", "ingress"),)))
    totals.add_report(0, Report(forgotten=(("web", "ingress"),)))
    totals.remove_worker(1)
    totals.forget(frozenset(("web",)))
    assert web_counts(totals).connections == 13
