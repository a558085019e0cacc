"""Updates node rows when workers register, managers change, and nodes go down or recover."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from skep.domain.base import NodeId, lookup, pairs, replace
from skep.domain.devices import NVIDIA_GPU
from skep.domain.host_networks import EGRESS_ATTRIBUTE
from skep.domain.identity import Role
from skep.domain.messages.session import (
    AssignedImage,
    NodeDirective,
    RegisterRequest,
    RegistryCredentials,
    RetainedImage,
    VolumeDeleted,
)
from skep.domain.options.constraints import ENGINE_LABELS
from skep.domain.rows.authority import Authority
from skep.domain.rows.images import PORT_ATTRIBUTE, CachedImage, Image
from skep.domain.rows.nodes import (
    ENCRYPTION_ATTRIBUTE,
    MTU_ATTRIBUTE,
    PORTS_ATTRIBUTE,
    REASON_SUFFIX,
    WIREGUARD_KEY_ATTRIBUTE,
    Availability,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
    RemovedVolume,
    share_engine,
)
from skep.domain.rows.objects import Object, Registry, Volume
from skep.domain.rows.pool import POOL_ID, Brick, StorageDirective, StoragePool
from skep.domain.spec.service import DOCKER
from skep.explain.node_removal import advise_removal
from skep.manager.database.rpc.errors import already_exists
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.descriptions import sanitize_description
from skep.manager.orchestration.identity.core.joining import (
    admit_location,
    is_revoked,
    node_removed_error,
    validate_node_name,
)
from skep.manager.orchestration.mesh import without_foreign_key
from skep.manager.orchestration.pause import inherit_labels

_NETPROXY_ATTRIBUTES = (
    EGRESS_ATTRIBUTE,
    ENCRYPTION_ATTRIBUTE,
    ENCRYPTION_ATTRIBUTE + REASON_SUFFIX,
    MTU_ATTRIBUTE,
    PORTS_ATTRIBUTE,
    WIREGUARD_KEY_ATTRIBUTE,
)

# Maximum length of the error reported when a volume's files cannot be deleted.
PROBLEM_LIMIT = 500

_NO_SPECIFICATION = (
    "the engine has no CDI specification for it; generate one or, to stop counting the node's "
    "GPUs, drain the node and run systemctl restart skep-agent on it"
)


@dataclass(frozen=True)
class ManagerRow:
    """A manager, as listed in the cluster membership."""

    node_id: NodeId
    name: str
    control_address: str


def manager_node(manager: ManagerRow) -> Node:
    """Build the node row for a manager that runs no tasks."""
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
        existing = tx.get(Node, manager.node_id)
        if existing is None:
            new = manager_node(manager)
            # Names are unique, and a worker may have taken this one.
            tx.create(new if tx.named(Node, new.name) is None else replace(new, name=str(new.id)))
            continue
        changed = replace(existing, role=NodeRole.MANAGER, control_address=manager.control_address)
        if changed != existing:
            tx.update(changed)


def directive_for(view: View, node_id: NodeId) -> NodeDirective | None:
    """Return a node's directive, or None if it does not need one.

    The directive holds the node's desired role, CA serial, storage configuration and images, and
    the volumes that it must delete or protect.
    """
    node = view.get(Node, node_id)
    authority = next(iter(view.all(Authority)), None)
    role = None if node is None else node.desired_role
    serial = 0 if authority is None else authority.serial
    storage = storage_directive(view, node_id)
    removed_volumes = () if node is None else node.removed_volumes
    has_images = (
        node is not None and lookup(node.description.attributes, PORT_ATTRIBUTE) is not None
    )
    reboot = node.reboot if node is not None and node.is_rebooting else None
    if reboot is not None and reboot.is_suspended:
        reboot = None
    project_volumes = sorted(row.name for row in view.all(Volume) if node_id in _protectors_of(row))
    has_volumes = removed_volumes or project_volumes
    if serial <= 1 and not (role or storage or has_volumes or has_images or reboot):
        return None
    return NodeDirective(
        role=role,
        authority_serial=serial,
        storage=storage,
        removed_volumes=removed_volumes,
        images=images_on(view, node_id),
        reboot=reboot,
        cached_images=tuple(_cached_images_on(view, node_id)),
        project_volumes=tuple(project_volumes),
    )


def _protectors_of(row: Object | None) -> set[NodeId]:
    """Return the nodes that have a copy of a relative mount's volume."""
    if not isinstance(row, Volume) or not row.project_path or row.driver:
        return set()
    return row.ledger.nodes | {copy.node_id for copy in row.ledger.old_copies}


