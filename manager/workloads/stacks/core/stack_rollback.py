"""Handles a failed stack update by pausing it or rolling back all of its services together.

Jobs are never rolled back, because the effects of a migration cannot be undone. Services that have
already run a new version against their data are not rolled back either (see `partial_rollback`).
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import PartialRollback, ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.service import FailureAction
from skep.domain.tasktext import Text
from skep.explain.stacks import failure
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.downgrades import cancel_unstarted
from skep.manager.orchestration.services import failed_images, revisions
from skep.manager.orchestration.services.numbering import (
    automatic_rollback_number,
    find_revision_after,
)
from skep.manager.orchestration.services.scaling import scale
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.files import collect_files
from skep.manager.workloads.resources.core.networks import prune_networks
from skep.manager.workloads.resources.core.stack_revisions import add_revision, record_failure
from skep.manager.workloads.stacks.core import partial_rollback
from skep.manager.workloads.stacks.core.dependencies import DependencyChecker
from skep.manager.workloads.stacks.core.handover import early
from skep.manager.workloads.stacks.core.handover import plan as handover_plan
from skep.manager.workloads.stacks.core.handover.steps import (
    advance_handovers,
    finish_handovers,
    is_awaited,
    retire,
)
from skep.manager.workloads.stacks.core.stack_changes import NewId, apply_change


def fail_update(
    tx: Transaction, stack: Stack, update: StackUpdate, name: str, reason: Text
) -> None:
    """Fail an update because of service `name`, and either pause it or roll it back."""
    update = replace(
        update, failed=name, reason=reason, finished_at_ns=tx.now_ns, awaiting_promotion=()
    )
    if update.revision != update.base_revision:
        record_failure(tx, stack, failure(update))
    spec = next((candidate for candidate in stack.spec.services if candidate.name == name), None)
    is_pausing = spec is not None and spec.update.failure_action is FailureAction.PAUSE
    # A rollback cannot fix a service that the update did not change.
    is_pausing |= all(change.name != name for change in update.services)
    base_id = stack_revision_id(stack.id, update.base_revision or 0)
    base = tx.get(StackRevision, base_id)
    good, summary = base.spec.services if base else (), f"revision {update.revision} failed"
    failed_images.mark_failed(tx, stack.name, stack.spec.services, good, summary)
    if base is None or update.keep_on_failure or is_pausing:
        message = f"paused because {name} failed: " + reason
        paused = replace(update, state=UpdateState.PAUSED, message=message)
        tx.update(replace(stack, update=paused))
        return
    start_rollback(tx, stack, update, base)


def start_rollback(tx: Transaction, stack: Stack, update: StackUpdate, base: StackRevision) -> None:
    """Roll a failed update back, except for services that must stay on their new version."""
    name, cause = update.failed, f"because {update.failed} failed: " + update.reason
    plan = partial_rollback.plan_rollback(tx, stack, update, base)
    partial = plan.summary and partial_rollback.with_failure(tx, plan.summary, name)
    # The restored spec could not say that another service keeps serving for a retained one.
    is_blocked = any(_is_handing_over(tx, kept) for kept in plan.retained)
    for superseded in () if is_blocked else plan.superseded:
        if (service := tx.named(Service, superseded)) is not None:
            retire(tx, service)
    if partial is not None and (is_blocked or _restores_nothing(tx, update, plan)):
        message = "paused " + cause + "; " + partial.message
        update = replace(update, state=UpdateState.PAUSED, message=message, partial=partial)
        tx.update(replace(stack, update=update))
        _record_partial(tx, stack, partial)
        return
    message = _describe_rollback(update)
    number = automatic_rollback_number(tx, stack, update)
    counts = _find_counts_to_restore(tx, stack, update)
    update = _keep_recreated(tx, update, plan)
    created = {change.name for change in update.services if change.before is None}
    dropped = created - plan.retained.keys() - set(update.restorable)
    serving = handover_plan.plan_rollback(tx, stack, plan.spec, dropped)
    # Waiting services may have been changed by an earlier update that this one superseded.
    rolled_back = (
        _retain(tx, change, plan.retained[change.name], name, message, number)
        if change.name in plan.retained
        else _roll_back_service(tx, change, name, message, number)
        for change in update.services
        if change.name not in serving
    )
    changes = tuple(change for change in rolled_back if change is not None)
    for scaled, count in counts.items():
        if scaled not in plan.retained and (service := tx.named(Service, scaled)) is not None:
            scale(tx, service, count)
    # Recreating a removed job would run it again.
    services = {spec.name for spec in plan.spec.services if not spec.mode.is_job}
    changes += tuple(
        ServiceChange(name=gone, message="being restored")
        for gone in dict.fromkeys((*update.removed, *update.restorable))
        if gone in services and ((row := tx.named(Service, gone)) is None or row.is_removing)
    )
    update = replace(
        update,
        state=UpdateState.ROLLBACK_STARTED,
        services=changes,
        removed=(),
        started_at_ns=tx.now_ns,
        finished_at_ns=None,
        message=_describe_rollback(update, partial),
        partial=partial,
        removed_writers=(),
    )
    stack = replace(stack, spec=plan.spec, revision=number, update=update)
    if partial is not None:
        # A deploy that interrupts this rollback must not fall back to the previous base either.
        stack = replace(stack, complete_revision=stack.revision)
    tx.update(stack)
    note = f"automatic rollback to {base.number}"
    add_revision(
        tx, stack, note, partial, is_checked=base.is_checked, is_automatic=True, restored=base
    )


def _is_handing_over(tx: Transaction, name: str) -> bool:
    """Return whether a retained service has traffic to hand over to, or take from, another one."""
    row = tx.named(Service, name)
    if row is None:
        return False
    is_serving = row.handover is not None and not row.handover.retained.is_empty
    return is_awaited(tx, row) or is_serving


def _keep_recreated(
    tx: Transaction, update: StackUpdate, plan: partial_rollback.RollbackPlan
) -> StackUpdate:
    """Count a service as unchanged if the update has recreated it with the spec to restore."""
    specs = {spec.name: spec for spec in plan.spec.services}
    changes = (
        replace(change, before=row.revision)
        if change.before is None
        and change.name in update.restorable
        and (row := tx.named(Service, change.name)) is not None
        and row.spec == specs.get(change.name)
        else change
        for change in update.services
    )
    return replace(update, services=tuple(changes))


def _find_counts_to_restore(tx: Transaction, stack: Stack, update: StackUpdate) -> dict[str, int]:
    """Return the earlier counts of the services that an update scaled, and nobody has since."""
    deployed = {spec.name: spec.replicas for spec in stack.spec.services}
    return {
        change.name: change.replicas_before
        for change in update.services
        if change.replicas_before is not None
        and (service := tx.named(Service, change.name)) is not None
        and service.spec.replicas == deployed.get(change.name)
    }


def _restores_nothing(
    tx: Transaction, update: StackUpdate, plan: partial_rollback.RollbackPlan
) -> bool:
    """Return whether a rollback would leave every service of the update unchanged."""
    for change in update.services:
        service, row = tx.named(Service, change.name), plan.retained.get(change.name)
        if service is None or row is None or row.number != service.revision:
            return False
    return set(update.removed) <= set(plan.superseded)


def _record_partial(tx: Transaction, stack: Stack, partial: PartialRollback) -> None:
    """Record a partial rollback in the stack's current revision."""
    row = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    if row is not None:
        tx.update(replace(row, partial=partial))


