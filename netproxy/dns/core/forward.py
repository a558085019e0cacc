"""State machine that forwards queries for external names to upstream resolvers.

Each query gets two rounds of two seconds. In each round the resolvers are queried in order at equal
intervals, and the first successful response wins, even if it arrives late. The total of four
seconds is below the five-second timeout of resolvers in tasks, so they receive an error in time.

A response is accepted only if it comes from the queried resolver (the adapter connects its
sockets), matches the attempt's random port and ID, and repeats the question.

The number of pending queries is limited. At a limit, a new query displaces the oldest queries of
the busiest zone, so that a zone with unresponsive servers does not affect other names.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from skep.netproxy.dns.core import wire
from skep.netproxy.dns.core.resolv import Resolver
from skep.netproxy.dns.core.wire import Query, Rcode

if TYPE_CHECKING:
    # Importing this at runtime would use 8 MB.
    from skep.runtime.env import Random

TRY_S = 2.0
TRIES = 2
# Each pending query holds sockets, and one scope must not exhaust the global limit.
OUTSTANDING_LIMIT = 1024
SCOPE_LIMIT = 256
# Finding the busiest zone scans a scope's queries once per label, so the search is limited in
# depth, and its cost is shared by a batch of queries.
ZONE_DEPTH_LIMIT = 6
EVICTION_BATCH = 32

_FAILURES = frozenset((Rcode.SERVFAIL, Rcode.REFUSED, Rcode.NOTIMP, Rcode.FORMERR))


@dataclass(frozen=True, slots=True)
class QueryReceived:
    """A client query that must be forwarded upstream. The caller never reuses a `key`."""

    now: float
    key: int
    scope_id: str
    query: Query
    is_udp: bool
    resolvers: tuple[Resolver, ...]
    retries_after_timeout: bool = True
    """If unset, the query fails when a resolver is silent, and its client has to repeat it."""


@dataclass(frozen=True, slots=True)
class ReplyReceived:
    """An upstream reply to a forwarding attempt. `message` is None if the attempt failed."""

    now: float
    key: int
    attempt: int
    message: bytes | None


@dataclass(frozen=True, slots=True)
class DeadlineReached:
    """The deadline from the query's latest `SetDeadline` has passed."""

    now: float
    key: int


Event = QueryReceived | ReplyReceived | DeadlineReached


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message to a resolver, from a new socket."""

    key: int
    attempt: int
    resolver: Resolver
    message: bytes
    is_tcp: bool


@dataclass(frozen=True, slots=True)
class SetDeadline:
    """Schedule `DeadlineReached` for this query, replacing any earlier deadline."""

    key: int
    at: float


@dataclass(frozen=True, slots=True)
class Finished:
    """Send the response to the client, close all attempts' sockets, and cancel the deadline."""

    key: int
    response: bytes


Effect = Send | SetDeadline | Finished


@dataclass(slots=True)
class _Attempt:
    resolver: Resolver
    identifier: int
    is_tcp: bool


@dataclass(slots=True)
class _Pending:
    request: QueryReceived
    remaining: list[Resolver]  # resolvers still to query, in order
    next_at: float = 0.0
    started: int = 0
    live: dict[int, _Attempt] = field(default_factory=dict)
    failure: bytes | None = None  # a resolver's error response, used if nothing better arrives


