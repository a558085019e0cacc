"""Routes replies on published ports back through the node that the client connected to.

Client addresses reach tasks unchanged, so a reply must leave through the node that its connection
entered through. In each task's namespace, nftables rules identify that node by the source MAC,
which is derived from the node's ingress address, and mark the connection with the node's number.
Replies inherit the connection mark, and a routing rule for each node sends marked packets to a
table that has that node as its default gateway. Any incoming packet can set the mark, so
connections survive a replacement of the table. That packet is marked too, so a TCP socket created
for it inherits the mark (tcp_fwmark_accept) and routes all of its packets correctly.

The kernel routes a reply once before it is marked, and picks a source address if the socket has
none. For a UDP server that listens on all addresses, the source address of the task's default route
would be wrong, and the client would not recognize it. Two kinds of packets are therefore routed
through the ingress network: packets from the ingress address, and packets from a published UDP port
that have no source address yet. This also satisfies strict reverse path filtering (rp_filter).

A client picks source ports independently for each node, so connections through two nodes can have
the same tuple at the task. Conntrack zones tell them apart, and the second connection is given a
different port.

In a namespace that its task controls, the task's routes decide for everything except replies. Only
marked packets from the ingress address are routed before the task's own rules are consulted. The
other two kinds use the ingress network only if they have no other route, and nftables corrects the
source address of a datagram that is a reply.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from skep.errors import Rejected
from skep.netproxy.kernel.links.core.names import address_of, check_address, mac_of
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.reader import Listing, UnexpectedRuleset
from skep.netproxy.kernel.nft.core.writer import add_elements, delete_elements

# Node n uses routing table and rule priority BASE + n, which avoids the reserved tables 253 to 255.
# The remaining rules come after the per-node rules and before the main table's rule at 32766.
BASE = 10_000
NODE_NUMBER_LIMIT = 20_000
MAIN_PRIORITY, SOURCE_PRIORITY, UDP_PRIORITY = 31_001, 31_002, 31_003
# In a controlled namespace, the remaining rules come after those of the main and default tables.
LAST_PRIORITY = 40_000
RULE_PRIORITIES = range(1, LAST_PRIORITY + 1)
MAIN_TABLE, OWN_TABLE = 254, BASE
# An unregistered routing protocol number that identifies Skep's rules and routes.
ROUTE_PROTOCOL = 157
BASE_RULE_COUNT, CONTROLLED_RULE_COUNT, MARKING_RULE_COUNT = 3, 6, 3
# The UDP clients that a controlled namespace remembers. Conntrack forgets a flow just as soon.
CLIENT_LIMIT, CLIENT_TIMEOUT_S = 65_535, 120


@dataclass(frozen=True, slots=True)
class SourceRoute:
    """The return route to an ingress node, through which clients can connect."""

    number: int
    """The node's number, starting at 1. It is unique in the cluster and never changes."""
    address: str
    """The node's address on the ingress network."""

    @property
    def mac(self) -> str:
        """The node's MAC on the ingress network."""
        return mac_of(self.address)

    @property
    def table(self) -> int:
        """The routing table for replies through this node. Also the priority of its rule."""
        return BASE + self.number


def table_of(node: str) -> str:
    """Return the name of the nftables table in the namespaces of a node's tasks."""
    return writer.table_name("skepsource", node)


def body_of(interface: str, controlled_address: str = "") -> str:
    """Return the table definition, without any nodes.

    `interface` is the task's link to the ingress network. Connections on it from other tasks, as
    opposed to nodes, are dropped, so published ports are the only way in. `controlled_address` is
    the link's address if the task controls its namespace.

    The conntrack zone is the end of the source MAC and applies only to the original direction. The
    kernel therefore detects when two connections have the same reply tuple, and changes the port of
    the second. This requires the `parting` chain, even though it is empty.
    """
    return f"""\
  map nodes {{
    type ether_addr : mark
  }}
  chain sorting {{
    type filter hook prerouting priority -300
    iifname "{interface}" ct original zone set @ll,80,16
  }}
  chain parting {{
    type nat hook input priority 100
  }}
  chain arriving {{
    type filter hook prerouting priority -150
    iifname "{interface}" ct mark 0 goto marking
  }}
  chain marking {{
    ct mark set ether saddr map @nodes
    ct state new ct mark 0 drop
    meta mark set ct mark
  }}
{_controlled_chains(interface, controlled_address) if controlled_address else _ANSWERING}"""


