"""The egress network for tasks, and the node's link to the ingress network.

Each uses a veth pair to connect the node's namespace to its sandbox.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence

from skep.errors import Rejected
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.links.adapters.messages import Veth
from skep.netproxy.kernel.links.adapters.sandbox import Sandbox, finish_peers
from skep.netproxy.kernel.links.core.gateway import free_address, gateway_of
from skep.netproxy.kernel.links.core.names import (
    EGRESS,
    GATEWAY_BRIDGE,
    INGRESS,
    TASK_GATEWAY,
    interface_name,
    parse_tag,
    tag,
)
from skep.netproxy.kernel.links.core.observed import LinkRecord
from skep.netproxy.kernel.links.core.overlays import Port, TaskLink
from skep.netproxy.linux import netns

GATEWAY_PORT = "skg-host"


class Egress:
    """A node's egress network. It has a dedicated bridge, created when the first task needs it."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        self.gateway = gateway_of(sandbox.config.egress_subnet)
        self._is_created = False

    def ensure(self) -> int:
        """Create any missing parts of the network and return the index of its bridge.

        Raises OSError or Rejected.
        """
        sandbox, node = self._sandbox, self._sandbox.config.node
        if self._is_created:
            return sandbox.index(GATEWAY_BRIDGE)
        mtu = sandbox.underlay.mtu
        if messages.link_named(sandbox.netlink, GATEWAY_BRIDGE) is None:
            alias = tag(node, gateway="bridge")
            sandbox.netlink.execute(messages.make_bridge(GATEWAY_BRIDGE, mtu, alias))
        bridge = sandbox.index(GATEWAY_BRIDGE)
        veth = Veth(
            name=GATEWAY_PORT,
            alias=tag(node, gateway="port", ip=self.gateway.address),
            bridge=bridge,
            mtu=mtu,
            peer=self.gateway.interface,
            peer_alias=tag(node, gateway="host"),
            address=self.gateway.address,
            prefix_length=self.gateway.prefix_length,
        )
        join_host(sandbox, veth)
        # The node's nftables rules control what is forwarded.
        netns.sysctl("ipv4/ip_forward", 1)
        self._is_created = True
        return bridge

    def missing(self, names: Sequence[str]) -> tuple[str, ...]:
        """Return the expected host interfaces that do not exist.

        Checks `names`, and the gateway interface if the egress network has been created.
        """
        existing = {name for _, name in socket.if_nameindex()}
        expected = (*names, self.gateway.interface) if self._is_created else names
        return tuple(name for name in expected if name not in existing)

    def repair(self) -> None:
        """Recreate any missing parts of the network, if it was created earlier."""
        if self._is_created:
            self._is_created = False
            self.ensure()

    def veth(self, task_id: str) -> Veth:
        """Return the egress veth for a task, allocating an address if the task has none.

        Raises Retryable if no address is available. May also raise OSError or Rejected.
        """
        node, bridge, addresses = self._sandbox.config.node, self.ensure(), self._sandbox.egress
        if task_id not in addresses:
            addresses[task_id] = free_address(self.gateway, addresses.values())
        return Veth(
            name=interface_name(EGRESS, task_id),
            alias=tag(node, task=task_id, egress="1", ip=addresses[task_id]),
            bridge=bridge,
            mtu=self._sandbox.underlay.mtu,
            peer=TASK_GATEWAY,
            peer_alias=tag(node, task=task_id, egress="1"),
            address=addresses[task_id],
            prefix_length=self.gateway.prefix_length,
            gateway=self.gateway.address,
            is_isolated=True,
        )


def ensure_ingress(sandbox: Sandbox, link: TaskLink) -> None:
    """Attach the node itself to a network. Raises OSError, Rejected or Retryable."""
    node, network_id, address = sandbox.config.node, link.network_id, link.address
    bridge, mtu = sandbox.bridge_of(network_id)
    name = interface_name(INGRESS, network_id)
    for port in [port for port in sandbox.ports.values() if not port.task_id]:
        del sandbox.ports[port.interface]
    sandbox.ports[name] = Port(name, network_id, address)
    veth = Veth(
        name=name,
        alias=tag(node, ingress="1", net=network_id, ip=address),
        bridge=bridge,
        mtu=mtu,
        peer=link.interface,
        peer_alias=tag(node, ingress="host", net=network_id, ip=address),
        address=address,
        prefix_length=link.prefix_length,
        subnets=link.subnets,
    )
    join_host(sandbox, veth)


def join_host(sandbox: Sandbox, veth: Veth) -> None:
    """Create or complete a veth pair with its peer in the node's namespace.

    An existing peer for a different address or network is replaced.

    Raises:
        Rejected: An interface with the peer's name exists and does not belong to this node.
        OSError: A netlink request failed.
    """
    link = messages.link_named(sandbox.host, veth.peer)
    if (
        link is not None
        and link.alias != veth.peer_alias
        and not _is_incomplete(link, sandbox, veth)
    ):
        if parse_tag(link.alias, sandbox.config.node) is None:
            raise Rejected(
                f"interface {veth.peer} does not belong to node {sandbox.config.node} "
                f"({link.alias or 'no alias'}): only one node can run in a network namespace; "
                "clean up the other node, or run this node in a separate namespace"
            )
        sandbox.host.execute([messages.drop_link(link.index)])
        link = None
    with netns.open_namespace(netns.OWN) as fd:
        sandbox.complete(veth, fd, has_peer=link is not None)
    if finish_peers(sandbox.host, [veth], {} if link is None else {link.name: link}):
        sandbox.settle([veth.name])


def _is_incomplete(link: LinkRecord, sandbox: Sandbox, veth: Veth) -> bool:
    """Return whether the link was left without an alias by a netproxy crash."""
    sandbox_end = messages.link_named(sandbox.netlink, veth.name)
    return not link.alias and sandbox_end is not None and sandbox_end.alias == veth.alias
