"""Routes the answers of published ports back to the node that the client connected to.

Clients' addresses reach the tasks unchanged, so an answer must leave by the node that its
connection came in by. In each task's namespace, rules recognize that node by the source MAC, which
is made from the node's ingress address, and mark the connection with its number. Answers get the
mark of their connection, and a routing rule for each node sends marked packets to a table with that
node as the default gateway. Every incoming packet can set the mark, so that connections survive a
new table. The packet that sets it gets it as well: a TCP socket that is made for the packet adopts
the mark (tcp_fwmark_accept), and sends all of its packets the right way.

The kernel routes an answer once before it is marked, and gives it a source address if its socket
has none. The address of the task's default route would be wrong for a UDP server that listens on
all addresses: the client would not know it. So these packets go out by the ingress network: those
from the ingress address, and those from a published UDP port without an address. A kernel that
checks sources strictly (rp_filter) asks where an answer would go, and is satisfied with that, too.

Clients choose their ports separately for each node, so two connections by two nodes may look the
same to a task. Zones distinguish them: of two that look the same, the second gets another port.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from skep.errors import Rejected
from skep.netproxy.kernel.links.core.names import address_of, check_address, mac_of
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.reader import Listing, Unfamiliar
from skep.netproxy.kernel.nft.core.writer import add_elements, delete_elements

# Node number n has routing table and rule priority BASE + n, clear of the kernel's own tables 253
# to 255. The other rules come after those of the nodes, and before that of the main table at 32766.
BASE = 10_000
NODE_NUMBER_LIMIT = 20_000
MAIN_PRIORITY, SOURCE_PRIORITY, UDP_PRIORITY = 31_001, 31_002, 31_003
RULE_PRIORITIES = range(BASE, UDP_PRIORITY + 1)
MAIN_TABLE, OWN_TABLE = 254, BASE
# Identifies Skep's rules and routes by their origin; the number isn't registered.
ROUTE_PROTOCOL = 157
BASE_RULE_COUNT, MARKING_RULE_COUNT = 3, 3


@dataclass(frozen=True, slots=True)
class SourceRoute:
    """A node that connections come in by."""

    number: int
    """1 and up; the node's own in the cluster, which never changes."""
    address: str
    """Its address on the ingress network."""

    @property
    def mac(self) -> str:
        """The MAC of its end on the ingress network."""
        return mac_of(self.address)

    @property
    def table(self) -> int:
        """The routing table that leads back to it; the priority of the rule as well."""
        return BASE + self.number


def table_of(node: str) -> str:
    """The name of the table in the namespaces of this node's tasks."""
    return writer.table_name("skepsource", node)


def body_of(interface: str) -> str:
    """The table without nodes. `interface` is the task's end of the ingress network. What comes
    there from another task, and not from a node, is dropped: a published port is the only way in.

    The zone is the end of the source MAC, and holds for incoming packets only. So the kernel
    notices that the answers of two connections look the same, and changes the port of the second
    one; for that it needs the chain `parting`, though it is empty.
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
  chain answering {{
    type route hook output priority -150
    ct mark != 0 meta mark set ct mark
  }}
"""


def check_routes(routes: Iterable[SourceRoute]) -> frozenset[SourceRoute]:
    """Raises Rejected for impossible numbers or addresses, and for those that two nodes share."""
    found = frozenset(routes)
    for route in found:
        if not 0 < route.number <= NODE_NUMBER_LIMIT:
            raise Rejected(f"node number {route.number} is not 1 to {NODE_NUMBER_LIMIT}")
        check_address(route.address, f"node number {route.number}")
    for name in ("number", "address"):
        values = [getattr(route, name) for route in found]
        if len(set(values)) < len(values):
            twice = sorted(value for value in set(values) if values.count(value) > 1)
            raise Rejected(f"nodes share the ingress {name} {twice[0]}; each needs its own")
    return found


