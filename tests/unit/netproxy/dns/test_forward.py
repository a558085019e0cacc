"""Tests for forwarding: timing, resolver selection and response validation."""

from __future__ import annotations

import itertools
import random
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.netproxy.dns.core import forward, wire
from skep.netproxy.dns.core.forward import (
    DeadlineReached,
    Effect,
    Event,
    Finished,
    Forwarder,
    QueryReceived,
    ReplyReceived,
    Send,
    SetDeadline,
)
from skep.netproxy.dns.core.resolv import Resolver
from skep.netproxy.dns.core.wire import Rcode
from tests.unit.netproxy.dns.support import parse_response, query

FIRST, SECOND = Resolver("10.0.0.1", 53), Resolver("10.0.0.2", 53)
QUERY = query("example.org", identifier=77, udp=1232)


class ForwardedQuery:
    """A single query (key 1) that is being forwarded."""

    def __init__(self, *resolvers: Resolver, is_udp: bool = True) -> None:
        self.core = Forwarder(random.Random(1))
        parsed = wire.parse_query(QUERY)
        self.effects = self.step(QueryReceived(100.0, 1, "s", parsed, is_udp, resolvers))
        self.sends: list[Send] = []
        self._record_sends(self.effects)

    def step(self, event: Event) -> list[Effect]:
        effects = self.core.step(event)
        self.core.check_invariants()
        return effects

    def _record_sends(self, effects: list[Effect]) -> None:
        self.sends += [effect for effect in effects if isinstance(effect, Send)]

    def feed(self, event: Event) -> list[tuple[object, ...]]:
        """Feed an event and return a summary of the effects."""
        effects = self.step(event)
        self._record_sends(effects)
        return [summarize(effect) for effect in effects]

    def reply(self, number: int, flags: int = 0x8180, extra: bytes = b"") -> bytes:
        """Return a response to the n-th message sent."""
        sent = self.sends[number].message
        return sent[:2] + struct.pack("!H", flags) + sent[4:] + extra


def summarize(effect: Effect) -> tuple[object, ...]:
    match effect:
        case Send():
            return "send", effect.attempt, effect.resolver, "tcp" if effect.is_tcp else "udp"
        case SetDeadline():
            return "deadline", effect.at
        case Finished():
            return "finished", parse_response(effect.response).rcode


def test_response_has_client_query_id() -> None:
    forwarded = ForwardedQuery(FIRST)
    [send] = forwarded.sends
    assert send.message[2:] == QUERY[2:]
    assert wire.id_of(send.message) != 77
    [effect] = forwarded.step(ReplyReceived(100.1, 1, 0, forwarded.reply(0)))
    assert effect == Finished(1, QUERY[:2] + forwarded.reply(0)[2:])
    assert forwarded.core.outstanding == 0


def test_unresponsive_resolvers_are_tried_twice_and_query_fails_within_4_s() -> None:
    forwarded = ForwardedQuery(FIRST, SECOND)
    assert list(map(summarize, forwarded.effects)) == [
        ("send", 0, FIRST, "udp"),
        ("deadline", 101.0),
    ]
    reached = [forwarded.feed(DeadlineReached(now, 1)) for now in (101.0, 102.0, 103.0, 104.0)]
    assert reached == [
        [("send", 1, SECOND, "udp"), ("deadline", 102.0)],
        [("send", 2, FIRST, "udp"), ("deadline", 103.0)],
        [("send", 3, SECOND, "udp"), ("deadline", 104.0)],
        [("finished", Rcode.SERVFAIL)],
    ]
    assert len({wire.id_of(send.message) for send in forwarded.sends}) == 4


def test_single_resolver_is_tried_twice_2_s_apart() -> None:
    forwarded = ForwardedQuery(FIRST)
    assert forwarded.feed(DeadlineReached(101.0, 1)) == [("deadline", 102.0)]  # too early
    assert forwarded.feed(DeadlineReached(102.0, 1)) == [
        ("send", 1, FIRST, "udp"),
        ("deadline", 104.0),
    ]
    assert forwarded.feed(DeadlineReached(104.0, 1)) == [("finished", Rcode.SERVFAIL)]


def test_late_response_is_used() -> None:
    forwarded = ForwardedQuery(FIRST, SECOND)
    forwarded.feed(DeadlineReached(101.0, 1))
    assert forwarded.feed(ReplyReceived(101.5, 1, 0, forwarded.reply(0))) == [
        ("finished", Rcode.NOERROR)
    ]
    # Subsequent responses are ignored.
    assert forwarded.feed(ReplyReceived(101.6, 1, 1, forwarded.reply(1))) == []
    assert forwarded.feed(DeadlineReached(102.0, 1)) == []


