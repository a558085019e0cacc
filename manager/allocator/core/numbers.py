"""Pools of numbers and addresses, which are given out in turn.

They are made for each pass, over the owners that `taken` knows. The cursor is kept from pass to
pass, so that a number that was given back rests for as long as possible.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Hashable, Iterable, Mapping
from functools import partial
from typing import Generic, TypeVar

from skep.domain.base import replace
from skep.domain.rows.objects import Service
from skep.domain.spec.service import Port, PortMode, Protocol

K = TypeVar("K", bound=Hashable)

# Of 127.B.x.y, x below 16 is for nodes; y 0 and 255 look like networks to some programs.
FIRST_THIRD_BYTE = 16
THIRD_BYTES = 256 - FIRST_THIRD_BYTE
RELAY_HOSTS = 254
# The blocks from one local cluster's to the next one's. On one machine, those between are for the
# virtual addresses of its nodes; a cluster of several machines has no such addresses.
BLOCKS = 32
GATEWAY = "the gateway"

Span = tuple[int, int]
"""The first and the last address of a range, as numbers."""


def address_number(text: str) -> int:
    """The number of "10.1.2.3"."""
    a, b, c, d = text.split(".")
    return int(a) << 24 | int(b) << 16 | int(c) << 8 | int(d)


def address_text(number: int) -> str:
    """The address of a number."""
    return f"{number >> 24}.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


def span_of(subnet: str) -> Span:
    """The first and last number of "10.1.2.0/24"."""
    address, _, prefix = subnet.partition("/")
    first = address_number(address)
    return first, first + (1 << 32 - int(prefix)) - 1


class Pool(Generic[K]):
    """The keys of the numbers in `span`, each for one owner at most. They are given
    out in turn from `cursor` on; without one, from above the highest that is held. `owners` are
    known already; the pool adds those that it gives a key to."""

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
        # All below are taken. What is given back meanwhile is found by the next pass.
        self._lowest = self._first
        self._has_cursor = cursor is not None
        self.cursor = self._first if cursor is None else cursor
        if not self._has_cursor and self._owners:
            self.cursor = max(self.cursor, max(map(number_of, self._owners)) + 1)

    def __len__(self) -> int:
        return len(self._owners)

    @property
    def is_full(self) -> bool:
        """Whether all are taken."""
        return len(self._owners) > self._last - self._first

    def hold_all(self, owners: Mapping[K, str]) -> None:
        """Keys that rows name, each with its owner. Two owners of one are a fault of the
        allocator."""
        for key in owners.keys() & self._owners.keys():
            other, owner = self._owners[key], owners[key]
            assert other == owner, f"{key} belongs to {other} and to {owner}"
        self._owners.update(owners)
        if not self._has_cursor and owners:
            self.cursor = max(self.cursor, max(map(self._number_of, owners)) + 1)

    def hold(self, key: K, owner: str) -> None:
        """One key that a row names."""
        self.hold_all({key: owner})

    def take_lowest(self, owner: str) -> K:
        """The lowest free key, out of turn; there must be one."""
        while (key := self._key_of(self._lowest)) in self._owners:
            self._lowest += 1
        self._owners[key] = owner
        return key

    def take(self, owner: str) -> K | None:
        """The next free key; None when all are taken."""
        while not self.is_full:
            is_inside = self._first <= self.cursor <= self._last
            number = self.cursor if is_inside else self._first
            self.cursor = number + 1
            key = self._key_of(number)
            if key not in self._owners:
                self._owners[key] = owner
                return key
        return None


def number_pool(
    first: int, last: int, cursor: int | None = None, owners: dict[int, str] | None = None
) -> Pool[int]:
    """Plain numbers."""
    return Pool((first, last), cursor, int, int, owners)


def host_pool(
    subnets: Iterable[str],
    gateway: str,
    cursor: int | None = None,
    owners: dict[str, str] | None = None,
) -> Pool[str]:
    """A network's addresses, without the first and the last of each subnet, which mean all of it.
    Their numbers go on from subnet to subnet, and so stay the same when one is added."""
    spans = [(first + 1, last - 1) for first, last in map(span_of, subnets)]

    def key_of(number: int) -> str:
        for first, last in spans:
            if number <= last - first:
                return address_text(first + number)
            number -= last - first + 1
        raise AssertionError(number)

    def number_of(address: str) -> int:
        place, before = address_number(address), 0
        for first, last in spans:
            if first <= place <= last:
                return before + place - first
            before += last - first + 1
        return -1

    if owners is not None:
        # It may be the highest, and others go on above the highest of theirs.
        owners.pop(gateway, None)
    last = sum(last - first + 1 for first, last in spans) - 1
    pool = Pool((0, last), cursor, key_of, number_of, owners)
    begin = pool.cursor
    pool.hold(gateway, GATEWAY)
    pool.cursor = begin
    return pool


def relay_pool(
    block: int, cursor: int | None = None, owners: dict[str, str] | None = None, blocks: int = 1
) -> Pool[str]:
    """The addresses of tasks on loopback, 127.B.16.1 to 127.B.255.254, and so on in further
    blocks."""

    def key_of(number: int) -> str:
        number, fourth = divmod(number, RELAY_HOSTS)
        further, third = divmod(number, THIRD_BYTES)
        return f"127.{block + further}.{FIRST_THIRD_BYTE + third}.{fourth + 1}"

    last = blocks * THIRD_BYTES * RELAY_HOSTS - 1
    return Pool((0, last), cursor, key_of, partial(relay_number, block), owners)


def relay_number(block: int, address: str) -> int:
    """The number of a task's address in `relay_pool`."""
    _, second, third, fourth = map(int, address.split("."))
    thirds = (second - block) * THIRD_BYTES + third - FIRST_THIRD_BYTE
    return thirds * RELAY_HOSTS + fourth - 1