_ANSWERING = """\
  chain answering {
    type route hook output priority -150
    ct mark != 0 meta mark set ct mark
  }
"""


def _controlled_chains(interface: str, address: str) -> str:
    """Return the chains for replies that leave a controlled namespace's other packets alone.

    A UDP client is recorded after the task's firewall has accepted it. Datagrams to that client
    then get the ingress address before conntrack looks them up.
    """
    is_udp, is_reply = f"meta l4proto {writer.UDP}", f"ip saddr {address} ct direction reply"
    client = "ip daddr . udp dport . udp sport"
    return f"""\
  set clients {{
    type ipv4_addr . inet_service . inet_service
    flags dynamic, timeout
    timeout {CLIENT_TIMEOUT_S}s
    size {CLIENT_LIMIT}
  }}
  chain accepted {{
    type filter hook input priority 300
    iifname "{interface}" {is_udp} update @clients {{ ip saddr . udp sport . udp dport }}
  }}
  chain addressing {{
    type filter hook output priority -300
    {is_udp} {client} @clients ip saddr set {address}
  }}
  chain answering {{
    type route hook output priority -150
    {is_reply} ct mark != 0 meta mark set ct mark
    {is_reply} {is_udp} update @clients {{ {client} }}
  }}
"""


def check_routes(routes: Iterable[SourceRoute]) -> frozenset[SourceRoute]:
    """Validate the routes and return them as a set.

    Raises:
        Rejected: A node number or address is invalid or used by more than one node.
    """
    unique = frozenset(routes)
    for route in unique:
        if not 0 < route.number <= NODE_NUMBER_LIMIT:
            raise Rejected(
                f"invalid node number {route.number}: must be between 1 and {NODE_NUMBER_LIMIT}"
            )
        check_address(route.address, f"node number {route.number}")
    for name in ("number", "address"):
        values = [getattr(route, name) for route in unique]
        if len(set(values)) < len(values):
            duplicates = sorted(value for value in set(values) if values.count(value) > 1)
            raise Rejected(
                f"duplicate ingress {name} {duplicates[0]}: must be unique for each node"
            )
    return unique


def change(
    node: str,
    interface: str,
    current: frozenset[SourceRoute] | None,
    desired: frozenset[SourceRoute],
    controlled_address: str = "",
) -> str:
    """Return the script that changes the table from `current` to `desired`, or "" if they match.

    If `current` is None, the table is created or replaced.
    """
    table, body = table_of(node), body_of(interface, controlled_address)
    lines = writer.new_table(table, body) if current is None else []
    before = _marks(current or ())
    after = _marks(desired)
    old = [mac for mac in sorted(before) if after.get(mac) != before[mac]]
    new = [mac for mac in sorted(after) if before.get(mac) != after[mac]]
    lines += delete_elements(table, "nodes", old)
    lines += add_elements(table, "nodes", (f"{mac} : {after[mac]}" for mac in new))
    return "\n".join(lines) + "\n" if lines else ""


def _marks(routes: Iterable[SourceRoute]) -> dict[str, int]:
    return {route.mac: route.number for route in routes}


def read_table(
    interface: str, listing: Listing, controlled_address: str = ""
) -> frozenset[SourceRoute] | None:
    """Parse the nodes from a table listing. Returns None if it is from another Skep version."""
    if writer.layout_mark(body_of(interface, controlled_address)) not in listing.rules:
        return None
    if listing.base_rule_count() != (
        CONTROLLED_RULE_COUNT if controlled_address else BASE_RULE_COUNT
    ):
        return None
    if len(listing.rules["marking"]) != MARKING_RULE_COUNT:
        return None
    try:
        return frozenset(_read_node(element) for element in listing.elements["nodes"])
    except (UnexpectedRuleset, LookupError, ValueError):
        return None


