"""Advances an open release: applies each change once its dependencies are met, and commits it."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.tasktext import Text
from skep.explain.stacks import describe_rollback
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import failed_images, revisions
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.files import collect_files
from skep.manager.workloads.resources.core.networks import prune_networks
from skep.manager.workloads.resources.core.stack_revisions import record_failure, record_partial
from skep.manager.workloads.stacks.core.dependencies import DependencyChecker, list_displaced
from skep.manager.workloads.stacks.core.handover.steps import (
    advance_handovers,
    finish_handovers,
    retire,
)
from skep.manager.workloads.stacks.core.releases import records, rollback, watch
from skep.manager.workloads.stacks.core.releases.changes import NewId, apply_change
from skep.manager.workloads.stacks.core.releases.opening import list_unfinished, list_withdrawn

# Maximum number of services updated per step, because a step blocks the leader. The step's own
# write triggers the next step.
RELEASES_LIMIT = 25


def advance(tx: Transaction, stack: Stack, release: Release, new_id: NewId) -> int | None:
    """Take the next step of an active release, and return the time at which to check it again."""
    if release.kind is ReleaseKind.UPDATE:
        _follow_service(tx, release)
        return None
    checker = DependencyChecker(tx, stack, release.status, tx.now_ns)
    if release.kind is not ReleaseKind.RESTART:
        advance_handovers(tx, stack, checker, records.list_other_names(tx, release))
    step = _continue_rollback if checker.is_rollback else _continue_update
    return step(tx, stack, release, checker, new_id)


def _follow_service(tx: Transaction, release: Release) -> None:
    """Give the release of one service the state of that service's rollout."""
    rows = (records.find_service(tx, release.stack_id, name) for name in release.list_names())
    service = next(rows, None)
    if service is None:
        records.discard(tx, release)
    elif service.released_revision == service.revision:
        records.save_as_latest(tx, records.as_committed(release, tx.now_ns))
    elif service.update and service.update.state.is_paused and release.status.state.is_active:
        records.pause(tx, release, service.update.message)


def _continue_update(
    tx: Transaction, stack: Stack, release: Release, checker: DependencyChecker, new_id: NewId
) -> int | None:
    withdrawn = ((name, "it was rolled back") for name in list_withdrawn(tx, release))
    if failure := checker.failure() or next(withdrawn, None):
        rollback.fail(tx, release, *failure)
        return None
    status, changes, applied = release.status, [], 0
    for change in status.services:
        if change.is_waiting and applied < RELEASES_LIMIT:
            current = tx.named(Service, change.name)
            reason = checker.wait_reason(change, None if current is None else current.spec)
            change = replace(change, message=reason)
            if not reason:
                if problem := apply_change(tx, stack, release, change, new_id):
                    rollback.fail(tx, release, change.name, problem)
                    return None
                if change.ignores_budget and (row := tx.named(Service, change.name)) is not None:
                    revisions.ignore_budget(tx, row)
                change = replace(change, is_waiting=False, since_ns=tx.now_ns)
                checker.invalidate(change.name)
                applied += 1
        changes.append(change)
    changed = replace(status, services=tuple(changes))
    _retire_displaced(tx, changed)
    if all(map(checker.is_done, changes)):
        commit(tx, stack, replace(release, status=changed))
        return None
    # A service that was just released may unblock a dependent service in the next step.
    awaiting = checker.find_awaiting_promotion(changes) if changed == status else ()
    changed = replace(changed, awaiting_promotion=awaiting)
    if status.awaiting_promotion and not awaiting:
        changed = replace(changed, resumed_at_ns=tx.now_ns)
    records.save(tx, replace(release, status=changed))
    return checker.next_deadline_at_ns(changes)


def _retire_displaced(tx: Transaction, update: StackUpdate) -> None:
    """Remove the pruned dependents of the groups whose new tasks are starting."""
    for change in update.services if update.removed else ():
        if change.is_waiting or (service := tx.named(Service, change.name)) is None:
            continue
        # A return to an earlier spec lowers the task revision.
        before = tx.get(Revision, revision_id(service.id, change.before or 0))
        if before is None or before.task_revision != service.task_revision:
            for row in list_displaced(tx, service, update.removed):
                retire(tx, row)


