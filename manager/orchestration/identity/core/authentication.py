"""Authentication of callers against the database.

A certificate alone grants no access, because it could have been signed with a stolen root key. The
database records each identity's public key and the root that signed its latest certificate, and the
connection proves possession of the private key. Nodes and users can therefore keep their open
connections after renewing a certificate.
"""

from __future__ import annotations

from skep.domain.identity import Caller, Role
from skep.domain.rows.authority import Authority, Certificate, JoinKey, identity_id
from skep.domain.rows.nodes import Node
from skep.domain.rows.users import User
from skep.errors import CallError, Code
from skep.identity.certificates import read_caller
from skep.manager.database.raft.core.members import Members
from skep.manager.database.store.core.authors import describe_removal, find_caller
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.identity.core import rotation
from skep.manager.orchestration.identity.core.joining import raft_id_of

_JOINING = {Role.JOIN_WORKER: Role.WORKER, Role.JOIN_MANAGER: Role.MANAGER}


def authentication_error(view: View, caller: Caller, members: Members, *, is_local: bool) -> str:
    """Return why a caller from this cluster fails authentication, or "" if it passes.

    A caller without a key is this process itself. `is_local` has the same meaning as in
    `ManagerConfig`.
    """
    identity = caller.identity
    authority = view.get(Authority, identity.cluster_id)
    if identity.role in _JOINING:
        key = None if authority is None else authority.join_key(_JOINING[identity.role])
        return "" if _has_current_token(caller, key) else _INVALID_TOKEN
    role = identity.role.renews or identity.role
    subject = f"{role.value} {identity.name}"
    recorded = view.get(Certificate, identity_id(role, identity.name))
    if role.is_user:
        reason = _user_authentication_error(view, caller, recorded, is_local=is_local)
    elif recorded is None:
        is_known = _is_bootstrap_node(view, caller, members, is_local=is_local)
        reason = "" if is_known else f"{subject} not found in this cluster"
    else:
        reason = f"{subject} has a newer key" if _has_different_key(caller, recorded) else ""
    serial = rotation.FIRST_SERIAL if recorded is None else recorded.authority_serial
    is_outdated = authority is not None and not rotation.is_trusted(authority, serial)
    if not reason and caller.key and is_outdated:
        hint = (
            f"skep user rotate {identity.name}"
            if role.is_user
            else "the node must rejoin the cluster"
        )
        reason = (
            f"the certificate of {subject} was signed by a root CA that is no longer trusted; "
            f"{hint}"
        )
    return reason


def check_not_revoked(view: View, caller: Caller | None) -> None:
    """Raise CallError if a user or a join token was revoked after its call was authorized.

    A call waits for earlier commits. Without this check, one that arrives just before a revocation
    could create another admin, or read the new join tokens.
    """
    if caller is None or not caller.key or caller.delegation is not None:
        return
    is_revocable = caller.identity.role.is_user or caller.identity.role in _JOINING
    if is_revocable and (reason := authentication_error(view, caller, Members(), is_local=True)):
        raise CallError(Code.PERMISSION_DENIED, reason)


def delegation_error(view: View, caller: Caller) -> str:
    """Return why the leader may no longer act on behalf of a user, or "" if it may."""
    role, name = caller.identity.role, caller.identity.name
    if role is Role.MANAGER:
        return ""
    user = find_caller(view, caller)
    if user is not None and user.role.certificate_role is role:
        return ""
    return describe_removal(role, name)


_INVALID_TOKEN = "this join token is no longer valid; use the current token"


def _has_current_token(caller: Caller, key: JoinKey | None) -> bool:
    """Return whether the caller has the current join token's key.

    The token's name is public, so it is not sufficient proof.
    """
    if key is None or caller.identity.name != key.id:
        return False
    return not caller.key or caller.key == read_caller(key.certificate).key


def _is_bootstrap_node(view: View, caller: Caller, members: Members, *, is_local: bool) -> bool:
    """Return whether the caller is a bootstrap node, whose certificate predates the database.

    A worker's key is recorded when it first registers.
    """
    name, key = caller.identity.name, caller.key
    matching = [member for member in members.members if member.node_id == name]
    if caller.identity.role in (Role.WORKER, Role.RENEW_WORKER):
        return is_local or bool(matching) or view.get(Node, name) is not None
    return any(is_local or not key or member.raft_id == raft_id_of(key) for member in matching)


def _has_different_key(caller: Caller, recorded: Certificate | None) -> bool:
    return recorded is not None and caller.key not in ("", recorded.key)


def _user_authentication_error(
    view: View, caller: Caller, recorded: Certificate | None, *, is_local: bool
) -> str:
    identity = caller.identity
    subject = f"{identity.role.value} {identity.name}"
    user = view.get(User, identity.name)
    if user is None or user.role.certificate_role is not identity.role:
        return f"{subject} not found in this cluster; the user may have been removed"
    if _has_different_key(caller, recorded) or (user.serials and caller.serial not in user.serials):
        return f"{subject} has a newer certificate; import the latest file"
    if recorded is None and not (is_local or user.serials):
        return f"{subject} has no certificate yet; issue one with: skep user rotate {identity.name}"
    return ""
