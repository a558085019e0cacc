"""Round-robin pools of numbers and addresses.

Pools are created for each pass from the owners in the allocation index. The cursor is retained
between passes so that a released number is reused as late as possible.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Hashable, Iterable, Mapping, Set
from functools import partial
from typing import Generic, TypeVar

from skep.domain.base import replace
from skep.domain.rows.objects import Service
from skep.domain.spec.service import Port, PortMode, Protocol

K = TypeVar("K", bound=Hashable)

# In 127.B.x.y, x below 16 is reserved for nodes. Some applications treat y = 0 and y = 255 as
# network addresses.
FIRST_THIRD_BYTE = 16
THIRD_BYTES = 256 - FIRST_THIRD_BYTE
RELAY_HOSTS = 254
# Distance in blocks between local clusters. On a single machine, the blocks in between hold the
# virtual IPs of the cluster's nodes. A multi-machine cluster does not use such addresses.
BLOCKS = 32
GATEWAY = "the gateway"

Span = tuple[int, int]
"""First and last address of a range, as integers."""


def address_number(text: str) -> int:
    """Convert an IPv4 address such as "10.1.2.3" to an integer."""
    a, b, c, d = text.split(".")
    return int(a) << 24 | int(b) << 16 | int(c) << 8 | int(d)


def address_text(number: int) -> str:
    """Convert an integer to a dotted IPv4 address."""
    return f"{number >> 24}.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


def span_of(subnet: str) -> Span:
    """Return the first and last address of a subnet such as "10.1.2.0/24", as integers."""
    address, _, prefix = subnet.partition("/")
    first = address_number(address)
    return first, first + (1 << 32 - int(prefix)) - 1


class Pool(Generic[K]):
    """Pool of allocatable keys, one for each number in `span`. Each key has at most one owner.

    Keys are allocated round-robin starting at `cursor`, or above the highest allocated key if there
    is no cursor. `owners` holds the existing allocations, and the pool adds new allocations to it.
    """

    def __init__(
        self,
        span: Span,
        cursor: int | None,
        key_of: Callable[[int], K],
        number_of: Callable[[K], int],
        owners: dict[K, str] | None = None,
    ) -> None:
        self._first, self._last = span
        self._key_of = key_of
        self._number_of = number_of
        self._owners: dict[K, str] = {} if owners is None else owners
        # All numbers below this are allocated. The next pass picks up any that are released in the
        # meantime.
        self._lowest = self._first
        self.reserved: Set[K] = frozenset()
        """Keys in the pool's range that only `hold` can allocate."""
        self._has_cursor = cursor is not None
        self.cursor = self._first if cursor is None else cursor
        if not self._has_cursor and self._owners:
            self.cursor = max(self.cursor, max(map(number_of, self._owners)) + 1)

    def __len__(self) -> int:
        return len(self._owners)

    @property
    def is_full(self) -> bool:
        """Whether every key is allocated or reserved."""
        unheld = sum(key not in self._owners for key in self.reserved) if self.reserved else 0
        return len(self._owners) + unheld > self._last - self._first

    def hold_all(self, owners: Mapping[K, str]) -> None:
        """Record existing allocations. A key with two owners indicates a bug in the allocator."""
        for key in owners.keys() & self._owners.keys():
            current_owner, owner = self._owners[key], owners[key]
            assert current_owner == owner, f"{key} is allocated to both {current_owner} and {owner}"
        self._owners.update(owners)
        if not self._has_cursor and owners:
            self.cursor = max(self.cursor, max(map(self._number_of, owners)) + 1)

    def hold(self, key: K, owner: str) -> None:
        """Record one existing allocation."""
        self.hold_all({key: owner})

    def take_lowest(self, owner: str) -> K:
        """Allocate the lowest free key, ignoring the cursor. The pool must not be full."""
        while (key := self._key_of(self._lowest)) in self._owners:
            self._lowest += 1
        self._owners[key] = owner
        return key

    def take(self, owner: str) -> K | None:
        """Allocate the next free key, or return None if the pool is full."""
        while not self.is_full:
            is_inside = self._first <= self.cursor <= self._last
            number = self.cursor if is_inside else self._first
            self.cursor = number + 1
            key = self._key_of(number)
            if key not in self._owners and key not in self.reserved:
                self._owners[key] = owner
                return key
        return None


