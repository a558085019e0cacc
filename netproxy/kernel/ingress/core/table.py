"""The node's nftables table: published ports, and tasks' connections out of the cluster.

A new connection to one of the node's own addresses at a published port is sent to one of the
service's tasks over the ingress network, in turn, with the client's address unchanged
(`return_routes` describes the way back). The relay serves loopback addresses and IPv6.

The port of a service without tasks refuses at once. If a new connection to a published port arrives
untranslated, it was looked up while the table changed, and is dropped: otherwise the kernel would
leave the client's port untranslated for minutes. The client repeats its attempt after a second.

Packets from the node's gateway subnets to the outside leave with the node's address, also on their
way to a published port: other nodes may have the same subnets, and the port may lead to the very
task that connects. No connection may come in by that way.

A task's answer on a connection that this node doesn't know (any more) is reset: its client couldn't
use it. So the task's end of it doesn't stay open.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from skep.errors import Rejected
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY, check_address
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.round_robin import (
    BACKEND_LIMIT,
    Drawn,
    Rotations,
    Target,
    map_of,
    turn,
    with_gone,
)
from skep.netproxy.kernel.nft.core.writer import (
    PROTOCOL_NAMES,
    PROTOCOL_NUMBERS,
    add_elements,
    delete_elements,
    verdict_lines,
)

PortKey = tuple[int, int]
"""Protocol number and published port."""
# The priority of a packet for a task that the rules have let through as a new connection. BPF reads
# it (see `notrack`), and the link to the ingress network clears it. No traffic class has it.
NEW_PRIORITY = 0x7FFF_7FFF


@dataclass(frozen=True, slots=True)
class IngressPort:
    """An open port of a service, and the addresses of its tasks."""

    protocol: str
    published: int
    target: int
    backends: tuple[str, ...]
    service_name: str = ""


@dataclass(frozen=True, slots=True)
class Egress:
    """The node's gateway subnets, whose packets leave with the node's address except to the subnets
    of the ingress network (`overlays`), all as a.b.c.d/n. The UDP ports `untracked` carry the
    networks between nodes; connection tracking there would cost a tenth of every packet."""

    gateways: tuple[str, ...] = ()
    overlays: tuple[str, ...] = ()
    untracked: tuple[int, ...] = ()


@dataclass(frozen=True)
class IngressTable:
    """The contents of the table."""

    rotations: Rotations[PortKey] = field(default_factory=Rotations)
    refused: frozenset[PortKey] = frozenset()
    gateways: frozenset[str] = frozenset()
    overlays: frozenset[str] = frozenset()
    untracked: frozenset[int] = frozenset()

    def published(self) -> frozenset[PortKey]:
        """All open ports, with or without tasks."""
        return self.refused | frozenset(self.rotations.drawn)

    def ports(self) -> tuple[IngressPort, ...]:
        """The ports, without the names of their services."""
        found = []
        for protocol, published in sorted(self.published()):
            target = self.rotations.target((protocol, published)) or Target((), published)
            name, port = PROTOCOL_NAMES[protocol], target.port or published
            found.append(IngressPort(name, published, port, target.backends))
        return tuple(found)

    def check_invariants(self) -> None:
        """A port is either served or refused."""
        assert not self.refused & set(self.rotations.drawn)
        self.rotations.check_invariants()


@dataclass(frozen=True)
class Change:
    """One transaction: its text ("" for none), and the table after it."""

    script: str
    after: IngressTable
    touched: tuple[PortKey, ...] = ()
    """The ports whose old flows may now lead astray, and must be dropped. Those that only gain
    tasks are left out, since the kernel goes through all flows to find them."""


def table_of(node: str) -> str:
    """The name of the node's table."""
    return writer.table_name("skep", node)


# This runs for every packet both ways, so it has few steps.
COUNTED = """\
    meta l4proto 6 ct status dnat counter name ct original proto-dst map @traffic_6
    meta l4proto 17 ct status dnat counter name ct original proto-dst map @traffic_17
"""


