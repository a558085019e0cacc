"""Exact round-robin load balancing that updates backends without failing connections.

All services in a table share one map, `backends`, from numbers to addresses. Each service's chain
has a single rule, which generates the next number in the service's range and forwards the
connection to the address mapped to it:

    dnat to numgen inc mod 3 offset 8192 map @backends

A packet that is traversing a chain when a transaction commits continues in the old chain but sees
the new map. If the old range had been removed from the map, the packet would pass untranslated, and
conntrack would keep its connection that way. A new range is therefore written next to the old one,
which is removed by the next transaction. For this purpose, each service has a block of numbers with
two halves.

Rewriting a long range on every change would cost 20 ms of CPU time per thousand backends, so long
ranges are updated in place. A removed backend is replaced by a new one or by the last one, and
numbers past the new end remain for one more transaction. If a packet looks up a number after the
kernel has removed the old address but before it has added the new one, the guard drops the packet
and the sender retransmits it.

Named maps also isolate transactions on different threads, because libnftables numbers anonymous
maps with a process-wide counter.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.reader import UnexpectedRuleset

# Far larger than any realistic number of backends. A block consists of two halves of this size.
BACKEND_LIMIT = 4096
BLOCK = 2 * BACKEND_LIMIT
# Ranges of at least this length are updated in place.
IN_PLACE_THRESHOLD = 64
# Numbers, and the sum of offset and modulus, must fit into 32 bits.
BLOCK_LIMIT = 2**32 // BLOCK - 1

# Possible declarations of the map. Each works only with some libnftables versions, and the first
# that works is used. Changing the order would replace the tables on running nodes.
MAP_TYPES = ("typeof numgen inc mod 2 : ip daddr", "type mark : ipv4_addr")

K = TypeVar("K", bound=Hashable)


def map_of(map_type: str) -> str:
    """Return the declaration of the backend map."""
    return f"  map backends {{\n    {map_type}\n  }}\n"


@dataclass(frozen=True, slots=True)
class Target:
    """The backends of one service and their port. A `port` of None keeps the original port."""

    backends: tuple[str, ...]
    port: int | None = None


@dataclass(frozen=True, slots=True)
class NumgenRange:
    """The range of numbers that a service's rule generates, and the target port that it sets."""

    offset: int
    count: int
    port: int | None = None

    @property
    def numbers(self) -> range:
        """All numbers in the range."""
        return range(self.offset, self.offset + self.count)

    def rule(self) -> str:
        """Return the nftables DNAT rule."""
        port = "" if self.port is None else f" : {self.port}"
        return f"dnat to numgen inc mod {self.count} offset {self.offset} map @backends{port}"


