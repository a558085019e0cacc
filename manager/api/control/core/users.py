"""Manages users and their certificates."""

from __future__ import annotations

import re

from skep.domain.base import ClusterId, replace
from skep.domain.checks.files import check_stack_name
from skep.domain.identity import Identity, IssuedIdentity
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.principal import STACK_PREFIX, followed_stack
from skep.domain.rows.authority import Authority, Certificate, identity_id
from skep.domain.rows.git import GitSource
from skep.domain.rows.users import (
    IMAGES_PATTERN,
    STACKS_PATTERN,
    CreateUserRequest,
    RenewUserRequest,
    RotateUserRequest,
    SetQuotaRequest,
    User,
    UserCertificate,
    UserRole,
    is_stack_account,
)
from skep.errors import CallError, Code, Rejected
from skep.identity import authority
from skep.identity.certificates import key_digest, read_caller
from skep.manager.api.control.core.notices import announce
from skep.manager.api.control.core.revocation import revoke_access
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core.authors import author_of, find_account, identify_caller
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.identity.core.joining import record_certificate
from skep.manager.workloads.authorization.core.allowed_ports import change_allowed_ports
from skep.runtime.env import Ids

# Maximum length of a certificate's common name.
NAME_LIMIT = 64
PATTERNS_LIMIT = 32
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]*")


def create_user(tx: Transaction, request: CreateUserRequest) -> UserCertificate:
    """Create a user and issue their first certificate.

    Raises:
        Rejected: The name or a pattern is invalid.
        CallError: The user already exists.
    """
    _check_name(request.name)
    _check_patterns(request.role, "stacks", request.stacks)
    _check_patterns(request.role, "images", request.images)
    if tx.get(User, request.name) is not None:
        raise already_exists(
            f"name: user {request.name!r} already exists; run `skep user rotate {request.name}` "
            "to issue a new certificate",
            "name",
        )
    user = User(id=request.name, role=request.role, stacks=request.stacks, images=request.images)
    issued = _issue(tx, user, request.public_key)
    record_certificate(tx, issued, key_digest(request.public_key))
    tx.create(replace(_with_certificate(user, issued), author=identify_caller(tx)))
    _announce(tx, user, "was created")
    return _certificate(tx, user, issued)


def rotate_user(tx: Transaction, request: RotateUserRequest, ids: Ids) -> UserCertificate:
    """Revoke all of a user's certificates and issue a new one. See also `revoke_access`.

    Raises:
        Rejected: The public key is invalid.
        CallError: The user does not exist or is the caller.
    """
    user, caller = find_user(tx, request.ref), tx.caller
    if caller is not None and caller.identity.role.is_user and caller.identity.name == user.id:
        # Revoking the certificate would abort this call before the new one is delivered.
        raise failed_precondition(
            f"{user.id!r} cannot revoke the certificate used for this call; ask another admin, or "
            "run the command as root on a manager. To extend your own certificate, run `skep user "
            "renew`"
        )
    issued = _issue(tx, user, request.public_key)
    record_certificate(tx, issued, key_digest(request.public_key))
    tx.update(replace(_with_certificate(user, issued), author=identify_caller(tx)))
    _announce(tx, user, "has new credentials")
    return replace(_certificate(tx, user, issued), notes=revoke_access(tx, user, ids))


def set_quota(tx: Transaction, request: SetQuotaRequest) -> User:
    """Replace a user's quota and update their allowed ports.

    A stack's account, such as "stack:shop", is created if necessary.

    Raises:
        Rejected: The quota or port lists are invalid.
        CallError: The user does not exist.
    """
    if request.ref.startswith(STACK_PREFIX):
        check_stack_name(request.ref.removeprefix(STACK_PREFIX), "ref")
    if tx.get(User, request.ref) is None and (account := find_account(tx, request.ref)):
        tx.create(account)
    user = find_user(tx, request.ref)
    for name in request.quota.__struct_fields__:
        if getattr(request.quota, name) < 0:
            raise Rejected(f"quota.{name}: must not be negative", field=f"quota.{name}")
    user = change_allowed_ports(user, request.ports_added, request.ports_removed)
    if request.ports_added:
        _announce(tx, user, f"may now publish ports {user.ports}")
    user = replace(user, quota=request.quota)
    tx.update(user)
    return user