class Forwarder:
    """Tracks forwarded queries, using `rng` to generate their IDs."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._pending: dict[int, _Pending] = {}
        self._by_scope: dict[str, dict[int, QueryReceived]] = {}  # oldest first

    @property
    def outstanding(self) -> int:
        """The number of pending queries."""
        return len(self._pending)

    def step(self, event: Event) -> list[Effect]:
        """Handle an event and return the resulting effects."""
        if isinstance(event, QueryReceived):
            return self._start(event)
        pending = self._pending.get(event.key)
        if pending is None:
            return []
        if isinstance(event, DeadlineReached):
            return self._on_deadline(event.now, pending)
        if event.message is None:
            pending.live.pop(event.attempt, None)
            return self._retry(event.now, pending)
        return self._on_reply(event.now, pending, event.attempt, event.message)

    def _start(self, request: QueryReceived) -> list[Effect]:
        assert request.key not in self._pending, request
        if not request.resolvers:
            return [Finished(request.key, wire.failure(request.query, Rcode.SERVFAIL))]
        evictions = self._make_space(request.scope_id)
        pending = _Pending(request, remaining=list(request.resolvers) * TRIES)
        self._pending[request.key] = pending
        self._by_scope.setdefault(request.scope_id, {})[request.key] = request
        return evictions + self._query_next(request.now, pending)

    def _make_space(self, scope_id: str) -> list[Effect]:
        """Fail some pending queries if a scope cannot have another."""
        requests = self._by_scope.get(scope_id, {})
        if len(requests) < SCOPE_LIMIT:
            if len(self._pending) < OUTSTANDING_LIMIT:
                return []
            requests = max(self._by_scope.values(), key=len)
        zone = _find_busiest_zone(requests.values())
        evicted = zone[: max(1, min(EVICTION_BATCH, len(zone) // 4))]
        return [effect for old in evicted for effect in self._give_up(self._pending[old.key])]

    def _query_next(self, now: float, pending: _Pending) -> list[Effect]:
        send = self._send(pending, pending.remaining.pop(0), is_tcp=False)
        request = pending.request
        attempts = len(request.resolvers) if request.retries_after_timeout else 1
        pending.next_at = now + TRY_S / attempts
        return [send, SetDeadline(request.key, pending.next_at)]

    def _send(self, pending: _Pending, resolver: Resolver, *, is_tcp: bool) -> Send:
        identifier = self._rng.getrandbits(16)
        number = pending.started
        pending.started += 1
        pending.live[number] = _Attempt(resolver, identifier, is_tcp)
        message = wire.with_id(pending.request.query.raw, identifier)
        return Send(pending.request.key, number, resolver, message, is_tcp)

    def _on_reply(self, now: float, pending: _Pending, number: int, message: bytes) -> list[Effect]:
        attempt = pending.live.get(number)
        if attempt is None:
            return []
        request = pending.request
        reply = wire.read_reply(request.query, attempt.identifier, message)
        if reply is None:
            # Possibly spoofed, so keep waiting for the real response.
            return []
        response = wire.with_id(message, wire.id_of(request.query.raw))
        if reply.rcode in _FAILURES:
            pending.failure = response
            del pending.live[number]
            return self._retry(now, pending)
        if reply.is_truncated and not request.is_udp and not attempt.is_tcp:
            del pending.live[number]
            # Further UDP attempts would also be truncated, so give TCP the remaining time.
            pending.next_at = max(pending.next_at, now + TRY_S)
            send = self._send(pending, attempt.resolver, is_tcp=True)
            return [send, SetDeadline(request.key, pending.next_at)]
        if request.is_udp and len(response) > request.query.udp_bytes:
            response = wire.truncated(request.query)
        return self._finish(pending, response)

    def _retry(self, now: float, pending: _Pending) -> list[Effect]:
        """Start the next attempt after a failure, or give up if none remain."""
        if pending.remaining:
            return self._query_next(now, pending)
        if pending.live:
            return []
        return self._give_up(pending)

    def _on_deadline(self, now: float, pending: _Pending) -> list[Effect]:
        if now < pending.next_at:
            return [SetDeadline(pending.request.key, pending.next_at)]
        if pending.remaining and pending.request.retries_after_timeout:
            return self._query_next(now, pending)
        return self._give_up(pending)

    def _give_up(self, pending: _Pending) -> list[Effect]:
        query = pending.request.query
        return self._finish(pending, pending.failure or wire.failure(query, Rcode.SERVFAIL))

    def _finish(self, pending: _Pending, response: bytes) -> list[Effect]:
        self.drop(pending.request.key)
        return [Finished(pending.request.key, response)]

    def drop(self, key: int) -> None:
        """Discard a query after its client has disconnected. Idempotent."""
        pending = self._pending.pop(key, None)
        if pending is not None:
            requests = self._by_scope[pending.request.scope_id]
            del requests[key]
            if not requests:
                del self._by_scope[pending.request.scope_id]

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        assert len(self._pending) <= OUTSTANDING_LIMIT
        assert all(0 < len(requests) <= SCOPE_LIMIT for requests in self._by_scope.values())
        assert sum(map(len, self._by_scope.values())) == len(self._pending)
        for key, pending in self._pending.items():
            assert key == pending.request.key
            assert pending.live or pending.remaining or pending.next_at, key


def _find_busiest_zone(requests: Collection[QueryReceived]) -> list[QueryReceived]:
    """Return the queries of the most specific zone that has most of them, in the same order."""
    zone = list(requests)
    for depth in range(1, ZONE_DEPTH_LIMIT + 1):
        children: dict[tuple[str, ...], list[QueryReceived]] = {}
        for request in zone:
            suffix = tuple(request.query.name.rsplit(".", depth)[-depth:])
            children.setdefault(suffix, []).append(request)
        busiest = max(children.values(), key=len)
        if len(busiest) * 2 <= len(requests):
            break
        zone = busiest
    return zone
