"""The nftables table for virtual IPs in a task's namespace, for kernels without BPF support.

It forwards packets for a VIP, on any port, to the service's tasks in round-robin order. Backends
see the client task's address. The kernel looks up a route before NAT, so the VIP must be covered by
the default route or the network's route.

As with published ports, connections to a service without tasks are refused immediately, and
untranslated packets for a VIP are dropped before conntrack records them; see `ingress.core.table`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from skep.errors import Rejected
from skep.netproxy.kernel.links.core.names import check_address
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.reader import Listing, UnexpectedRuleset, target_of
from skep.netproxy.kernel.nft.core.round_robin import (
    BACKEND_LIMIT,
    NumgenRange,
    RoundRobinState,
    Target,
    map_of,
    observed_state,
    plan_update,
    read_backends,
    read_rule,
)
from skep.netproxy.kernel.nft.core.writer import verdict_lines

# Counters for all flows to VIPs and for UDP flows. While they are zero, no conntrack entries need
# to be deleted.
FLOWS, UDP_FLOWS = "flows", "udp_flows"
BASE_RULE_COUNT = 3


def body_of(map_type: str) -> str:
    """Return the table definition, without any VIPs. `map_type` is one of `MAP_TYPES`.

    The `ct status` rule also keeps conntrack enabled. Without any conntrack rule in the namespace,
    for example after the last VIP is removed, the kernel would stop translating established
    connections.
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
    """The contents of a task's VIP table."""

    rotations: RoundRobinState[str] = field(default_factory=RoundRobinState)
    refused: frozenset[str] = frozenset()

    def __contains__(self, vip: str) -> bool:
        """Return whether an address is a VIP in the table."""
        return vip in self.rotations.ranges or vip in self.refused

    def vips(self) -> dict[str, tuple[str, ...]]:
        """Return the backends of each VIP. VIPs that refuse connections have none."""
        vips: dict[str, tuple[str, ...]] = dict.fromkeys(self.refused, ())
        for vip in self.rotations.ranges:
            target = self.rotations.target(vip)
            vips[vip] = target.backends if target else ()
        return dict(sorted(vips.items()))

    def check_invariants(self) -> None:
        """Assert that every VIP is either forwarded or refused, but not both."""
        assert not self.refused & set(self.rotations.ranges)
        self.rotations.check_invariants()


EMPTY = VipTable()


@dataclass(frozen=True)
class Change:
    """An nftables transaction.

    It holds the script ("" if nothing changes), the resulting table and the VIPs with changed
    backends.
    """

    script: str
    after: VipTable
    touched: tuple[str, ...] = ()


def table_of(node: str) -> str:
    """Return the name of the VIP table in the namespaces of a node's tasks."""
    return writer.table_name("skepvip", node)


def chain_of(vip: str) -> str:
    """Return the name of a VIP's chain."""
    return "vip_" + vip.replace(".", "_")


def change(
    node: str,
    body: str,
    current: VipTable | None,
    changes: Mapping[str, tuple[str, ...] | None],
) -> Change:
    """Return the transaction that applies `changes` to the table. Raises Rejected.

    A value of None removes the VIP, and VIPs that are not listed stay unchanged. If `current` is
    None, the table is created or replaced from `body`, the result of `body_of`.
    """
    table = table_of(node)
    lines = writer.new_table(table, body) if current is None else []
    before = current or VipTable()
    check_vips(changes, before)
    update = plan_update(
        before.rotations,
        {vip: Target(tuple(sorted(set(b)))) if b else None for vip, b in sorted(changes.items())},
    )
    after = VipTable(
        # Stale map elements are removed with the next backend change, not in a separate
        # transaction.
        update.after if update.touched else before.rotations,
        before.refused.difference(changes).union(
            v for v, backends in changes.items() if backends == ()
        ),
    )
    if update.touched:
        lines += update.lines(table, chain_of, _rules_of)
    for name, chains_of in (("vips", _chains), ("guard", _guards)):
        lines += verdict_lines(table, name, chains_of(before, changes), chains_of(after, changes))
    lines += update.removal_lines(table, chain_of)
    touched = update.touched | (before.refused ^ after.refused)
    return Change(
        "\n".join(lines) + "\n" if lines else "",
        after if lines else before,
        tuple(sorted(touched)),
    )


def with_removals(
    current: VipTable | None, desired: Mapping[str, tuple[str, ...]]
) -> dict[str, tuple[str, ...] | None]:
    """Return `desired` with a removal (None) for each VIP that exists only in `current`."""
    existing = () if current is None else (*current.rotations.ranges, *current.refused)
    return {**dict.fromkeys(vip for vip in existing if vip not in desired), **desired}


def check_vips(changes: Mapping[str, tuple[str, ...] | None], current: VipTable = EMPTY) -> None:
    """Validate VIP changes.

    Raises:
        Rejected: An address is invalid, a VIP has too many backends, or a backend is itself a VIP.
    """
    for vip, backends in changes.items():
        check_address(vip, "virtual IP")
        if backends is None:
            continue
        if len(backends) > BACKEND_LIMIT:
            raise Rejected(
                f"{vip}: too many backends ({len(backends)}); the maximum is {BACKEND_LIMIT}"
            )
        for backend in backends:
            check_address(backend, f"backend of {vip}")
            if changes.get(backend) is not None or (backend in current and backend not in changes):
                raise Rejected(f"{vip}: backend {backend} is itself a virtual IP")
    added = {
        vip for vip, backends in changes.items() if backends is not None and vip not in current
    }
    for vip, backends in current.vips().items() if added else ():
        if vip not in changes and (conflicts := added.intersection(backends)):
            raise Rejected(f"{vip}: backend {min(conflicts)} is itself a virtual IP")


def _rules_of(_: str, numgen: NumgenRange) -> tuple[str, ...]:
    counted = f"counter name {FLOWS} meta l4proto {writer.UDP} counter name {UDP_FLOWS}"
    return counted, numgen.rule()


def _chains(table: VipTable, vips: Iterable[str]) -> dict[str, str]:
    return {vip: chain_of(vip) for vip in vips if vip in table.rotations.ranges}


def _guards(table: VipTable, vips: Iterable[str]) -> dict[str, str]:
    refusing = {vip: "refuse" for vip in vips if vip in table.refused}
    return refusing | dict.fromkeys(_chains(table, vips), "stray")


def read_table(body: str, listing: Listing) -> VipTable | None:
    """Parse a table listing. Returns None if the table does not match the definition in `body`."""
    if writer.layout_mark(body) not in listing.rules:
        return None
    if listing.base_rule_count() != BASE_RULE_COUNT:
        return None
    try:
        guards = dict(map(_pair, listing.elements["guard"]))
        ranges = {
            vip: read_rule(listing.rules[chain][-1])
            for vip, chain in map(_pair, listing.elements["vips"])
        }
        table = VipTable(
            observed_state(ranges, read_backends(listing.elements["backends"])),
            frozenset(vip for vip, chain in guards.items() if chain == "refuse"),
        )
        table.check_invariants()
    except (UnexpectedRuleset, AssertionError, LookupError, ValueError):
        return None
    return table if _guards(table, (*ranges, *table.refused)) == guards else None


def _pair(element: object) -> tuple[str, str]:
    match element:
        case [str(vip), verdict]:
            return vip, target_of(verdict)
    raise UnexpectedRuleset(f"unexpected element {element!r}")
