"""Resolves DNS queries from the node's local records."""

from __future__ import annotations

from collections import Counter

from skep.netproxy.dns.core import wire
from skep.netproxy.dns.core.wire import BadQuery, Query, Type
from skep.netproxy.dns.core.zones import Outcome, ScopeState, ZoneStore

_REVERSE = ".in-addr.arpa"


# Outcome labels for the query counters.
ANSWERED, UNKNOWN, FORWARDED = "answered", "unknown", "forwarded"
REFUSED = "refused"  # invalid queries


class LocalResolver:
    """Handles queries that do not need an upstream resolver."""

    def __init__(self, names: ZoneStore) -> None:
        self._names = names
        # Keys are plain strings, because hashing an enum costs a function call per query.
        self.counts: Counter[str] = Counter()

    def respond(self, view: ScopeState, data: bytes, *, is_udp: bool) -> bytes | Query | None:
        """Resolve a query locally.

        Returns:
            The response, the parsed query if it must be forwarded, or None if nothing should be
                sent.
        """
        view.queries += 1
        try:
            query = wire.parse_query(data)
        except BadQuery as error:
            self.counts[REFUSED] += 1
            return error.response
        if query.type == Type.PTR:
            address = parse_reverse_name(query.name)
            if address is not None:
                return self._pointer(view, query, address)
        outcome, entry = self._names.find(view, query.name)
        if entry is None:
            return self._without_entry(query, outcome)
        self.counts[ANSWERED] += 1
        if query.type not in (Type.A, Type.ANY):
            return wire.empty(query)
        limit_bytes = query.udp_bytes if is_udp else wire.MESSAGE_LIMIT_BYTES
        return wire.addresses(query, self._names.next_rotation(view, entry, is_udp), limit_bytes)

    def _pointer(self, view: ScopeState, query: Query, address: str) -> bytes | Query:
        outcome, name = self._names.find_address(view, address)
        if name is None:
            return self._without_entry(query, outcome)
        self.counts[ANSWERED] += 1
        try:
            return wire.pointer(query, name)
        except ValueError:
            # The name may exceed the DNS length limit once the network name is appended.
            return wire.empty(query)

    def _without_entry(self, query: Query, outcome: Outcome) -> bytes | Query:
        if outcome is Outcome.FORWARD:
            self.counts[FORWARDED] += 1
            return query
        self.counts[UNKNOWN] += 1
        return wire.nxdomain(query)


def parse_reverse_name(name: str) -> str | None:
    """Return the IPv4 address in a name like "4.3.2.1.in-addr.arpa", or None for other names."""
    if not name.endswith(_REVERSE):
        return None
    parts = name[: -len(_REVERSE)].split(".")
    is_address = len(parts) == 4 and all(
        part.isascii() and part.isdecimal() and str(int(part)) == part and int(part) < 256
        for part in parts
    )
    return ".".join(reversed(parts)) if is_address else None
