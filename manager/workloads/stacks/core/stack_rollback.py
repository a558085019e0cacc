"""Handles a failed stack update by pausing it or rolling back all of its services together.

Jobs are never rolled back, because the effects of a migration cannot be undone. Services that have
already run a new version against their data are not rolled back either (see `partial_rollback`).
"""

from __future__ import annotations

import dataclasses

from skep.domain.base import replace
from skep.domain.revisions import is_same_release
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import PartialRollback, ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.modes import with_replicas_of
from skep.domain.spec.service import FailureAction
from skep.domain.tasktext import Text
from skep.domain.updates import lacks_spare_device
from skep.explain.stacks import describe_cause, describe_inseparable, describe_kept, failure
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.downgrades import cancel_unstarted
from skep.manager.orchestration.services import failed_images, revisions, shipments
from skep.manager.orchestration.services.group_rules import pair_restored_counts
from skep.manager.orchestration.services.numbering import (
    automatic_rollback_number,
    find_revision_after,
)
from skep.manager.orchestration.services.scaling import scale
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.files import collect_files
from skep.manager.workloads.resources.core.networks import prune_networks
from skep.manager.workloads.resources.core.stack_revisions import (
    Lineage,
    add_revision,
    record_failure,
)
from skep.manager.workloads.stacks.core import partial_rollback
from skep.manager.workloads.stacks.core.dependencies import DependencyChecker
from skep.manager.workloads.stacks.core.handover import plan as handover_plan
from skep.manager.workloads.stacks.core.handover.steps import (
    advance_handovers,
    finish_handovers,
    is_awaited,
    retire,
)
from skep.manager.workloads.stacks.core.reversal import Reversal, plan_reversal
from skep.manager.workloads.stacks.core.stack_changes import NewId, apply_change


def fail_update(
    tx: Transaction, stack: Stack, update: StackUpdate, name: str, reason: Text
) -> None:
    """Fail an update because of service `name`, and either pause it or roll it back."""
    update = replace(
        update, failed=name, reason=reason, finished_at_ns=tx.now_ns, awaiting_promotion=()
    )
    if (service := tx.named(Service, name)) is not None and service.is_aborted_by_user:
        update = replace(update, is_aborted=True)
    change = next((change for change in update.services if change.name == name), None)
    number = (change and change.revision) or update.revision
    if number != update.base_revision:
        record_failure(tx, stack, failure(update), number=number)
    spec = next((candidate for candidate in stack.spec.services if candidate.name == name), None)
    is_pausing = spec is not None and spec.update.failure_action is FailureAction.PAUSE
    # The old tasks are still running, and the new version has not been tried.
    is_pausing |= service is not None and lacks_spare_device(service)
    reversal = plan_reversal(tx, stack, update)
    mark_failed_images(tx, stack, update, reversal)
    if reversal is None or is_pausing or (change is not None and change.keep_on_failure):
        _pause(tx, stack, update, reason)
    elif conflict := find_conflict(tx, stack, reversal):
        _pause(tx, stack, update, reason + f"; not rolled back because {conflict}")
    else:
        start_rollback(tx, stack, update, reversal)


def _pause(tx: Transaction, stack: Stack, update: StackUpdate, reason: Text) -> None:
    message = "paused because " + describe_cause(replace(update, reason=reason))
    paused = replace(update, state=UpdateState.PAUSED, reason=reason, message=message)
    tx.update(replace(stack, update=paused))


def mark_failed_images(
    tx: Transaction, stack: Stack, update: StackUpdate, reversal: Reversal | None
) -> None:
    """Mark the images that the failed deploy has introduced."""
    base_id = stack_revision_id(stack.id, update.base_revision or 0)
    base = tx.get(StackRevision, base_id) if reversal is None else reversal.base
    summary = f"revision {(reversal.update if reversal else update).revision} failed"
    good = base.spec.services if base else ()
    failed_images.mark_failed(tx, stack.name, stack.spec.services, good, summary)


def find_conflict(view: View, stack: Stack, reversal: Reversal) -> str:
    """Return why a deploy cannot be undone without undoing a later change, or "" if it can.

    A service that stays as it is to protect its data has no conflict.
    """
    if not reversal.conflicts:
        return ""
    plan = partial_rollback.plan_rollback(view, stack, reversal.update, reversal.base)
    rows = ((row, view.named(Service, name)) for name, row in plan.retained.items())
    kept = {service.name for row, service in rows if service and service.revision == row.number}
    conflicts = {name: why for name, why in reversal.conflicts.items() if name not in kept}
    return describe_inseparable(stack.name, reversal.undo, conflicts) if conflicts else ""


