"""Encodes the map entries of the VIP programs and plans updates to them.

Addresses are four bytes in network byte order, and services and scopes are identified by their map
keys. Text is parsed once, in this module.

Writes happen in a fixed order (see `Writes`), so a VIP always has either its old or its new
backends. If netproxy crashes partway through, the next full `apply` repairs the maps.
"""

from __future__ import annotations

import functools
import ipaddress
import struct
from collections import defaultdict
from collections.abc import Mapping, Set
from dataclasses import dataclass

from skep.errors import Rejected
from skep.netproxy.core.stats import VipStats
from skep.netproxy.kernel.vips.core.programs import NETWORKS_PER_SCOPE
from skep.netproxy.kernel.vips.core.scopes import Backends, Networks, VipKey
from skep.netproxy.kernel.vips.core.slots import SlotAllocator

# Every update contains mostly the same addresses, and parsing them dominated its cost. The cache
# uses at most 3 MiB.
_ADDRESSES_CACHED = 16 * 1024

_KEY = struct.Struct("<I4s")
_SERVICE = struct.Struct("<IIQ")  # count, first slot, generation
_COUNTERS = struct.Struct("<QQQ")
_SLOT = struct.Struct("<4sI8s")  # address, zero, the service's key
_COOKIE = struct.Struct("<Q")
_NETWORK = struct.Struct("<4s4sI")

SLOT_BYTES = _SLOT.size
_MEMBER_VALUE = struct.pack("<I", 1)

Desired = Mapping[bytes, tuple[bytes, ...] | None]
"""Backends by service key. None removes the service."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A service as stored in the maps: its slot range and the backends in those slots."""

    first: int
    count: int
    backends: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class MapContents:
    """The current map entries, either for all services or only for those being updated."""

    services: Mapping[bytes, Entry]
    members: Set[bytes]
    counters: Set[bytes]


@dataclass(frozen=True, slots=True)
class Writes:
    """Map updates, which must be applied in order.

    Member entries are removed before their service is updated, so a flow that sees the new
    generation never finds a removed backend. New member entries are added before they are needed.
    """

    slots: tuple[tuple[int, bytes], ...] = ()
    """Slots to write, as (first slot, contents)."""
    maps: tuple[tuple[str, tuple[bytes, ...], tuple[tuple[bytes, bytes], ...]], ...] = ()
    """Updates as (map, keys to delete, entries to set). Each entry changes atomically."""
    slots_freed: tuple[tuple[int, int], ...] = ()
    """Slots to release, as (first slot, count)."""


# ------------------------------------------------------------------------------------ parsing


def parse_key(number: int, vip: str) -> bytes:
    """Encode the key of a service. Raises Rejected."""
    return _KEY.pack(_number(number), parse_address(vip))


@functools.lru_cache(_ADDRESSES_CACHED)
def parse_address(address: str) -> bytes:
    """Encode an IPv4 address as four bytes. Raises Rejected."""
    try:
        return ipaddress.IPv4Address(address).packed
    except ValueError:
        raise Rejected(f"{address!r} is not an IPv4 address") from None


def parse_services(services: Mapping[VipKey, tuple[str, ...] | None]) -> Desired:
    """Encode services and their backends. Raises Rejected.

    Backends are deduplicated and sorted, which determines the round-robin order.
    """
    return {
        parse_key(*key): None
        if backends is None
        else tuple(sorted(set(map(parse_address, backends))))
        for key, backends in services.items()
    }


def parse_cookie(cookie: int) -> bytes:
    """Encode the key of a scope. Raises Rejected."""
    if not 0 < cookie < 2**64:
        raise Rejected(f"invalid network namespace cookie {cookie} (SO_NETNS_COOKIE)")
    return _COOKIE.pack(cookie)


def parse_scope(cookie: int, networks: Networks) -> bytes:
    """Encode the value of a scope. Raises Rejected."""
    if len(networks) > NETWORKS_PER_SCOPE:
        raise Rejected(
            f"too many subnets ({len(networks)}): a task's networks can have at most "
            f"{NETWORKS_PER_SCOPE} in total; attach it to fewer networks"
        )
    parsed: list[tuple[ipaddress.IPv4Network, int]] = []
    for number, text in networks:
        try:
            network = ipaddress.IPv4Network(text)
        except ValueError as error:
            raise Rejected(f"{text!r} is not an IPv4 network: {error}") from None
        if network.prefixlen == 0:
            raise Rejected("invalid network 0.0.0.0/0: it would match every address")
        for earlier, _ in parsed:
            if network.overlaps(earlier):
                raise Rejected(f"networks {earlier} and {network} overlap in the same namespace")
        parsed.append((network, _number(number)))
    packed = b"".join(
        _NETWORK.pack(network.network_address.packed, network.netmask.packed, number)
        for network, number in parsed
    )
    return parse_cookie(cookie) + packed.ljust(_NETWORK.size * NETWORKS_PER_SCOPE, b"\0")