@dataclass(frozen=True)
class RoundRobinState(Generic[K]):
    """The round-robin state of a table."""

    ranges: Mapping[K, NumgenRange] = field(default_factory=dict)
    """The number range of each service."""
    elements: Mapping[int, str] = field(default_factory=dict)
    """The contents of the backend map."""
    stale: frozenset[int] = frozenset()
    """Numbers that no rule generates anymore. The next change removes them."""

    def target(self, key: K) -> Target | None:
        """Return a service's target, or None if the service is not in the table."""
        numgen = self.ranges.get(key)
        if numgen is None:
            return None
        return Target(tuple(map(self.elements.__getitem__, numgen.numbers)), numgen.port)

    def check_invariants(self) -> None:
        """Assert that each range is complete, aligned to a half block, and alone in its block."""
        blocks = [numgen.offset // BLOCK for numgen in self.ranges.values()]
        assert len(set(blocks)) == len(blocks), "two services in one block"
        for key, numgen in self.ranges.items():
            assert numgen.offset % BACKEND_LIMIT == 0, (key, numgen)
            assert 0 < numgen.count <= BACKEND_LIMIT, (key, numgen)
            assert self.target(key) is not None
        in_use = {number for numgen in self.ranges.values() for number in numgen.numbers}
        assert self.stale == self.elements.keys() - in_use


def observed_state(
    ranges: Mapping[K, NumgenRange], elements: Mapping[int, str]
) -> RoundRobinState[K]:
    """Build the round-robin state from the ranges and map elements read from a table."""
    in_use = {number for numgen in ranges.values() for number in numgen.numbers}
    return RoundRobinState(ranges, elements, frozenset(elements.keys() - in_use))


@dataclass(frozen=True)
class BackendUpdate(Generic[K]):
    """The part of a transaction that updates backends.

    Services in `updated` are modified in place and keep their rules.
    """

    after: RoundRobinState[K]
    added: tuple[K, ...]
    changed: tuple[K, ...]
    updated: tuple[K, ...]
    removed: tuple[K, ...]
    elements_to_add: Mapping[int, str]
    elements_to_delete: tuple[int, ...]

    @property
    def touched(self) -> frozenset[K]:
        """All services whose backends change."""
        return frozenset((*self.added, *self.changed, *self.updated, *self.removed))

    def lines(
        self,
        table: str,
        chain_of: Callable[[K], str],
        rules_of: Callable[[K, NumgenRange], tuple[str, ...]],
    ) -> list[str]:
        """Return the commands that update the backend map and the service chains.

        The caller adds the commands that jump to the chains.
        """
        lines = writer.delete_elements(table, "backends", map(str, self.elements_to_delete))
        lines += writer.add_elements(
            table,
            "backends",
            (f"{number} : {address}" for number, address in self.elements_to_add.items()),
        )
        lines += [f"add chain ip {table} {chain_of(key)}" for key in self.added]
        lines += [f"flush chain ip {table} {chain_of(key)}" for key in self.changed]
        for key in (*self.added, *self.changed):
            for rule in rules_of(key, self.after.ranges[key]):
                lines.append(f"add rule ip {table} {chain_of(key)} {rule}")
        return lines

    def removal_lines(self, table: str, chain_of: Callable[[K], str]) -> list[str]:
        """Return the commands that delete chains. Nothing may still reference the chains."""
        return [f"delete chain ip {table} {chain_of(key)}" for key in self.removed]


def plan_update(
    current: RoundRobinState[K], desired: Mapping[K, Target | None]
) -> BackendUpdate[K]:
    """Plan the update that sets the targets of the given services.

    A target of None removes the service, and any other target must have backends. Services that are
    not listed stay unchanged.
    """
    to_delete = set(current.stale)
    ranges, stale = dict(current.ranges), set[int]()
    to_add: dict[int, str] = {}
    added: list[K] = []
    changed: list[K] = []
    updated: list[K] = []
    removed: list[K] = []
    # A block with stale elements is not free, because in-flight packets may still use it.
    blocks = _free_blocks(current)
    for key, target in desired.items():
        before, old = current.target(key), current.ranges.get(key)
        if target is None:
            if old is not None:
                removed.append(key)
                stale.update(old.numbers)
                del ranges[key]
            continue
        assert 0 < len(target.backends) <= BACKEND_LIMIT, (key, len(target.backends))
        count = len(target.backends)
        if before is None or old is None:
            added.append(key)
            ranges[key] = NumgenRange(next(blocks) * BLOCK, count, target.port)
            to_add.update(zip(ranges[key].numbers, target.backends, strict=True))
        elif _is_same(before, target):
            continue
        elif min(old.count, count) >= IN_PLACE_THRESHOLD:
            ranges[key] = NumgenRange(old.offset, count, target.port)
            new_elements = zip(
                ranges[key].numbers, _update_in_place(before.backends, target.backends), strict=True
            )
            old_elements = dict(zip(old.numbers, before.backends, strict=True))
            to_add.update(
                (number, address)
                for number, address in new_elements
                if old_elements.get(number) != address
            )
            stale.update(old.numbers[count:])
            (updated if ranges[key] == old else changed).append(key)
        else:
            changed.append(key)
            ranges[key] = NumgenRange(old.offset ^ BACKEND_LIMIT, count, target.port)
            to_add.update(zip(ranges[key].numbers, target.backends, strict=True))
            stale.update(old.numbers)
    to_delete |= to_add.keys() & current.elements.keys()
    elements = dict(current.elements)
    for number in to_delete:
        del elements[number]
    elements.update(to_add)
    return BackendUpdate(
        after=RoundRobinState(ranges, elements, frozenset(stale)),
        added=tuple(added),
        changed=tuple(changed),
        updated=tuple(updated),
        removed=tuple(removed),
        elements_to_add=to_add,
        elements_to_delete=tuple(sorted(to_delete)),
    )


def with_removals(
    current: RoundRobinState[K], desired: Mapping[K, Target]
) -> dict[K, Target | None]:
    """Return `desired` with a removal (None) for each service that exists only in `current`."""
    return {**dict.fromkeys(key for key in current.ranges if key not in desired), **desired}


def _is_same(left: Target, right: Target) -> bool:
    """Return whether two targets are equal, ignoring backend order.

    In-place updates can reorder the backends.
    """
    return left.port == right.port and sorted(left.backends) == sorted(right.backends)


def _update_in_place(current: tuple[str, ...], backends: tuple[str, ...]) -> list[str]:
    """Order the new backends so that as many as possible keep their current map key."""
    desired, existing = set(backends), set(current)
    count = len(backends)
    spare = iter(
        [a for a in current[count:] if a in desired] + [a for a in backends if a not in existing]
    )
    return [*(a if a in desired else next(spare) for a in current[:count]), *spare]


def _free_blocks(current: RoundRobinState[K]) -> Iterator[int]:
    """Yield the free blocks lazily, since most changes need none."""
    used = {number // BLOCK for number in current.elements}
    yield from (block for block in range(BLOCK_LIMIT) if block not in used)


def read_rule(expressions: list[Any]) -> NumgenRange:
    """Parse a service's DNAT rule. Raises UnexpectedRuleset."""
    match expressions[-1] if expressions else None:
        case {
            "dnat": {
                "addr": {
                    "map": {
                        "key": {
                            "numgen": {"mode": "inc", "mod": int(count), "offset": int(offset)}
                        },
                        "data": "@backends",
                    }
                },
                **rest,
            }
        }:
            port = rest.get("port")
            return NumgenRange(offset, count, port if isinstance(port, int) else None)
    raise UnexpectedRuleset(f"unexpected rule {expressions!r}")


def read_backends(elements: list[Any]) -> dict[int, str]:
    """Parse the backend map. Raises UnexpectedRuleset."""
    backends: dict[int, str] = {}
    for element in elements:
        match element:
            case [int(number), str(address)]:
                backends[number] = address
            case _:
                raise UnexpectedRuleset(f"unexpected backend {element!r}")
    return backends
