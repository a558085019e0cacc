"""The node's nftables table, which implements published ports and egress from the cluster.

A new connection to a published port on one of the node's addresses is forwarded over the ingress
network to one of the service's tasks, in round-robin order. The client's address is preserved; see
`return_routes` for how replies are routed. The relay serves loopback and IPv6 addresses.

Connections to a service without tasks are refused immediately. A new connection that reaches a
published port untranslated (a "stray") was looked up during a table update. It is dropped, because
the kernel would otherwise leave that client port untranslated for minutes. The client retries after
one second.

Packets from the node's gateway subnets are masqueraded when they leave the cluster. They are also
masqueraded when they go to a published port, because other nodes may use the same subnets and the
port may forward to the connecting task itself. New inbound connections through the gateway are
dropped. See `confinement` for the destinations that tasks and other nodes can reach.

If a task replies on a connection that this node does not track, the node sends a reset. The client
could not use the reply, and the reset keeps the task's socket from staying open.
"""

from __future__ import annotations

import ipaddress
import itertools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from skep.errors import Rejected
from skep.netproxy.kernel.ingress.core import confinement
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY, check_address, is_address
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.round_robin import (
    BACKEND_LIMIT,
    NumgenRange,
    RoundRobinState,
    Target,
    map_of,
    plan_update,
    with_removals,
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
# Other nodes test the ingress network by connecting to this port. The input chain refuses them
# before the host's firewall can drop them.
PROBE_PORT = 9
# A task's VPN may use the same port as the node's. Responses to that port would bypass conntrack,
# so it is masqueraded as one of these.
EPHEMERAL_PORTS = "32768-49151"


@dataclass(frozen=True, slots=True)
class IngressPort:
    """A published service port and its backend addresses."""

    protocol: str
    published: int
    target: int
    backends: tuple[str, ...]
    service_name: str = ""


@dataclass(frozen=True, slots=True)
class Egress:
    """Settings for outbound traffic from the node. Subnets are in CIDR notation."""

    gateways: tuple[str, ...] = ()
    """The node's gateway subnets. Packets from them are masqueraded."""
    overlays: tuple[str, ...] = ()
    """The subnets of the ingress network. Packets to them are not masqueraded."""
    untracked: tuple[int, ...] = ()
    """The UDP ports that carry overlay traffic between nodes. They bypass conntrack, which would
    add a tenth to the cost of every packet.
    """
    uplinks: frozenset[str] = frozenset()
    """The bridges that tasks may send to; see `confinement`."""


@dataclass(frozen=True)
class IngressTable:
    """The contents of the node's nftables table."""

    rotations: RoundRobinState[PortKey] = field(default_factory=RoundRobinState)
    refused: frozenset[PortKey] = frozenset()
    gateways: frozenset[str] = frozenset()
    overlays: frozenset[str] = frozenset()
    untracked: frozenset[int] = frozenset()
    uplinks: frozenset[str] = frozenset()

    def published(self) -> frozenset[PortKey]:
        """Return all published ports, including those without tasks."""
        return self.refused | frozenset(self.rotations.ranges)

    def ports(self) -> tuple[IngressPort, ...]:
        """Return the published ports, without service names."""
        ports = []
        for protocol, published in sorted(self.published()):
            target = self.rotations.target((protocol, published)) or Target((), published)
            name, port = PROTOCOL_NAMES[protocol], target.port or published
            ports.append(IngressPort(name, published, port, target.backends))
        return tuple(ports)

    def check_invariants(self) -> None:
        """Assert that every port is either forwarded or refused, but not both."""
        assert not self.refused & set(self.rotations.ranges)
        self.rotations.check_invariants()


@dataclass(frozen=True)
class Change:
    """An nftables transaction: its script ("" if nothing changes) and the resulting table."""

    script: str
    after: IngressTable
    touched: tuple[PortKey, ...] = ()
    """The ports that may now have stale conntrack entries, which must be deleted. Ports that only
    gain tasks are omitted, because finding the entries requires a scan of all flows.
    """


def table_of(node: str) -> str:
    """Return the name of the node's nftables table."""
    return writer.table_name("skep", node)


# These rules run for every packet in both directions, so they are kept minimal.
COUNTED = """\
    meta l4proto 6 ct status dnat counter name ct original proto-dst map @traffic_6
    meta l4proto 17 ct status dnat counter name ct original proto-dst map @traffic_17
"""


def body_of(interface: str, map_type: str, mesh_port: int = 0) -> str:
    """Return the table definition, without any ports.

    `interface` is the node's link to the ingress network, and `map_type` is one of `MAP_TYPES`.
    `mesh_port` is the WireGuard port in a mesh, or else 0.
    """
    key = "meta l4proto . th dport"
    priority, tunnel_rule = -300, "udp dport @untracked notrack"
    if mesh_port:
        # A peer chooses its own endpoint. If that led into the ingress network, directly or through
        # a published port, each packet would be encapsulated forever. This rule follows DNAT.
        priority, tunnel_rule = 0, f"udp sport {mesh_port} ip daddr @overlays drop"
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
{map_of(map_type)}{writer.GUARD_CHAINS}{confinement.chains_of(interface)}\
  chain carried_in {{
    type filter hook prerouting priority -300
    udp dport @untracked iifname != "{HOST_GATEWAY}" notrack
  }}
  chain carried_out {{
    type filter hook output priority {priority}
    {tunnel_rule}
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
    type filter hook input priority -400
    iifname "{interface}" tcp dport {PROBE_PORT} reject with tcp reset
    ct state new ct status ! dnat ip daddr != 127.0.0.0/8 fib daddr type local {key} vmap @guard
{COUNTED}\
  }}
  chain forward {{
    type filter hook forward priority 0
    oifname "{interface}" ct state new ct status ! dnat goto stray
    oifname "{HOST_GATEWAY}" ct state new drop
    iifname "{interface}" ct state new tcp flags & syn == 0 reject with tcp reset
    {confinement.UNSOLICITED} iifname {{ "{interface}", "{HOST_GATEWAY}" }} goto from_task
  }}
  chain leaving {{
    type filter hook postrouting priority 0
{COUNTED}\
  }}
  chain masquerading {{
    type nat hook postrouting priority 100
    ip saddr @gateways ct status dnat masquerade
    ip saddr @gateways ip daddr != @overlays udp sport @untracked masquerade to :{EPHEMERAL_PORTS}
    ip saddr @gateways ip daddr != @overlays ip daddr != @gateways masquerade
  }}
"""


# The number of rules in the base chains of `body_of`. Fewer rules mean that another process has
# modified the table.
BASE_RULE_COUNT = 19


def chain_of(key: PortKey) -> str:
    """Return the name of a port's chain."""
    return f"port_{key[0]}_{key[1]}"


def connections_of(key: PortKey) -> str:
    """Return the name of the counter for a port's new connections."""
    return f"connections_{key[0]}_{key[1]}"


def traffic_of(key: PortKey) -> str:
    """Return the name of the counter for a port's packets in both directions."""
    return f"traffic_{key[0]}_{key[1]}"


def check_ports(ports: Iterable[IngressPort]) -> dict[PortKey, IngressPort]:
    """Validate the ports and return them by key. Raises Rejected if a port is invalid."""
    by_key: dict[PortKey, IngressPort] = {}
    for port in ports:
        subject = f"published port {port.published}/{port.protocol}"
        number = PROTOCOL_NUMBERS.get(port.protocol)
        if number is None:
            raise Rejected(f"{subject}: invalid protocol: must be tcp or udp")
        for name, value in (("published", port.published), ("target", port.target)):
            if not 0 < value < 65536:
                raise Rejected(
                    f"{subject}: invalid {name} port {value}: must be between 1 and 65535",
                    field=name,
                )
        if (number, port.published) in by_key:
            raise Rejected(
                f"{subject} is specified more than once; a port can belong to only one service"
            )
        if len(port.backends) > BACKEND_LIMIT:
            raise Rejected(
                f"{subject}: too many tasks ({len(port.backends)}); the maximum is {BACKEND_LIMIT}"
            )
        for address in itertools.filterfalse(is_address, port.backends):
            check_address(address, subject)
        by_key[number, port.published] = port
    return by_key


def change(
    node: str,
    body: str,
    current: IngressTable | None,
    ports: Iterable[IngressPort],
    egress: Egress,
) -> Change:
    """Return the transaction that updates the table to the given ports and egress settings.

    If `current` is None, the table is created or replaced from `body`, the result of `body_of`.
    Raises Rejected if a port or subnet is invalid.
    """
    desired = check_ports(ports)
    table = table_of(node)
    lines = writer.new_table(table, body) if current is None else []
    before = current or IngressTable()
    targets, refused = _split(desired)
    update = plan_update(before.rotations, with_removals(before.rotations, targets))
    after = IngressTable(
        # Stale map elements are removed with the next backend change.
        update.after if update.touched else before.rotations,
        refused,
        merge_subnets(egress.gateways),
        merge_subnets(egress.overlays),
        frozenset(egress.untracked),
        egress.uplinks,
    )
    new = sorted(after.published() - before.published())
    removed = sorted(before.published() - after.published())
    for name in ("gateways", "overlays"):
        lines += _set_lines(table, name, getattr(before, name), getattr(after, name))
    untracked = [frozenset(map(str, state.untracked)) for state in (before, after)]
    lines += _set_lines(table, "untracked", *untracked)
    uplinks = [frozenset(f'"{name}"' for name in state.uplinks) for state in (before, after)]
    lines += _set_lines(table, "uplinks", *uplinks)
    lines += _counter_lines(table, new)
    if update.touched:
        lines += update.lines(table, chain_of, _rules_of)
    lines += verdict_lines(table, "ports", _chains(before), _chains(after))
    lines += verdict_lines(table, "guard", _guards(before), _guards(after))
    lines += update.removal_lines(table, chain_of)
    lines += _counter_removal_lines(table, removed)
    shrunk = (
        key
        for key in update.touched
        if not _has_grown(before.rotations.target(key), targets.get(key))
    )
    touched = tuple(sorted({*shrunk, *removed, *new}))
    return Change("\n".join(lines) + "\n" if lines else "", after if lines else before, touched)


def _has_grown(before: Target | None, after: Target | None) -> bool:
    """Return whether a non-empty backend list has only had backends added."""
    if before is None or after is None:
        return False
    return before.port == after.port and set(before.backends) <= set(after.backends)


def check_egress(egress: Egress) -> None:
    """Raise Rejected if a subnet is invalid."""
    merge_subnets(egress.gateways)
    merge_subnets(egress.overlays)


def udp_targets(ports: Iterable[IngressPort], address: str) -> frozenset[int]:
    """Return the UDP target ports served by the task with the given address."""
    return frozenset(p.target for p in ports if p.protocol == "udp" and address in p.backends)


def _split(
    desired: Mapping[PortKey, IngressPort],
) -> tuple[dict[PortKey, Target], frozenset[PortKey]]:
    targets, refused = {}, set()
    for key, port in sorted(desired.items()):
        if port.backends:
            targets[key] = Target(tuple(sorted(set(port.backends))), port.target)
        else:
            refused.add(key)
    return targets, frozenset(refused)


def merge_subnets(subnets: Iterable[str]) -> frozenset[str]:
    """Merge overlapping subnets, which nftables sets don't accept. Raises Rejected."""
    try:
        networks = [ipaddress.IPv4Network(subnet) for subnet in subnets]
    except ValueError as error:
        raise Rejected(f"invalid gateway or network subnet: {error}") from None
    return frozenset(str(network) for network in ipaddress.collapse_addresses(networks))


def _set_lines(
    table: str, name: str, current: frozenset[str], desired: frozenset[str]
) -> list[str]:
    lines = delete_elements(table, name, sorted(current - desired))
    return lines + add_elements(table, name, sorted(desired - current))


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


def _counter_removal_lines(table: str, removed: list[PortKey]) -> list[str]:
    lines = []
    for number in PROTOCOL_NAMES:
        keys = (str(key[1]) for key in removed if key[0] == number)
        lines += delete_elements(table, f"traffic_{number}", keys)
    for key in removed:
        lines.append(f"delete counter ip {table} {connections_of(key)}")
        lines.append(f"delete counter ip {table} {traffic_of(key)}")
    return lines


def _rules_of(key: PortKey, numgen: NumgenRange) -> tuple[str, ...]:
    # nftables requires a protocol match when the port is translated.
    return (f"counter name {connections_of(key)} meta l4proto {key[0]} {numgen.rule()}",)


def _chains(table: IngressTable) -> dict[str, str]:
    return {_element(key): chain_of(key) for key in table.rotations.ranges}


def _guards(table: IngressTable) -> dict[str, str]:
    guards = dict.fromkeys(map(_element, table.rotations.ranges), "stray")
    return guards | dict.fromkeys(map(_element, table.refused), "refuse")
