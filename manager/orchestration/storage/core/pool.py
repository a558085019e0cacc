"""Selects the initial storage nodes (for one or two copies) and replaces lost nodes.

Only one change is made at a time, and the next starts only after the nodes have applied it. A lost
node is replaced only if the remaining copies are in sync, because otherwise it may hold the only
up-to-date files.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from skep.domain.base import NodeId, lookup, replace
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.pool import (
    COPIES,
    PROGRAM_ATTRIBUTE,
    UNCONFINED_ATTRIBUTE,
    Brick,
    LostBrick,
    StoragePool,
    StorageReport,
    parse_report,
)
from skep.domain.volumes import shared_storage_problem

Nodes = Mapping[NodeId, Node]


def initialize_pool(pool: StoragePool, nodes: Nodes) -> StoragePool:
    """Return the pool with its initial storage nodes: three, or one if fewer are available.

    Two copies without an arbiter could diverge during a network partition (split brain).
    """
    available = candidates(pool, nodes)
    bricks = available[:COPIES] if len(available) >= COPIES else available[:1]
    return _changed(pool, bricks, ())


def _changed(pool: StoragePool, bricks: tuple[Brick, ...], new: Iterable[Brick]) -> StoragePool:
    """Return the pool with new bricks that the nodes have not applied yet."""
    ids = tuple(brick.node_id for brick in new)
    return replace(pool, bricks=bricks, new=ids, serial=pool.serial + 1)


def plan_pool(pool: StoragePool, nodes: Nodes, now_ns: int) -> StoragePool:
    """Return the pool after its next step, or unchanged if there is nothing to do."""
    # A storage node that is ahead of the managers may belong to a later arrangement of the pool.
    members = filter(None, (nodes.get(brick.node_id) for brick in pool.bricks))
    if not pool.bricks or any(node.is_ahead for node in members):
        return pool
    pool = _with_losses(pool, nodes, now_ns)
    live = [index for index, brick in enumerate(pool.bricks) if is_ready(nodes, brick.node_id)]
    reports = {index: _report(nodes, pool.bricks[index]) for index in live}
    if pool.applied < pool.serial:
        is_done = any(report.applied >= pool.serial for report in reports.values())
        if is_done:
            return _next_round(pool, applied=pool.serial, new=())
        return _replace_lost_new_node(pool, nodes, now_ns)
    if len(pool.bricks) == 1:
        return _grow(pool, nodes) if live else pool
    return _repair(pool, nodes, reports, now_ns)


def is_ready(nodes: Nodes, node_id: NodeId) -> bool:
    """Return whether a node exists and is in contact with the managers.

    The node timeout does not apply: a silent node misses writes, and its report is outdated.
    """
    node = nodes.get(node_id)
    return node is not None and node.is_responsive


def candidates(pool: StoragePool, nodes: Nodes) -> tuple[Brick, ...]:
    """Return the nodes that are eligible to join the pool, sorted by name."""
    storage_nodes = {brick.node_id for brick in pool.bricks}
    eligible = (
        node
        for node in sorted(nodes.values(), key=lambda node: node.name)
        if node.id not in storage_nodes
        and node.is_responsive
        and node.availability is Availability.ACTIVE
        and lookup(node.description.attributes, PROGRAM_ATTRIBUTE)
        and node.description.ip_address
        and (not pool.allowed or node.id in pool.allowed)
    )
    return tuple(Brick(node_id=node.id, address=node.description.address) for node in eligible)


def next_due_ns(pool: StoragePool) -> int | None:
    """Return the earliest time at which a lost node can be replaced, or None if none is lost."""
    return min((lost.since_ns + pool.replace_after_ns for lost in pool.lost), default=None)


def _with_losses(pool: StoragePool, nodes: Nodes, now_ns: int) -> StoragePool:
    since = {lost.node_id: lost.since_ns for lost in pool.lost}
    lost = tuple(
        LostBrick(node_id=brick.node_id, since_ns=since.get(brick.node_id, now_ns))
        for brick in pool.bricks
        if not is_ready(nodes, brick.node_id)
    )
    return pool if lost == pool.lost else _next_round(pool, lost=lost)


def _next_round(pool: StoragePool, **changes: object) -> StoragePool:
    return replace(pool, round=pool.round + 1, **changes)


def _grow(pool: StoragePool, nodes: Nodes) -> StoragePool:
    """Add a second copy and an arbiter in one step, since two copies require an arbiter."""
    added = candidates(pool, nodes)[: COPIES - 1]
    if len(added) < COPIES - 1:
        return pool
    return _changed(pool, (*pool.bricks, *added), added)


def _replace_lost_new_node(pool: StoragePool, nodes: Nodes, now_ns: int) -> StoragePool:
    """Replace a new node that was lost before it received a copy."""
    if len(pool.lost) != 1 or pool.lost[0].node_id not in pool.new:
        return pool
    return _replace_lost(pool, nodes, now_ns)


def _repair(
    pool: StoragePool, nodes: Nodes, reports: Mapping[int, StorageReport], now_ns: int
) -> StoragePool:
    is_safe = len(pool.lost) == 1 and _are_in_sync(pool, reports)
    return _replace_lost(pool, nodes, now_ns) if is_safe else pool


def _replace_lost(pool: StoragePool, nodes: Nodes, now_ns: int) -> StoragePool:
    """Replace the lost node with another node, if it has been unavailable for long enough."""
    [lost], spares = pool.lost, candidates(pool, nodes)
    # A removed node never comes back.
    is_due = lost.node_id not in nodes or now_ns - lost.since_ns >= pool.replace_after_ns
    if not spares or not is_due:
        return pool
    bricks = tuple(spares[0] if brick.node_id == lost.node_id else brick for brick in pool.bricks)
    new = (*(brick for brick in bricks if brick.node_id in pool.new), spares[0])
    return _changed(replace(pool, lost=()), bricks, new)


def _are_in_sync(pool: StoragePool, reports: Mapping[int, StorageReport]) -> bool:
    """Return whether the available copies are in sync with each other."""
    return all(
        report.checked == pool.round and not reports.keys() & set(report.behind)
        for report in reports.values()
    )


def is_healed(pool: StoragePool, nodes: Nodes) -> bool:
    """Return whether all copies are available and known to be in sync."""
    if pool.applied < pool.serial or pool.lost:
        return False
    if not all(is_ready(nodes, brick.node_id) for brick in pool.bricks):
        return False
    reports = {index: _report(nodes, brick) for index, brick in enumerate(pool.bricks)}
    return len(pool.bricks) < COPIES or _are_in_sync(pool, reports)


def _report(nodes: Nodes, brick: Brick) -> StorageReport:
    return parse_report(nodes[brick.node_id].description.attributes)


def role_of(pool: StoragePool, node_id: NodeId) -> str:
    """Return a node's role in the pool for display, or "" if it has none."""
    indexes = [index for index, brick in enumerate(pool.bricks) if brick.node_id == node_id]
    if not indexes:
        return ""
    return "arbiter" if indexes[0] == COPIES - 1 else "copy"