def number_pool(
    first: int, last: int, cursor: int | None = None, owners: dict[int, str] | None = None
) -> Pool[int]:
    """Return a pool of the integers from `first` to `last`."""
    return Pool((first, last), cursor, int, int, owners)


def host_pool(
    subnets: Iterable[str],
    gateway: str,
    cursor: int | None = None,
    owners: dict[str, str] | None = None,
) -> Pool[str]:
    """Return a pool of a network's host addresses.

    The network and broadcast addresses of each subnet are excluded. Numbering continues across
    subnets, so existing numbers do not change when a subnet is added.
    """
    spans = [(first + 1, last - 1) for first, last in map(span_of, subnets)]

    def key_of(number: int) -> str:
        for first, last in spans:
            if number <= last - first:
                return address_text(first + number)
            number -= last - first + 1
        raise AssertionError(number)

    def number_of(address: str) -> int:
        value, offset = address_number(address), 0
        for first, last in spans:
            if first <= value <= last:
                return offset + value - first
            offset += last - first + 1
        return -1

    if owners is not None:
        # The gateway may be the highest address, but the cursor must start above the highest
        # address of the other owners.
        owners.pop(gateway, None)
    last = sum(last - first + 1 for first, last in spans) - 1
    pool = Pool((0, last), cursor, key_of, number_of, owners)
    initial_cursor = pool.cursor
    pool.hold(gateway, GATEWAY)
    pool.cursor = initial_cursor
    return pool


def relay_pool(
    block: int, cursor: int | None = None, owners: dict[str, str] | None = None, blocks: int = 1
) -> Pool[str]:
    """Return the pool of loopback addresses for tasks.

    Each block B covers 127.B.16.1 to 127.B.255.254.
    """

    def key_of(number: int) -> str:
        number, fourth = divmod(number, RELAY_HOSTS)
        block_offset, third = divmod(number, THIRD_BYTES)
        return f"127.{block + block_offset}.{FIRST_THIRD_BYTE + third}.{fourth + 1}"

    last = blocks * THIRD_BYTES * RELAY_HOSTS - 1
    return Pool((0, last), cursor, key_of, partial(relay_number, block), owners)


def relay_number(block: int, address: str) -> int:
    """Return the number of a task address in `relay_pool`."""
    _, second, third, fourth = map(int, address.split("."))
    thirds = (second - block) * THIRD_BYTES + third - FIRST_THIRD_BYTE
    return thirds * RELAY_HOSTS + fourth - 1


# The size of the widest route that each attempt to find a subnet avoids: any, /12, /16, /24, none.
_ROUTE_SIZES = (1 << 32, 1 << 20, 1 << 16, 1 << 8, 0)


