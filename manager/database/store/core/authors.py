"""Records which user caused a change, so that the leader can continue it on that user's behalf.

An author is a role and a name, as in the audit log: "deployer anna". A followed stack is an author
too, with the permissions of its current grant. An unattended change also names its action, as in
"deployer stack:shop (GitDeploy of shop)".

The store rejects a spec from a reconciler that has not called `act_for`.
"""

from __future__ import annotations

import re

from skep.domain.base import ClusterId, replace
from skep.domain.identity import Caller, Delegation, Identity, Role
from skep.domain.principal import (
    CLUSTER_PRINCIPAL,
    STACK_PREFIX,
    UNKNOWN_PRINCIPAL,
    Principal,
    followed_stack,
)
from skep.domain.rows.git import GIT_DEPLOY, GitSource
from skep.domain.rows.users import AuditEntry, User, UserRole, is_stack_account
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
    return author if delegation is None else f"{author} ({delegation.action} of {delegation.stack})"


def split_author(author: str) -> tuple[str, str, Delegation | None]:
    """Return the role, the name and the delegation of an author."""
    match = _DELEGATED.fullmatch(author)
    role, _, name = (match[1] if match else author).partition(" ")
    if match is None:
        return role, name, None
    if match[2] == GIT_DEPLOY or match[3] != "of":
        # 0.4.0 recorded the changes of a followed stack under the name of a user or a manager.
        role = Role.ADMIN.value if role == Role.MANAGER.value else role
        name = STACK_PREFIX + match[4]
    return role, name, Delegation(action=match[2], stack=match[4])


def principal_of(author: str) -> Principal:
    """Return the principal of the work that an author has requested.

    An author that is missing or not recognized is not an admin.
    """
    role, name, _ = split_author(author)
    if role == Role.MANAGER.value or author == SCHEDULE:
        return CLUSTER_PRINCIPAL
    return Principal(user=name, is_admin=role == Role.ADMIN.value) if name else UNKNOWN_PRINCIPAL


def find_account(view: View, name: str) -> User | None:
    """Return the row with an account's limits. A stack's account has default limits without one."""
    if (user := view.get(User, name)) is None and is_stack_account(name):
        stack = followed_stack(name)
        return User(id=name, role=UserRole.DEPLOYER, stacks=(stack,) if stack else ())
    return user


def is_granted(view: View, source: GitSource) -> bool:
    """Return whether the user who made a stack's grant still exists, and could make it again."""
    if is_stack_account(source.granted_by):
        return True  # Root on a manager cannot be removed.
    user = view.get(User, source.granted_by)
    return (
        user is not None
        and source.owner_created_at_ns in (0, user.created_at_ns)
        and source.owner == f"{user.role.value} {user.id}"
        and user.covers(source.id)
    )


def find_user(view: View, name: str) -> User | None:
    """Return a user with their current permissions, or None if they have been removed.

    A followed stack is a deployer of only that stack, with the ID and the limits of its account.
    When it stops following, it keeps these permissions only if it has its own account.
    """
    if not (stack := followed_stack(name)):
        return view.get(User, name)
    if (source := view.get(GitSource, stack)) is None:
        return view.get(User, name)
    return _as_deployer(view, source.account, stack) if is_granted(view, source) else None


def _as_deployer(view: View, account: str, stack: str) -> User | None:
    user = find_account(view, account)
    return user and replace(user, role=UserRole.DEPLOYER, stacks=(stack,))


def find_caller(view: View, caller: Caller) -> User | None:
    """Like `find_user`, but a followed stack can call as an admin while it has that grant."""
    name, delegation = caller.identity.name, caller.delegation
    if not (stack := followed_stack(name)):
        return view.get(User, name)
    if delegation is not None and delegation.planned_account:
        user, is_privileged = _as_deployer(view, delegation.planned_account, stack), True
    else:
        source = view.get(GitSource, stack)
        user, is_privileged = find_user(view, name), source is not None and source.is_privileged
    if user is None or caller.identity.role is not Role.ADMIN:
        return user
    return replace(user, role=UserRole.ADMIN) if is_privileged else None


def identify_user(view: View, principal: Principal) -> Principal:
    """Return a principal that does not apply to a later user with the same name."""
    user = None if is_stack_account(principal.user) else view.get(User, principal.user)
    return principal if user is None else replace(principal, user_created_at_ns=user.created_at_ns)


def find_author(view: View, principal: Principal) -> User | None:
    """Like `find_user`, but return None if a principal's name now belongs to another user."""
    user = find_user(view, principal.name)
    if user is None or followed_stack(principal.name):
        return user
    return user if principal.user_created_at_ns in (0, user.created_at_ns) else None


def describe_removal(role: Role, name: str) -> str:
    """Explain why the leader can no longer act for an author."""
    if stack := followed_stack(name):
        return f"the grant of stack {stack} has been removed or reduced"
    return f"{role.value} {name} has been removed"


def delegate(principal: Principal, delegation: Delegation) -> Caller:
    """Return the caller of an unattended change."""
    if principal.is_admin and not principal.user:
        return _build_caller(*split_author(LOCAL)[:2], delegation)
    role = Role.ADMIN if principal.is_admin else Role.DEPLOYER
    return _build_caller(role.value, principal.name, delegation)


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
