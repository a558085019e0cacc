"""Drives stack updates, deciding when each service changes.

A deploy first writes the new specs of all services, so that they are validated together.
`hold_back` then reverts the services that must wait for a dependency. The leader calls `advance`
whenever one of the stack's services changes. It applies each service's new spec once its
dependencies are met (see `dependencies`), and completes the update. Failures are handled in
`stack_rollback`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from skep.domain.base import replace
from skep.domain.groups import owners_of
from skep.domain.messages.control import DeployStackRequest
from skep.domain.reverts import by_name
from skep.domain.revisions import is_same_release
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import failed_images, revisions
from skep.manager.orchestration.services.numbering import REVISION_HISTORY_LIMIT
from skep.manager.workloads.resources.core.files import collect_files
from skep.manager.workloads.resources.core.networks import prune_networks
from skep.manager.workloads.resources.core.stack_revisions import record_failure, record_removals
from skep.manager.workloads.stacks.core import partial_rollback
from skep.manager.workloads.stacks.core.dependencies import DependencyChecker
from skep.manager.workloads.stacks.core.group_order import list_displaced
from skep.manager.workloads.stacks.core.handover.steps import (
    advance_handovers,
    finish_handovers,
    retire,
)
from skep.manager.workloads.stacks.core.provenance import (
    Pending,
    continue_change,
    forget_released,
    list_unreleased,
)
from skep.manager.workloads.stacks.core.release_watch import start_watch
from skep.manager.workloads.stacks.core.stack_changes import NewId, apply_change
from skep.manager.workloads.stacks.core.stack_rollback import continue_rollback, fail_update

# Maximum number of services updated per step, because a step blocks the leader. The step's own
# write triggers the next step.
RELEASES_LIMIT = 25


def start_update(  # noqa: PLR0913 - independent inputs
    tx: Transaction,
    stack: Stack,
    before: Mapping[str, int | None],
    removed: Iterable[str],
    request: DeployStackRequest,
    *,
    pending: Pending,
    written: Collection[str],
) -> StackUpdate:
    """Build the update for a deploy, including the changes of unfinished earlier deploys.

    `before` maps each changed service to its last released revision, or to None if it is new.
    `written` names the services that the deploy has applied, whether or not they have changed.
    """
    old, removed = pending.update, tuple(removed)
    row = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    is_new = row is not None and tx.base.get(StackRevision, row.id) is None
    specs = by_name(stack.spec.services)
    own = ServiceChange(
        name="", revision=stack.revision if is_new else 0, keep_on_failure=request.keep_on_failure
    )
    counts = _find_previous_counts(tx, pending)
    changes = {}
    for name, number in before.items():
        change = replace(own, name=name, before=number, replicas_before=counts.get(name))
        change = replace(change, is_waiting=False, since_ns=tx.now_ns)
        changes[name] = continue_change(tx, pending, change, specs.get(name))
    for name, change in pending.changes.items():
        if name in before or (row is not None and is_new and change.revision in row.undoes):
            continue
        is_waiting = change.is_waiting and name in specs and not (is_new and name in written)
        service = tx.named(Service, name)
        is_withdrawn = name in written and pending.is_replaced(name, specs.get(name))
        if is_withdrawn and service is not None and service.is_rolled_back:
            # The deploy asks for the restored version, so the earlier failure does not concern it.
            change = replace(change, since_ns=tx.now_ns)
        if is_waiting or service is not None:
            changes[name] = replace(change, is_waiting=is_waiting, ignores_budget=False)
    _add_restarts(changes, _restarts(tx, stack, before, own), pending.unreleased)
    writers = partial_rollback.started_writers(tx, stack, removed)
    update = StackUpdate(
        state=UpdateState.UPDATING,
        revision=stack.revision,
        base_revision=stack.fallback_revision,
        services=tuple(changes.values()),
        removed=removed,
        removed_writers=writers,
        started_at_ns=tx.now_ns,
        prune=request.prune or (old is not None and old.state.is_active and old.prune),
        message="update in progress",
        author=author_of(tx),
        restorable=_find_restorable(tx, stack, removed, writers),
        absent=tuple(name for name in specs if name not in changes and not tx.named(Service, name)),
    )
    if old is None:
        return update
    resumed_at_ns = tx.now_ns if old.awaiting_promotion else old.resumed_at_ns
    return _with_retired(tx, stack, replace(update, resumed_at_ns=resumed_at_ns), old)


def _with_retired(view: View, stack: Stack, update: StackUpdate, old: StackUpdate) -> StackUpdate:
    """Add the services that an unfinished update has already stopped for their successors.

    A rollback returns to the revision before both updates, so it has to account for them.
    """
    declared = {spec.name for spec in stack.spec.services}
    rows = ((name, view.named(Service, name)) for name in old.removed if name not in declared)
    gone = [name for name, row in rows if row is None or row.is_removing]
    recreated = {change.name for change in update.services if change.before is None}
    lost = {*gone, *recreated}
    writers = (spec for spec in old.removed_writers if spec.name in lost)
    return replace(
        update,
        removed=(*update.removed, *gone),
        removed_writers=(*update.removed_writers, *writers),
        restorable=(*update.restorable, *(name for name in old.restorable if name in lost)),
    )


def _find_previous_counts(tx: Transaction, pending: Pending) -> dict[str, int | None]:
    """Return the counts of services before a deploy, or an unreleased one, only scaled them."""
    counts: dict[str, int | None] = {}
    for old, new in tx.rows():
        if isinstance(old, Service) and isinstance(new, Service):
            change = pending.changes.get(old.name) if old.name in pending.unreleased else None
            if change is not None and change.replicas_before is not None:
                counts[old.name] = change.replicas_before
            elif old.revision == new.revision and old.spec.replicas != new.spec.replicas:
                base = tx.get(Revision, revision_id(old.id, change.before or 0)) if change else None
                is_released = base is not None and base.number != old.revision
                counts[old.name] = (base if base and is_released else old).spec.replicas
    return counts


def _find_restorable(
    view: View, stack: Stack, removed: Iterable[str], writers: Iterable[ServiceSpec]
) -> tuple[str, ...]:
    """Return the removed services that a rollback may restore.

    Only specs that have already run are eligible. This must be decided now, because a service's
    revisions are deleted with it.
    """
    base = view.get(StackRevision, stack_revision_id(stack.id, stack.complete_revision))
    specs = partial_rollback.find_previous_specs(view, stack) | by_name(writers)

    def has_run(service: Service, spec: ServiceSpec) -> bool:
        if revisions.has_run(view, service, spec):
            return True
        if base is None or spec not in base.spec.services:
            return False
        # A service keeps only its latest revisions, which may no longer include the stack's. A
        # revision that is not checked was recorded from services that Docker clients deployed.
        is_history_whole = len(tuple(view.revisions_of(service.id))) < REVISION_HISTORY_LIMIT
        return base.is_checked or not (spec.mode.is_job or is_history_whole)

    services = filter(None, (view.named(Service, name) for name in removed if name in specs))
    return tuple(service.name for service in services if has_run(service, specs[service.name]))


def _restarts(
    tx: Transaction, stack: Stack, before: Mapping[str, int | None], template: ServiceChange
) -> list[ServiceChange]:
    """Return changes for the services that must restart after a dependency is updated."""
    restarts: dict[str, ServiceChange] = {}
    for dependency in stack.spec.dependencies:
        service = tx.named(Service, dependency.service)
        if not dependency.is_restarted or service is None or dependency.service in before:
            continue
        # Restarting a job with triggers would run it.
        if service.is_stopped or service.spec.schedule is not None:
            continue
        if dependency.on in owners_of(service.spec):
            continue  # It follows its owner anyway.
        number = before.get(dependency.on)
        on = tx.named(Service, dependency.on)
        row = None if on is None else tx.get(Revision, revision_id(on.id, number or 0))
        if on is not None and row is not None and revisions.needs_new_tasks(row.spec, on.spec):
            restarts[dependency.service] = replace(
                template, name=service.name, before=service.released_revision, is_restarted=True
            )
    return list(restarts.values())


def _add_restarts(
    changes: dict[str, ServiceChange],
    restarts: Iterable[ServiceChange],
    unreleased: Collection[str],
) -> None:
    """Add restarts to an update. An unreleased change still belongs to its deploy."""
    for restart in restarts:
        earlier = changes.get(restart.name) if restart.name in unreleased else None
        if earlier is None:
            changes[restart.name] = restart
        elif not earlier.is_waiting:
            changes[restart.name] = replace(earlier, is_waiting=True, is_restarted=True)


def restart_dependents(tx: Transaction, old: Service) -> None:
    """Schedule restarts for an updated service's dependents, where configured.

    This covers updates made outside a stack deploy. `old` is the service before its update.
    """
    forget_released(tx, old)
    stack = None if old.stack_id is None else tx.get(Stack, old.stack_id)
    if stack is None or stack.is_removing:
        return
    first = ServiceChange(name=old.name, before=old.released_revision, keep_on_failure=True)
    restarts = _restarts(tx, stack, {old.name: old.revision}, first)
    if not restarts:
        return
    update = stack.suspended_update or stack.update
    if update is None or update.state is not UpdateState.UPDATING:
        update = StackUpdate(
            state=UpdateState.UPDATING,
            revision=stack.revision,
            base_revision=stack.fallback_revision,
            started_at_ns=tx.now_ns,
            is_restart=True,
            message="update in progress",
            author=author_of(tx),
        )
    changes = {change.name: change for change in update.services}
    if old.name not in changes or not changes[old.name].revision:
        changes[old.name] = replace(first, is_waiting=False, since_ns=tx.now_ns)
    _add_restarts(changes, restarts, set(list_unreleased(tx, stack, update)))
    update = replace(update, services=tuple(changes.values()))
    slot = "update" if stack.suspended_update is None else "suspended_update"
    tx.update(replace(stack, **{slot: update}))


def is_ordered(tx: Transaction, request: DeployStackRequest) -> bool:
    """Return whether `hold_back` applies. A rollback skips it, unless the stack was down."""
    old = tx.base.named(Stack, request.spec.name)
    return not request.rollback or (old is not None and old.is_down)


def hold_back(tx: Transaction, stack: Stack) -> Stack:
    """Revert a deploy's writes to the services that must wait for dependencies or successors."""
    update = stack.update
    if update is None or update.state is not UpdateState.UPDATING:
        return stack
    old = {
        after.name: before.spec if isinstance(before, Service) else None
        for before, after in tx.rows()
        if isinstance(after, Service)
    }
    changes = {change.name: change for change in update.services}
    checker = DependencyChecker(tx, stack, update, tx.now_ns)
    # Services that depend on a waiting service must wait too.
    while waiting := [
        replace(change, is_waiting=True, message=reason)
        for change in changes.values()
        if not change.is_waiting
        and change.name in old
        and change.name in checker.specs
        and (reason := checker.wait_reason(change, old[change.name]))
    ]:
        for change in waiting:
            service = tx.named(Service, change.name)
            assert service is not None, change
            tx.discard_write(Service, service.id)
            tx.discard_write(Revision, revision_id(service.id, service.revision))
            if (row := tx.get(Service, service.id)) and row.handover != service.handover:
                tx.update(replace(row, handover=service.handover))
            changes[change.name] = change
        update = replace(update, services=tuple(changes.values()))
        checker = DependencyChecker(tx, stack, update, tx.now_ns)
    if update is stack.update:
        return stack
    stack = replace(stack, update=update)
    tx.update(stack)
    return stack


