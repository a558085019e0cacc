"""Records which user caused a change, so that the leader can continue it on that user's behalf.

An author is a role and a name, as in the audit log: "deployer anna". An unattended change also
has its delegation, as in "deployer anna (GitDeploy limited to shop)", so that the limit applies to
all of its later steps. The store rejects a spec from a reconciler that has not called `act_for`.
"""

from __future__ import annotations

import re

from skep.domain.base import ClusterId, replace
from skep.domain.identity import Caller, Delegation, Identity, Role
from skep.domain.principal import CLUSTER_PRINCIPAL, UNKNOWN_PRINCIPAL, Principal
from skep.domain.rows.users import ROOT_USER, AuditEntry, User, UserRole
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

LOCAL = "manager local"
"""The author of calls that arrive without a certificate, from inside a manager's process."""

SCHEDULE = "schedule"
"""The author of operations that the cluster's own schedules start."""

UNKNOWN_USER = UNKNOWN_PRINCIPAL.user
"""Placeholder name for a missing author. It is not a valid user name."""

_DELEGATED = re.compile(r"(.+) \((\w+) (of|limited to) (\S+)\)")


def author_of(tx: Transaction) -> str:
    """Return the author of a transaction's writes."""
    return _describe(tx.caller)


def _describe(caller: Caller | None) -> str:
    if caller is None:
        return LOCAL
    author, delegation = f"{caller.identity.role.value} {caller.identity.name}", caller.delegation
    if delegation is None:
        return author
    scope = "of" if delegation.is_privileged else "limited to"
    return f"{author} ({delegation.action} {scope} {delegation.stack})"


def split_author(author: str) -> tuple[str, str, Delegation | None]:
    """Return the role, the name and the delegation of an author."""
    delegation = None
    if match := _DELEGATED.fullmatch(author):
        author = match[1]
        delegation = Delegation(action=match[2], stack=match[4], is_privileged=match[3] == "of")
    role, _, name = author.partition(" ")
    return role, name, delegation


def principal_of(author: str) -> Principal:
    """Return the principal of the work that an author has requested.

    Every principal originates here. An author that is missing or not recognized is not an admin.
    """
    role, name, delegation = split_author(author)
    if role == Role.MANAGER.value or author == SCHEDULE:
        return CLUSTER_PRINCIPAL
    if not name:
        return UNKNOWN_PRINCIPAL
    only_stack = "" if delegation is None or delegation.is_privileged else delegation.stack
    return Principal(user=name, is_admin=role == Role.ADMIN.value, only_stack=only_stack)


def find_user(view: View, name: str, only_stack: str = "") -> User | None:
    """Return a user with their current permissions, or None if they have been removed.

    With `only_stack`, the result is a deployer of that stack, or None if the user cannot change it.
    """
    user = view.get(User, name)
    if user is None and name == ROOT_USER:
        user = User(id=name, role=UserRole.DEPLOYER)
    if user is None or not only_stack:
        return user
    if user.role is UserRole.VIEWER or not user.covers(only_stack):
        return None
    return replace(user, role=UserRole.DEPLOYER, stacks=(only_stack,))


def identify_user(view: View, principal: Principal) -> Principal:
    """Return a principal that does not apply to a later user with the same name."""
    user = None if principal.user == ROOT_USER else view.get(User, principal.user)
    return principal if user is None else replace(principal, user_created_at_ns=user.created_at_ns)


def is_removed(view: View, principal: Principal) -> bool:
    """Return whether a principal's user has been removed, even if the name is in use again."""
    if not principal.user:
        return False
    user = find_user(view, principal.user)
    return user is None or principal.user_created_at_ns not in (0, user.created_at_ns)


def delegate(author: str | Principal, delegation: Delegation) -> Caller:
    """Return the caller of an unattended change. A limit that `author` already has is kept."""
    principal = principal_of(author) if isinstance(author, str) else author
    if principal.only_stack:
        delegation = replace(delegation, stack=principal.only_stack, is_privileged=False)
    role = Role.ADMIN if principal.is_admin and delegation.is_privileged else Role.DEPLOYER
    if principal.is_admin and not principal.user:
        author = LOCAL if role is Role.ADMIN else f"{role.value} {ROOT_USER}"
        return _build_caller(*split_author(author)[:2], delegation)
    return _build_caller(role.value, principal.user, delegation)


def _build_caller(role: str, name: str, delegation: Delegation | None) -> Caller:
    identity = Identity(cluster_id=ClusterId(""), role=Role(role), name=name)
    return Caller(identity=identity, serial="", expires_at_ns=0, delegation=delegation)


def caller_principal(caller: Caller | None) -> Principal:
    """Return the principal of the work that a caller requests."""
    return principal_of(_describe(caller))


def identify_caller(tx: Transaction) -> Principal:
    """Return the caller's principal, which does not apply to a later user with the same name."""
    return identify_user(tx, caller_principal(tx.caller))


def is_limited(caller: Caller | None) -> bool:
    """Return whether a caller has fewer permissions than an admin."""
    return caller is not None and caller.identity.role.is_limited


def act_for(tx: Transaction, author: str) -> Caller:
    """Make `author` the caller of a reconciler's transaction.

    If the row that names the author no longer exists, pass "", which has the fewest permissions.
    """
    tx.caller = _build_caller(*split_author(author or f"{Role.DEPLOYER.value} {UNKNOWN_USER}"))
    return tx.caller


def audit_deferred(tx: Transaction, action: str, subject: str, rejection: str = "") -> None:
    """Audit a write that the leader makes on behalf of the transaction's caller.

    Args:
        tx: A transaction for which `act_for` was called.
        action: Name of the action, such as "AutomaticRollback".
        subject: Name of the stack, service or volume.
        rejection: Why the write was rejected, if it was.
    """
    assert tx.caller is not None, action
    entry = AuditEntry(
        id=f"{tx.now_ns}.{action}.{subject}",
        caller=author_of(tx),
        call=f"deferred/{action}",
        subject=subject,
        denial_reason=rejection,
    )
    if tx.get(AuditEntry, entry.id) is None:
        tx.create(entry)