def _retain(  # noqa: PLR0913 - passed on to `_roll_back_service`
    tx: Transaction,
    change: ServiceChange,
    retained: Revision,
    failed: str,
    reason: Text,
    release: int,
) -> ServiceChange | None:
    """Keep a service on the `retained` revision, reverting any later version that never started.

    Returns:
        The change that the rollback must wait for, if any.
    """
    service = tx.named(Service, change.name)
    assert service is not None, change
    if retained.number != service.revision:
        return _roll_back_service(
            tx, replace(change, before=retained.number), failed, reason, release
        )
    if change.name == failed:
        return None
    return replace(change, is_waiting=False, is_retained=True, message="")


def _roll_back_service(
    tx: Transaction, change: ServiceChange, failed: str, reason: Text, release: int
) -> ServiceChange | None:
    """Roll one service back to its spec from before the update.

    `failed` names the service that caused the rollback, which may be this one. `release` is the
    number of the rollback's stack revision.

    Returns:
        The change that the rollback must wait for, if any.
    """
    service = tx.named(Service, change.name)
    if service is None or service.is_removing:
        return None
    if change.before is None:
        if service.job is not None and service.job.active:
            # Never interrupt a migration.
            return replace(change, since_ns=tx.now_ns, message="finishing its run")
        if service.job is None or change.name != failed:
            # A failed job is kept, because its logs explain the failure.
            cancel_unstarted(tx, service)
            mark_removed(tx, service)
        return None
    row = tx.get(Revision, revision_id(service.id, change.before))
    if row is not None and row.spec != service.spec:
        since = find_revision_after(tx, service, change.before)
        if revisions.needs_new_tasks(row.spec, service.spec):
            cancel_unstarted(tx, service)
        revisions.roll_back(tx, service, row, reason, automatic=True, since=since, release=release)
    elif service.job is not None:
        return None  # Only its run failed.
    return replace(change, is_waiting=False, since_ns=tx.now_ns, message="")


