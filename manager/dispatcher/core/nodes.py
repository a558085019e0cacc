"""Writes the rows of nodes when workers register, managers change, and nodes are lost or return."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from skep.domain.base import NodeId, lookup, pairs, replace
from skep.domain.identity import Role
from skep.domain.messages.session import KeptImage, NodeDirective, RegisterRequest, VolumeDeleted
from skep.domain.rows.authority import Authority
from skep.domain.rows.images import PORT_NOTE, Image
from skep.domain.rows.nodes import (
    ENCRYPTION_NOTE,
    SUBNETS_NOTE,
    WIREGUARD_KEY_NOTE,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
    have_one_engine,
)
from skep.domain.rows.pool import POOL_ID, Brick, StorageDirective, StoragePool
from skep.domain.spec.service import DOCKER
from skep.manager.dispatcher.core.descriptions import sanitize_description
from skep.manager.identity.core.joining import check_name, is_revoked, removed
from skep.manager.rpc.errors import already_exists
from skep.manager.store.core.command import Change
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

# Of the reason why a volume's files can't be deleted.
PROBLEM_LIMIT = 500


@dataclass(frozen=True)
class ManagerRow:
    """A manager, as listed in the cluster's members."""

    node_id: NodeId
    name: str
    control_address: str


def manager_node(manager: ManagerRow) -> Node:
    """The row of a manager that runs no tasks."""
    address = manager.control_address.rpartition(":")[0]
    return Node(
        id=manager.node_id,
        name=manager.name,
        role=NodeRole.MANAGER,
        description=NodeDescription(hostname=manager.name, address=address),
        control_address=manager.control_address,
        runs_tasks=False,
    )


def remove_manager_role(tx: Transaction, node_id: NodeId) -> None:
    """Record that a node is no longer a manager. Its row is kept if it is also a worker."""
    node = tx.get(Node, node_id)
    if node is None:
        return
    if node.runs_tasks:
        tx.update(replace(node, role=NodeRole.WORKER, control_address=""))
    else:
        tx.remove(Node, node.id)


def record_managers(tx: Transaction, managers: Sequence[ManagerRow]) -> None:
    """Record which nodes are managers."""
    present = {manager.node_id for manager in managers}
    for node in list(tx.all(Node)):
        if node.control_address and node.id not in present:
            remove_manager_role(tx, node.id)
    for manager in managers:
        known = tx.get(Node, manager.node_id)
        if known is None:
            new = manager_node(manager)
            # Names are unique, and a worker may have taken this one.
            tx.create(new if tx.named(Node, new.name) is None else replace(new, name=str(new.id)))
            continue
        changed = replace(known, role=NodeRole.MANAGER, control_address=manager.control_address)
        if changed != known:
            tx.update(changed)


def directive_for(view: View, node_id: NodeId) -> NodeDirective | None:
    """The role, authority and storage that a node should have, and the volumes that it shouldn't;
    None if there is nothing to say."""
    node = view.get(Node, node_id)
    authority = next(iter(view.all(Authority)), None)
    role = None if node is None else node.desired_role
    serial = 0 if authority is None else authority.serial
    storage = storage_directive(view, node_id)
    removed = () if node is None else node.removed_volumes
    has_images = node is not None and lookup(node.description.notes, PORT_NOTE) is not None
    if role is None and serial <= 1 and storage is None and not removed and not has_images:
        return None
    return NodeDirective(
        role=role,
        authority_serial=serial,
        storage=storage,
        removed_volumes=removed,
        images=images_on(view, node_id),
    )


def images_on(view: View, node_id: NodeId) -> tuple[KeptImage, ...]:
    """The images that a node should keep. The same one may have several names."""
    found: dict[str, bool] = {}
    for image in view.all(Image):
        for copy in image.copies:
            if copy.node_id == node_id:
                found[image.digest] = found.get(image.digest, True) and copy.is_complete
    return tuple(KeptImage(digest=each, is_known=found[each]) for each in sorted(found))


def storage_directive(view: View, node_id: NodeId) -> StorageDirective | None:
    """The directive about the cluster's storage for a node; None if there is none."""
    pool = view.get(StoragePool, POOL_ID)
    if pool is None or not pool.bricks:
        return None
    # A new node doesn't know the others yet.
    unable = {*(each.node_id for each in pool.lost), *pool.new}
    storing = [brick.node_id for brick in pool.bricks]
    members: tuple[Brick, ...] = ()
    if node_id in storing:
        reachable = (node for node in view.all(Node) if node.description.ip_address)
        nodes = sorted(reachable, key=lambda node: node.id)
        members = tuple(Brick(node_id=node.id, address=node.description.address) for node in nodes)
    return StorageDirective(
        bricks=pool.bricks,
        serial=pool.serial,
        applied=pool.applied,
        round=pool.round,
        coordinator_id=next((each for each in storing if each not in unable), None),
        members=members,
    ).without_invalid_addresses()