def _read_node(element: object) -> SourceRoute:
    match element:
        case [str(mac), int(number)] if address_of(mac):
            return SourceRoute(number, address_of(mac))
    raise UnexpectedRuleset(f"unexpected node {element!r}")


@dataclass(frozen=True, slots=True)
class IngressLink:
    """A task's link to the ingress network."""

    interface: str
    address: str
    gateway: str
    """The ingress address of the task's node."""
    is_controlled: bool = False
    """Whether the task controls its namespace."""

    @property
    def controlled_address(self) -> str:
        """The address if the task controls its namespace, or else ""."""
        return self.address if self.is_controlled else ""


@dataclass(frozen=True, slots=True)
class Rule:
    """A policy routing rule: a packet selector and the table to look up.

    `is_sourceless` matches packets that have no source address yet. `has_no_default` suppresses the
    table's default route.
    """

    priority: int
    table: int
    mark: int | None = None
    source: str | None = None
    udp_port: int | None = None
    is_sourceless: bool = False
    has_no_default: bool = False


class Gateway(NamedTuple):
    """The default route of a table. An `mtu` of 0 means that of the interface."""

    address: str
    mtu: int = 0


@dataclass(frozen=True, slots=True)
class Routing:
    """Routing rules, and the default gateway of each routing table."""

    rules: frozenset[Rule]
    gateways: Mapping[int, Gateway]


def routing_of(
    link: IngressLink,
    routes: Iterable[SourceRoute],
    udp_ports: Iterable[int],
    mtus: Mapping[str, int],
    foreign_priorities: Iterable[int] = (),
) -> Routing:
    """Return a task's policy routing rules and routes for the given ingress nodes.

    `udp_ports` are the target ports of the task's published UDP ports. `mtus` has the MTUs of the
    nodes that cannot receive the task's full-size packets, by ingress address. TCP cannot discover
    them, because the client announces its own segment size, and bridges drop packets silently.

    `foreign_priorities` are those of the task's own rules. No fixed priority precedes them, because
    the kernel puts a rule without a priority, such as wg-quick's, ahead of all others.
    """
    nodes = list(routes)
    if link.is_controlled:
        first = max(1, min([BASE, *(priority - 1 for priority in foreign_priorities if priority)]))
        rules = {Rule(first, node.table, mark=node.number, source=link.address) for node in nodes}
        source_priority = udp_priority = LAST_PRIORITY
    else:
        rules = {Rule(route.table, route.table, mark=route.number) for route in nodes}
        rules.add(Rule(MAIN_PRIORITY, MAIN_TABLE, has_no_default=True))
        source_priority, udp_priority = SOURCE_PRIORITY, UDP_PRIORITY
    rules.add(Rule(source_priority, OWN_TABLE, source=link.address))
    for port in udp_ports:
        rules.add(Rule(udp_priority, OWN_TABLE, udp_port=port, is_sourceless=True))
    gateways = {route.table: Gateway(route.address, mtus.get(route.address, 0)) for route in nodes}
    return Routing(frozenset(rules), {OWN_TABLE: Gateway(link.gateway), **gateways})


NO_ROUTING = Routing(frozenset(), {})


def changes(current: Routing, desired: Routing) -> tuple[Routing, Routing]:
    """Return the rules and routes to add, and the stale entries to remove afterward."""
    added = dict(desired.gateways.items() - current.gateways.items())
    removed = {
        table: current.gateways[table]
        for table in current.gateways.keys() - desired.gateways.keys()
    }
    return Routing(desired.rules - current.rules, added), Routing(
        current.rules - desired.rules, removed
    )


def check_link(link: IngressLink) -> None:
    """Raise Rejected unless the link's address and gateway are valid IPv4 addresses."""
    check_address(link.address, f"address of {link.interface}")
    check_address(link.gateway, f"gateway of {link.interface}")
