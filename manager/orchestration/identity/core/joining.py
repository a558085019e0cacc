"""Transactions for nodes that join, change roles, or leave."""

from __future__ import annotations

import re

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.identity import Caller, IssuedIdentity, Role
from skep.domain.mesh import MeshLocation, check_location
from skep.domain.messages.joining import REMOVED, JoinRequest
from skep.domain.rows.authority import Authority, Certificate, Revocation, identity_id
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import Cluster
from skep.errors import CallError, Code, Rejected
from skep.explain.node_removal import describe_name_conflict
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core.tables import Tables, View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.identity.core import rotation
from skep.runtime.env import ID_ALPHABET, ID_LENGTH

# Ten times the largest cluster. Without a limit, a join token would be enough to fill the database
# with nodes and revocations.
NODES_LIMIT = 10_000
ADDRESS_LIMIT = 64
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}")
# Lifetime assumed for an identity without a certificate row. A certificate is valid for longer only
# if the CA was configured that way, in which case it has a row.
MAX_LIFETIME_NS = 90 * 86_400 * SECOND_NS


def node_id_of(key: str) -> NodeId:
    """Derive a node ID from the hex-encoded SHA-256 digest of a public key."""
    number, digits = int(key[:32], 16), []
    for _ in range(ID_LENGTH):
        number, digit = divmod(number, len(ID_ALPHABET))
        digits.append(ID_ALPHABET[digit])
    return NodeId("".join(digits))


def raft_id_of(key: str) -> int:
    """Derive a nonzero Raft ID below 2**62 from the hex-encoded SHA-256 digest of a public key.

    A removed manager rejoins with a new key, and therefore with a new ID.
    """
    return int(key[:16], 16) % ((1 << 62) - 1) + 1


def validate_node_name(name: str) -> None:
    """Raise Rejected if a node name is invalid."""
    if not _NAME.fullmatch(name):
        raise Rejected(
            f"name: invalid node name {name[:64]!r}: must contain only letters, digits, '-', '_' "
            "and '.'",
            field="name",
        )


def check_node_limit(tables: Tables) -> None:
    """Raise CallError if the node limit has been reached. Removed nodes count toward the limit."""
    if tables.count(Node) + tables.count(Revocation) >= NODES_LIMIT:
        raise CallError(
            Code.RESOURCE_EXHAUSTED,
            f"too many nodes have joined recently (limit: {NODES_LIMIT}); if you do not recognize "
            "them, rotate the join token: skep join-token worker --rotate",
        )


def validate_new_node(view: View, node_id: NodeId, name: str) -> None:
    """Verify that a node can join with the given ID and name.

    Raises:
        Rejected: The name is invalid.
        CallError: The node's key was revoked, or the name is in use.
    """
    validate_node_name(name)
    if view.get(Revocation, identity_id(Role.WORKER, node_id)) is not None:
        raise node_removed_error(
            "a node with this key was removed from the cluster; join with a new key"
        )
    existing = view.named(Node, name)
    if existing is not None and existing.id != node_id:
        raise already_exists(describe_name_conflict(existing))


def check_machine(view: View, address: str) -> None:
    """Raise CallError if a remote node tries to join a single-machine cluster.

    The data plane of such a cluster cannot reach other machines.
    """
    nodes = (node.description for node in view.all(Node) if node.description.engines)
    if not address.startswith("127.") and any(
        description.plane == "relay" for description in nodes
    ):
        raise failed_precondition(
            "this cluster uses the relay data plane, which supports only a single machine; use "
            "'skep init' to create a multi-machine cluster"
        )


def join(tx: Transaction, request: JoinRequest, issued: IssuedIdentity, key: str) -> Node:
    """Record a node that is joining as a worker, and return its row."""
    node_id = NodeId(issued.identity.name)
    validate_new_node(tx, node_id, request.name)
    location = validate_location(tx, request.mesh)
    record_certificate(tx, issued, key)
    node = tx.get(Node, node_id)
    if node is None:
        description = NodeDescription(hostname=request.name, address=request.address, mesh=location)
        node = Node(
            id=node_id,
            name=request.name,
            role=NodeRole.WORKER,
            description=description,
            availability=request.availability,
        )
        tx.create(node)
    return node


def admit_location(view: View, location: MeshLocation | None) -> MeshLocation | None:
    """Return the location to store for a node that joins or registers.

    Raises:
        CallError: The cluster is a mesh, and the node does not support that.
    """
    if not any(cluster.mesh_mtu for cluster in view.all(Cluster)):
        return None
    if location is None:
        raise failed_precondition(
            "this cluster is a mesh, which this node's Skep release does not support; install the "
            "same release as on the managers, and run 'skep join' again"
        )
    return location