def start_rollback(tx: Transaction, stack: Stack, whole: StackUpdate, reversal: Reversal) -> None:
    """Roll a failed deploy back, except for services that must stay on their new version.

    `whole` is the stack's update, which may include other deploys.
    """
    update, base = reversal.update, reversal.base
    name, cause = update.failed, "because " + describe_cause(update)
    plan = partial_rollback.plan_rollback(tx, stack, update, base)
    partial = plan.summary and partial_rollback.with_failure(tx, plan.summary, name)
    # The restored spec could not say that another service keeps serving for a retained one.
    is_blocked = any(_is_handing_over(tx, kept) for kept in plan.retained)
    for superseded in () if is_blocked else plan.superseded:
        if (service := tx.named(Service, superseded)) is not None:
            retire(tx, service)
    if partial is not None and (is_blocked or _restores_nothing(tx, update, plan)):
        message = "paused " + cause + "; " + partial.message
        paused = replace(whole, state=UpdateState.PAUSED, message=message, partial=partial)
        tx.update(replace(stack, update=paused))
        _record_partial(tx, stack, partial)
        return
    number = automatic_rollback_number(tx, stack, update)
    update = replace(update, kept=tuple(kept for kept in update.kept if kept not in plan.retained))
    reversal = dataclasses.replace(reversal, update=update)
    update = replace(
        update,
        state=UpdateState.ROLLBACK_STARTED,
        services=_roll_back_services(tx, stack, reversal, plan, number),
        removed=(),
        started_at_ns=tx.now_ns,
        finished_at_ns=None,
        message=_describe_rollback(update, partial) + _describe_others(update, plan),
        partial=partial,
        removed_writers=(),
        interrupted_revision=stack.revision,
        rollback_message="",
    )
    shipments.restore(tx, stack.spec, plan.spec, base, plan.retained)
    stack = replace(
        stack, spec=plan.spec, revision=number, update=update, suspended_update=reversal.remaining
    )
    if partial is not None and reversal.remaining is None:
        # A deploy that interrupts this rollback must not fall back to the previous base either.
        stack = replace(stack, complete_revision=stack.revision)
    tx.update(stack)
    add_revision(
        tx,
        stack,
        f"automatic rollback to {base.number}{describe_kept(update.kept)}",
        partial,
        is_checked=base.is_checked,
        is_automatic=True,
        restored=base,
        lineage=Lineage(undoes=reversal.undo.deploys),
    )


def _roll_back_services(
    tx: Transaction,
    stack: Stack,
    reversal: Reversal,
    plan: partial_rollback.RollbackPlan,
    release: int,
) -> tuple[ServiceChange, ...]:
    """Roll back the services as stack revision `release`, and return the changes to wait for."""
    counts = _find_counts_to_restore(tx, stack, reversal.update)
    update = _keep_recreated(tx, reversal.update, plan)
    created = {change.name for change in update.services if change.before is None}
    dropped = created - plan.retained.keys() - set(update.restorable)
    others = _list_other_names(reversal.remaining, update)
    serving = handover_plan.plan_rollback(tx, stack, plan.spec, dropped, others)
    # Waiting services may have been changed by an earlier update that this one superseded.
    rolled_back = (
        _retain(tx, change, plan.retained[change.name], update, release)
        if change.name in plan.retained
        else _roll_back_service(tx, change, reversal.targets.get(change.name), update, release)
        for change in update.services
        if change.name not in serving
    )
    changes = tuple(change for change in rolled_back if change is not None)
    for scaled, count in counts.items():
        if scaled not in plan.retained and (service := tx.named(Service, scaled)) is not None:
            scale(tx, service, count)
    for change in update.services:
        pair_restored_counts(tx, change.name)
    # Recreating a removed job would run it again, unless it has triggers.
    services = {spec.name for spec in plan.spec.services if not spec.runs_on_deploy}
    return changes + tuple(
        ServiceChange(name=gone, message="being restored")
        for gone in dict.fromkeys((*update.removed, *update.restorable))
        if gone in services and ((row := tx.named(Service, gone)) is None or row.is_removing)
    )


def _list_other_names(remaining: StackUpdate | None, undone: StackUpdate) -> set[str]:
    """Return the services that only the deploys that continue after a rollback change."""
    return set() if remaining is None else remaining.list_names() - undone.list_names()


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


def _retain(
    tx: Transaction, change: ServiceChange, retained: Revision, update: StackUpdate, release: int
) -> ServiceChange | None:
    """Keep a service on the `retained` revision, reverting any later version that never started.

    Returns:
        The change that the rollback must wait for, if any.
    """
    service = tx.named(Service, change.name)
    assert service is not None, change
    if retained.number != service.revision:
        change = replace(change, before=retained.number)
        return _roll_back_service(tx, change, retained, update, release)
    if change.name == update.failed:
        return None
    return replace(change, is_waiting=False, is_retained=True, message="")