def test_invalid_responses_are_ignored() -> None:
    forwarded = ForwardedQuery(FIRST)
    good = forwarded.reply(0)
    for bad in (b"", wire.with_id(good, wire.id_of(good) ^ 1), QUERY, good[:12] + b"\1x\0\0\1\0\1"):
        assert forwarded.feed(ReplyReceived(100.1, 1, 0, bad)) == []
    assert forwarded.feed(ReplyReceived(100.2, 1, 7, good)) == []  # unknown attempt
    assert forwarded.feed(ReplyReceived(100.2, 1, 0, good)) == [("finished", Rcode.NOERROR)]


def test_query_fails_immediately_without_resolvers() -> None:
    assert list(map(summarize, ForwardedQuery().effects)) == [("finished", Rcode.SERVFAIL)]


def test_failure_moves_to_next_resolver_immediately() -> None:
    forwarded = ForwardedQuery(FIRST, SECOND)
    assert forwarded.feed(ReplyReceived(100.1, 1, 0, None)) == [
        ("send", 1, SECOND, "udp"),
        ("deadline", 101.1),
    ]
    failing = forwarded.feed(ReplyReceived(100.2, 1, 1, forwarded.reply(1, 0x8185)))
    assert failing == [("send", 2, FIRST, "udp"), ("deadline", 101.2)]
    assert forwarded.feed(ReplyReceived(100.3, 1, 2, None)) == [
        ("send", 3, SECOND, "udp"),
        ("deadline", 101.3),
    ]
    # Once all resolvers have failed, the client gets an upstream response rather than a locally
    # generated one.
    assert forwarded.feed(ReplyReceived(100.4, 1, 3, None)) == [("finished", Rcode.REFUSED)]


def test_nxdomain_is_a_final_response() -> None:
    forwarded = ForwardedQuery(FIRST, SECOND)
    assert forwarded.feed(ReplyReceived(100.1, 1, 0, forwarded.reply(0, 0x8183))) == [
        ("finished", Rcode.NXDOMAIN)
    ]


def test_truncated_response_is_passed_through_over_udp() -> None:
    forwarded = ForwardedQuery(FIRST)
    [effect] = forwarded.step(ReplyReceived(100.1, 1, 0, forwarded.reply(0, 0x8380)))
    assert isinstance(effect, Finished)
    assert parse_response(effect.response).is_truncated


def test_truncated_response_for_tcp_client_is_retried_over_tcp() -> None:
    forwarded = ForwardedQuery(FIRST, SECOND, is_udp=False)
    retry = forwarded.feed(ReplyReceived(100.1, 1, 0, forwarded.reply(0, 0x8380)))
    assert retry == [("send", 1, FIRST, "tcp"), ("deadline", 102.1)]
    assert forwarded.feed(ReplyReceived(100.2, 1, 1, forwarded.reply(1))) == [
        ("finished", Rcode.NOERROR)
    ]


def test_resolver_that_fails_over_tcp_is_skipped() -> None:
    forwarded = ForwardedQuery(FIRST, SECOND, is_udp=False)
    forwarded.feed(ReplyReceived(100.1, 1, 0, forwarded.reply(0, 0x8380)))
    assert forwarded.feed(ReplyReceived(100.2, 1, 1, None)) == [
        ("send", 2, SECOND, "udp"),
        ("deadline", 101.2),
    ]


def test_response_too_large_for_client_is_truncated() -> None:
    forwarded = ForwardedQuery(FIRST)
    [effect] = forwarded.step(ReplyReceived(100.1, 1, 0, forwarded.reply(0, extra=bytes(1300))))
    assert isinstance(effect, Finished)
    message = parse_response(effect.response)
    assert (message.is_truncated, message.identifier, message.answers) == (True, 77, ())


class Flood:
    """Queries that get no response."""

    def __init__(self) -> None:
        self.core = Forwarder(random.Random(1))
        self.pending: dict[int, tuple[str, str]] = {}
        self._keys = itertools.count()

    def send(self, scope_id: str, name: str) -> None:
        key, parsed = next(self._keys), wire.parse_query(query(name))
        self.pending[key] = scope_id, name
        for effect in self.core.step(QueryReceived(100.0, key, scope_id, parsed, True, (FIRST,))):
            if isinstance(effect, Finished):
                assert parse_response(effect.response).rcode == Rcode.SERVFAIL
                del self.pending[effect.key]
        self.core.check_invariants()
        assert key in self.pending