def renew_user(tx: Transaction, request: RenewUserRequest) -> UserCertificate:
    """Issue a new certificate for the caller.

    The current certificate stays valid, because the response may be lost.

    Raises:
        Rejected: The public key does not match the caller's certificate.
        CallError: The caller is not a user.
    """
    caller = tx.caller
    if caller is None or not caller.identity.role.is_user:
        raise CallError(Code.PERMISSION_DENIED, "only users can renew a user certificate")
    user, key = find_user(tx, caller.identity.name), key_digest(request.public_key)
    if caller.key not in ("", key):
        raise Rejected("public_key: does not match the client certificate", field="public_key")
    issued = _issue(tx, user, request.public_key)
    # An attacker with the root key can sign certificates, but does not have the user's private key.
    record_certificate(tx, issued, key)
    tx.update(_with_certificate(user, issued, caller.serial))
    return _certificate(tx, user, issued)


def remove_user(tx: Transaction, request: RemoveRequest, ids: Ids) -> RemoveResponse:
    """Remove a user and revoke their certificates. See also `revoke_access`.

    Raises:
        CallError: The user does not exist, is the only admin, or is a followed stack.
    """
    user = find_user(tx, request.ref)
    if (stack := followed_stack(user.id)) and tx.get(GitSource, stack) is not None:
        raise failed_precondition(
            f"{user.id} only holds the limits of a followed stack; to revoke its grant, run: "
            f"skep stack unfollow {stack}"
        )
    if [row for row in tx.all(User) if row.role is UserRole.ADMIN] == [user]:
        raise failed_precondition(
            f"{user.id!r} is the only admin; create another one first: "
            "skep user create NAME --role admin"
        )
    tx.remove(User, user.id)
    certificate = identity_id(user.role.certificate_role, user.id)
    if tx.get(Certificate, certificate) is not None:
        tx.remove(Certificate, certificate)
    notes = () if is_stack_account(user.id) else revoke_access(tx, user, ids)
    return RemoveResponse(id=user.id, name=user.id, notes=notes)


def find_user(view: View, name: str) -> User:
    """Return the user with this exact name. Raise CallError if there is none."""
    user = view.get(User, name)
    if user is None:
        raise CallError(Code.NOT_FOUND, f"user {name[:NAME_LIMIT]!r} not found")
    return user


def _announce(tx: Transaction, user: User, event: str) -> None:
    title = f"{user.role.value.capitalize()} {user.id} {event}"
    announce(tx, f"user.{user.id}", title, f"By {author_of(tx)}. Details: skep user ls")


def _check_name(name: str) -> None:
    if not _NAME.fullmatch(name) or len(name) > NAME_LIMIT:
        raise Rejected(
            f"name: invalid user name {name[:NAME_LIMIT]!r}: must be at most {NAME_LIMIT} "
            "characters and contain only letters, digits, '.', '_', '@' or '-'",
            field="name",
        )


_PATTERNS = {
    "stacks": (STACKS_PATTERN, "'shop' or 'shop-*'"),
    "images": (IMAGES_PATTERN, "'shop/web' or 'shop/*'"),
}


def _check_patterns(role: UserRole, field: str, patterns: tuple[str, ...]) -> None:
    if role is UserRole.ADMIN and patterns:
        raise Rejected(
            f"{field}: must be empty for an admin, who has access to all {field}", field=field
        )
    if len(patterns) > PATTERNS_LIMIT:
        raise Rejected(f"{field}: must have at most {PATTERNS_LIMIT} patterns", field=field)
    regex, examples = _PATTERNS[field]
    for index, pattern in enumerate(patterns):
        if not regex.fullmatch(pattern):
            raise Rejected(
                f"{field}[{index}]: invalid pattern {pattern[:NAME_LIMIT]!r}: expected a name or "
                f"pattern such as {examples}",
                field=f"{field}[{index}]",
            )


def _issue(tx: Transaction, user: User, public_key: bytes) -> IssuedIdentity:
    if is_stack_account(user.id):
        raise failed_precondition(f"{user.id} only has limits, and cannot have a certificate")
    issuer = next(iter(tx.all(Authority)), None)
    if issuer is None:
        raise failed_precondition(
            "cannot manage users because this cluster has no certificate authority"
        )
    identity = Identity(
        cluster_id=ClusterId(issuer.id), role=user.role.certificate_role, name=user.id
    )
    return authority.issue(issuer, public_key, identity, tx.now_ns)


def _certificate(view: View, user: User, issued: IssuedIdentity) -> UserCertificate:
    return UserCertificate(
        user=find_user(view, user.id),
        cluster_id=issued.identity.cluster_id,
        starts_at_ns=issued.starts_at_ns,
        certificate=issued.certificate,
        roots=issued.roots,
    )


def _with_certificate(user: User, issued: IssuedIdentity, *older_serials: str) -> User:
    serial = read_caller(issued.certificate).serial
    return replace(user, serials=(serial, *older_serials), expires_at_ns=issued.expires_at_ns)
