"""The rules that Skep needs in ufw and firewalld, as listed in docs/guides/firewalls.md.

The commands only add rules, and can be repeated. None of them enables a firewall.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from skep.domain.address import CONTROL_PORT, VXLAN_PORT, WIREGUARD_PORT, is_plain_ip, is_public
from skep.domain.mesh import MeshLocation, split_endpoint
from skep.domain.rows.nodes import Node, parse_overlay_ports

UFW, FIREWALLD = "ufw", "firewalld"
_CONTROL_PORT = str(CONTROL_PORT)
# The range overlaps the ephemeral ports, on which any process may listen.
_STORAGE_PORTS = ("24007", "49152-60999")
_WEB_PORTS = ("80", "443")
# firewall-cmd's exit code for a zone or a policy that already exists.
_NAME_CONFLICT = 26

_UFW_TASKS = (
    "ufw allow in on skep-ing proto tcp to any port 7414,7415,7418",
    "ufw route allow out on skep-ing",
    "ufw route allow in on skep-ing",
    "ufw route allow in on skep-gw",
)
_PERMANENT = "firewall-cmd --permanent"
_FIREWALLD_TASKS = (
    f"{_PERMANENT} --new-zone skep",
    f"{_PERMANENT} --zone skep --add-interface skep-ing --add-interface skep-gw",
    f"{_PERMANENT} --zone skep --add-port 7414-7415/tcp --add-port 7418/tcp",
    f"{_PERMANENT} --new-policy skep-outbound",
    f"{_PERMANENT} --policy skep-outbound --add-ingress-zone skep",
    f"{_PERMANENT} --policy skep-outbound --add-egress-zone ANY",
    f"{_PERMANENT} --policy skep-outbound --set-target ACCEPT",
)


class Rules(NamedTuple):
    """What one node's firewall must admit."""

    peers: tuple[str, ...] = ()
    """The IP addresses from which other nodes connect."""
    is_new: bool = False
    """Whether the node also needs the rules for its tasks and for the ingress router."""
    is_manager: bool = False
    has_peers_behind_nat: bool = False
    """Whether some nodes of a mesh connect from addresses that are unknown and can change."""
    has_storage: bool = False
    """Whether the cluster has built-in shared storage."""
    wireguard_port: int = WIREGUARD_PORT

    @property
    def peer_ports(self) -> dict[str, tuple[str, ...]]:
        """The ports and ranges that are open to `peers`, by protocol."""
        return {
            "tcp": ("7410-7418", *(_STORAGE_PORTS if self.has_storage else ())),
            "udp": (str(VXLAN_PORT), _CONTROL_PORT, str(self.wireguard_port)),
        }

    @property
    def public_ports(self) -> dict[str, tuple[str, ...]]:
        """The ports that are open to everyone, by protocol."""
        control = (_CONTROL_PORT,) if self.has_peers_behind_nat and self.is_manager else ()
        tunnel = (str(self.wireguard_port),) if self.has_peers_behind_nat else ()
        ports = {"tcp": (*(_WEB_PORTS if self.is_new else ()), *control), "udp": control + tunnel}
        return {protocol: numbers for protocol, numbers in ports.items() if numbers}


class Candidate(NamedTuple):
    """A machine that is about to join."""

    address: str
    """Its local address, or "" if it is unknown."""
    location: MeshLocation | None
    """Present exactly if the cluster is a mesh."""
    is_manager: bool = False


def list_public_hosts(location: MeshLocation | None) -> tuple[str, ...]:
    """Return the IP addresses of a location's public endpoints."""
    return tuple(split_endpoint(text)[0] for text in location.public_addresses) if location else ()


def list_addresses(node: Node) -> tuple[str, ...]:
    """Return the valid IP addresses that a node has reported, including translated addresses."""
    own = (node.description.address, split_endpoint(node.control_address)[0])
    return tuple(filter(is_plain_ip, (*own, *list_public_hosts(node.description.mesh))))