def _continue_rollback(
    tx: Transaction, stack: Stack, release: Release, checker: DependencyChecker, new_id: NewId
) -> int | None:
    """Advance an automatic rollback. It pauses only after it has done everything that it can."""
    status, changes, stuck = release.status, [], dict[str, Text]()
    for change in status.services:
        if reason := checker.retained_failure(change):
            status = rollback.with_retained_failure(tx, status, change.name, reason)
            status = replace(status, message=describe_rollback(status))
            record_partial(tx, release, status.partial)
            continue
        if change.is_waiting and tx.named(Service, change.name) is None:
            if problem := apply_change(tx, stack, release, change, new_id):
                stuck[change.name] = problem
            else:
                change = replace(change, is_waiting=False, since_ns=tx.now_ns, message="")
            checker.invalidate(change.name)
        elif not change.is_waiting and (reason := checker.stuck_reason(change)):
            stuck[change.name] = reason
        changes.append(change)
    is_busy = any(change.is_waiting and change.name not in stuck for change in changes)
    for row in filter(None, (tx.named(Service, name) for name in status.removed)):
        if row.job is not None and row.job.active:
            is_busy |= not row.is_removing
        elif row.job is not None:
            mark_removed(tx, row)
    release = replace(release, status=replace(status, services=tuple(changes)))
    if stuck and not is_busy:
        name = min(stuck)
        records.pause(tx, release, status.message + f"; failed to roll back {name}: " + stuck[name])
    elif not is_busy and all(map(checker.is_done, changes)):
        commit(tx, stack, release)
    else:
        records.save(tx, release)
    return checker.next_deadline_at_ns(changes)


def commit(tx: Transaction, stack: Stack, release: Release) -> None:
    """Commit a release whose services are healthy, and remove what it has pruned."""
    status = release.status
    release = records.as_unreleased(release, records.list_deleted(tx, release))
    release = records.as_committed(release, tx.now_ns)
    if release.kind is ReleaseKind.RESTART:
        records.save(tx, release)
        return
    for service in filter(None, (tx.named(Service, name) for name in status.removed)):
        retire(tx, service)
    finish_handovers(tx, stack, records.list_other_names(tx, release))
    if release.predecessor or stack.complete_revision < release.number:
        record_failure(tx, stack, "", number=release.number)
    # A rollback was committed at its start, and so stays behind a fix that has interrupted it.
    save = records.save if release.kind is ReleaseKind.ROLLBACK else records.save_as_latest
    save(tx, watch.start(tx, stack, release))

    stack, others = records.get_stack(tx, stack.id), records.list_open(tx, stack.id)
    if all(row.kind in (ReleaseKind.UPDATE, ReleaseKind.RESTART) for row in others):
        stack = replace(stack, complete_revision=stack.revision)
    tx.update(stack)
    if status.prune:
        needed = (network for row in others if row.settings for network in row.settings.networks)
        prune_networks(tx, stack, replace(stack.spec, networks=(*stack.spec.networks, *needed)))
    if not status.state.is_rollback:
        failed_images.clear_failed(tx, stack.name, (c.after for c in release.changes if c.after))
    collect_files(tx, stack)


def interrupt(tx: Transaction, stack: Stack, reason: str) -> None:
    """End all releases of a stack that is taken down. Unfinished changes are not committed."""
    for release in records.list_releases(tx, stack.id):
        unfinished = list_unfinished(tx, release, tx.now_ns) if release.is_open else ()
        if unfinished and release.kind is not ReleaseKind.ROLLBACK:
            release = records.as_unreleased(release, unfinished)
            if release.status.state.is_active:
                record_failure(tx, stack, reason, number=release.number)
        if release.is_open or release.watch is not None:
            records.save(tx, records.as_committed(release, tx.now_ns))
    update = stack.update
    if update is not None and (update.state.is_active or update.state.is_paused):
        state = UpdateState.ROLLBACK_PAUSED if update.state.is_rollback else UpdateState.PAUSED
        update = replace(update, state=state, message=reason, finished_at_ns=tx.now_ns)
        update = replace(update, services=(), removed=(), awaiting_promotion=())
    tx.update(replace(stack, update=update, watch=None))
