"""Which nodes store: the beginning with one copy or two, and the replacement of lost nodes.

One change is made at a time, and the next one only after the nodes have made it. A lost node is
replaced if no other copy lacks anything: else the lost one may have the only newest files.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from skep.domain.base import NodeId, lookup, replace
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.pool import (
    COPIES,
    PROGRAM_NOTE,
    UNCONFINED_NOTE,
    Brick,
    LostBrick,
    StoragePool,
    StorageReport,
    report_of,
)
from skep.domain.volumes import why_not_usable

Nodes = Mapping[NodeId, Node]


def founded(pool: StoragePool, nodes: Nodes) -> StoragePool:
    """The pool with its first storing nodes: three, or one if there aren't as many. Two copies
    alone could both go on without the other, and become two truths."""
    found = candidates(pool, nodes)
    bricks = found[:COPIES] if len(found) >= COPIES else found[:1]
    return _changed(pool, bricks, ())


def _changed(pool: StoragePool, bricks: tuple[Brick, ...], new: Iterable[Brick]) -> StoragePool:
    """The pool as the nodes have yet to make it."""
    ids = tuple(brick.node_id for brick in new)
    return replace(pool, bricks=bricks, new=ids, serial=pool.serial + 1)


def planned(pool: StoragePool, nodes: Nodes, now_ns: int) -> StoragePool:
    """The pool after the next step, if there is one to take."""
    if not pool.bricks:
        return pool
    pool = _with_losses(pool, nodes, now_ns)
    live = [place for place, brick in enumerate(pool.bricks) if _is_live(nodes, brick)]
    reports = {place: _report(nodes, pool.bricks[place]) for place in live}
    if pool.applied < pool.serial:
        is_done = any(report.applied >= pool.serial for report in reports.values())
        if is_done:
            return _next_round(pool, applied=pool.serial, new=())
        return _with_other_new(pool, nodes, now_ns)
    if len(pool.bricks) == 1:
        return _grown(pool, nodes) if live else pool
    return _repaired(pool, nodes, reports, now_ns)


def is_ready(nodes: Nodes, node_id: NodeId) -> bool:
    """Whether a node is there and in contact with the managers."""
    node = nodes.get(node_id)
    return node is not None and node.state is NodeState.READY


def _is_live(nodes: Nodes, brick: Brick) -> bool:
    """A brick with an invalid address counts as lost, so that it is replaced."""
    return brick.is_valid and is_ready(nodes, brick.node_id)


def candidates(pool: StoragePool, nodes: Nodes) -> tuple[Brick, ...]:
    """The nodes that could store and don't, by name."""
    storing = {brick.node_id for brick in pool.bricks}
    found = (
        node
        for node in sorted(nodes.values(), key=lambda node: node.name)
        if node.id not in storing
        and node.state is NodeState.READY
        and node.availability is Availability.ACTIVE
        and lookup(node.description.notes, PROGRAM_NOTE)
        and node.description.ip_address
        and (not pool.allowed or node.id in pool.allowed)
    )
    return tuple(Brick(node_id=node.id, address=node.description.address) for node in found)


def next_due_ns(pool: StoragePool) -> int | None:
    """When a lost node may be replaced, if none of them is due yet; None without one."""
    return min((lost.since_ns + pool.replace_after_ns for lost in pool.lost), default=None)


def _with_losses(pool: StoragePool, nodes: Nodes, now_ns: int) -> StoragePool:
    since = {lost.node_id: lost.since_ns for lost in pool.lost}
    lost = tuple(
        LostBrick(node_id=brick.node_id, since_ns=since.get(brick.node_id, now_ns))
        for brick in pool.bricks
        if not _is_live(nodes, brick)
    )
    return pool if lost == pool.lost else _next_round(pool, lost=lost)


def _next_round(pool: StoragePool, **changes: object) -> StoragePool:
    return replace(pool, round=pool.round + 1, **changes)


def _grown(pool: StoragePool, nodes: Nodes) -> StoragePool:
    """With a second copy and an arbiter at once, never with two copies alone."""
    more = candidates(pool, nodes)[: COPIES - 1]
    if len(more) < COPIES - 1:
        return pool
    return _changed(pool, (*pool.bricks, *more), more)


def _with_other_new(pool: StoragePool, nodes: Nodes, now_ns: int) -> StoragePool:
    """A new node that is lost before it has a copy never gets one."""
    if len(pool.lost) != 1 or pool.lost[0].node_id not in pool.new:
        return pool
    return _replaced(pool, nodes, now_ns)


