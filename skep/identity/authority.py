"""A certificate authority: founding it, issuing identities, and join keys."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import ClusterId, replace
from skep.domain.identity import Identity, IssuedIdentity, Role
from skep.domain.rows.authority import Authority, JoinKey
from skep.identity import certificates
from skep.identity.certificates import KeyPair, Lifetime
from skep.runtime.env import Ids

_JOIN_ROLES = {Role.WORKER: Role.JOIN_WORKER, Role.MANAGER: Role.JOIN_MANAGER}


def found(cluster_id: ClusterId, wall_ns: int, ids: Ids) -> Authority:
    """A new cluster's authority, with a root and join keys of its own."""
    root = certificates.new_root(cluster_id, wall_ns)
    return Authority(
        id=cluster_id,
        certificate=root.certificate,
        key=root.key,
        roots=root.certificate,
        worker_join=_join_key(cluster_id, root, Role.WORKER, Lifetime(wall_ns, 0), ids),
        manager_join=_join_key(cluster_id, root, Role.MANAGER, Lifetime(wall_ns, 0), ids),
    )


def with_new_join_key(of: Authority, role: Role, life: Lifetime, ids: Ids) -> Authority:
    """With another key for those that join as `role`; the older one is of no use from then on. A
    life of 0 s is that of the root."""
    key = _join_key(ClusterId(of.id), _root(of), role, life, ids)
    return replace(of, manager_join=key) if role is Role.MANAGER else replace(of, worker_join=key)


def with_new_root(of: Authority, wall_ns: int, ids: Ids) -> Authority:
    """With another root that signs from now on, beside the old one; see `Authority`. Join keys are
    new as well, since tokens name the root."""
    cluster_id = ClusterId(of.id)
    root = certificates.new_root(cluster_id, wall_ns)
    return replace(
        of,
        certificate=root.certificate,
        key=root.key,
        roots=of.certificate + root.certificate,
        cross_signed=certificates.cross_sign(_root(of), root.certificate),
        serial=of.serial + 1,
        worker_join=_join_key(
            cluster_id, root, Role.WORKER, Lifetime(wall_ns, of.worker_join.life_s), ids
        ),
        manager_join=_join_key(
            cluster_id, root, Role.MANAGER, Lifetime(wall_ns, of.manager_join.life_s), ids
        ),
    )


def issue(
    of: Authority, public: bytes, identity: Identity, wall_ns: int, life_s: float | None = None
) -> IssuedIdentity:
    """An identity for a public key (PEM). Nodes' certificates are valid for as long as the
    authority says and people's for a year, unless `life_s` says otherwise. Raises Rejected for what
    is no key."""
    if life_s is None:
        life_s = of.node_life_s if identity.role.is_node else certificates.USER_LIFE_S
    issued = certificates.issue(_root(of), of.roots, public, identity, Lifetime(wall_ns, life_s))
    certificate = issued.certificate + of.cross_signed
    return replace(issued, certificate=certificate, authority_serial=of.serial)


def issue_server(
    of: Authority, public: bytes, hosts: Iterable[str], wall_ns: int, life_s: float
) -> bytes:
    """A certificate (PEM, with what is to be shown beside it) for a server that foreign clients
    find by these names and IP addresses. Raises Rejected for what is no key."""
    life = Lifetime(wall_ns, life_s)
    return certificates.sign_server(_root(of), public, hosts, life) + of.cross_signed


def issue_storage(of: Authority, public: bytes, node_id: str) -> bytes:
    """A certificate chain (PEM) for a node's GlusterFS. Raises Rejected for an invalid key."""
    return certificates.sign_storage(_root(of), public, node_id) + of.cross_signed


def _root(of: Authority) -> KeyPair:
    return KeyPair(of.certificate, of.key)


def _join_key(
    cluster_id: ClusterId, root: KeyPair, role: Role, life: Lifetime, ids: Ids
) -> JoinKey:
    key = certificates.new_key()
    identity = Identity(cluster_id=cluster_id, role=_JOIN_ROLES[role], name=ids.new_id())
    certified = life._replace(life_s=life.life_s or certificates.ROOT_LIFE_S)
    certificate = certificates.sign(root, certificates.public_key(key), identity, certified)
    return JoinKey(
        id=identity.name,
        secret=certificates.secret_of(key),
        certificate=certificate,
        life_s=int(life.life_s),
    )