def continue_rollback(
    tx: Transaction, stack: Stack, update: StackUpdate, new_id: NewId
) -> int | None:
    """Advance a rollback, and return the time at which to check it again."""
    checker = DependencyChecker(tx, stack, update, tx.now_ns)
    advance_handovers(tx, stack, checker)
    changes: list[ServiceChange] = []
    for change in update.services:
        # A rollback does not wait for dependencies.
        early.set_awaiting(tx, change.name, is_awaiting=False)
        service = tx.named(Service, change.name)
        if reason := checker.retained_failure(change):
            update = _with_retained_failure(tx, stack, update, change.name, reason)
            continue
        is_new = change.before is None and not change.is_retained
        if is_new and not change.is_waiting and service is not None:
            if service.job is not None and not service.job.active:
                mark_removed(tx, service)
                continue
        elif change.is_waiting and service is None:
            problem = apply_change(tx, stack, checker.specs, change, new_id)
            change = replace(change, is_waiting=False, since_ns=tx.now_ns, message=problem)
            checker.invalidate(change.name)
        changes.append(change)
    changed = replace(update, services=tuple(changes))
    if all(map(checker.is_done, changes)):
        changed = replace(changed, state=UpdateState.ROLLBACK_COMPLETED, finished_at_ns=tx.now_ns)
        stack = replace(stack, update=changed, complete_revision=stack.revision)
        tx.update(stack)
        finish_handovers(tx, stack)
        prune_networks(tx, stack, stack.spec)
        collect_files(tx, stack)
        return None
    stuck = {change.name: why for change in changes if (why := checker.stuck_reason(change))}
    for name, why in stuck.items():
        message = update.message + f"; failed to roll back {name}: " + why
        state = UpdateState.ROLLBACK_PAUSED
        changed = replace(changed, state=state, finished_at_ns=tx.now_ns, message=message)
    if changed != stack.update:
        tx.update(replace(stack, update=changed))
    return checker.next_deadline_at_ns(changes)


def _with_retained_failure(
    tx: Transaction, stack: Stack, update: StackUpdate, name: str, reason: Text
) -> StackUpdate:
    """Record that a service failed after the rollback left it on its new version."""
    assert update.partial is not None, update
    partial = partial_rollback.with_failure(tx, update.partial, name, reason)
    _record_partial(tx, stack, partial)
    return replace(update, partial=partial, message=_describe_rollback(update, partial))


def _describe_rollback(update: StackUpdate, partial: PartialRollback | None = None) -> Text:
    cause = f"because {update.failed} failed: " + update.reason
    message = f"rolled back to revision {update.base_revision} " + cause
    return message if partial is None else "partially " + message + "; " + partial.message