def _cached_images_on(view: View, node_id: NodeId) -> Iterator[AssignedImage]:
    for image in view.all(CachedImage):
        for copy in (copy for copy in image.copies if copy.node_id == node_id):
            row = None if copy.is_complete else view.named(Registry, image.credentials_name)
            login = (
                None
                if row is None
                else RegistryCredentials(
                    server=row.name, username=row.username, password=row.password
                )
            )
            yield AssignedImage(
                id=image.id,
                repository=image.repository,
                digest=image.digest,
                architectures=image.architectures,
                credentials_name=image.credentials_name,
                credentials=login,
                is_known=copy.is_complete,
            )


def images_on(view: View, node_id: NodeId) -> tuple[RetainedImage, ...]:
    """Return the images that a node should store, by digest. An image may have several names."""
    is_complete: dict[str, bool] = {}
    for image in view.all(Image):
        for copy in image.copies:
            if copy.node_id == node_id:
                is_complete[image.digest] = is_complete.get(image.digest, True) and copy.is_complete
    return tuple(
        RetainedImage(digest=digest, is_known=is_complete[digest]) for digest in sorted(is_complete)
    )


def storage_directive(view: View, node_id: NodeId) -> StorageDirective | None:
    """Return a node's shared storage directive, or None if the cluster has no storage pool."""
    pool = view.get(StoragePool, POOL_ID)
    if pool is None or not pool.bricks:
        return None
    # A new node cannot be the coordinator, because it does not know its peers yet.
    ineligible = {*(lost.node_id for lost in pool.lost), *pool.new}
    storage_nodes = [brick.node_id for brick in pool.bricks]
    members: tuple[Brick, ...] = ()
    if node_id in storage_nodes:
        reachable = (node for node in view.all(Node) if node.description.ip_address)
        nodes = sorted(reachable, key=lambda node: node.id)
        members = tuple(Brick(node_id=node.id, address=node.description.address) for node in nodes)
    return StorageDirective(
        bricks=pool.bricks,
        serial=pool.serial,
        applied=pool.applied,
        round=pool.round,
        coordinator_id=next((id_ for id_ in storage_nodes if id_ not in ineligible), None),
        members=members,
    )


def nodes_with_new_directive(
    changes: Sequence[Change], nodes: Collection[NodeId]
) -> tuple[NodeId, ...]:
    """Return the subset of `nodes` that need a new directive after these changes."""
    if any(isinstance(change.row, Authority | StoragePool) for change in changes):
        return tuple(nodes)
    changed = {
        change.row.id: None
        for change in changes
        if isinstance(change.row, Node)
        and isinstance(change.old, Node)
        and (change.row.desired_role, change.row.removed_volumes, change.row.reboot)
        != (change.old.desired_role, change.old.removed_volumes, change.old.reboot)
    }
    for change in changes:
        if isinstance(change.row, Image | CachedImage):
            before = set() if change.old is None else _copies_of(change.old)
            after = set() if change.row is change.old else _copies_of(change.row)
            changed.update(dict.fromkeys(sorted(copy[0] for copy in before ^ after)))
        elif protectors := _protectors_of(change.row):
            changed.update(dict.fromkeys(sorted(protectors - _protectors_of(change.old))))
    return tuple(node_id for node_id in changed if node_id in nodes)


def nodes_fetching_with(view: View, credentials_name: str) -> list[NodeId]:
    """Return the nodes that have these registry credentials in their directives."""
    images = (row for row in view.all(CachedImage) if row.credentials_name == credentials_name)
    return sorted({copy.node_id for row in images for copy in row.copies if not copy.is_complete})


def _copies_of(image: Any) -> set[tuple[NodeId, object]]:
    """Return the nodes that store an image, with the part of their directives that can change."""
    if isinstance(image, CachedImage):
        return {(copy.node_id, (copy.is_complete, image.architectures)) for copy in image.copies}
    return {(copy.node_id, None) for copy in image.copies}


