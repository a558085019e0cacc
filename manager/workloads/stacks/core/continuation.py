"""Continues a stack's releases or its removal, with the permissions of their authors."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from skep.domain.base import replace
from skep.domain.rows.objects import Config, Network, Secret, Service
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import FailureAction
from skep.domain.tasktext import Text
from skep.errors import CallError
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for, audit_deferred, author_of
from skep.manager.database.store.core.command import is_too_big, wire_size
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import canary, canary_status, failed_images
from skep.manager.workloads.authorization.core.audit import TEXT_LIMIT
from skep.manager.workloads.authorization.core.writes import check_deferred_step, is_allowed
from skep.manager.workloads.resources.core import quotas
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.stacks.core.dependencies import DependencyChecker
from skep.manager.workloads.stacks.core.releases import progress, records, rollback, watch
from skep.manager.workloads.stacks.core.releases.changes import StackTransaction
from skep.manager.workloads.stacks.core.removal import continue_removal
from skep.manager.workloads.stacks.core.teardown import continue_teardown

_Step = Callable[[Transaction, Stack, Release], int | None]


def continue_stack(tx: Transaction, stack_id: str, new_id: Callable[[], str]) -> int | None:
    """Take the next step of a stack's removal, or of its releases and their watches.

    Returns:
        The wall time at which to call this again, unless something changes first.
    """
    stack = tx.get(Stack, stack_id)
    if stack is None:
        return None
    if stack.is_removing or stack.leaving:
        act_for(tx, stack.removed_by)
        (continue_removal if stack.is_removing else continue_teardown)(tx, stack)
        if not tx.is_empty:
            audit_deferred(tx, "ContinueRemoval", stack.name)
        if stack.is_removing or not tx.is_empty:
            return None
    due_at_ns = []
    for release in reversed(records.list_releases(tx, stack_id)):
        if release.is_watched or release.is_advancing:
            step: _Step = partial(progress.advance, new_id=new_id)
            act_for(tx, release.status.author)
            due_at_ns.append(_take_step(tx, release, watch.check if release.is_watched else step))
            if not tx.is_empty:
                break  # A transaction has one author. Its commit triggers the next step.
    return min(filter(None, due_at_ns), default=None)


def handle_failure(tx: Transaction, service: Service) -> Service:
    """Decide what follows a rollout that has just paused, and return the service's new row.

    Call this in the same transaction, so that clients see no pause before a rollback. If no deploy
    is rolled back with the service, it may still be rolled back alone.
    """
    status, name = service.update, service.name
    assert status is not None, service
    stack = tx.get(Stack, service.stack_id or "")
    releases = records.list_open(tx, service.stack_id or "")
    release = next((row for row in releases if _has_applied(row, name)), None)
    is_abort = service.canary is not None and service.canary.phase.keeps_stable
    is_kept = release is not None and release.status.keep_on_failure
    is_due = is_abort or (status.policy.failure_action is FailureAction.ROLLBACK and not is_kept)
    is_optional = False
    if stack and not stack.is_removing and release and release.status.state is UpdateState.UPDATING:
        is_optional = DependencyChecker(tx, stack, release.status, tx.now_ns).is_optional(name)
        if not is_optional:
            is_due |= rollback.is_due(tx, release, name)
            _fail_release(tx, release, name, status.reason)

    current = find(tx, Service, service.id)
    if is_due and current.revision == service.revision and not current.is_removing:
        rollback.roll_back_alone(tx, current)
        current = find(tx, Service, service.id)
    if current.revision == service.revision:
        failed_images.mark_paused(tx, current)
        return canary.retire(tx, current, status.reason) if is_abort else current
    if release is not None and is_optional:
        records.save(tx, records.without(release, (name,)))
    return current


def abort_canary(tx: Transaction, service: Service, verdict: Text = "") -> Service:
    """Fail a canary or blue-green release. Without a verdict, the caller has requested that."""
    assert service.update is not None, service
    assert service.canary is not None, service
    status = canary_status.as_failed(
        service.update, verdict or f"aborted by {author_of(tx)}", tx.now_ns
    )
    marked = replace(service.canary, is_aborted_by_user=not verdict)
    return handle_failure(tx, canary.write_status(tx, replace(service, update=status), marked))


def _fail_release(tx: Transaction, release: Release, name: str, reason: Text) -> None:
    """Fail a release now, unless a user who aborts it lacks the permissions of its author.

    That user rolls back only the aborted service, and the release's next step does the rest.
    """
    step = Transaction(tx, tx.now_ns)
    step.caller = tx.caller or act_for(step, release.status.author)
    _take_step(step, release, lambda scoped, *_: rollback.fail(scoped, release, name, reason))
    if tx.caller is None or is_allowed(step):
        tx.caller = step.caller
        tx.merge(step)


def _has_applied(release: Release, name: str) -> bool:
    """Return whether a deploy or a rollback has started a service's current rollout."""
    changes = () if release.kind is ReleaseKind.RESTART else release.status.services
    return any(change.name == name and not change.is_waiting for change in changes)


def _take_step(tx: Transaction, release: Release, take: _Step) -> int | None:
    """Take a step on behalf of a release's author. If it is not allowed, pause the release."""
    stack, step = records.get_stack(tx, release.stack_id), Transaction(tx, tx.now_ns)
    caller = act_for(step, release.status.author)
    scoped = StackTransaction(step, stack.id)
    retry_at_ns = take(scoped, stack, release)
    step.merge(scoped)
    after = records.get_stack(step, stack.id)
    is_rollback = after.revision != stack.revision or release.status.state.is_rollback
    if after.spec != stack.spec or any(
        kind in step.kinds for kind in (Service, Network, Config, Secret)
    ):
        action = "AutomaticRollback" if is_rollback else "ContinueDeploy"
        try:
            _check_size(step)
            check_deferred_step(step, tx, release, caller, rollback=is_rollback)
        except CallError as error:
            _pause(tx, release, step, error.message)
            audit_deferred(tx, action, stack.name, error.message[:TEXT_LIMIT])
            return None
        audit_deferred(step, action, stack.name)
    quotas.set_owner(step, release.owner)
    tx.merge(step)
    return retry_at_ns


def _check_size(step: Transaction) -> None:
    """Reject a step that the store would reject on every attempt."""
    changes = step.changes()
    if is_too_big(len(changes), sum(map(wire_size, changes))):
        raise failed_precondition("it is too large for one command; deploy fewer services at once")


def _pause(tx: Transaction, release: Release, denied: Transaction, denial: str) -> None:
    status, reason = release.status, f"its next step is not allowed: {denial}"
    latest = next(iter(records.list_open(denied, release.stack_id)), release)
    if status.state.is_rollback:
        records.pause(tx, release, status.message + f"; the rollback is paused because {reason}")
    elif tx.get(Release, latest.id) is None:
        # The step has opened a rollback, which knows the failure.
        obstacle = f"its rollback is not allowed: {denial}"
        rollback.fail(tx, release, latest.status.failed, latest.status.reason, obstacle)
    else:
        records.pause(tx, records.with_status(release, reason=reason), f"paused because {reason}")
