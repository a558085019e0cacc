"""Enables and reports on the cluster's built-in shared storage."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.mesh import MeshLocation, shares_site
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.pool import COPIES, POOL_ID, EnableStorageRequest, StoragePool, StorageView
from skep.errors import CallError, Code
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.storage.core.pool import (
    candidates,
    initialize_pool,
    is_ready,
    lagging_nodes,
    problems,
    role_of,
)
from skep.manager.workloads.resources.core.find import find

INSTALL = "install it with: apt-get install glusterfs-server"


def check_storage_site(view: View, address: str, location: MeshLocation) -> None:
    """Raise CallError if a machine that joins a mesh could not use the cluster's shared storage."""
    if (pool := view.get(StoragePool, POOL_ID)) is not None:
        _check_site(view, pool, address, location)


def _check_site(
    view: View, pool: StoragePool, address: str, location: MeshLocation, node: Node | None = None
) -> None:
    """GlusterFS bypasses the mesh, and connects to the nodes' own addresses."""
    for brick in pool.bricks:
        other = view.get(Node, brick.node_id)
        if other is None or other == node or (place := other.mesh_location) is None:
            continue
        is_public = address == location.public_host(ipv6=":" in address)
        is_other_public = brick.address == place.public_host(ipv6=":" in address)
        is_direct = is_public and is_other_public and location.site == place.site
        if not is_direct and not shares_site(address, location, brick.address, place.site):
            site = f"--site {place.site}" if place.site else "the same --site, set on both"
            raise failed_precondition(
                "built-in shared storage (GlusterFS) does not work across the sites of a mesh, and "
                f"{node.name if node else 'this machine'} is not in the site of {other.name}, "
                f"which holds a replica; if they share a network, join with {site}. Otherwise, use "
                "local volumes with backups instead of shared storage"
            )


def enable_storage(tx: Transaction, request: EnableStorageRequest) -> StorageView:
    """Enable shared storage, or change which nodes may hold its replicas.

    Raises:
        CallError: A node does not exist, exactly two nodes were given, or no node has GlusterFS.
    """
    allowed = tuple(dict.fromkeys(find(tx, Node, ref).id for ref in request.nodes))
    if len(allowed) == COPIES - 1:
        raise failed_precondition(
            "two nodes risk split-brain during a network partition; specify either one node or at "
            "least three",
            "nodes",
        )
    nodes = {node.id: node for node in tx.all(Node)}
    pool = tx.get(StoragePool, POOL_ID)
    changed = replace(pool or StoragePool(id=POOL_ID, serial=0), allowed=allowed)
    if request.replace_after_ns is not None:
        changed = replace(changed, replace_after_ns=max(0, request.replace_after_ns))
    if not changed.bricks:
        changed = initialize_pool(changed, nodes)
    if not changed.bricks:
        raise failed_precondition(
            f"GlusterFS is required for shared storage but is not installed on any node; {INSTALL}"
        )
    if pool is None:
        for node in nodes.values():
            if (location := node.mesh_location) is not None:
                _check_site(tx, changed, node.description.address, location, node)
        tx.create(changed)
    elif changed != pool:
        tx.update(changed)
    return view_of(tx)


def view_of(view: View) -> StorageView:
    """Return the storage pool and its problems. Raise CallError if storage is not enabled."""
    pool = view.get(StoragePool, POOL_ID)
    if pool is None:
        raise CallError(
            Code.NOT_FOUND,
            "shared storage is not enabled in this cluster; enable it with: skep cluster update "
            "--storage",
        )
    nodes = {node.id: node for node in view.all(Node)}
    return StorageView(pool=pool, problems=tuple(problems(pool, nodes)))


def find_storage_blocker(view: View, node: Node) -> str:
    """Explain why a node cannot be removed because of its shared volume replica, or return ""."""
    pool = view.get(StoragePool, POOL_ID)
    if pool is None or role_of(pool, node.id) != "copy":
        return ""
    nodes = {row.id: row for row in view.all(Node)}
    if len(pool.bricks) == 1:
        return (
            f"node {node.name!r} has the only copy of the shared volumes; use --force to remove "
            "it and lose the data"
        )
    peer_id = next(brick.node_id for brick in pool.bricks[: COPIES - 1] if brick.node_id != node.id)
    name = nodes[peer_id].name if peer_id in nodes else "another node"
    if not is_ready(nodes, peer_id) or peer_id in lagging_nodes(pool, nodes):
        return (
            f"node {node.name!r} has the only complete copy of the shared volumes, because {name} "
            "is unavailable or out of sync (see 'skep cluster status'); use --force to remove it "
            "and lose the data"
        )
    if node.state is NodeState.DOWN:
        # Its replica is already lost, and another node replaces it once it is removed.
        return ""
    outlook = "no other node can replace it"
    if candidates(pool, nodes):
        outlook = "another node will replace it"
    return (
        f"node {node.name!r} has one of the two copies of the shared volumes, and removing it "
        f"leaves only the copy on {name}; {outlook}. Use --force to remove it anyway"
    )