def _number(number: int) -> int:
    if not 0 < number < 2**32:
        raise Rejected(f"invalid network number {number}: must be between 1 and {2**32 - 1}")
    return number


# ------------------------------------------------------------------------------------ reading


def read_key(key: bytes) -> VipKey:
    """Decode a service key into its network number and VIP."""
    number, vip = _KEY.unpack(key)
    return number, _address(vip)


def _address(address: bytes) -> str:
    return ".".join(map(str, address))


def read_slot_range(value: bytes) -> tuple[tuple[int, int], int]:
    """Decode a service value into its (first slot, count) and generation."""
    count, first, generation = _SERVICE.unpack(value)
    return (first, count), generation


def read_slots(key: bytes, contents: bytes) -> tuple[bytes, ...]:
    """Decode a range of slots into backends, skipping slots that belong to other services."""
    return tuple(address for address, _, owner in _SLOT.iter_unpack(contents) if owner == key)


def read_backends(services: Mapping[bytes, Entry]) -> Backends:
    """Convert map entries to VIPs and backend addresses in text form."""
    return {read_key(key): tuple(map(_address, entry.backends)) for key, entry in services.items()}


def read_counts(value: bytes) -> VipStats:
    """Decode a service's counters: TCP connections, refused connections and flows.

    A flow is a UDP socket that connected to the VIP, or that sent to it and was assigned a backend.
    """
    return VipStats(*_COUNTERS.unpack(value))


def read_scope(value: bytes) -> tuple[int, Networks]:
    """Decode a scope value into its cookie and networks."""
    networks = []
    for address, mask, number in _NETWORK.iter_unpack(value[_COOKIE.size :]):
        if any(mask):
            length = int.from_bytes(mask, "big").bit_count()
            networks.append((number, f"{_address(address)}/{length}"))
    return _COOKIE.unpack_from(value)[0], tuple(networks)


# ----------------------------------------------------------------------------------- planning


def plan(current: MapContents, desired: Desired, slots: SlotAllocator, now_ns: int) -> Writes:
    """Plan the writes that turn `current` into `desired`. Services in neither are unaffected.

    `now_ns` must increase with every call, and becomes the generation of the changed services.
    Slots are allocated but not released; the caller releases them after the writes.

    Raises:
        Retryable: There are not enough free slots.
    """
    members_before: dict[bytes, set[bytes]] = defaultdict(set)
    for member in current.members:
        members_before[member[: _KEY.size]].add(member)
    members, services, counters, filled, freed = [], [], [], [], []
    removed_members, removed_services, removed_counters = (
        list[bytes](),
        list[bytes](),
        list[bytes](),
    )
    for key, backends in desired.items():
        entry, before = current.services.get(key), members_before[key]
        after = {key + backend for backend in backends or ()}
        removed_members += before - after
        members += [(member, _MEMBER_VALUE) for member in after - before]
        if backends is None:
            if entry is not None:
                removed_services.append(key)
            if key in current.counters:
                removed_counters.append(key)
        else:
            if key not in current.counters:
                counters.append((key, _COUNTERS.pack(0, 0, 0)))
            if entry is not None and entry.backends == backends and before == after:
                continue
            first = slots.allocate(len(backends), now_ns)
            if backends:
                filled.append((first, b"".join(_SLOT.pack(b, 0, key) for b in backends)))
            services.append((key, _SERVICE.pack(len(backends), first, now_ns)))
        if entry is not None and entry.count:
            freed.append((entry.first, entry.count))
    steps = (
        ("skep_members", tuple(removed_members), tuple(members)),
        ("skep_counters", (), tuple(counters)),
        ("skep_services", tuple(removed_services), tuple(services)),
        ("skep_counters", tuple(removed_counters), ()),
    )
    return Writes(tuple(filled), tuple(s for s in steps if s[1] or s[2]), tuple(freed))


def with_removals(desired: Desired, current: MapContents) -> Desired:
    """Return `desired` with a removal (None) for each service that exists only in `current`."""
    existing = (
        current.services.keys() | current.counters | {m[: _KEY.size] for m in current.members}
    )
    return {**dict.fromkeys(existing - desired.keys()), **desired}
