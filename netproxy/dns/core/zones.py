"""DNS records of this node's networks, and their visibility to each scope.

A *zone* holds the records of one network. A *scope* identifies a client: a task in the kernel data
plane, or a listening address in the relay data plane. A scope searches its networks' zones in
order. Zones are updated record by record, so the cost of a change does not depend on their size.
"""

from __future__ import annotations

import enum
import functools
import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from zlib import crc32

from skep.domain.base import Struct
from skep.netproxy.core.deltamap import changed
from skep.netproxy.dns.core.search import STACK_SEPARATOR, list_candidates
from skep.netproxy.dns.core.wire import a_record

# Maximum number of round-robin positions per scope. When it is reached, they are all reset.
ROTATION_LIMIT = 4096
# Larger than the number of tasks and services in a cluster. Each entry uses about 100 bytes.
ADDRESS_CACHE_SIZE = 100_000


class Record(Struct, frozen=True, kw_only=True):
    """A name and its IPv4 addresses, which are empty if there is no healthy task.

    `reverse` controls whether PTR queries for the addresses return this name. It is set for tasks
    and for services' VIPs, but not for aliases or `tasks.<service>`.
    """

    name: str
    addresses: tuple[str, ...]
    reverse: bool = True
    is_ordered: bool = False
    """Whether responses keep the order of the addresses instead of rotating them."""
    pointer: str = ""
    """If set, PTR queries for the addresses return exactly this name. Requires `reverse`."""
    is_fallback: bool = False
    """Whether the record yields to other meanings of the name in the scope; see `select_match`."""


@dataclass(frozen=True, kw_only=True, eq=False)
class NetworkZone:
    """The immutable DNS records of one network."""

    network_id: str
    name: str
    records: Mapping[str, Record] = field(default_factory=dict)
    """Records by lookup key, as returned by `merge`."""
    subnets: tuple[str, ...] = ()
    """Subnets in CIDR notation. PTR queries for their addresses are never forwarded."""


class NetworkChange(Struct, frozen=True, kw_only=True):
    """An update to one network's records.

    Records in `changed` replace existing records with the same name. If `is_complete` is set, all
    other records are removed.
    """

    network_id: str
    name: str
    subnets: tuple[str, ...] = ()
    changed: tuple[Record, ...] = ()
    removed: tuple[str, ...] = ()
    is_complete: bool = False


class Scope(Struct, frozen=True, kw_only=True):
    """The set of names that one client can resolve.

    `networks` lists network IDs in search order. If `forwards` is set, other names are forwarded to
    upstream resolvers.
    """

    scope_id: str
    networks: tuple[str, ...] = ()
    forwards: bool = False
    resolvers: tuple[str, ...] = ()
    """Upstream resolvers to use instead of the node's. They are queried from the task's network
    namespace, so they can be on its networks, and only if the task itself could reach them.
    """