def _repaired(
    pool: StoragePool, nodes: Nodes, reports: Mapping[int, StorageReport], now_ns: int
) -> StoragePool:
    is_safe = len(pool.lost) == 1 and _are_whole(pool, reports)
    return _replaced(pool, nodes, now_ns) if is_safe else pool


def _replaced(pool: StoragePool, nodes: Nodes, now_ns: int) -> StoragePool:
    """With another node in the place of the lost one, if it has been away for long enough."""
    [lost], others = pool.lost, candidates(pool, nodes)
    # A removed node doesn't return.
    is_due = lost.node_id not in nodes or now_ns - lost.since_ns >= pool.replace_after_ns
    if not others or not is_due:
        return pool
    bricks = tuple(others[0] if brick.node_id == lost.node_id else brick for brick in pool.bricks)
    new = (*(brick for brick in bricks if brick.node_id in pool.new), others[0])
    return _changed(replace(pool, lost=()), bricks, new)


def _are_whole(pool: StoragePool, reports: Mapping[int, StorageReport]) -> bool:
    """Whether the present copies lack nothing that another of them has."""
    return all(
        report.checked == pool.round and not reports.keys() & set(report.behind)
        for report in reports.values()
    )


def _report(nodes: Nodes, brick: Brick) -> StorageReport:
    return report_of(nodes[brick.node_id].description.notes)


def role_of(pool: StoragePool, node_id: NodeId) -> str:
    """A node's role in the pool, for people; "" if it has none."""
    places = [place for place, brick in enumerate(pool.bricks) if brick.node_id == node_id]
    if not places:
        return ""
    return "arbiter" if places[0] == COPIES - 1 else "copy"


def problems(pool: StoragePool, nodes: Nodes) -> Iterable[str]:
    """Problems of the pool, for users."""
    names = {brick.node_id: _name(nodes, brick.node_id) for brick in pool.bricks}
    if len(pool.bricks) == 1:
        yield (
            f"there is one copy, on {names[pool.bricks[0].node_id]}: if this node is lost, so are "
            "the files; two more nodes with GlusterFS add a second copy by themselves"
        )
    is_changing = pool.applied < pool.serial
    if is_changing:
        yield "the nodes are changing their copies"
    invalid = {brick.node_id for brick in pool.bricks if not brick.is_valid}
    for lost in pool.lost:
        state = "is away"
        if lost.node_id in invalid:
            state = "has an invalid storage address and counts as lost"
        yield f"{names[lost.node_id]} {state}{_what_next(pool, nodes, lost)}"
    # During a change, reports are about the copies before it.
    if not is_changing:
        if _are_comparing(pool, nodes):
            yield "the nodes are comparing their copies"
        if lacking := behind(pool, nodes):
            yield f"{', '.join(names[node_id] for node_id in lacking)} gets what it has missed"
    for node in sorted(nodes.values(), key=lambda node: node.name):
        if node.state is NodeState.READY and (why := why_not_usable(node.description.notes)):
            yield f"{node.name} can't use shared volumes yet: {why}"
        if exposure := lookup(node.description.notes, UNCONFINED_NOTE):
            yield f"other nodes could take over {node.name} through GlusterFS: {exposure}"


def _name(nodes: Nodes, node_id: NodeId) -> str:
    node = nodes.get(node_id)
    return f"removed node {node_id[:12]}" if node is None else node.name


def _what_next(pool: StoragePool, nodes: Nodes, lost: LostBrick) -> str:
    if len(pool.bricks) < COPIES:
        return ", and with it all files"
    if not candidates(pool, nodes):
        return "; there is no other node to take its place"
    if pool.applied == pool.serial and behind(pool, nodes):
        return "; it may have the only complete copy, and is not replaced while the others differ"
    return ""


def _are_comparing(pool: StoragePool, nodes: Nodes) -> bool:
    """Whether a node has yet to look what the others lack since something has changed."""
    return len(pool.bricks) == COPIES and any(
        _report(nodes, brick).checked != pool.round
        for brick in pool.bricks
        if _is_live(nodes, brick)
    )


def behind(pool: StoragePool, nodes: Nodes) -> Collection[NodeId]:
    """The present nodes whose copies lack files that others have."""
    found: dict[NodeId, None] = {}
    for brick in pool.bricks:
        if is_ready(nodes, brick.node_id):
            for place in _report(nodes, brick).behind:
                if place < len(pool.bricks) and is_ready(nodes, pool.bricks[place].node_id):
                    found[pool.bricks[place].node_id] = None
    return found
