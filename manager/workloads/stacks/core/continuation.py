"""Continues a stack's update, rollback or removal with the permissions of its author."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import replace
from skep.domain.rows.stacks import ReleaseWatch, Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.errors import CallError
from skep.manager.database.store.core.authors import act_for, audit_deferred
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.audit import TEXT_LIMIT
from skep.manager.workloads.authorization.core.writes import (
    check_deferred_step,
    check_late_rollback,
)
from skep.manager.workloads.stacks.core.release_watch import continue_watch
from skep.manager.workloads.stacks.core.removal import continue_removal
from skep.manager.workloads.stacks.core.stack_changes import StackTransaction
from skep.manager.workloads.stacks.core.stack_updates import advance
from skep.manager.workloads.stacks.core.teardown import continue_teardown
from skep.manager.workloads.stacks.core.watch_actions import pause_release


def continue_stack(tx: Transaction, stack_id: str, new_id: Callable[[], str]) -> int | None:
    """Continue a stack's update, rollback, watch or removal on behalf of its author.

    A step that is not allowed is not written, and pauses the update instead.

    Returns:
        The wall time at which to call this again, unless something changes first.
    """
    stack = tx.get(Stack, stack_id)
    if stack is None:
        return None
    if stack.is_removing:
        act_for(tx, stack.removed_by)
        continue_removal(tx, stack)
        if not tx.is_empty:
            audit_deferred(tx, "ContinueRemoval", stack.name)
        return None
    if stack.leaving:
        act_for(tx, stack.removed_by)
        continue_teardown(tx, stack)
        if not tx.is_empty:
            audit_deferred(tx, "ContinueRemoval", stack.name)
            return None
    if stack.update is None:
        return None
    if not stack.update.state.is_active and (watch := stack.active_watch) is not None:
        return _continue_watch(tx, stack, watch)
    step = Transaction(tx, tx.now_ns)
    caller = step.caller = act_for(tx, stack.update.author)
    scoped = StackTransaction(step, stack_id)
    retry_at_ns = advance(scoped, stack_id, new_id)
    step.merge(scoped)
    after = step.get(Stack, stack_id)
    assert after is not None, stack_id
    assert after.update is not None, stack_id
    if after.spec != stack.spec or any(kind is not Stack for kind in step.kinds):
        states = (stack.update.state, after.update.state)
        is_rollback = any(state.is_rollback for state in states) or after.update.partial is not None
        action = "AutomaticRollback" if is_rollback else "ContinueDeploy"
        try:
            check_deferred_step(step, tx, stack, caller, rollback=is_rollback)
        except CallError as error:
            tx.update(replace(stack, update=_pause(stack.update, error.message, tx.now_ns)))
            audit_deferred(tx, action, stack.name, error.message[:TEXT_LIMIT])
            return None
        audit_deferred(step, action, stack.name)
    tx.merge(step)
    return retry_at_ns


def _continue_watch(tx: Transaction, stack: Stack, watch: ReleaseWatch) -> int | None:
    """Continue the watch after a release. A rollback that is not allowed pauses the stack."""
    assert watch.release is not None, watch
    step = Transaction(tx, tx.now_ns)
    caller = step.caller = act_for(tx, watch.release.author)
    scoped = StackTransaction(step, stack.id)
    retry_at_ns = continue_watch(scoped, stack, watch)
    step.merge(scoped)
    after = step.get(Stack, stack.id)
    assert after is not None, stack.id
    assert after.update is not None, stack.id
    if after.revision != stack.revision:
        try:
            check_late_rollback(step, tx, replace(stack, update=watch.release), caller)
        except CallError as error:
            reason = after.update.reason + f"; its rollback is not allowed: {error.message}"
            pause_release(tx, stack, watch, after.update.failed, reason)
            audit_deferred(tx, "AutomaticRollback", stack.name, error.message[:TEXT_LIMIT])
            return None
        audit_deferred(step, "AutomaticRollback", stack.name)
    tx.merge(step)
    return retry_at_ns


def _pause(update: StackUpdate, denial: str, now_ns: int) -> StackUpdate:
    reason = f"its next step is not allowed: {denial}"
    if update.state.is_rollback:
        message = update.message + f"; the rollback is paused because {reason}"
        return replace(
            update, state=UpdateState.ROLLBACK_PAUSED, finished_at_ns=now_ns, message=message
        )
    return replace(
        update,
        state=UpdateState.PAUSED,
        finished_at_ns=now_ns,
        reason=reason,
        message=f"paused because {reason}",
    )