def advance(tx: Transaction, stack_id: str, new_id: NewId) -> int | None:
    """Advance a stack's update, and return the time at which to check it again."""
    stack = tx.get(Stack, stack_id)
    if stack is None or stack.is_removing or stack.update is None:
        return None
    if not stack.update.state.is_active:
        return None
    if stack.update.state is UpdateState.UPDATING:
        return _continue_update(tx, stack, stack.update, new_id)
    return continue_rollback(tx, stack, stack.update, new_id)


def _continue_update(
    tx: Transaction, stack: Stack, update: StackUpdate, new_id: NewId
) -> int | None:
    checker = DependencyChecker(tx, stack, update, tx.now_ns)
    advance_handovers(tx, stack, checker)
    if failure := checker.failure():
        fail_update(tx, stack, update, *failure)
        return None
    changes: list[ServiceChange] = []
    released = 0
    for change in update.services:
        if change.is_waiting and released < RELEASES_LIMIT:
            current = tx.named(Service, change.name)
            reason = checker.wait_reason(change, None if current is None else current.spec)
            change = replace(change, message=reason)
            if not reason:
                if problem := apply_change(tx, stack, checker.specs, change, new_id):
                    fail_update(tx, stack, update, change.name, problem)
                    return None
                if change.ignores_budget and (row := tx.named(Service, change.name)) is not None:
                    revisions.ignore_budget(tx, row)
                change = replace(change, is_waiting=False, since_ns=tx.now_ns)
                checker.invalidate(change.name)
                released += 1
        changes.append(change)
    changed = replace(update, services=tuple(changes))
    _retire_displaced(tx, changed)
    if all(map(checker.is_done, changes)):
        complete(tx, replace(stack, update=changed))
        return None
    # A service that was just released may unblock a dependent service in the next step.
    awaiting = checker.find_awaiting_promotion(changes) if changed == update else ()
    changed = replace(changed, awaiting_promotion=awaiting)
    if update.awaiting_promotion and not awaiting:
        changed = replace(changed, resumed_at_ns=tx.now_ns)
    if changed != update:
        tx.update(replace(stack, update=changed))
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


