"""Operations on the cluster CA: creating it, rotating its keys and issuing certificates."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import ClusterId, replace
from skep.domain.identity import Identity, IssuedIdentity, Role
from skep.domain.rows.authority import JOIN_TOKEN_LIFETIME_S, Authority, JoinKey
from skep.identity import certificates
from skep.identity.certificates import KeyPair, Lifetime
from skep.runtime.env import Ids

_JOIN_ROLES = {Role.WORKER: Role.JOIN_WORKER, Role.MANAGER: Role.JOIN_MANAGER}


def create_authority(cluster_id: ClusterId, wall_ns: int, ids: Ids) -> Authority:
    """Create the CA for a new cluster, with a new root certificate and join keys."""
    root = certificates.new_root(cluster_id, wall_ns)
    lifetime = Lifetime(wall_ns, JOIN_TOKEN_LIFETIME_S)
    return Authority(
        id=cluster_id,
        certificate=root.certificate,
        key=root.key,
        roots=root.certificate,
        worker_join=_join_key(cluster_id, root, Role.WORKER, lifetime, ids),
        manager_join=_join_key(cluster_id, root, Role.MANAGER, lifetime, ids),
    )


def with_new_join_key(ca: Authority, role: Role, lifetime: Lifetime, ids: Ids) -> Authority:
    """Return the CA with a new join key for `role`, which invalidates the previous one.

    A lifetime of 0 seconds means the lifetime of the root.
    """
    key = _join_key(ClusterId(ca.id), _root(ca), role, lifetime, ids)
    return replace(ca, manager_join=key) if role is Role.MANAGER else replace(ca, worker_join=key)


def with_new_join_keys(ca: Authority, wall_ns: int, ids: Ids) -> Authority:
    """Return the CA with both join keys replaced. Each keeps its lifetime."""
    for role in _JOIN_ROLES:
        ca = with_new_join_key(ca, role, Lifetime(wall_ns, ca.join_key(role).lifetime_s), ids)
    return ca


def with_new_root(ca: Authority, wall_ns: int, ids: Ids) -> Authority:
    """Return the CA with a new signing root. The old root remains trusted; see `Authority`.

    The join keys are rotated too, because join tokens pin the root.
    """
    cluster_id = ClusterId(ca.id)
    root = certificates.new_root(cluster_id, wall_ns)
    rotated = replace(
        ca,
        certificate=root.certificate,
        key=root.key,
        roots=ca.certificate + root.certificate,
        cross_signed=certificates.cross_sign(_root(ca), root.certificate),
        serial=ca.serial + 1,
    )
    return with_new_join_keys(rotated, wall_ns, ids)


def issue(
    ca: Authority, public: bytes, identity: Identity, wall_ns: int, lifetime_s: float | None = None
) -> IssuedIdentity:
    """Issue an identity for a PEM public key.

    Unless `lifetime_s` is given, node certificates get the lifetime configured in the CA, and user
    certificates are valid for a year.

    Raises:
        Rejected: The public key is invalid.
    """
    if lifetime_s is None:
        lifetime_s = ca.node_lifetime_s if identity.role.is_node else certificates.USER_LIFE_S
    issued = certificates.issue(
        _root(ca), ca.roots, public, identity, Lifetime(wall_ns, lifetime_s)
    )
    certificate = issued.certificate + ca.cross_signed
    return replace(issued, certificate=certificate, authority_serial=ca.serial)


def issue_server(
    ca: Authority, public: bytes, hosts: Iterable[str], wall_ns: int, lifetime_s: float
) -> bytes:
    """Issue a PEM certificate chain for a server that external clients reach at `hosts`.

    Raises:
        Rejected: The public key is invalid.
    """
    lifetime = Lifetime(wall_ns, lifetime_s)
    return certificates.sign_server(_root(ca), public, hosts, lifetime) + ca.cross_signed


def issue_storage(ca: Authority, public: bytes, node_id: str) -> bytes:
    """Issue a PEM certificate chain for GlusterFS on a node.

    Raises:
        Rejected: The public key is invalid.
    """
    return certificates.sign_storage(_root(ca), public, node_id) + ca.cross_signed


def _root(ca: Authority) -> KeyPair:
    return KeyPair(ca.certificate, ca.key)


def _join_key(
    cluster_id: ClusterId, root: KeyPair, role: Role, lifetime: Lifetime, ids: Ids
) -> JoinKey:
    key = certificates.new_key()
    identity = Identity(cluster_id=cluster_id, role=_JOIN_ROLES[role], name=ids.new_id())
    cert_lifetime = lifetime._replace(lifetime_s=lifetime.lifetime_s or certificates.ROOT_LIFE_S)
    certificate = certificates.sign(root, certificates.public_key(key), identity, cert_lifetime)
    return JoinKey(
        id=identity.name,
        secret=certificates.secret_of(key),
        certificate=certificate,
        lifetime_s=int(lifetime.lifetime_s),
    )