def body_of(interface: str, map_type: str) -> str:
    """The table without ports. `interface` is the node's link to the ingress network, `map_type`
    one of `MAP_TYPES`."""
    key = "meta l4proto . th dport"
    return f"""\
  map ports {{
    type inet_proto . inet_service : verdict
  }}
  map guard {{
    type inet_proto . inet_service : verdict
  }}
  map traffic_6 {{
    type inet_service : counter
  }}
  map traffic_17 {{
    type inet_service : counter
  }}
  set gateways {{
    type ipv4_addr
    flags interval
  }}
  set overlays {{
    type ipv4_addr
    flags interval
  }}
  set untracked {{
    type inet_service
  }}
{map_of(map_type)}{writer.GUARD_CHAINS}\
  chain carried_in {{
    type filter hook prerouting priority -300
    udp dport @untracked notrack
  }}
  chain carried_out {{
    type filter hook output priority -300
    udp dport @untracked notrack
  }}
  chain prerouting {{
    type nat hook prerouting priority -100
    fib daddr type local {key} vmap @ports
  }}
  chain output {{
    type nat hook output priority -100
    ip daddr != 127.0.0.0/8 fib daddr type local {key} vmap @ports
  }}
  chain input {{
    type filter hook input priority 0
    ct state new ct status ! dnat ip daddr != 127.0.0.0/8 fib daddr type local {key} vmap @guard
{COUNTED}\
  }}
  chain forward {{
    type filter hook forward priority 0
    oifname "{interface}" ct state new ct status ! dnat goto stray
    oifname "{HOST_GATEWAY}" ct state new drop
    iifname "{interface}" ct state new tcp flags & syn == 0 reject with tcp reset
  }}
  chain leaving {{
    type filter hook postrouting priority 0
{COUNTED}\
  }}
  chain masquerading {{
    type nat hook postrouting priority 100
    oifname "{interface}" meta priority set {NEW_PRIORITY >> 16:x}:{NEW_PRIORITY & 0xFFFF:x}
    ip saddr @gateways ct status dnat masquerade
    ip saddr @gateways ip daddr != @overlays ip daddr != @gateways masquerade
  }}
"""


# Rules in the base chains of `body_of`. If there are fewer, another program has changed the table.
BASE_RULE_COUNT = 15


def chain_of(key: PortKey) -> str:
    """The chain of one port."""
    return f"port_{key[0]}_{key[1]}"


def connections_of(key: PortKey) -> str:
    """The counter of one port's new connections."""
    return f"connections_{key[0]}_{key[1]}"


def traffic_of(key: PortKey) -> str:
    """The counter of one port's packets, both ways."""
    return f"traffic_{key[0]}_{key[1]}"


def check_ports(ports: Iterable[IngressPort]) -> dict[PortKey, IngressPort]:
    """The ports by key. Raises Rejected for invalid ones."""
    found: dict[PortKey, IngressPort] = {}
    for port in ports:
        where = f"published port {port.published}/{port.protocol}"
        number = PROTOCOL_NUMBERS.get(port.protocol)
        if number is None:
            raise Rejected(f"{where}: the protocol is tcp or udp")
        for name, value in (("published", port.published), ("target", port.target)):
            if not 0 < value < 65536:
                raise Rejected(f"{where}: {name} is {value}, and ports are 1 to 65535", field=name)
        if (number, port.published) in found:
            raise Rejected(f"{where} is given twice; give each to one service")
        if len(port.backends) > BACKEND_LIMIT:
            raise Rejected(f"{where}: {len(port.backends)} tasks; at most {BACKEND_LIMIT} fit")
        for address in port.backends:
            check_address(address, where)
        found[number, port.published] = port
    return found