def _roll_back_service(
    tx: Transaction,
    change: ServiceChange,
    target: Revision | None,
    update: StackUpdate,
    release: int,
) -> ServiceChange | None:
    """Roll one service back to `target`, or remove it if the failed `update` has created it.

    `release` is the number of the rollback's stack revision.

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
        if service.job is None or change.name != update.failed:
            # A failed job is kept, because its logs explain the failure.
            cancel_unstarted(tx, service)
            mark_removed(tx, service)
        return None
    is_on_trial = service.released_revision != service.revision
    if (
        target is not None
        and is_on_trial
        and not revisions.needs_new_tasks(target.spec, service.spec)
    ):
        # The release in progress belongs to another deploy, and continues.
        if not is_same_release(target.spec, service.spec):
            spec = with_replicas_of(target.spec, service.spec)
            revisions.change(tx, service, spec, start_run=False, is_rollback=True, release=release)
        return None
    if target is not None and target.spec != service.spec:
        since, reason = find_revision_after(tx, service, change.before), _describe_rollback(update)
        if revisions.needs_new_tasks(target.spec, service.spec):
            cancel_unstarted(tx, service)
        revisions.roll_back(
            tx, service, target, reason, automatic=True, since=since, release=release
        )
    elif service.job is not None:
        return None  # Only its run failed.
    return replace(change, is_waiting=False, since_ns=tx.now_ns, message="")


def continue_rollback(
    tx: Transaction, stack: Stack, update: StackUpdate, new_id: NewId
) -> int | None:
    """Advance a rollback, and return the time at which to check it again."""
    others = () if stack.suspended_update is None else stack.suspended_update.services
    whole = replace(update, services=(*others, *update.services))
    checker = DependencyChecker(tx, stack, whole, tx.now_ns)
    advance_handovers(tx, stack, checker)
    changes: list[ServiceChange] = []
    stuck: dict[str, Text] = {}
    for change in update.services:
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
            if problem := apply_change(tx, stack, checker.specs, change, new_id):
                stuck[change.name] = problem
            is_missing = tx.named(Service, change.name) is None
            change = replace(change, is_waiting=is_missing, since_ns=tx.now_ns, message=problem)
            checker.invalidate(change.name)
        changes.append(change)
    changed = replace(update, services=tuple(changes))
    if not stuck and all(map(checker.is_done, changes)):
        _complete(tx, stack, changed)
        return None
    stuck |= {change.name: why for change in changes if (why := checker.stuck_reason(change))}
    for name, why in stuck.items():
        message = update.message + f"; failed to roll back {name}: " + why
        state = UpdateState.ROLLBACK_PAUSED
        changed = replace(changed, state=state, finished_at_ns=tx.now_ns, message=message)
    if changed != stack.update:
        tx.update(replace(stack, update=changed))
    return checker.next_deadline_at_ns(changes)


def _complete(tx: Transaction, stack: Stack, update: StackUpdate) -> None:
    """Complete a rollback, and continue the other deploys if there are any."""
    if (remaining := stack.suspended_update) is not None:
        resumed = replace(
            remaining,
            revision=stack.revision,
            interrupted_revision=update.interrupted_revision,
            rollback_message=update.message,
            resumed_at_ns=tx.now_ns,
        )
        stack = replace(stack, update=resumed, suspended_update=None)
        tx.update(stack)
        finish_handovers(tx, stack, _list_other_names(remaining, update))
        return
    update = replace(update, state=UpdateState.ROLLBACK_COMPLETED, finished_at_ns=tx.now_ns)
    stack = replace(stack, update=update, complete_revision=stack.revision)
    tx.update(stack)
    finish_handovers(tx, stack)
    prune_networks(tx, stack, stack.spec)
    collect_files(tx, stack)


def _with_retained_failure(
    tx: Transaction, stack: Stack, update: StackUpdate, name: str, reason: Text
) -> StackUpdate:
    """Record that a service failed after the rollback left it on its new version."""
    assert update.partial is not None, update
    partial = partial_rollback.with_failure(tx, update.partial, name, reason)
    _record_partial(tx, stack, partial)
    return replace(update, partial=partial, message=_describe_rollback(update, partial))


def _describe_others(update: StackUpdate, plan: partial_rollback.RollbackPlan) -> str:
    """Name the services that an abort affects, although the user has not named them."""
    names = sorted(update.list_names() - {update.failed, *plan.retained, *plan.superseded})
    others = f"; this also undoes the deploy's changes to {', '.join(names)}"
    return others if names and update.is_aborted else ""


def _describe_rollback(update: StackUpdate, partial: PartialRollback | None = None) -> Text:
    cause = "because " + describe_cause(update)
    kept = describe_kept(update.kept) + ("," if update.kept else "")
    message = f"rolled back to revision {update.base_revision}{kept} " + cause
    return message if partial is None else "partially " + message + "; " + partial.message