@dataclass(slots=True)
class Entry:
    """A record with its A records pre-encoded for responses."""

    record: Record
    records_twice: bytes
    starts: int = 0
    """Number of scopes that have queried this name."""

    @property
    def count(self) -> int:
        """The number of addresses."""
        return len(self.record.addresses)

    def rotated(self, offset: int) -> bytes:
        """Return the A records, rotated by `offset` positions."""
        length = len(self.records_twice) // 2
        if not length:
            return b""
        start = offset % self.count * (length // self.count)
        return self.records_twice[start : start + length]


def validate_zone(zone: NetworkZone, validated: NetworkZone | None = None) -> None:
    """Validate a zone, skipping records that are unchanged since `validated`.

    Raises:
        ValueError: A subnet or address is invalid.
    """
    for subnet in zone.subnets:
        try:
            ipaddress.IPv4Network(subnet, strict=False)
        except ValueError:
            raise ValueError(f"network {zone.name!r}: invalid IPv4 subnet {subnet!r}") from None
    keys = zone.records if validated is None else changed(validated.records, zone.records)
    for record in (zone.records[key] for key in keys if key in zone.records):
        for address in record.addresses:
            if not _is_address(address):
                raise ValueError(
                    f"network {zone.name!r}: record {record.name!r}: invalid IPv4 address "
                    f"{address!r}"
                )


def _is_address(text: str) -> bool:
    try:
        _record_of(text)
    except ValueError:
        return False
    return True


@functools.lru_cache(ADDRESS_CACHE_SIZE)
def _record_of(address: str) -> bytes:
    """Return the encoded A record for an address. Raises ValueError if it is invalid.

    Cached because changing one address re-encodes all addresses of the same name.
    """
    return a_record(ipaddress.IPv4Address(address).packed)


def _entry(record: Record) -> Entry:
    return Entry(record, b"".join(map(_record_of, record.addresses)) * 2)


class Zone:
    """The records of one network, indexed by name and by address."""

    def __init__(self, name: str) -> None:
        self.name = name.lower()
        self.subnets: tuple[ipaddress.IPv4Network, ...] = ()
        self.entries: dict[str, Entry] = {}
        self._names_by_address: dict[str, set[str]] = {}

    def change(self, changed: Iterable[Record], removed: Iterable[str], is_complete: bool) -> int:
        """Add, replace and remove records, and return how many changed.

        Raises:
            ValueError: An address is invalid. The zone is left unchanged.
        """
        merged = merge(changed)
        differing = {
            name: _entry(record)
            for name, record in merged.items()
            if name not in self.entries or self.entries[name].record != record
        }
        stale = [name for name in map(str.lower, removed) if name in self.entries]
        if is_complete:
            stale = [name for name in self.entries if name not in merged]
        for name in stale:
            self._remove(name)
        for name, entry in differing.items():
            if name in self.entries:
                entry.starts = self.entries[name].starts
                self._remove(name)
            self.entries[name] = entry
            if entry.record.reverse:
                for address in entry.record.addresses:
                    self._names_by_address.setdefault(address, set()).add(name)
        return len(differing) + len(stale)

    def _remove(self, name: str) -> None:
        for address in self.entries.pop(name).record.addresses:
            names = self._names_by_address.get(address)
            if names is not None:
                names.discard(name)
                if not names:
                    del self._names_by_address[address]

    def name_of(self, address: str) -> str | None:
        """Return the name for a reverse lookup of `address`.

        A record's `pointer` comes first. Other names are qualified with the network's name. If
        there are several, prefer the name with the fewest addresses, so that a task's name wins
        over a service's. Ties are broken alphabetically.
        """
        names = self._names_by_address.get(address)
        if not names:
            return None
        pointer = max(self.entries[name].record.pointer for name in names)
        best = min(names, key=lambda name: (self.entries[name].count, name))
        return pointer or f"{best}.{self.name}"

    def covers(self, address: str) -> bool:
        """Return whether an address is in one of the network's subnets."""
        parsed = ipaddress.IPv4Address(address)
        return any(parsed in subnet for subnet in self.subnets)

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every change."""
        expected: dict[str, set[str]] = {}
        for name, entry in self.entries.items():
            assert name == name.lower() == entry.record.name
            assert len(entry.records_twice) == 2 * len(entry.rotated(0))
            if entry.record.reverse:
                for address in entry.record.addresses:
                    expected.setdefault(address, set()).add(name)
        assert self._names_by_address == expected


def key_of(name: str) -> str:
    """Return the lookup key for a name: lowercase, with no trailing dot."""
    return name.lower().removesuffix(".")


def select_match(matches: Sequence[tuple[str, Record]]) -> int | None:
    """Return the index of the record to respond with, given (zone ID, record) in search order.

    A fallback yields to later records, except that a fallback of the client's own stack never
    yields to another stack. Otherwise any service on a shared network could take `leader.db`.
    """
    if not matches:
        return None
    is_own = STACK_SEPARATOR in matches[0][0]
    for index, (zone_id, record) in enumerate(matches):
        if not record.is_fallback and (not is_own or STACK_SEPARATOR in zone_id):
            return index
    return 0


def merge(records: Iterable[Record]) -> dict[str, Record]:
    """Index records by lookup key, merging duplicate names and addresses."""
    merged: dict[str, Record] = {}
    for record in records:
        name = key_of(record.name)
        before = merged.get(name)
        if before is not None:
            addresses = tuple(dict.fromkeys(before.addresses + record.addresses))
            reverse = before.reverse or record.reverse
            merged[name] = Record(name=name, addresses=addresses, reverse=reverse)
        elif name != record.name or len(set(record.addresses)) != len(record.addresses):
            addresses = tuple(dict.fromkeys(record.addresses))
            merged[name] = Record(name=name, addresses=addresses, reverse=record.reverse)
        else:
            merged[name] = record
    return merged


@dataclass(slots=True)
class ScopeState:
    """A scope with its query count and round-robin positions."""

    scope: Scope
    queries: int = 0
    positions: dict[tuple[str, bool], int] = field(default_factory=dict)


class Outcome(enum.Enum):
    """The result of a lookup."""

    FOUND = "found"
    UNKNOWN = "unknown"
    FORWARD = "forward"


class ZoneStore:
    """All zones and scopes of one node."""

    def __init__(self) -> None:
        self.version = 0
        self.zones: dict[str, Zone] = {}
        self.views: dict[str, ScopeState] = {}

    def change_networks(
        self,
        version: int,
        changes: Iterable[NetworkChange],
        removed: Iterable[str],
        is_complete: bool,
    ) -> int:
        """Apply network changes, and return the number of records that changed.

        If `is_complete` is set, all other networks are removed.

        Raises:
            ValueError: A change is invalid. Earlier changes remain applied.
        """
        touched = 0
        seen = set()
        for change in changes:
            seen.add(change.network_id)
            subnets = tuple(
                ipaddress.IPv4Network(subnet, strict=False) for subnet in change.subnets
            )
            zone = self.zones.get(change.network_id) or Zone(change.name)
            touched += zone.change(change.changed, change.removed, change.is_complete)
            zone.name, zone.subnets = change.name.lower(), subnets
            self.zones[change.network_id] = zone
        stale = [key for key in self.zones if key not in seen] if is_complete else removed
        for network_id in stale:
            if (dropped := self.zones.pop(network_id, None)) is not None:
                touched += len(dropped.entries)
        self.version = version
        return touched

    def put_scope(self, scope: Scope) -> ScopeState:
        """Add or replace a scope, preserving its round-robin positions."""
        view = self.views.setdefault(scope.scope_id, ScopeState(scope))
        view.scope = scope
        return view

    def drop_scope(self, scope_id: str) -> None:
        """Remove a scope. Idempotent."""
        self.views.pop(scope_id, None)

    def find(self, view: ScopeState, name: str) -> tuple[Outcome, Entry | None]:
        """Look up a normalized name in a scope."""
        entry = self._find(view, name)
        if entry is not None:
            return Outcome.FOUND, entry
        # Single-label names, except for the root, are forwarded only to the task's own resolvers.
        is_external = "." in name or not name or bool(view.scope.resolvers)
        return (Outcome.FORWARD if is_external and view.scope.forwards else Outcome.UNKNOWN), None

    def _find(self, view: ScopeState, name: str) -> Entry | None:
        for zone in self._zones(view):
            if (entry := zone.entries.get(name)) is not None:
                if "." not in name and not entry.record.is_fallback:
                    return entry
                break
        zones = [(id_, self.zones[id_].name) for id_ in view.scope.networks if id_ in self.zones]
        found = [(i, self.zones[i].entries.get(key)) for i, key in list_candidates(zones, name)]
        matches = [(id_, entry) for id_, entry in found if entry is not None]
        index = select_match([(id_, entry.record) for id_, entry in matches])
        return None if index is None else matches[index][1]

    def find_address(self, view: ScopeState, address: str) -> tuple[Outcome, str | None]:
        """Reverse-resolve an address in a scope; see `Zone.name_of`."""
        for zone in self._zones(view):
            name = zone.name_of(address)
            if name is not None:
                return Outcome.FOUND, name
        if not view.scope.forwards or any(zone.covers(address) for zone in self._zones(view)):
            return Outcome.UNKNOWN, None
        return Outcome.FORWARD, None

    def _zones(self, view: ScopeState) -> Iterator[Zone]:
        for network_id in view.scope.networks:
            zone = self.zones.get(network_id)
            if zone is not None:
                yield zone

    @staticmethod
    def next_rotation(view: ScopeState, entry: Entry, is_udp: bool) -> bytes:
        """Return an entry's A records in round-robin order.

        Each scope rotates independently; otherwise two alternating clients would each see only
        every other address first. UDP and TCP also rotate independently, because large responses
        are requested over both. Scopes start at different positions, because most tasks query only
        once.
        """
        if entry.count < 2 or entry.record.is_ordered:
            return entry.rotated(0)
        key = (entry.record.name, is_udp)
        position = view.positions.get(key)
        if position is None:
            if len(view.positions) >= ROTATION_LIMIT:
                view.positions.clear()
            # Hash the scope ID so that different nodes also start at different positions.
            position = entry.starts + crc32(view.scope.scope_id.encode())
            entry.starts += 1
        view.positions[key] = position + 1
        return entry.rotated(position)

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every change."""
        for zone in self.zones.values():
            zone.check_invariants()
        for scope_id, view in self.views.items():
            assert view.scope.scope_id == scope_id
            assert len(view.positions) <= ROTATION_LIMIT