def changes_members(changes: Sequence[Change]) -> bool:
    """Return whether a node joined, left or changed its address.

    Storage nodes must be notified of these changes.
    """
    return any(
        isinstance(change.row, Node)
        and (
            not isinstance(change.old, Node)
            or change.row is change.old
            or change.row.description.address != change.old.description.address
        )
        for change in changes
    )


def node_name(view: View, node_id: str | None) -> str:
    """Return a node's name, or its ID if the node was removed."""
    node = None if node_id is None else view.get(Node, node_id)
    return node.name if node is not None else node_id or ""


def register(tx: Transaction, request: RegisterRequest) -> None:
    """Create or update the row of a registering worker.

    A worker keeps the name that it joined with, regardless of the name it reports. Otherwise it
    could take a name that services are pinned to, and receive their secrets.

    Raises:
        CallError: The name is already in use, or the node was removed.
        Rejected: The name is invalid.
    """
    if is_revoked(tx, Role.WORKER, request.node_id):
        raise node_removed_error(f"worker {request.node_id} was removed from this cluster")
    validate_node_name(request.name)
    existing = tx.get(Node, request.node_id)
    # A manager without a worker has not chosen a name yet.
    name = existing.name if existing is not None and existing.runs_tasks else request.name
    same_name = tx.named(Node, name)
    if same_name is not None and same_name.id != request.node_id:
        removal = advise_removal(same_name)
        raise already_exists(
            f"a node named {name!r} already exists; choose another name, or remove it: "
            f"{removal.render()}"
        )
    description = sanitize_description(request.description)
    description = replace(description, hostname=name, mesh=admit_location(tx, description.mesh))
    node = existing or Node(
        id=request.node_id, name=name, role=request.role, description=description
    )
    description = _with_counted_gpus(node, description)
    changed = replace(
        _with_state(node, NodeState.READY, False, tx.now_ns),
        name=name,
        description=without_foreign_key(
            tx, node, _merge_description(node.description, _with_engine(node, description))
        ),
        message="",
        runs_tasks=True,
    )
    changed = inherit_labels(tx, _without_shared_devices(tx, changed))
    if node.reboot is not None and node.is_rebooting:
        # The node may have missed the order, and a reboot may no longer be safe.
        changed = replace(changed, reboot=replace(node.reboot, is_suspended=True))
    if existing is None:
        tx.create(changed)
    elif changed != existing:
        tx.update(changed)


def _with_engine(node: Node, new: NodeDescription) -> NodeDescription:
    """Retain what is known about an engine that has not responded since the agent started.

    Its containers may still be running, and must keep satisfying their placement constraints.
    """
    old, is_silent = node.description, lookup(new.attributes, DOCKER) is not None
    if DOCKER in new.engines or DOCKER not in old.engines or not is_silent:
        return new
    known = {
        name: value
        for name, value in old.attributes
        if name == DOCKER or name.startswith((f"{DOCKER}.", ENGINE_LABELS))
    }
    attributes = pairs(dict(new.attributes) | known)
    new = replace(new, engines=(*new.engines, DOCKER), inventory=old.inventory)
    return sanitize_description(replace(new, attributes=attributes))


def _merge_description(old: NodeDescription, new: NodeDescription) -> NodeDescription:
    """Return the node's new description, retaining the old netproxy attributes if necessary.

    A missing encryption attribute means that the netproxy did not respond. The configuration that
    it applied earlier is still in effect, so the old attributes remain valid.
    """
    if lookup(new.attributes, ENCRYPTION_ATTRIBUTE) is not None:
        return new
    previous_notes = (note for note in old.attributes if note[0] in _NETPROXY_ATTRIBUTES)
    return replace(new, attributes=pairs((*previous_notes, *new.attributes)))


def nodes_sharing_engine(view: View, node_id: NodeId, engine: str) -> list[Node]:
    """Return a node and all nodes that share its engine instance, or [] if the node is unknown."""
    node = view.get(Node, node_id)
    if node is None:
        return []
    candidates = view.all(Node) if engine == DOCKER else ()
    return [
        node,
        *(
            candidate
            for candidate in candidates
            if candidate.id != node_id and share_engine(candidate, node)
        ),
    ]