def change(
    node: str,
    interface: str,
    now: frozenset[SourceRoute] | None,
    wanted: frozenset[SourceRoute],
) -> str:
    """The transaction from `now` (None: no table, or one to replace) to `wanted`; "" for none."""
    table = table_of(node)
    lines = writer.new_table(table, body_of(interface)) if now is None else []
    before = _marks(now or ())
    after = _marks(wanted)
    old = [mac for mac in sorted(before) if after.get(mac) != before[mac]]
    new = [mac for mac in sorted(after) if before.get(mac) != after[mac]]
    lines += delete_elements(table, "nodes", old)
    lines += add_elements(table, "nodes", (f"{mac} : {after[mac]}" for mac in new))
    return "\n".join(lines) + "\n" if lines else ""


def _marks(routes: Iterable[SourceRoute]) -> dict[str, int]:
    return {route.mac: route.number for route in routes}


def read_table(interface: str, listing: Listing) -> frozenset[SourceRoute] | None:
    """The nodes in a listed table; None if it isn't as this release makes it."""
    if writer.layout_mark(body_of(interface)) not in listing.rules:
        return None
    if listing.base_rule_count() != BASE_RULE_COUNT:
        return None
    if len(listing.rules["marking"]) != MARKING_RULE_COUNT:
        return None
    try:
        return frozenset(_read_node(element) for element in listing.elements["nodes"])
    except (Unfamiliar, LookupError, ValueError):
        return None


def _read_node(element: object) -> SourceRoute:
    match element:
        case [str(mac), int(number)] if address_of(mac):
            return SourceRoute(number, address_of(mac))
    raise Unfamiliar(f"a node {element!r}")


@dataclass(frozen=True, slots=True)
class IngressLink:
    """A task's end of the ingress network."""

    interface: str
    address: str
    gateway: str
    """Its own node's address there."""


@dataclass(frozen=True, slots=True)
class Rule:
    """A routing rule: the packets that it is for, and the table to look in.

    `is_sourceless` stands for packets without a source address; `has_no_default` ignores the
    table's default route.
    """

    priority: int
    table: int
    mark: int | None = None
    source: str | None = None
    udp_port: int | None = None
    is_sourceless: bool = False
    has_no_default: bool = False


@dataclass(frozen=True, slots=True)
class Routing:
    """Rules, and default gateways by table."""

    rules: frozenset[Rule]
    gateways: Mapping[int, str]


def routing_of(
    link: IngressLink, routes: Iterable[SourceRoute], udp_ports: Iterable[int]
) -> Routing:
    """The routing of a task that connections reach by these nodes. `udp_ports` are its published
    ones."""
    listed = list(routes)
    rules = {Rule(route.table, route.table, mark=route.number) for route in listed}
    rules.add(Rule(MAIN_PRIORITY, MAIN_TABLE, has_no_default=True))
    rules.add(Rule(SOURCE_PRIORITY, OWN_TABLE, source=link.address))
    for port in udp_ports:
        rules.add(Rule(UDP_PRIORITY, OWN_TABLE, udp_port=port, is_sourceless=True))
    gateways = {route.table: route.address for route in listed}
    return Routing(frozenset(rules), {OWN_TABLE: link.gateway, **gateways})


NO_ROUTING = Routing(frozenset(), {})


def changes(now: Routing, wanted: Routing) -> tuple[Routing, Routing]:
    """The routing to add, and that to remove afterwards."""
    added = dict(wanted.gateways.items() - now.gateways.items())
    removed = {table: now.gateways[table] for table in now.gateways.keys() - wanted.gateways.keys()}
    return Routing(wanted.rules - now.rules, added), Routing(now.rules - wanted.rules, removed)


def check_link(link: IngressLink) -> None:
    """Raises Rejected for anything but addresses."""
    check_address(link.address, f"address of {link.interface}")
    check_address(link.gateway, f"gateway of {link.interface}")
