"""Records which user caused a change, so that the leader can continue it on that user's behalf.

An author is a role and a name, as in the audit log: "deployer anna". The store rejects a spec
from a reconciler that has not called `act_for`.
"""

from __future__ import annotations

from skep.domain.base import ClusterId
from skep.domain.identity import Caller, Identity, Role
from skep.domain.principal import CLUSTER_PRINCIPAL, UNKNOWN_PRINCIPAL, Principal
from skep.domain.rows.users import AuditEntry
from skep.manager.database.store.core.transaction import Transaction

LOCAL = "manager local"
"""The author of calls that arrive without a certificate, from inside a manager's process."""

SCHEDULE = "schedule"
"""The author of operations that the cluster's own schedules start."""

UNKNOWN_USER = UNKNOWN_PRINCIPAL.user
"""Placeholder name for a missing author. It is not a valid user name."""


def author_of(tx: Transaction) -> str:
    """Return the author of a transaction's writes."""
    return _describe(tx.caller)


def _describe(caller: Caller | None) -> str:
    return LOCAL if caller is None else f"{caller.identity.role.value} {caller.identity.name}"


def principal_of(author: str) -> Principal:
    """Return the principal of the work that an author has requested.

    Every principal originates here. An author that is missing or not recognized is not an admin.
    """
    role, _, name = author.partition(" ")
    if role == Role.MANAGER.value or author == SCHEDULE:
        return CLUSTER_PRINCIPAL
    return Principal(user=name, is_admin=role == Role.ADMIN.value) if name else UNKNOWN_PRINCIPAL


def caller_principal(caller: Caller | None) -> Principal:
    """Return the principal of the work that a caller requests."""
    return principal_of(_describe(caller))


def is_limited(caller: Caller | None) -> bool:
    """Return whether a caller has fewer permissions than an admin."""
    return caller is not None and caller.identity.role.is_limited


def act_for(tx: Transaction, author: str) -> Caller:
    """Make `author` the caller of a reconciler's transaction.

    If the row that names the author no longer exists, pass "", which has the fewest permissions.
    """
    role, _, name = (author or f"{Role.DEPLOYER.value} {UNKNOWN_USER}").partition(" ")
    identity = Identity(cluster_id=ClusterId(""), role=Role(role), name=name)
    tx.caller = Caller(identity=identity, serial="", expires_at_ns=0)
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
