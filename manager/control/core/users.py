"""Users of a cluster and their certificates."""

from __future__ import annotations

import re

from skep.domain.base import ClusterId, get_wire_fields, replace
from skep.domain.identity import Identity, IssuedIdentity
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.rows.authority import Authority, Certificate, identity_id
from skep.domain.rows.people import (
    IMAGES_PATTERN,
    STACKS_PATTERN,
    CreateUserRequest,
    RenewUserRequest,
    RotateUserRequest,
    SetQuotaRequest,
    User,
    UserCertificate,
    UserRole,
)
from skep.errors import CallError, Code, Rejected
from skep.identity import authority
from skep.identity.certificates import key_digest, read_caller
from skep.manager.authorization.core.allowed_ports import change_allowed_ports
from skep.manager.identity.core.joining import record_certificate
from skep.manager.rpc.errors import already_exists, failed_precondition
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

# What a certificate's common name can hold.
NAME_LIMIT = 64
PATTERNS_LIMIT = 32
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]*")


def create_user(tx: Transaction, request: CreateUserRequest) -> UserCertificate:
    """Create a user. Raises Rejected, or CallError when the name is taken."""
    _check_name(request.name)
    _check_patterns(request.role, "stacks", request.stacks)
    _check_patterns(request.role, "images", request.images)
    if tx.get(User, request.name) is not None:
        raise already_exists(
            f"name: there is a user {request.name!r} already; `skep user rotate {request.name}` "
            "makes another certificate",
            "name",
        )
    user = User(id=request.name, role=request.role, stacks=request.stacks, images=request.images)
    issued = _issue(tx, user, request.public_key)
    record_certificate(tx, issued, key_digest(request.public_key))
    tx.create(_with(user, issued))
    return _certificate(tx, user, issued)


def rotate_user(tx: Transaction, request: RotateUserRequest) -> UserCertificate:
    """Replace all certificates of a user by a new one. Raises Rejected, CallError."""
    user, caller = find_user(tx, request.ref), tx.caller
    if caller is not None and caller.identity.role.is_person and caller.identity.name == user.id:
        # This call would end with the certificate, before the answer with the new one.
        raise failed_precondition(
            f"{user.id!r} can't revoke the certificate that this call is made with; let another "
            "admin do it, or root on a manager's machine. `skep user renew` extends your own"
        )
    issued = _issue(tx, user, request.public_key)
    record_certificate(tx, issued, key_digest(request.public_key))
    tx.update(_with(user, issued))
    return _certificate(tx, user, issued)


def set_quota(tx: Transaction, request: SetQuotaRequest) -> User:
    """Replace a user's quota, and change the allowed ports. Raises Rejected, CallError."""
    user = find_user(tx, request.ref)
    if user.role is UserRole.ADMIN:
        raise Rejected(f"ref: {user.id!r} is an admin, and has no quota", field="ref")
    for attribute, name in get_wire_fields(request.quota):
        if getattr(request.quota, attribute) < 0:
            raise Rejected(f"quota.{name}: can't be negative", field=f"quota.{name}")
    user = change_allowed_ports(user, request.ports_added, request.ports_removed)
    user = replace(user, quota=request.quota)
    tx.update(user)
    return user


def renew_user(tx: Transaction, request: RenewUserRequest) -> UserCertificate:
    """Issue another certificate for the caller. The present one stays valid, since the answer may
    get lost. Raises Rejected, CallError."""
    caller = tx.caller
    if caller is None or not caller.identity.role.is_person:
        raise CallError(Code.PERMISSION_DENIED, "only users renew their own certificates")
    user, key = find_user(tx, caller.identity.name), key_digest(request.public_key)
    if caller.key not in ("", key):
        raise Rejected("public_key: it isn't that of the certificate", field="public_key")
    issued = _issue(tx, user, request.public_key)
    # Who has had the root's key can sign certificates, but has no user's key.
    record_certificate(tx, issued, key)
    tx.update(_with(user, issued, caller.serial))
    return _certificate(tx, user, issued)


def remove_user(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a user and refuse the user's certificates from now on. Raises CallError."""
    user = find_user(tx, request.ref)
    if [each for each in tx.all(User) if each.role is UserRole.ADMIN] == [user]:
        raise failed_precondition(
            f"{user.id!r} is the only admin; create another one first: "
            "skep user create NAME --role admin"
        )
    tx.remove(User, user.id)
    certificate = identity_id(user.role.certified, user.id)
    if tx.get(Certificate, certificate) is not None:
        tx.remove(Certificate, certificate)
    return RemoveResponse(id=user.id, name=user.id)


def find_user(view: View, name: str) -> User:
    """A user by the exact name. Raises CallError."""
    user = view.get(User, name)
    if user is None:
        raise CallError(Code.NOT_FOUND, f"there is no user {name[:NAME_LIMIT]!r}")
    return user


def _check_name(name: str) -> None:
    if not _NAME.fullmatch(name) or len(name) > NAME_LIMIT:
        raise Rejected(
            f"name: {name[:NAME_LIMIT]!r} can't be a user's name; use at most {NAME_LIMIT} "
            "letters, digits and '.', '_', '@' or '-'",
            field="name",
        )


_PATTERNS = {
    "stacks": (STACKS_PATTERN, "'shop' or 'shop-*'"),
    "images": (IMAGES_PATTERN, "'shop/web' or 'shop/*'"),
}


def _check_patterns(role: UserRole, field: str, patterns: tuple[str, ...]) -> None:
    if role is UserRole.ADMIN and patterns:
        raise Rejected(f"{field}: an admin has all {field}; leave it out", field=field)
    if len(patterns) > PATTERNS_LIMIT:
        raise Rejected(f"{field}: at most {PATTERNS_LIMIT} patterns", field=field)
    known, such = _PATTERNS[field]
    for place, pattern in enumerate(patterns):
        if not known.fullmatch(pattern):
            raise Rejected(
                f"{field}[{place}]: {pattern[:NAME_LIMIT]!r} is no pattern of {field}' names, such "
                f"as {such}",
                field=f"{field}[{place}]",
            )


def _issue(tx: Transaction, user: User, public_key: bytes) -> IssuedIdentity:
    issuer = next(iter(tx.all(Authority)), None)
    if issuer is None:
        raise failed_precondition("this cluster has no certificate authority, and so no users")
    identity = Identity(cluster_id=ClusterId(issuer.id), role=user.role.certified, name=user.id)
    return authority.issue(issuer, public_key, identity, tx.now_ns)


def _certificate(view: View, user: User, issued: IssuedIdentity) -> UserCertificate:
    return UserCertificate(
        user=find_user(view, user.id),
        cluster_id=issued.identity.cluster_id,
        begins_ns=issued.begins_ns,
        certificate=issued.certificate,
        roots=issued.roots,
    )


def _with(user: User, issued: IssuedIdentity, *older: str) -> User:
    serial = read_caller(issued.certificate).serial
    return replace(user, serials=(serial, *older), expires_ns=issued.expires_ns)
