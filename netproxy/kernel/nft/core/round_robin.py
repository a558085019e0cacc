"""Exact round robin over changing backends, without a moment in which connections fail.

All services of a table share one map, `backends`, from numbers to addresses. The only rule of a
service's chain draws the next number of its run, and sends the connection to the address there:

    dnat to numgen inc mod 3 offset 8192 map @backends

A packet that is in a chain while a transaction is committed continues in the old chain, but sees
the new map. If the old run were gone from the map, the packet would pass untranslated, and the
kernel would remember that for its connection. So a new run is written beside the old one, which is
removed with the next transaction. For this each service has a block of numbers with two halves.

Writing a long run again for each change would take 20 ms of processor time per thousand backends.
It is changed in place: a removed backend is replaced by a new one or by the last one, and numbers
beyond the new end stay for one more transaction. A packet that looks up a number between the
kernel's removal of the old address and its addition of the new one is dropped by the guard, and its
sender repeats it.

Named maps also keep transactions of several threads apart: libnftables numbers nameless ones by one
counter for the whole process.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.reader import Unfamiliar

# Far more than any service has had. A block has two halves of this size.
BACKEND_LIMIT = 4096
BLOCK = 2 * BACKEND_LIMIT
# Runs of at least this length are changed in place.
IN_PLACE_FROM = 64
# Numbers, and the sum of offset and modulus, must fit into 32 bits.
BLOCK_LIMIT = 2**32 // BLOCK - 1

# Declarations of the map. Each works only with some versions of libnftables, and the first one that
# does is used. Another order would replace the tables of running nodes.
MAP_TYPES = ("typeof numgen inc mod 2 : ip daddr", "type mark : ipv4_addr")

K = TypeVar("K", bound=Hashable)


def map_of(map_type: str) -> str:
    """The declaration of the map of backends."""
    return f"  map backends {{\n    {map_type}\n  }}\n"


@dataclass(frozen=True, slots=True)
class Target:
    """The backends of one service, and the port there (None: the original one)."""

    backends: tuple[str, ...]
    port: int | None = None


@dataclass(frozen=True, slots=True)
class Drawn:
    """The numbers that a service's rule draws from, and the port that it sets."""

    offset: int
    count: int
    port: int | None = None

    @property
    def numbers(self) -> range:
        """All numbers of the run."""
        return range(self.offset, self.offset + self.count)

    def rule(self) -> str:
        """The rule for nftables."""
        port = "" if self.port is None else f" : {self.port}"
        return f"dnat to numgen inc mod {self.count} offset {self.offset} map @backends{port}"


