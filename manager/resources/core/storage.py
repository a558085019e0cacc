"""Has the cluster provide shared storage."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.pool import COPIES, POOL_ID, EnableStorageRequest, StoragePool, StorageView
from skep.errors import CallError, Code
from skep.manager.resources.core.find import find
from skep.manager.rpc.errors import failed_precondition
from skep.manager.storage.core.pool import (
    behind,
    candidates,
    founded,
    is_ready,
    problems,
    role_of,
)
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

INSTALL = "install it with: apt-get install glusterfs-server"


def enable_storage(tx: Transaction, request: EnableStorageRequest) -> StorageView:
    """Begin with the storage on some nodes, or change which nodes may store. Raises CallError."""
    allowed = tuple(dict.fromkeys(find(tx, Node, ref).id for ref in request.nodes))
    if len(allowed) == COPIES - 1:
        raise failed_precondition(
            "two copies alone could become two truths when the nodes lose each other; name one "
            "node, or three and more",
            "nodes",
        )
    nodes = {node.id: node for node in tx.all(Node)}
    pool = tx.get(StoragePool, POOL_ID)
    changed = replace(pool or StoragePool(id=POOL_ID, serial=0), allowed=allowed)
    if request.replace_after_ns is not None:
        changed = replace(changed, replace_after_ns=max(0, request.replace_after_ns))
    if not changed.bricks:
        changed = founded(changed, nodes)
    if not changed.bricks:
        raise failed_precondition(f"no node has GlusterFS, which stores the files; {INSTALL}")
    if pool is None:
        tx.create(changed)
    elif changed != pool:
        tx.update(changed)
    return view_of(tx)


def view_of(view: View) -> StorageView:
    """The pool, and what users should know of it. Raises CallError if there is none."""
    pool = view.get(StoragePool, POOL_ID)
    if pool is None:
        raise CallError(
            Code.NOT_FOUND,
            "this cluster provides no shared storage; begin with: skep storage enable",
        )
    nodes = {node.id: node for node in view.all(Node)}
    return StorageView(pool=pool, problems=tuple(problems(pool, nodes)))


def why_needed_for_storage(view: View, node: Node) -> str:
    """Why a node can't be removed because of its copy of shared volumes; empty if it can."""
    pool = view.get(StoragePool, POOL_ID)
    if pool is None or role_of(pool, node.id) != "copy":
        return ""
    nodes = {each.id: each for each in view.all(Node)}
    if len(pool.bricks) == 1:
        return (
            f"node {node.name!r} has the only copy of shared volumes; --force removes it with them"
        )
    other = next(brick.node_id for brick in pool.bricks[: COPIES - 1] if brick.node_id != node.id)
    name = nodes[other].name if other in nodes else "another node"
    if not is_ready(nodes, other) or other in behind(pool, nodes):
        return (
            f"node {node.name!r} has the only whole copy of shared volumes, since {name} is away "
            "or lacks files (skep storage status); --force removes it with them"
        )
    if node.state is NodeState.DOWN:
        # Its copy is lost already, and another node takes its place once it is removed.
        return ""
    after = "no other node could take its place"
    if candidates(pool, nodes):
        after = "another node then begins to take its place"
    return (
        f"node {node.name!r} has one of the two copies of shared volumes, and {name} alone has the "
        f"other; {after}. --force removes it all the same"
    )