def find_deleting_nodes(view: View, node_id: NodeId, deleted: VolumeDeleted) -> list[NodeId]:
    """Return the nodes with this node's engine on which a deletion is still pending."""
    return [
        node.id
        for node in nodes_sharing_engine(view, node_id, deleted.engine)
        if any(_is_about(deleted, volume) for volume in node.removed_volumes)
    ]


def _is_about(deleted: VolumeDeleted, volume: RemovedVolume) -> bool:
    key = (deleted.id, deleted.engine, deleted.requested_at_ns)
    return (volume.id, volume.engine, volume.requested_at_ns) == key


def record_volume_deletion(tx: Transaction, node_id: NodeId, deleted: VolumeDeleted) -> None:
    """Record the result of deleting a removed volume's files on a node.

    Other nodes that share the engine must not repeat the deletion, because a new volume with the
    same name may exist by then.
    """
    for node in nodes_sharing_engine(tx, node_id, deleted.engine):
        remaining = tuple(
            replace(volume, problem=deleted.problem[:PROBLEM_LIMIT])
            if _is_about(deleted, volume)
            else volume
            for volume in node.removed_volumes
            if not _is_about(deleted, volume) or deleted.problem
        )
        if remaining != node.removed_volumes:
            tx.update(replace(node, removed_volumes=remaining))


def set_state(  # noqa: PLR0913 - the parts of a node's state
    tx: Transaction,
    node_id: NodeId,
    state: NodeState,
    reason: str,
    *,
    is_unresponsive: bool = False,
    is_mass_loss: bool = False,
) -> bool:
    """Set a node's state, and return whether the node exists."""
    node = tx.get(Node, node_id)
    if node is not None and (node.state, node.is_unresponsive) != (state, is_unresponsive):
        message = reason if state is NodeState.DOWN or is_unresponsive else ""
        node = replace(_with_state(node, state, is_unresponsive, tx.now_ns), message=message)
        if state is NodeState.DOWN:
            node = replace(node, is_mass_lost=is_mass_loss and node.runs_tasks)
            _withdraw_leader_claims(tx, node_id)
        tx.update(node)
    return node is not None


def _with_state(node: Node, state: NodeState, is_unresponsive: bool, now_ns: int) -> Node:
    if node.is_unresponsive and not is_unresponsive:
        node = replace(node, unresponsive_until_ns=now_ns)
    if (state is NodeState.DOWN) != (node.state is NodeState.DOWN):
        node = replace(node, state_changed_at_ns=now_ns)
    return replace(node, state=state, is_unresponsive=is_unresponsive)


def _withdraw_leader_claims(tx: Transaction, node_id: NodeId) -> None:
    """Withdraw the claims of a lost node's tasks to lead, which the node can no longer do."""
    for task in tuple(tx.tasks_of_node(node_id)):
        if task.status.is_leader and not task.is_terminal:
            tx.update(replace(task, status=replace(task.status, is_leader=False), leader_at_ns=0))


def _with_counted_gpus(node: Node, new: NodeDescription) -> NodeDescription:
    """Keep a node's NVIDIA GPUs as missing, if it would otherwise fall back to NVIDIA's hook.

    An agent can start before the specification is generated. The hook would then give the same
    card to every task that reserves one.
    """
    inventory = new.inventory
    is_counted = any(device.kind == NVIDIA_GPU for device in inventory.devices)
    if is_counted or not inventory.has_gpu_hook or node.availability is Availability.DRAIN:
        return new
    missing = [
        replace(device, problem=_NO_SPECIFICATION)
        for device in node.description.inventory.devices
        if device.kind == NVIDIA_GPU
    ]
    if not missing:
        return new
    inventory = replace(inventory, devices=(*inventory.devices, *missing))
    return sanitize_description(replace(new, inventory=inventory))


def _without_shared_devices(view: View, node: Node) -> Node:
    """Leave the devices of an engine to one node, if several use it as in a local cluster."""
    inventory = node.description.inventory
    for other in view.all(Node) if inventory.devices else ():
        if (
            other.id != node.id
            and other.description.inventory.devices
            and share_engine(node, other)
        ):
            warning = f"the devices of this node's engine are assigned through node {other.name}"
            inventory = replace(inventory, devices=(), has_gpu_hook=False, warnings=(warning,))
            return replace(node, description=replace(node.description, inventory=inventory))
    return node