def nodes_with_new_directive(
    changes: Sequence[Change], nodes: Iterable[NodeId]
) -> tuple[NodeId, ...]:
    """Those of the given nodes whose directive has changed."""
    if any(isinstance(change.row, Authority | StoragePool) for change in changes):
        return tuple(nodes)
    found = {
        change.row.id: None
        for change in changes
        if isinstance(change.row, Node)
        and isinstance(change.old, Node)
        and (change.row.desired_role, change.row.removed_volumes)
        != (change.old.desired_role, change.old.removed_volumes)
    }
    for change in changes:
        if isinstance(change.row, Image):
            before = set() if change.old is None else _nodes_of(change.old)
            after = set() if change.row is change.old else _nodes_of(change.row)
            found.update(dict.fromkeys(sorted(before ^ after)))
    present = set(nodes)
    return tuple(node_id for node_id in found if node_id in present)


def _nodes_of(image: Any) -> set[NodeId]:
    return {copy.node_id for copy in image.copies}


def changes_members(changes: Sequence[Change]) -> bool:
    """Whether nodes came, went or moved, which those that store must know."""
    return any(
        isinstance(change.row, Node)
        and (
            not isinstance(change.old, Node)
            or change.row is change.old
            or change.row.description.address != change.old.description.address
        )
        for change in changes
    )


def node_name(view: View, node_id: NodeId | None) -> str:
    """A node's name, or its id if it was removed."""
    node = None if node_id is None else view.get(Node, node_id)
    return node.name if node is not None else node_id or ""


def register(tx: Transaction, request: RegisterRequest) -> None:
    """Write the row of a worker that registers. It keeps the name that it joined with, whatever it
    says: services may be pinned to the names of other nodes, and would bring it their secrets.
    Raises CallError if its name is taken or the node was removed, and Rejected if its name is
    invalid."""
    if is_revoked(tx, Role.WORKER, request.node_id):
        raise removed(f"worker {request.node_id} was removed from this cluster")
    check_name(request.name)
    known = tx.get(Node, request.node_id)
    # A manager without a worker has no name of its own yet.
    name = known.name if known is not None and known.runs_tasks else request.name
    other = tx.named(Node, name)
    if other is not None and other.id != request.node_id:
        raise already_exists(f"another node is named {name!r}; remove it or choose another name")
    description = replace(sanitize_description(request.description), hostname=name)
    node = known or Node(id=request.node_id, name=name, role=request.role, description=description)
    changed = replace(
        node,
        name=name,
        description=_described(node.description, description),
        state=NodeState.READY,
        message="",
        runs_tasks=True,
    )
    if known is None:
        tx.create(changed)
    elif changed != known:
        tx.update(changed)


def _described(old: NodeDescription, new: NodeDescription) -> NodeDescription:
    """The node's new description. If it lacks the note on encryption, the netproxy didn't
    answer; the old notes are kept then, since what it applied still works."""
    if lookup(new.notes, ENCRYPTION_NOTE) is not None:
        return new
    kept = (ENCRYPTION_NOTE, WIREGUARD_KEY_NOTE, SUBNETS_NOTE)
    former = (note for note in old.notes if note[0] in kept)
    return replace(new, notes=pairs((*former, *new.notes)))


def nodes_with_engine_of(view: View, node_id: NodeId, engine: str) -> list[Node]:
    """A node, if it is there, and others that run this engine's tasks by the very same engine."""
    node = view.get(Node, node_id)
    if node is None:
        return []
    others = view.all(Node) if engine == DOCKER else ()
    return [node, *(each for each in others if each.id != node_id and have_one_engine(each, node))]


def volume_deleted(tx: Transaction, node_id: NodeId, deleted: VolumeDeleted) -> None:
    """Note that a node has deleted the files of a removed volume, or why it hasn't. Others with the
    same engine must not do it again: there may be a newer volume by then."""
    concerned = (deleted.id, deleted.engine)
    for node in nodes_with_engine_of(tx, node_id, deleted.engine):
        left = tuple(
            replace(each, problem=deleted.problem[:PROBLEM_LIMIT])
            if (each.id, each.engine) == concerned
            else each
            for each in node.removed_volumes
            if (each.id, each.engine) != concerned or deleted.problem
        )
        if left != node.removed_volumes:
            tx.update(replace(node, removed_volumes=left))


def set_state(tx: Transaction, node_id: NodeId, state: NodeState, why: str) -> bool:
    """Write a node's state. Returns whether the node exists."""
    node = tx.get(Node, node_id)
    if node is not None and node.state is not state:
        tx.update(replace(node, state=state, message=why if state is NodeState.DOWN else ""))
    return node is not None