@pytest.mark.slow
@pytest.mark.parametrize(
    "pattern", ["n{}.dead.example.org", "dead.example.org", "a.b{}.c.dead.example.org", "n{}.test"]
)
def test_unresponsive_zone_does_not_displace_other_names(pattern: str) -> None:
    """The other names are queried first, and are as slow as the flood is long."""
    flood, names = Flood(), ("www.example.org", "example.org", "example.com")
    for name in names:
        flood.send("s", name)
    for number in range(4 * forward.SCOPE_LIMIT):
        flood.send("s", pattern.format(number))
    assert {("s", name) for name in names} <= set(flood.pending.values())


def test_flood_without_a_common_zone_displaces_the_oldest_queries() -> None:
    flood = Flood()
    for number in range(forward.SCOPE_LIMIT + 1):
        flood.send("s", f"zone{number}.org")
    assert list(flood.pending) == list(range(forward.EVICTION_BATCH, forward.SCOPE_LIMIT + 1))


@pytest.mark.slow
def test_busy_scopes_do_not_displace_other_scopes() -> None:
    flood = Flood()
    for number in range(20):
        flood.send("modest", f"n{number}.dead.test")
    for number in range(2 * forward.OUTSTANDING_LIMIT):
        flood.send(f"greedy{number % 6}", f"n{number}.dead.test")
    assert set(range(20)) <= flood.pending.keys()
    flood.core.drop(0)
    flood.core.drop(0)
    assert flood.core.outstanding == len(flood.pending) - 1


EVENTS = st.tuples(
    st.sampled_from(["ask", "receive", "fail", "drop", "deadline", "noise"]),
    st.integers(0, 3),
    st.integers(0, 5),
    st.sampled_from([0x8180, 0x8182, 0x8183, 0x8380]),
)


class Simulation:
    """Drives any number of queries through arbitrary events."""

    def __init__(self, resolvers: tuple[Resolver, ...], is_udp: bool) -> None:
        self.core = Forwarder(random.Random(2))
        self.resolvers = resolvers
        self.is_udp = is_udp
        self.now = 0.0
        self.query_count = 0
        self.open: list[int] = []
        self.due: dict[int, float] = {}
        self.sent: dict[tuple[int, int], bytes] = {}

    def perform(self, event: Event) -> None:
        for effect in self.core.step(event):
            assert effect.key in self.open
            match effect:
                case Send():
                    self.sent[effect.key, effect.attempt] = effect.message
                case SetDeadline():
                    self.due[effect.key] = effect.at
                case Finished():
                    self.open.remove(effect.key)
                    parse_response(effect.response)
        self.core.check_invariants()
        assert self.core.outstanding == len(self.open)

    def start_query(self, scope_id: str) -> None:
        key, self.query_count = self.query_count, self.query_count + 1
        self.open.append(key)
        parsed = wire.parse_query(QUERY)
        self.perform(QueryReceived(self.now, key, scope_id, parsed, self.is_udp, self.resolvers))

    def drop(self, key: int) -> None:
        if key in self.open:
            self.open.remove(key)
            self.core.drop(key)
            self.core.check_invariants()

    def feed(self, action: str, index: int, attempt: int, flags: int) -> None:
        self.now += 0.1
        key = self.open[index % len(self.open)] if self.open else 99
        match action:
            case "ask":
                self.start_query(f"s{index}")
            case "receive":
                sent = self.sent.get((key, attempt), QUERY)
                reply = sent[:2] + struct.pack("!H", flags) + sent[4:]
                self.perform(ReplyReceived(self.now, key, attempt, reply))
            case "noise":
                self.perform(ReplyReceived(self.now, key, attempt, bytes((index,)) * 20))
            case "fail":
                self.perform(ReplyReceived(self.now, key, attempt, None))
            case "drop":
                self.drop(key)
            case "deadline":
                self.perform(DeadlineReached(self.now, key))


@pytest.mark.slow
@given(st.lists(EVENTS, max_size=60), st.integers(0, 3), st.booleans())
def test_every_query_finishes_exactly_once(
    events: list[tuple[str, int, int, int]], resolvers: int, is_udp: bool
) -> None:
    simulation = Simulation((FIRST, SECOND, Resolver("10.0.0.3", 53))[:resolvers], is_udp)
    for action, index, attempt, flags in events:
        simulation.feed(action, index, attempt, flags)
    while simulation.open:
        simulation.now = max(simulation.now, simulation.due[simulation.open[0]])
        simulation.perform(DeadlineReached(simulation.now, simulation.open[0]))
        assert simulation.now < 100.0