def complete(tx: Transaction, stack: Stack) -> None:
    """Complete an update once all services are healthy, and remove the pruned resources."""
    update = stack.update
    assert update is not None, stack
    for name in update.removed:
        service = tx.named(Service, name)
        if service is not None and service.stack_id == stack.id:
            retire(tx, service)
    record_removals(tx, stack, update.removed)
    update = replace(
        update,
        state=UpdateState.COMPLETED,
        finished_at_ns=tx.now_ns,
        message="completed",
        awaiting_promotion=(),
    )
    if stack.complete_revision != stack.revision:
        _clear_failures(tx, stack, update)
    watch = start_watch(tx, stack, update)
    stack = replace(stack, update=update, complete_revision=stack.revision, watch=watch)
    tx.update(stack)
    if not update.is_restart:
        finish_handovers(tx, stack)
    if update.prune:
        prune_networks(tx, stack, stack.spec)
    rows = ((spec, tx.named(Service, spec.name)) for spec in stack.spec.services)
    running = (spec for spec, row in rows if row and is_same_release(row.spec, spec))
    failed_images.clear_failed(tx, stack.name, running)
    collect_files(tx, stack)


def _clear_failures(tx: Transaction, stack: Stack, update: StackUpdate) -> None:
    """Clear the failures of earlier attempts, except of deploys that a later one has replaced."""
    numbers = {stack.revision, *(change.revision for change in update.services)} - {0}
    rows = (tx.get(StackRevision, stack_revision_id(stack.id, number)) for number in numbers)
    for number in sorted(numbers - {n for row in rows if row for n in row.replaces}):
        record_failure(tx, stack, "", number=number)