def plan_join(candidate: Candidate, nodes: Sequence[Node]) -> tuple[Rules, dict[str, Rules]]:
    """Return the rules for a joining machine, and those for the other nodes by their names."""
    managers = (split_endpoint(node.control_address)[0] for node in nodes if node.control_address)
    is_on_internet = any(is_public(ip) for ip in managers if is_plain_ip(ip))

    def select_sources(addresses: Iterable[str], location: MeshLocation | None) -> list[str]:
        """Omit the private addresses that no other node sees."""
        sees_private = location is None or not is_on_internet or location.site
        return [ip for ip in filter(is_plain_ip, addresses) if sees_private or is_public(ip)]

    def is_behind_nat(sources: list[str], location: MeshLocation | None) -> bool:
        return location is not None and is_on_internet and not any(map(is_public, sources))

    location = candidate.location
    own = select_sources((candidate.address, *list_public_hosts(location)), location)
    peers = [select_sources(list_addresses(node), node.description.mesh) for node in nodes]
    ports = (parse_overlay_ports(node.description.attributes).wireguard for node in nodes)
    common = Rules(
        has_storage=any(node.storage_role for node in nodes),
        wireguard_port=next((port for port in ports if port != WIREGUARD_PORT), WIREGUARD_PORT),
    )
    others = common._replace(peers=tuple(own), has_peers_behind_nat=is_behind_nat(own, location))
    new = common._replace(
        peers=tuple(dict.fromkeys(ip for sources in peers for ip in sources)),
        is_new=True,
        is_manager=candidate.is_manager,
        has_peers_behind_nat=any(is_behind_nat(sources, location) for sources in peers),
    )
    return new, {
        node.name: others._replace(is_manager=bool(node.control_address)) for node in nodes
    }


def describe(rules: Rules) -> str:
    """Return the ports and their sources, such as "80,443/tcp from anywhere"."""

    def format_ports(ports: dict[str, tuple[str, ...]]) -> str:
        return " and ".join(f"{','.join(numbers)}/{name}" for name, numbers in ports.items())

    parts = []
    if rules.peers:
        parts.append(f"{format_ports(rules.peer_ports)} from {', '.join(rules.peers)}")
    if rules.public_ports:
        parts.append(f"{format_ports(rules.public_ports)} from anywhere")
    return "; ".join(parts)


def list_commands(firewall: str, rules: Rules, zone: str = "") -> list[str]:
    """Return the shell commands for `UFW` or `FIREWALLD`.

    `zone` is firewalld's zone of the node's interface, or "" for the default zone.
    """
    return list(_iter_ufw(rules) if firewall == UFW else _iter_firewalld(rules, zone))


def _iter_ufw(rules: Rules) -> Iterator[str]:
    def join(ports: Iterable[str]) -> str:
        return ",".join(ports).replace("-", ":")

    for peer in rules.peers:
        for protocol, ports in rules.peer_ports.items():
            yield f"ufw allow proto {protocol} from {shlex.quote(peer)} to any port {join(ports)}"
    if rules.is_new:
        yield from _UFW_TASKS
    for protocol, ports in rules.public_ports.items():
        yield f"ufw allow {join(ports)}/{protocol}"


def _iter_firewalld(rules: Rules, zone: str) -> Iterator[str]:
    prefix = f"{_PERMANENT} --zone {shlex.quote(zone)}" if zone else _PERMANENT
    for peer in rules.peers:
        source = f"rule family={'ipv6' if ':' in peer else 'ipv4'} source address={peer}"
        for protocol, ports in rules.peer_ports.items():
            for port in ports:
                rule = f"{source} port port={port} protocol={protocol} accept"
                yield f"{prefix} --add-rich-rule {shlex.quote(rule)}"
    if rules.is_new:
        yield from _FIREWALLD_TASKS
    for protocol, ports in rules.public_ports.items():
        yield prefix + "".join(f" --add-port {port}/{protocol}" for port in ports)
    yield "firewall-cmd --reload"


def format_script(commands: Sequence[str]) -> str:
    """Return a script that runs the commands, and stops at the first that fails."""
    return "".join(f"{command} || [ $? = {_NAME_CONFLICT} ] || exit 1\n" for command in commands)