@dataclass(frozen=True)
class Rotations(Generic[K]):
    """The runs of a table's services, and the contents of its map. The next change removes the
    numbers `left`, which no rule draws any more."""

    drawn: Mapping[K, Drawn] = field(default_factory=dict)
    elements: Mapping[int, str] = field(default_factory=dict)
    left: frozenset[int] = frozenset()

    def target(self, key: K) -> Target | None:
        """A service's target; None if the table doesn't have the service."""
        drawn = self.drawn.get(key)
        if drawn is None:
            return None
        return Target(tuple(map(self.elements.__getitem__, drawn.numbers)), drawn.port)

    def check_invariants(self) -> None:
        """Each run is complete, begins at a half, and has a block of its own."""
        blocks = [drawn.offset // BLOCK for drawn in self.drawn.values()]
        assert len(set(blocks)) == len(blocks), "two services in one block"
        for key, drawn in self.drawn.items():
            assert drawn.offset % BACKEND_LIMIT == 0, (key, drawn)
            assert 0 < drawn.count <= BACKEND_LIMIT, (key, drawn)
            assert self.target(key) is not None
        in_use = {number for drawn in self.drawn.values() for number in drawn.numbers}
        assert self.left == self.elements.keys() - in_use


def found(drawn: Mapping[K, Drawn], elements: Mapping[int, str]) -> Rotations[K]:
    """The rotations that were read from a table."""
    in_use = {number for each in drawn.values() for number in each.numbers}
    return Rotations(drawn, elements, frozenset(elements.keys() - in_use))


@dataclass(frozen=True)
class Turn(Generic[K]):
    """The part of a transaction that concerns backends. The rules of services that are `updated` in
    place stay as they are."""

    after: Rotations[K]
    added: tuple[K, ...]
    changed: tuple[K, ...]
    updated: tuple[K, ...]
    removed: tuple[K, ...]
    put: Mapping[int, str]
    taken: tuple[int, ...]

    @property
    def touched(self) -> frozenset[K]:
        """All services whose backends change."""
        return frozenset((*self.added, *self.changed, *self.updated, *self.removed))

    def lines(
        self,
        table: str,
        chain_of: Callable[[K], str],
        rules_of: Callable[[K, Drawn], tuple[str, ...]],
    ) -> list[str]:
        """The lines about backends and chains. The caller adds those that jump to the chains."""
        lines = writer.delete_elements(table, "backends", map(str, self.taken))
        lines += writer.add_elements(
            table, "backends", (f"{number} : {address}" for number, address in self.put.items())
        )
        lines += [f"add chain ip {table} {chain_of(key)}" for key in self.added]
        lines += [f"flush chain ip {table} {chain_of(key)}" for key in self.changed]
        for key in (*self.added, *self.changed):
            for rule in rules_of(key, self.after.drawn[key]):
                lines.append(f"add rule ip {table} {chain_of(key)} {rule}")
        return lines

    def removal_lines(self, table: str, chain_of: Callable[[K], str]) -> list[str]:
        """The lines that remove chains, to which nothing may jump any more."""
        return [f"delete chain ip {table} {chain_of(key)}" for key in self.removed]


def turn(now: Rotations[K], wanted: Mapping[K, Target | None]) -> Turn[K]:
    """The change that gives these services their targets, or removes them (None). Others stay.
    Targets must have backends."""
    taken = set(now.left)
    drawn, left = dict(now.drawn), set[int]()
    put: dict[int, str] = {}
    added: list[K] = []
    changed: list[K] = []
    updated: list[K] = []
    removed: list[K] = []
    # A block with leftovers isn't free, since late packets may still draw from it.
    blocks = _free_blocks(now)
    for key, target in wanted.items():
        before, old = now.target(key), now.drawn.get(key)
        if target is None:
            if old is not None:
                removed.append(key)
                left.update(old.numbers)
                del drawn[key]
            continue
        assert 0 < len(target.backends) <= BACKEND_LIMIT, (key, len(target.backends))
        count = len(target.backends)
        if before is None or old is None:
            added.append(key)
            drawn[key] = Drawn(next(blocks) * BLOCK, count, target.port)
            put.update(zip(drawn[key].numbers, target.backends, strict=True))
        elif _is_same(before, target):
            continue
        elif min(old.count, count) >= IN_PLACE_FROM:
            drawn[key] = Drawn(old.offset, count, target.port)
            run = zip(
                drawn[key].numbers, _update_in_place(before.backends, target.backends), strict=True
            )
            stays = dict(zip(old.numbers, before.backends, strict=True))
            put.update((number, address) for number, address in run if stays.get(number) != address)
            left.update(old.numbers[count:])
            (updated if drawn[key] == old else changed).append(key)
        else:
            changed.append(key)
            drawn[key] = Drawn(old.offset ^ BACKEND_LIMIT, count, target.port)
            put.update(zip(drawn[key].numbers, target.backends, strict=True))
            left.update(old.numbers)
    taken |= put.keys() & now.elements.keys()
    elements = dict(now.elements)
    for number in taken:
        del elements[number]
    elements.update(put)
    return Turn(
        after=Rotations(drawn, elements, frozenset(left)),
        added=tuple(added),
        changed=tuple(changed),
        updated=tuple(updated),
        removed=tuple(removed),
        put=put,
        taken=tuple(sorted(taken)),
    )


def with_gone(now: Rotations[K], wanted: Mapping[K, Target]) -> dict[K, Target | None]:
    """`wanted`, and the removal of all other services."""
    return {**dict.fromkeys(key for key in now.drawn if key not in wanted), **wanted}


def _is_same(one: Target, other: Target) -> bool:
    """Whether targets are equal in any order, which changes in place alter."""
    return one.port == other.port and sorted(one.backends) == sorted(other.backends)


def _update_in_place(run: tuple[str, ...], backends: tuple[str, ...]) -> list[str]:
    """The new run, in which as many backends as possible keep their number."""
    stays, was = set(backends), set(run)
    count = len(backends)
    spare = iter([a for a in run[count:] if a in stays] + [a for a in backends if a not in was])
    return [*(a if a in stays else next(spare) for a in run[:count]), *spare]


def _free_blocks(now: Rotations[K]) -> Iterator[int]:
    """Lazily, since most changes need none."""
    used = {number // BLOCK for number in now.elements}
    yield from (block for block in range(BLOCK_LIMIT) if block not in used)


def read_rule(expressions: list[Any]) -> Drawn:
    """Read a service's rule. Raises Unfamiliar."""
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
            return Drawn(offset, count, port if isinstance(port, int) else None)
    raise Unfamiliar(f"a rule {expressions!r}")


def read_backends(elements: list[Any]) -> dict[int, str]:
    """Read the map of backends. Raises Unfamiliar."""
    found: dict[int, str] = {}
    for element in elements:
        match element:
            case [int(number), str(address)]:
                found[number] = address
            case _:
                raise Unfamiliar(f"a backend {element!r}")
    return found