def change(
    node: str,
    body: str,
    now: IngressTable | None,
    ports: Iterable[IngressPort],
    egress: Egress,
) -> Change:
    """The transaction from `now` (None: no table, or one to replace) to these ports. `body` is that
    of `body_of`. Raises Rejected."""
    wanted = check_ports(ports)
    table = table_of(node)
    lines = writer.new_table(table, body) if now is None else []
    before = now or IngressTable()
    targets, refused = _split(wanted)
    turned = turn(before.rotations, with_gone(before.rotations, targets))
    after = IngressTable(
        # Leftovers are removed with the next change.
        turned.after if turned.touched else before.rotations,
        refused,
        _subnets(egress.gateways),
        _subnets(egress.overlays),
        frozenset(egress.untracked),
    )
    new = sorted(after.published() - before.published())
    gone = sorted(before.published() - after.published())
    for name in ("gateways", "overlays"):
        lines += _set_lines(table, name, getattr(before, name), getattr(after, name))
    untracked = [frozenset(map(str, each.untracked)) for each in (before, after)]
    lines += _set_lines(table, "untracked", *untracked)
    lines += _counter_lines(table, new)
    if turned.touched:
        lines += turned.lines(table, chain_of, _rules_of)
    lines += verdict_lines(table, "ports", _chains(before), _chains(after))
    lines += verdict_lines(table, "guard", _guards(before), _guards(after))
    lines += turned.removal_lines(table, chain_of)
    lines += _lines_without_counters(table, gone)
    lost = (
        key
        for key in turned.touched
        if not _has_grown(before.rotations.target(key), targets.get(key))
    )
    touched = tuple(sorted({*lost, *gone, *new}))
    return Change("\n".join(lines) + "\n" if lines else "", after if lines else before, touched)


def _has_grown(before: Target | None, after: Target | None) -> bool:
    """Whether a port had backends, and still has all of them."""
    if before is None or after is None:
        return False
    return before.port == after.port and set(before.backends) <= set(after.backends)


def check_egress(egress: Egress) -> None:
    """Raises Rejected for invalid subnets."""
    _subnets(egress.gateways)
    _subnets(egress.overlays)


def udp_targets(ports: Iterable[IngressPort], address: str) -> frozenset[int]:
    """The UDP ports that the task with this address serves."""
    return frozenset(p.target for p in ports if p.protocol == "udp" and address in p.backends)


def _split(
    wanted: Mapping[PortKey, IngressPort],
) -> tuple[dict[PortKey, Target], frozenset[PortKey]]:
    targets, refused = {}, set()
    for key, port in sorted(wanted.items()):
        if port.backends:
            targets[key] = Target(tuple(sorted(set(port.backends))), port.target)
        else:
            refused.add(key)
    return targets, frozenset(refused)


def _subnets(subnets: Iterable[str]) -> frozenset[str]:
    """Merge overlapping subnets, which nftables sets don't accept. Raises Rejected."""
    try:
        networks = [ipaddress.IPv4Network(subnet) for subnet in subnets]
    except ValueError as error:
        raise Rejected(f"a subnet of the node's gateways or networks: {error}") from None
    return frozenset(str(network) for network in ipaddress.collapse_addresses(networks))


def _set_lines(table: str, name: str, now: frozenset[str], then: frozenset[str]) -> list[str]:
    lines = delete_elements(table, name, sorted(now - then))
    return lines + add_elements(table, name, sorted(then - now))


def _element(key: PortKey) -> str:
    return f"{key[0]} . {key[1]}"


def _counter_lines(table: str, new: list[PortKey]) -> list[str]:
    lines = []
    for key in new:
        lines.append(f"add counter ip {table} {connections_of(key)}")
        lines.append(f"add counter ip {table} {traffic_of(key)}")
    for number in PROTOCOL_NAMES:
        mapped = (f'{key[1]} : "{traffic_of(key)}"' for key in new if key[0] == number)
        lines += add_elements(table, f"traffic_{number}", mapped)
    return lines


def _lines_without_counters(table: str, gone: list[PortKey]) -> list[str]:
    lines = []
    for number in PROTOCOL_NAMES:
        keys = (str(key[1]) for key in gone if key[0] == number)
        lines += delete_elements(table, f"traffic_{number}", keys)
    for key in gone:
        lines.append(f"delete counter ip {table} {connections_of(key)}")
        lines.append(f"delete counter ip {table} {traffic_of(key)}")
    return lines


def _rules_of(key: PortKey, drawn: Drawn) -> tuple[str, ...]:
    # nftables needs the protocol if the port is translated.
    return (f"counter name {connections_of(key)} meta l4proto {key[0]} {drawn.rule()}",)


def _chains(table: IngressTable) -> dict[str, str]:
    return {_element(key): chain_of(key) for key in table.rotations.drawn}


def _guards(table: IngressTable) -> dict[str, str]:
    guards = dict.fromkeys(map(_element, table.rotations.drawn), "stray")
    return guards | dict.fromkeys(map(_element, table.refused), "refuse")
