"""Finds the host settings that Skep depends on and that something else has changed.

All functions block, use the calling thread's namespace, and raise OSError.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from ipaddress import IPv4Interface
from pathlib import Path
from typing import NamedTuple

from skep.domain.address import find_subnet
from skep.domain.messages.netproxy_errors import ErrorScope, NetproxyError, node_error
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY, HOST_INGRESS, parse_tag
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.linux import netns
from skep.netproxy.linux.netlink import Message, Netlink
from skep.runtime import hostnet

FORWARDING = "ipv4/ip_forward"
LIBERAL = "netfilter/nf_conntrack_tcp_be_liberal"


class Drift(NamedTuple):
    """A changed setting, and the function that restores it."""

    error: NetproxyError
    repair: Callable[[], None]


class HostLink(NamedTuple):
    """One of Skep's interfaces on the host, and a sample of the addresses that it must reach."""

    address: str
    subnets: Sequence[str]
    destinations: Sequence[str]


def read_sysctl(name: str) -> int | None:
    """Return the value of a sysctl, such as "ipv4/ip_forward", or None if it does not exist."""
    try:
        return int((netns.SYSCTL / name).read_text())
    except FileNotFoundError:
        return None


def forwarding_of(interface: str) -> str:
    """Return the name of the sysctl that enables forwarding of an interface's incoming packets."""
    return f"ipv4/conf/{interface}/forwarding"


def find_sysctl_drift(address: str, *, use_fastpath: bool) -> Iterator[Drift]:
    """Check the sysctls of a node with the given address.

    Forwarding is required on the interfaces with the node's address or a default route. On other
    interfaces, the owner may have disabled it on purpose.
    """
    required = {FORWARDING: ErrorScope.PUBLISHED_PORTS, "ipv4/tcp_tw_reuse": ErrorScope.NODE}
    if use_fastpath:
        required[LIBERAL] = ErrorScope.NODE
    if read_sysctl(FORWARDING):
        uplinks = {
            route.interface
            for route in hostnet.read_routes()
            if route.is_default or str(route.destination) == f"{address}/32"
        }
        for interface in sorted({HOST_INGRESS, HOST_GATEWAY, *uplinks} - {"", "lo"}):
            required[forwarding_of(interface)] = ErrorScope.PUBLISHED_PORTS
    for name, scope in required.items():
        if (value := read_sysctl(name)) not in (1, None):
            message = f"sysctl net.{name.replace('/', '.')} is {value}, but must be 1"
            yield Drift(NetproxyError(message=message, scope=scope), partial(netns.sysctl, name, 1))


def find_link_drift(expected: Mapping[str, HostLink]) -> Iterator[Drift]:
    """Check the state, address and routes of Skep's interfaces, if they exist."""
    with Netlink() as netlink:
        links = {link.name: link for link in messages.links(netlink)}
        addresses = messages.addresses(netlink)
    for name in sorted(expected.keys() & links.keys()):
        (address, subnets, destinations), index = expected[name], links[name].index
        scope = ErrorScope.PUBLISHED_PORTS if name == HOST_INGRESS else ErrorScope.NODE
        host = str(IPv4Interface(address).ip)
        routes = [messages.subnet_route(index, subnet, host) for subnet in subnets]
        if not links[name].is_up or (index, address) not in addresses:
            state = f"has lost its address {address}" if links[name].is_up else "is down"
            requests = [messages.set_up(index), messages.set_address(index, address), *routes]
            error = NetproxyError(message=f"interface {name} {state}", scope=scope)
            yield Drift(error, partial(_execute, None, requests))
            continue
        for destination in destinations:
            if (actual := hostnet.find_interface(destination)) not in (name, "lo"):
                subnet = find_subnet(destination, subnets)
                message = (
                    f"the host routes {destination} to {actual or 'nowhere'} instead of {name}; "
                    f"check 'ip route' and 'ip rule' for entries that cover {subnet}"
                )
                error = NetproxyError(message=message, scope=scope)
                yield Drift(error, partial(_restore_routes, index, host, subnets))
                break


def _restore_routes(index: int, host: str, subnets: Sequence[str]) -> None:
    """Add the missing routes. Another interface's route to the same subnet is never replaced."""
    existing = {str(route.destination) for route in hostnet.read_routes()}
    missing = (subnet for subnet in subnets if subnet not in existing)
    _execute(None, [messages.subnet_route(index, subnet, host) for subnet in missing])


def find_mtu_drift(config: NodeConfig) -> Iterator[Drift]:
    """Check that tasks and the host use their networks' MTUs, which follow the host's interface."""
    in_sandbox, on_host = netns.run_inside(config.sandbox, _links), _links()
    mtus = {link.master: link.mtu for link in in_sandbox if link.kind == "vxlan" and link.master}
    host_mtus = {link.name: link.mtu for link in on_host}
    for port in in_sandbox:
        fields = parse_tag(port.alias, config.node) or {}
        if port.kind != "veth" or not fields:
            continue
        mtu = mtus.get(port.master, port.mtu)
        if "task" in fields:
            subject, actual = f"task {fields['task']} on network {fields.get('net')}", port.mtu
            namespace: Path | None = config.task(fields["task"])
        else:
            name = HOST_INGRESS if "ingress" in fields else HOST_GATEWAY
            subject, actual, namespace = f"interface {name}", host_mtus.get(name, mtu), None
        if actual != mtu or port.mtu != mtu:
            repair = partial(_set_mtu, config, port, namespace, mtu)
            yield Drift(
                node_error(f"{subject} has MTU {actual}, but its network has MTU {mtu}"), repair
            )


def _set_mtu(config: NodeConfig, port: LinkRecord, namespace: Path | None, mtu: int) -> None:
    """Set the MTU of a veth pair. The bridge port is last, because only it is checked for tasks."""
    network_id = (parse_tag(port.alias, config.node) or {}).get("net")
    for peer in netns.run_inside(namespace, _links):
        fields = parse_tag(peer.alias, config.node)
        if peer.kind == "veth" and fields is not None and fields.get("net") == network_id:
            _execute(namespace, [messages.set_up(peer.index, mtu=mtu)])
    _execute(config.sandbox, [messages.set_up(port.index, mtu=mtu)])


def _links() -> tuple[LinkRecord, ...]:
    with Netlink() as netlink:
        return messages.links(netlink)


def _execute(namespace: Path | None, requests: Sequence[Message]) -> None:
    with netns.run_inside(namespace, Netlink) as netlink:
        netlink.execute(requests)
