"""Which callers the database knows.

A certificate alone opens nothing, since it may have been signed with a stolen key of the root. The
database has the public key of each identity, and knows which root signed its newest certificate. A
connection proves that its caller has the private key. Nodes and users that have renewed their
certificates therefore keep the connections that they opened with earlier ones.
"""

from __future__ import annotations

from skep.domain.identity import Caller, Role
from skep.domain.rows.authority import Authority, Certificate, JoinKey, identity_id
from skep.domain.rows.nodes import Node
from skep.domain.rows.people import User
from skep.identity.certificates import read_caller
from skep.manager.identity.core import rotation
from skep.manager.identity.core.joining import raft_id_of
from skep.manager.raft.core.members import Members
from skep.manager.store.core.tables import View

_JOINING = {Role.JOIN_WORKER: Role.WORKER, Role.JOIN_MANAGER: Role.MANAGER}


def why_unknown(view: View, caller: Caller, members: Members, *, is_local: bool) -> str:
    """Why a caller of this cluster is refused; empty if it isn't. Callers without a key are this
    process itself. `is_local`: see `ManagerConfig`."""
    identity = caller.identity
    authority = view.get(Authority, identity.cluster_id)
    if identity.role in _JOINING:
        key = None if authority is None else authority.join_key(_JOINING[identity.role])
        return "" if _is_token(caller, key) else _NO_TOKEN
    role = identity.role.renews or identity.role
    who = f"{role.value} {identity.name}"
    recorded = view.get(Certificate, identity_id(role, identity.name))
    if role.is_person:
        why = _why_no_user(view, caller, recorded, is_local=is_local)
    elif recorded is None:
        is_known = _is_founder(view, caller, members, is_local=is_local)
        why = "" if is_known else f"there is no {who} in this cluster"
    else:
        why = f"{who} has a newer key" if _is_other(caller, recorded) else ""
    serial = rotation.FIRST_SERIAL if recorded is None else recorded.authority_serial
    is_outdated = authority is not None and not rotation.is_trusted(authority, serial)
    if not why and caller.key and is_outdated:
        hint = f"skep user rotate {identity.name}" if role.is_person else "the node must join again"
        why = f"the certificate of {who} is of a root that is no longer trusted; {hint}"
    return why


_NO_TOKEN = "this join token is no longer valid; ask for the current one"


def _is_token(caller: Caller, key: JoinKey | None) -> bool:
    """Whether it has the key of the present token, whose name managers show to all callers."""
    if key is None or caller.identity.name != key.id:
        return False
    return not caller.key or caller.key == read_caller(key.certificate).key


def _is_founder(view: View, caller: Caller, members: Members, *, is_local: bool) -> bool:
    """Whether it is a node that founded the cluster, whose certificates are older than the
    database. A worker's key is recorded when it first registers."""
    name, key = caller.identity.name, caller.key
    own = [member for member in members.members if member.node_id == name]
    if caller.identity.role in (Role.WORKER, Role.RENEW_WORKER):
        return is_local or bool(own) or view.get(Node, name) is not None
    return any(is_local or not key or member.raft_id == raft_id_of(key) for member in own)


def _is_other(caller: Caller, recorded: Certificate | None) -> bool:
    return recorded is not None and caller.key not in ("", recorded.key)


def _why_no_user(
    view: View, caller: Caller, recorded: Certificate | None, *, is_local: bool
) -> str:
    identity = caller.identity
    who = f"{identity.role.value} {identity.name}"
    user = view.get(User, identity.name)
    if user is None or user.role.certified is not identity.role:
        return f"there is no {who} in this cluster (any more)"
    if _is_other(caller, recorded) or (user.serials and caller.serial not in user.serials):
        return f"{who} has a newer certificate; import the newest file"
    if recorded is None and not (is_local or user.serials):
        return f"{who} has no certificate yet: skep user rotate {identity.name}"
    return ""
