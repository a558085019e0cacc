"""The cluster's mesh setting, and the rules that it implies for nodes."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable

from skep.domain.address import format_address
from skep.domain.base import NodeId, lookup, pairs, replace
from skep.domain.mesh import has_family, shares_site, split_endpoint
from skep.domain.rows.nodes import (
    ENCRYPTION_ATTRIBUTE,
    WIREGUARD_KEY_ATTRIBUTE,
    Node,
    NodeDescription,
    as_unavailable,
)
from skep.domain.rows.objects import Cluster
from skep.manager.database.store.core.tables import View


def read_mesh_mtu(view: View) -> int:
    """Return the MTU of the WireGuard tunnel if the cluster is a mesh, or else 0."""
    return next((cluster.mesh_mtu for cluster in view.all(Cluster)), 0)


def without_foreign_key(view: View, node: Node, reported: NodeDescription) -> NodeDescription:
    """Return a node's new description, without its WireGuard key if another node has that key.

    Nodes identify their peers by key, so a worker could otherwise redirect another node's traffic,
    or make that node look isolated. This also applies to encrypted networks without a mesh.
    """
    key = _read_key(reported)
    if not key or (key == _read_key(node.description) and view.get(Node, node.id) is not None):
        return reported
    owner = next((other for other in view.all(Node) if _read_key(other.description) == key), None)
    if owner is None:
        return reported
    attributes = dict(reported.attributes)
    del attributes[WIREGUARD_KEY_ATTRIBUTE]
    attributes |= as_unavailable(
        ENCRYPTION_ATTRIBUTE,
        f"node {owner.name} has the same WireGuard key; delete wireguard-key in "
        "netproxy's state directory, and run systemctl restart skep-netproxy",
    )
    return replace(reported, attributes=pairs(attributes))


def _read_key(description: NodeDescription) -> bytes:
    # Several texts decode to the same key.
    try:
        return base64.b64decode(lookup(description.attributes, WIREGUARD_KEY_ATTRIBUTE) or "")
    except (binascii.Error, ValueError):
        return b""


def list_manager_addresses(
    view: View, node_id: str, managers: Iterable[tuple[str, str]]
) -> tuple[str, ...]:
    """Return the control addresses at which one node reaches the managers.

    `managers` holds each manager's node ID and advertised control address. In a mesh, a node may be
    unable to use that address: many NATs have no hairpin, and the node may lack its address family.
    """
    node = view.get(Node, NodeId(node_id))
    if node is None or node.description.mesh is None:
        return tuple(address for _, address in managers)
    return tuple(
        select_manager_address(node, view.get(Node, i), address) for i, address in managers
    )


def select_manager_address(node: Node, manager: Node | None, advertised: str) -> str:
    """Return the control address at which a node reaches the manager that advertises one."""
    own, address = node.description.mesh, node.description.address
    if own is None or manager is None or (location := manager.description.mesh) is None:
        return advertised
    host, port = split_endpoint(advertised)
    is_bound = location.listen_address not in ("", "0.0.0.0", "::")
    private = location.listen_address if is_bound else manager.description.address
    if node.id == manager.id or shares_site(address, own, private, location.site):
        host = private or host
    elif not has_family(address, own, ipv6=":" in host):
        host = location.public_host(ipv6=":" not in host) or host
    return format_address((host, port))