class SubnetPool:
    """The cluster's address pools, from which network subnets are allocated.

    `routes` are the ranges that the nodes' machines use. They are avoided if possible.
    """

    def __init__(
        self, pools: Iterable[str], cursor: int | None = None, routes: Iterable[Span] = ()
    ) -> None:
        self._routes = sorted(set(routes))
        self._pools = tuple(span_of(pool) for pool in pools)
        self._held: list[Span] = []
        self._has_cursor = cursor is not None
        self.cursor = cursor or 0

    def hold(self, subnet: str, *, explicit: bool) -> None:
        """Mark a subnet as in use.

        An `explicit` subnet was specified by a user rather than allocated. It may be marked more
        than once and does not advance the cursor.
        """
        span = span_of(subnet)
        self._held.append(span)
        if not self._has_cursor and not explicit:
            self.cursor = max(self.cursor, span[1] + 1)

    def take(self, *prefixes: int, is_strict: bool = False) -> str | None:
        """Allocate the next free subnet with the first prefix length that fits, or return None.

        If every free subnet overlaps a route, the widest routes are ignored first. A route that
        covers a whole pool therefore does not hide the narrower routes of other nodes. With
        `is_strict`, no route is ignored.
        """
        for widest in _ROUTE_SIZES[: 1 if is_strict else None]:
            avoided = _merge(span for span in self._routes if span[1] - span[0] < widest)
            for prefix in prefixes:
                if subnet := self._take(prefix, avoided):
                    return subnet
        return None

    def _take(self, prefix: int, avoided: list[Span]) -> str | None:
        size = 1 << 32 - prefix
        for begin in (self.cursor, 0):
            for first, last in self._pools:
                start = self._find_free(max(first, begin), last, size, avoided)
                if start is not None:
                    self._held.append((start, start + size - 1))
                    self.cursor = start + size
                    return f"{address_text(start)}/{prefix}"
        return None

    def is_free(self, subnet: str) -> bool:
        """Return whether a subnet is inside a pool and overlaps no route or subnet in use."""
        first, last = span_of(subnet)
        is_in_pool = any(begin <= first and last <= end for begin, end in self._pools)
        return is_in_pool and self._overlap_end(first, last, _merge(self._routes)) is None

    def _find_free(self, begin: int, end: int, size: int, avoided: list[Span]) -> int | None:
        first = -(-begin // size) * size
        while first + size - 1 <= end:
            overlap_end = self._overlap_end(first, first + size - 1, avoided)
            if overlap_end is None:
                return first
            # Skip past the overlapping range, so that a large range takes only one step.
            first = -(-(overlap_end + 1) // size) * size
        return None

    def _overlap_end(self, first: int, last: int, avoided: list[Span]) -> int | None:
        """Return the last address of any overlapping ranges, or None if there is no overlap."""
        index = bisect.bisect_left(avoided, (last + 1, 0))
        if index and avoided[index - 1][1] >= first:
            return avoided[index - 1][1]
        ends = (end for begin, end in self._held if begin <= last and first <= end)
        return max(ends, default=None)


def _merge(spans: Iterable[Span]) -> list[Span]:
    """Merge sorted ranges that overlap or are adjacent."""
    merged: list[Span] = []
    for first, last in spans:
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        else:
            merged.append((first, last))
    return merged


def subnets_overlap(a: str, b: str) -> bool:
    """Return whether two subnets overlap."""
    (first, last), (begin, end) = span_of(a), span_of(b)
    return begin <= last and first <= end


# The same range as Swarm's: above the ports that users typically choose, and below the kernel's
# ephemeral ports.
DYNAMIC_PORT_FIRST = 30_000
DYNAMIC_PORT_LAST = 32_767


def allocate_ports(service: Service, services: Iterable[Service]) -> tuple[Port, ...]:
    """Return the service's ports, with a dynamic published port wherever the spec omits one.

    Explicit ports were validated when the spec was submitted. Services may share a port in host
    mode, where the scheduler keeps their tasks on different nodes. A dynamic port is never shared,
    and keeps its number across updates.

    Raises:
        LookupError: No dynamic port is available.
    """
    if all(port.published is not None for port in service.spec.ports):
        return service.spec.ports
    taken: set[tuple[int, Protocol]] = set()
    for other in services:
        if other.id != service.id:
            for port in (*(other.ports or ()), *other.spec.ports):
                if port.published is not None:
                    taken.add((port.published, port.protocol))
    taken |= {(p.published, p.protocol) for p in service.spec.ports if p.published is not None}
    # Several ports may differ only in their published number.
    previous: dict[tuple[int, Protocol, str, PortMode], list[int]] = {}
    for port in service.ports or ():
        if port.published is not None:
            previous.setdefault(_kind(port), []).append(port.published)
    # Ports are never released during this call, so the iterators never need to restart.
    reusable = {kind: iter(numbers) for kind, numbers in previous.items()}
    dynamic = {
        protocol: iter(range(DYNAMIC_PORT_FIRST, DYNAMIC_PORT_LAST + 1)) for protocol in Protocol
    }
    ports = []
    for port in service.spec.ports:
        number = port.published
        if number is None:
            candidates = itertools.chain(reusable.get(_kind(port), ()), dynamic[port.protocol])
            number = next((n for n in candidates if (n, port.protocol) not in taken), None)
            if number is None:
                raise LookupError(
                    f"no port available in the range {DYNAMIC_PORT_FIRST}-{DYNAMIC_PORT_LAST}"
                )
            taken.add((number, port.protocol))
        ports.append(replace(port, published=number))
    return tuple(ports)


def _kind(port: Port) -> tuple[int, Protocol, str, PortMode]:
    return port.target, port.protocol, port.name, port.mode