class Subnets:
    """The cluster's address pools, from which networks get their ranges."""

    def __init__(self, pools: Iterable[str], cursor: int | None = None) -> None:
        self._pools = tuple(span_of(pool) for pool in pools)
        self._held: list[Span] = []
        self._has_cursor = cursor is not None
        self.cursor = cursor or 0

    def hold(self, subnet: str, *, is_asked: bool) -> None:
        """A range that a network has, or asks for (`is_asked`): others may ask for it, too."""
        span = span_of(subnet)
        self._held.append(span)
        if not self._has_cursor and not is_asked:
            self.cursor = max(self.cursor, span[1] + 1)

    def take(self, prefix: int) -> str | None:
        """The next range of this many bits that overlaps with none; None when there is none."""
        size = 1 << 32 - prefix
        for begin in (self.cursor, 0):
            for first, last in self._pools:
                found = self._free(max(first, begin), last, size)
                if found is not None:
                    self._held.append((found, found + size - 1))
                    self.cursor = found + size
                    return f"{address_text(found)}/{prefix}"
        return None

    def is_free(self, subnet: str) -> bool:
        """Whether a range lies in a pool, and overlaps with none that is held."""
        first, last = span_of(subnet)
        is_ours = any(begin <= first and last <= end for begin, end in self._pools)
        return is_ours and self._clash(first, last) is None

    def _free(self, begin: int, end: int, size: int) -> int | None:
        first = -(-begin // size) * size
        while first + size - 1 <= end:
            clash = self._clash(first, first + size - 1)
            if clash is None:
                return first
            # Beyond what is in the way, so that a wide range is passed in one step.
            first = -(-(clash + 1) // size) * size
        return None

    def _clash(self, first: int, last: int) -> int | None:
        """Where what overlaps ends."""
        ends = (end for begin, end in self._held if begin <= last and first <= end)
        return max(ends, default=None)


def do_overlap(one: str, other: str) -> bool:
    """Whether two ranges have an address in common."""
    (first, last), (begin, end) = span_of(one), span_of(other)
    return begin <= last and first <= end


# Where Swarm has them too: above the ports people choose, below the kernel's own.
DYNAMIC_PORT_FIRST = 30_000
DYNAMIC_PORT_LAST = 32_767


def ports_for(service: Service, services: Iterable[Service]) -> tuple[Port, ...]:
    """The service's ports, with published numbers for those that have none. Raises LookupError when
    none is free.

    Numbers in the spec were checked when it came in. Services may share one in host mode, where the
    scheduler keeps their tasks apart; a dynamic number is never shared. Dynamic ports keep their
    number.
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
    # Several ports may be alike but for their numbers.
    before: dict[tuple[int, Protocol, str, PortMode], list[int]] = {}
    for port in service.ports or ():
        if port.published is not None:
            before.setdefault(_kind(port), []).append(port.published)
    # A number that is taken stays taken, so no search has to start over.
    earlier = {kind: iter(numbers) for kind, numbers in before.items()}
    dynamic = {
        protocol: iter(range(DYNAMIC_PORT_FIRST, DYNAMIC_PORT_LAST + 1)) for protocol in Protocol
    }
    filled = []
    for port in service.spec.ports:
        number = port.published
        if number is None:
            candidates = itertools.chain(earlier.get(_kind(port), ()), dynamic[port.protocol])
            number = next((n for n in candidates if (n, port.protocol) not in taken), None)
            if number is None:
                raise LookupError(
                    f"no port from {DYNAMIC_PORT_FIRST} to {DYNAMIC_PORT_LAST} is free"
                )
            taken.add((number, port.protocol))
        filled.append(replace(port, published=number))
    return tuple(filled)


def _kind(port: Port) -> tuple[int, Protocol, str, PortMode]:
    return port.target, port.protocol, port.name, port.mode