def validate_location(view: View, requested: MeshLocation | None) -> MeshLocation | None:
    """Return the location of a node that joins. Raises Rejected or CallError if it is invalid."""
    location = admit_location(view, requested)
    if location is not None:
        check_location(location)
    elif requested is not None and (requested.public_addresses or requested.site):
        raise failed_precondition(
            "--public-addr and --site require a mesh, but this cluster was created without "
            "'skep init --mesh'; join without them, from a network that reaches all nodes"
        )
    return location


def set_desired_role(tx: Transaction, node_id: NodeId, role: NodeRole) -> Node:
    """Set a node's desired role, and return the updated row.

    Raises:
        CallError: The node was removed.
    """
    node = tx.get(Node, node_id)
    if node is None:
        raise node_removed_error(f"node {node_id} was removed from this cluster")
    changed = replace(node, desired_role=role)
    if changed != node:
        tx.update(changed)
    return changed


def record_certificate(tx: Transaction, issued: IssuedIdentity, key: str) -> None:
    """Record the latest certificate of a node or user."""
    row = Certificate(
        id=identity_id(issued.identity.role, issued.identity.name),
        key=key,
        expires_at_ns=issued.expires_at_ns,
        authority_serial=issued.authority_serial,
    )
    if tx.get(Certificate, row.id) is None:
        tx.create(row)
    else:
        tx.update(row)
    rotation.finish(tx)


def record_bootstrap_worker(tx: Transaction, caller: Caller | None) -> None:
    """Record the key of a worker whose certificate predates the database."""
    if caller is None or not caller.key or not any(tx.all(Authority)):
        return
    id_ = identity_id(Role.WORKER, caller.identity.name)
    if tx.get(Certificate, id_) is None:
        serial = rotation.FIRST_SERIAL
        tx.create(
            Certificate(
                id=id_, key=caller.key, expires_at_ns=caller.expires_at_ns, authority_serial=serial
            )
        )


def renew(tx: Transaction, issued: IssuedIdentity, key: str) -> None:
    """Record a renewed certificate.

    Raises:
        CallError: The node has been removed.
    """
    identity = issued.identity
    if tx.get(Node, identity.name) is None or is_revoked(tx, identity.role, identity.name):
        raise node_removed_error(
            f"{identity.role.value} {identity.name} was removed from this cluster"
        )
    record_certificate(tx, issued, key)


def is_revoked(view: View, role: Role, name: str) -> bool:
    """Return whether an identity has been revoked."""
    return view.get(Revocation, identity_id(role, name)) is not None


def admit_manager(tx: Transaction, issued: IssuedIdentity, key: str) -> None:
    """Record a node's manager identity, replacing any previous one."""
    unrevoke_manager(tx, NodeId(issued.identity.name))
    record_certificate(tx, issued, key)


def unrevoke_manager(tx: Transaction, node_id: NodeId) -> None:
    """Delete the revocation of a node's manager identity, if there is one."""
    revocation_id = identity_id(Role.MANAGER, node_id)
    if tx.get(Revocation, revocation_id) is not None:
        tx.remove(Revocation, revocation_id)


def revoke(tx: Transaction, node_id: NodeId, roles: tuple[Role, ...], reason: str) -> None:
    """Revoke a node's identities for the given roles, and delete expired revocations.

    Does nothing in a cluster without a CA, which has issued no certificates.
    """
    authority = next(iter(tx.all(Authority)), None)
    if authority is None:
        return
    for old in list(tx.all(Revocation)):
        if old.expires_at_ns <= tx.now_ns:
            tx.remove(Revocation, old.id)
    for role in roles:
        id_ = identity_id(role, node_id)
        certificate = tx.get(Certificate, id_)
        expires_at_ns, key = tx.now_ns + MAX_LIFETIME_NS, ""
        if certificate is not None:
            # Database time stays ahead if a leader's clock was ever ahead. A certificate that has
            # expired in database time may therefore still be accepted, but for no longer than the
            # lifetime of a new certificate.
            max_expires_ns = tx.now_ns + authority.node_lifetime_s * SECOND_NS
            expires_at_ns, key = max(certificate.expires_at_ns, max_expires_ns), certificate.key
            tx.remove(Certificate, id_)
        if tx.get(Revocation, id_) is None:
            tx.create(Revocation(id=id_, expires_at_ns=expires_at_ns, reason=reason, key=key))
    rotation.finish(tx)


def demote(tx: Transaction, node_id: NodeId, reason: str) -> None:
    """Revoke a node's manager identity, and cancel any pending promotion."""
    revoke(tx, node_id, (Role.MANAGER,), reason)
    node = tx.get(Node, node_id)
    if node is not None and node.desired_role is NodeRole.MANAGER:
        tx.update(replace(node, desired_role=NodeRole.WORKER))


def node_removed_error(message: str) -> CallError:
    """Return the error for a node that was removed from the cluster."""
    return CallError(Code.PERMISSION_DENIED, message, {REMOVED: "1"})