def problems(pool: StoragePool, nodes: Nodes) -> Iterable[str]:
    """Yield user-facing descriptions of the pool's problems."""
    names = {brick.node_id: _name(nodes, brick.node_id) for brick in pool.bricks}
    if len(pool.bricks) == 1:
        yield (
            f"there is only one copy, on {names[pool.bricks[0].node_id]}: if this node is lost, "
            "the files are lost too; add two more nodes with GlusterFS to create a second copy "
            "automatically"
        )
    is_changing = pool.applied < pool.serial
    if is_changing:
        yield "the storage nodes are being reconfigured"
    for lost in pool.lost:
        yield f"{names[lost.node_id]} is unavailable{_loss_outlook(pool, nodes, lost)}"
    # During a change, the reports describe the previous set of copies.
    if not is_changing:
        if _are_comparing(pool, nodes):
            yield "the nodes are comparing their copies"
        if lagging := lagging_nodes(pool, nodes):
            yield (
                "missing files are being synced to "
                f"{', '.join(names[node_id] for node_id in lagging)}"
            )
    for node in sorted(nodes.values(), key=lambda node: node.name):
        if node.state is NodeState.READY and (
            reason := shared_storage_problem(node.description.attributes)
        ):
            yield f"{node.name} cannot use shared volumes yet: {reason}"
        if exposure := lookup(node.description.attributes, UNCONFINED_ATTRIBUTE):
            yield f"other nodes could take over {node.name} through GlusterFS: {exposure}"


def _name(nodes: Nodes, node_id: NodeId) -> str:
    node = nodes.get(node_id)
    return f"removed node {node_id[:12]}" if node is None else node.name


def _loss_outlook(pool: StoragePool, nodes: Nodes, lost: LostBrick) -> str:
    if len(pool.bricks) < COPIES:
        return ", so all files are inaccessible"
    if not candidates(pool, nodes):
        return "; no other node is available to replace it"
    if pool.applied == pool.serial and lagging_nodes(pool, nodes):
        return (
            "; it may have the only complete copy, so it is not replaced while the other copies "
            "differ"
        )
    return ""


def _are_comparing(pool: StoragePool, nodes: Nodes) -> bool:
    """Return whether any node has not yet compared the copies since the last change."""
    return len(pool.bricks) == COPIES and any(
        _report(nodes, brick).checked != pool.round
        for brick in pool.bricks
        if is_ready(nodes, brick.node_id)
    )


def lagging_nodes(pool: StoragePool, nodes: Nodes) -> Collection[NodeId]:
    """Return the available nodes that are missing files that other copies have."""
    lagging: dict[NodeId, None] = {}
    for brick in pool.bricks:
        if is_ready(nodes, brick.node_id):
            for index in _report(nodes, brick).behind:
                if index < len(pool.bricks) and is_ready(nodes, pool.bricks[index].node_id):
                    lagging[pool.bricks[index].node_id] = None
    return lagging
