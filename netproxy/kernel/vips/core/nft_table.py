"""The table of virtual addresses in a task's own namespace, for kernels that can't run the BPF
programs.

It sends packets for a VIP, whatever the port, to the service's tasks in turn, and a backend sees
the task's own address. The VIP needs a route, since the kernel looks for one first: the default
route, or that of the network.

As with published ports, a service without tasks refuses at once, and untranslated packets for a VIP
are dropped before the kernel remembers their connection as untranslated; see `ingress.core.table`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from skep.errors import Rejected
from skep.netproxy.kernel.links.core.names import check_address
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.reader import Listing, Unfamiliar, target_of
from skep.netproxy.kernel.nft.core.round_robin import (
    BACKEND_LIMIT,
    Drawn,
    Rotations,
    Target,
    found,
    map_of,
    read_backends,
    read_rule,
    turn,
)
from skep.netproxy.kernel.nft.core.writer import verdict_lines

# They count flows to VIPs, all and those of UDP: while there are none, none need to be moved.
FLOWS, UDP_FLOWS = "flows", "udp_flows"
BASE_RULE_COUNT = 3


def body_of(map_type: str) -> str:
    """The table without VIPs; `map_type` is one of `MAP_TYPES`.

    The rule about `ct status` has a second purpose: in a namespace without any rule about
    connections, as when the last VIP has gone, the kernel stops translating the open ones.
    """
    return f"""\
  map vips {{
    type ipv4_addr : verdict
  }}
  map guard {{
    type ipv4_addr : verdict
  }}
{map_of(map_type)}{writer.GUARD_CHAINS}\
  counter {FLOWS} {{ }}
  counter {UDP_FLOWS} {{ }}
  chain output {{
    type nat hook output priority -100
    ip daddr vmap @vips
  }}
  chain leaving {{
    type filter hook output priority 0
    ct status dnat accept
    ip daddr vmap @guard
  }}
"""


@dataclass(frozen=True)
class VipTable:
    """The content of the table, by VIP."""

    rotations: Rotations[str] = field(default_factory=Rotations)
    refused: frozenset[str] = frozenset()

    def __contains__(self, vip: str) -> bool:
        """Whether this is a VIP."""
        return vip in self.rotations.drawn or vip in self.refused

    def vips(self) -> dict[str, tuple[str, ...]]:
        """The backends of each VIP; none for those that refuse."""
        vips: dict[str, tuple[str, ...]] = dict.fromkeys(self.refused, ())
        for vip in self.rotations.drawn:
            target = self.rotations.target(vip)
            vips[vip] = target.backends if target else ()
        return dict(sorted(vips.items()))

    def check_invariants(self) -> None:
        """A VIP is either served or refused."""
        assert not self.refused & set(self.rotations.drawn)
        self.rotations.check_invariants()


EMPTY = VipTable()


@dataclass(frozen=True)
class Change:
    """One transaction: its text ("" for nothing to do), the table after it, and the VIPs whose
    backends it changes."""

    script: str
    after: VipTable
    touched: tuple[str, ...] = ()


def table_of(node: str) -> str:
    """The name of the table in the namespaces of this node's tasks."""
    return writer.table_name("skepvip", node)


def chain_of(vip: str) -> str:
    """The chain of one VIP."""
    return "vip_" + vip.replace(".", "_")


def change(
    node: str,
    body: str,
    now: VipTable | None,
    changes: Mapping[str, tuple[str, ...] | None],
) -> Change:
    """The transaction from `now` (None: no table, or one to replace) to these VIPs with their
    backends, and without those of None; others stay. `body` comes from `body_of`. Raises
    Rejected."""
    table = table_of(node)
    lines = writer.new_table(table, body) if now is None else []
    before = now or VipTable()
    check_vips(changes, before)
    turned = turn(
        before.rotations,
        {vip: Target(tuple(sorted(set(b)))) if b else None for vip, b in sorted(changes.items())},
    )
    after = VipTable(
        # Leftovers go with the next change of backends, not in a transaction of their own.
        turned.after if turned.touched else before.rotations,
        before.refused.difference(changes).union(v for v, each in changes.items() if each == ()),
    )
    if turned.touched:
        lines += turned.lines(table, chain_of, _rules_of)
    for name, chains_of in (("vips", _chains), ("guard", _guards)):
        lines += verdict_lines(table, name, chains_of(before, changes), chains_of(after, changes))
    lines += turned.removal_lines(table, chain_of)
    touched = turned.touched | (before.refused ^ after.refused)
    return Change(
        "\n".join(lines) + "\n" if lines else "",
        after if lines else before,
        tuple(sorted(touched)),
    )


def with_gone(
    now: VipTable | None, wanted: Mapping[str, tuple[str, ...]]
) -> dict[str, tuple[str, ...] | None]:
    """Adds a removal (None) to `wanted` for each VIP of the table that isn't in it."""
    there = () if now is None else (*now.rotations.drawn, *now.refused)
    return {**dict.fromkeys(vip for vip in there if vip not in wanted), **wanted}


def check_vips(changes: Mapping[str, tuple[str, ...] | None], now: VipTable = EMPTY) -> None:
    """Raises Rejected for anything but addresses, and for a VIP that leads to a VIP."""
    for vip, backends in changes.items():
        check_address(vip, "virtual address")
        if backends is None:
            continue
        if len(backends) > BACKEND_LIMIT:
            raise Rejected(f"{vip}: {len(backends)} backends; at most {BACKEND_LIMIT} fit")
        for backend in backends:
            check_address(backend, f"backend of {vip}")
            if changes.get(backend) is not None or (backend in now and backend not in changes):
                raise Rejected(f"{vip}: its backend {backend} is a virtual address itself")
    added = {vip for vip, backends in changes.items() if backends is not None and vip not in now}
    for vip, backends in now.vips().items() if added else ():
        if vip not in changes and (both := added.intersection(backends)):
            raise Rejected(f"{vip}: its backend {min(both)} is a virtual address itself")


def _rules_of(_: str, drawn: Drawn) -> tuple[str, ...]:
    counted = f"counter name {FLOWS} meta l4proto {writer.UDP} counter name {UDP_FLOWS}"
    return counted, drawn.rule()


def _chains(table: VipTable, vips: Iterable[str]) -> dict[str, str]:
    return {vip: chain_of(vip) for vip in vips if vip in table.rotations.drawn}


def _guards(table: VipTable, vips: Iterable[str]) -> dict[str, str]:
    refusing = {vip: "refuse" for vip in vips if vip in table.refused}
    return refusing | dict.fromkeys(_chains(table, vips), "stray")


def read_table(body: str, listing: Listing) -> VipTable | None:
    """Parses a listed table; None if it was made from another text."""
    if writer.layout_mark(body) not in listing.rules:
        return None
    if listing.base_rule_count() != BASE_RULE_COUNT:
        return None
    try:
        guards = dict(map(_pair, listing.elements["guard"]))
        drawn = {
            vip: read_rule(listing.rules[chain][-1])
            for vip, chain in map(_pair, listing.elements["vips"])
        }
        table = VipTable(
            found(drawn, read_backends(listing.elements["backends"])),
            frozenset(vip for vip, chain in guards.items() if chain == "refuse"),
        )
        table.check_invariants()
    except (Unfamiliar, AssertionError, LookupError, ValueError):
        return None
    return table if _guards(table, (*drawn, *table.refused)) == guards else None


def _pair(element: object) -> tuple[str, str]:
    match element:
        case [str(vip), verdict]:
            return vip, target_of(verdict)
    raise Unfamiliar(f"an element {element!r}")
