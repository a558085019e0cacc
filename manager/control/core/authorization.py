"""Authorizes writes: those of API calls, and those that the leader makes later for their author.

Both pass through `check_writes`. A deferred write is checked against the state at that moment, so
it fails if its author has since been removed or has run out of quota. Two kinds are exempt, because
they must work in any case: returning to a spec that has already run, and finishing a removal.
"""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import replace
from skep.domain.identity import Caller
from skep.domain.rows.objects import Service
from skep.domain.rows.people import User
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.errors import CallError, Code
from skep.manager.control.core import previews, quotas, rights, spec_limits
from skep.manager.control.core.audit import TEXT_LIMIT
from skep.manager.control.core.removal import go_on
from skep.manager.control.core.stack_changes import StackTransaction
from skep.manager.control.core.stackupdates import advance
from skep.manager.services import revisions
from skep.manager.services.authors import UNKNOWN_USER, act_for, audit_deferred
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction


def check_writes(tx: Transaction, user: User | None, usage: quotas.Count | None) -> None:
    """Reject a transaction that exceeds its author's permissions or quota, or a cluster's policy.

    Args:
        tx: The transaction, after all of its writes.
        user: Its author, if that is a limited user.
        usage: What that user had before the transaction.

    Raises:
        CallError: A write is not allowed.
    """
    rights.check_processes(tx)
    # This comes first, because the other checks take longer for larger specs.
    spec_limits.check_sizes(tx, user)
    if user is not None:
        assert usage is not None, user.id
        rights.check_writes(tx, user)
        quotas.check_quota(tx, user, usage)
        spec_limits.check_totals(tx, user)
    previews.check_writes(tx, user)


def continue_stack(tx: Transaction, stack_id: str, new_id: Callable[[], str]) -> int | None:
    """Continue a stack's update, rollback or removal on behalf of its author.

    A step that is not allowed is not written, and pauses the update instead.

    Returns:
        The wall time at which to call this again, unless something changes first.
    """
    stack = tx.get(Stack, stack_id)
    if stack is None:
        return None
    if stack.is_removing:
        act_for(tx, stack.removed_by)
        go_on(tx, stack)
        if not tx.is_empty:
            audit_deferred(tx, "ContinueRemoval", stack.name)
        return None
    if stack.update is None:
        return None
    step = Transaction(tx, tx.now_ns)
    caller = step.caller = act_for(tx, stack.update.author)
    scoped = StackTransaction(step, stack_id)
    again_ns = advance(scoped, stack_id, new_id)
    step.merge(scoped)
    after = step.get(Stack, stack_id)
    assert after is not None, stack_id
    assert after.update is not None, stack_id
    if after.spec != stack.spec or any(kind is not Stack for kind in step.kinds):
        is_rollback = after.update.state.is_rollback or after.update.partial is not None
        action = "AutomaticRollback" if is_rollback else "ContinueDeploy"
        try:
            if is_rollback:
                _check_rollback(step, tx, stack, caller)
            else:
                _check_as(step, tx, _find_user(tx, caller, stack))
        except CallError as error:
            tx.update(replace(stack, update=_pause(stack.update, error.message, tx.now_ns)))
            audit_deferred(tx, action, stack.name, error.message[:TEXT_LIMIT])
            return None
        audit_deferred(step, action, stack.name)
    tx.merge(step)
    return again_ns


def _check_as(step: Transaction, before: View, user: User | None) -> None:
    check_writes(step, user, None if user is None else quotas.count_usage(before, user))


def _check_rollback(step: Transaction, before: View, stack: Stack, caller: Caller) -> None:
    """A spec that has never run may come from a revision that was never checked. It needs the
    author's permissions, and gets no more than those of the stack's deployer."""
    assert stack.update is not None, stack.id
    for old, new in step.rows():
        if not isinstance(new, Service):
            continue
        if isinstance(old, Service):
            has_run = old.spec == new.spec or revisions.has_run(before, old, new.spec)
        else:
            has_run = new.name in stack.update.restorable
        if not has_run:
            _check_as(step, before, _find_user(before, caller, stack))
            rights.check_service(step, rights.stack_deployer(stack.name), old, new)


def _find_user(view: View, caller: Caller, stack: Stack) -> User | None:
    """Return the author if it is a limited user. Raises CallError if it has been removed."""
    role, name = caller.identity.role, caller.identity.name
    if name == UNKNOWN_USER:
        return rights.stack_deployer(stack.name)
    user = view.get(User, name)
    if role.is_person and (user is None or user.role.certified is not role):
        raise CallError(Code.PERMISSION_DENIED, f"{role.value} {name} has been removed")
    return user if role.is_limited else None


def _pause(update: StackUpdate, why: str, now_ns: int) -> StackUpdate:
    reason = f"its next step is not allowed: {why}"
    if update.state.is_rollback:
        message = f"{update.message}; the rollback is paused, because {reason}"
        return replace(update, state=UpdateState.ROLLBACK_PAUSED, ended_ns=now_ns, message=message)
    return replace(
        update,
        state=UpdateState.PAUSED,
        ended_ns=now_ns,
        reason=reason,
        message=f"paused, because {reason}",
    )
