"""Updates of whole stacks: which service changes when, and what happens after a failure.

A deploy first writes the new specs of all services, so that everything about them is checked at
once. `hold_back` then returns those to their earlier specs that have to wait for others. `advance`
does the rest, on the leader, whenever one of the stack's services has changed: it gives a service
its new spec once its gates are open (see `gates`), and ends the update, or takes it back, all
services together. Jobs are never taken back: what a migration has done stays done. Nor are
services that have started a new version on their data (see `partial_rollback`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from skep.domain.base import ServiceId, replace
from skep.domain.checks.service import collide
from skep.domain.messages.control import DeployStackRequest
from skep.domain.releases import with_kept
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import PartialRollback, ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.service import FailureAction, ServiceSpec
from skep.manager.control.core import partial_rollback
from skep.manager.control.core.checks import mark_removed
from skep.manager.control.core.files import collect_files
from skep.manager.control.core.gates import Progress
from skep.manager.control.core.networks import prune_networks
from skep.manager.control.core.renames import hand_over, has_never_started, settle_owners
from skep.manager.control.core.stackrevisions import add_revision
from skep.manager.orchestrator.core.downgrades import cancel_unstarted
from skep.manager.services import revisions
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

NewId = Callable[[], str]


def begun(
    tx: Transaction,
    stack: Stack,
    before: Mapping[str, int | None],
    removed: Iterable[str],
    request: DeployStackRequest,
) -> StackUpdate:
    """The update that a deploy begins. `before` has the revisions from which its services come,
    None for new ones. What an earlier update has left unfinished becomes part of it."""
    old, removed = stack.update, tuple(removed)
    is_unfinished = old is not None and old.state in (UpdateState.UPDATING, UpdateState.PAUSED)
    earlier = {
        change.name: change
        for change in (old.services if old is not None and is_unfinished else ())
        if tx.named(Service, change.name) is not None or change.is_waiting
    }
    is_same = old is not None and old.revision == stack.revision
    changes = [
        ServiceChange(
            name=name,
            before=earlier[name].before if name in earlier else revision,
            is_waiting=False,
            since_ns=tx.now_ns,
        )
        for name, revision in before.items()
    ]
    changes += [
        replace(change, is_waiting=change.is_waiting and is_same)
        for name, change in earlier.items()
        if name not in before and (is_same or tx.named(Service, name) is not None)
    ]
    changes += _restarts(tx, stack, before)
    return StackUpdate(
        state=UpdateState.UPDATING,
        revision=stack.revision,
        base_revision=stack.complete_revision or None,
        services=tuple(changes),
        removed=removed,
        removed_writers=partial_rollback.started_writers(tx, stack, removed),
        started_ns=tx.now_ns,
        is_kept=request.is_kept,
        is_prune=request.is_prune,
        message="update in progress",
    )


def _restarts(
    tx: Transaction, stack: Stack, before: Mapping[str, int | None]
) -> list[ServiceChange]:
    """The services whose tasks are replaced after those of services that they depend on."""
    found: dict[str, ServiceChange] = {}
    for each in stack.spec.dependencies:
        service = tx.named(Service, each.service)
        if not each.is_restarted or service is None or each.service in before:
            continue
        number = before.get(each.on)
        on = tx.named(Service, each.on)
        row = None if on is None else tx.get(Revision, revision_id(on.id, number or 0))
        if on is not None and row is not None and revisions.needs_new_tasks(row.spec, on.spec):
            found[each.service] = ServiceChange(
                name=each.service, before=service.revision, is_restarted=True
            )
    return list(found.values())


def restart_dependents(tx: Transaction, old: Service) -> None:
    """Have those services restarted after the update of one that the stack wants restarted with it,
    also if the update isn't a deploy of the stack. `old` is that service before its change."""
    stack = None if old.stack_id is None else tx.get(Stack, old.stack_id)
    if stack is None or stack.is_removing:
        return
    restarts = _restarts(tx, stack, {old.name: old.revision})
    if not restarts:
        return
    update = stack.update
    if update is None or update.state is not UpdateState.UPDATING:
        update = StackUpdate(
            state=UpdateState.UPDATING,
            revision=stack.revision,
            base_revision=stack.complete_revision or None,
            started_ns=tx.now_ns,
            is_kept=True,
            message="update in progress",
        )
    first = ServiceChange(name=old.name, before=old.revision, is_waiting=False, since_ns=tx.now_ns)
    names = {change.name for change in (first, *restarts)}
    others = tuple(change for change in update.services if change.name not in names)
    update = replace(update, services=(*others, first, *restarts))
    tx.update(replace(stack, update=update))


def hold_back(tx: Transaction, stack: Stack) -> Stack:
    """Take back what a deploy has written about services that have to wait."""
    update = stack.update
    if update is None or update.state is not UpdateState.UPDATING:
        return stack
    old = {
        after.name: before.spec if isinstance(before, Service) else None
        for before, after in tx.rows()
        if isinstance(after, Service)
    }
    changes = {change.name: change for change in update.services}
    progress = Progress(tx, stack, update, tx.now_ns)
    # Those that depend on a waiting one wait as well.
    while waiting := [
        replace(change, is_waiting=True, message=why)
        for change in changes.values()
        if not change.is_waiting
        and change.name in old.keys() & progress.specs.keys()
        and (why := progress.obstacle(change, old[change.name]))
    ]:
        for change in waiting:
            service = tx.named(Service, change.name)
            assert service is not None, change
            tx.take_back(Service, service.id)
            tx.take_back(Revision, revision_id(service.id, service.revision))
            changes[change.name] = change
        update = replace(update, services=tuple(changes.values()))
        progress = Progress(tx, stack, update, tx.now_ns)
    if update is stack.update:
        return stack
    # Services keep their ports until those that take them over may begin.
    for name in update.removed:
        gone = tx.named(Service, name)
        # The successor of a rename that was undone stays removed, or it would start now.
        if gone is not None and not (gone.is_removing and has_never_started(tx, gone)):
            tx.take_back(Service, gone.id)
            if gone.successors:
                tx.update(replace(gone, is_removing=False))
    for change in changes.values():
        if not change.is_waiting and change.name in progress.specs:
            pass_ports_on(tx, progress.specs[change.name], update.removed)
    stack = replace(stack, update=update)
    tx.update(stack)
    return stack


def advance(tx: Transaction, stack_id: str, new_id: NewId) -> int | None:
    """Continue the update of a stack. Returns when to look again, if nothing happens before."""
    stack = tx.get(Stack, stack_id)
    if stack is None or stack.is_removing or stack.update is None:
        return None
    if not stack.update.state.is_active:
        return None
    if stack.update.state is UpdateState.UPDATING:
        return _continue_update(tx, stack, stack.update, new_id)
    return _continue_rollback(tx, stack, stack.update, new_id)


# ------------------------------------------------------------------------------------- forward


def _continue_update(
    tx: Transaction, stack: Stack, update: StackUpdate, new_id: NewId
) -> int | None:
    progress = Progress(tx, stack, update, tx.now_ns)
    if failure := progress.failure():
        _fail(tx, stack, update, *failure)
        return None
    changes: list[ServiceChange] = []
    for change in update.services:
        if change.is_waiting:
            present = tx.named(Service, change.name)
            why = progress.obstacle(change, None if present is None else present.spec)
            change = replace(change, message=why)
            if not why:
                if problem := _open(tx, stack, progress.specs, change, new_id):
                    _fail(tx, stack, update, change.name, problem)
                    return None
                change = replace(change, is_waiting=False, since_ns=tx.now_ns)
                progress.forget(change.name)
        changes.append(change)
    changed = replace(update, services=tuple(changes))
    hand_over(tx, changed)
    if all(map(progress.is_done, changes)):
        complete(tx, replace(stack, update=changed))
        return None
    if changed != update:
        tx.update(replace(stack, update=changed))
    return progress.next_ns(changes)


def _open(
    tx: Transaction,
    stack: Stack,
    specs: Mapping[str, ServiceSpec],
    change: ServiceChange,
    new_id: NewId,
) -> str:
    """Give a service its new spec. Returns what is in the way, "" if nothing is."""
    service = tx.named(Service, change.name)
    if change.is_restarted:
        if service is not None and not service.is_removing:
            task = service.spec.task
            task = replace(task, force_update=task.force_update + 1)
            revisions.change(tx, service, replace(service.spec, task=task))
        return ""
    spec = specs[change.name]
    if service is not None:
        spec = with_kept(spec, service.spec, stack.spec.replicas_kept)
    pass_ports_on(tx, spec, stack.update.removed if stack.update is not None else ())
    if problem := obstacle(tx, spec):
        return problem
    if service is None:
        new = Service(id=ServiceId(new_id()), name=spec.name, spec=spec, stack_id=stack.id)
        revisions.first(tx, new)
    elif service.is_removing:
        return "it is being removed"
    else:
        revisions.change(tx, service, spec)
    return ""


def pass_ports_on(tx: Transaction, spec: ServiceSpec, removed: Iterable[str]) -> None:
    """Remove those services now whose published ports another one takes over, for instance since
    the service has a new name. The others go at the end of the update, or, if the other service
    also takes over their storage, once it is prepared (`hand_over`)."""
    for name in removed:
        old = tx.named(Service, name)
        if old is None or spec.name in old.successors:
            continue
        if any(collide(mine, theirs) for mine in spec.ports for theirs in old.shown_ports):
            mark_removed(tx, old)


def obstacle(view: Transaction, spec: ServiceSpec) -> str:
    """Why a spec can't be used any more; "" if it can."""
    leaving = _leaving_for(view, spec)
    found = revisions.published_clash(view, spec, leaving) or revisions.missing_network(view, spec)
    return revisions.missing_file(view, spec) if found is None else found[1]


def _leaving_for(view: View, spec: ServiceSpec) -> list[str]:
    """The services whose ports a spec may publish."""
    return [old.name for old in view.all(Service) if old.is_removing or spec.name in old.successors]


def complete(tx: Transaction, stack: Stack) -> None:
    """End an update whose services are all well, and remove what the stack no longer names."""
    update = stack.update
    assert update is not None, stack
    for name in update.removed:
        service = tx.named(Service, name)
        if service is not None and service.stack_id == stack.id:
            mark_removed(tx, service)
    update = replace(update, state=UpdateState.COMPLETED, ended_ns=tx.now_ns, message="completed")
    stack = replace(stack, update=update, complete_revision=stack.revision)
    tx.update(stack)
    if update.is_prune:
        prune_networks(tx, stack, stack.spec)
    collect_files(tx, stack)
    settle_owners(tx, stack)


# ------------------------------------------------------------------------------------- backward


def _fail(tx: Transaction, stack: Stack, update: StackUpdate, name: str, why: str) -> None:
    """End an update with the failure of a service: pause it, or take all of it back."""
    update = replace(update, failed=name, reason=why, ended_ns=tx.now_ns)
    spec = next((each for each in stack.spec.services if each.name == name), None)
    is_pausing = spec is not None and spec.update.failure_action is FailureAction.PAUSE
    # Taking the release back would help no service that it hasn't changed.
    is_pausing |= all(change.name != name for change in update.services)
    base_id = stack_revision_id(stack.id, update.base_revision or 0)
    base = tx.get(StackRevision, base_id)
    if base is None or update.is_kept or is_pausing:
        message = f"paused, since {name} has failed: {why}"
        paused = replace(update, state=UpdateState.PAUSED, message=message)
        tx.update(replace(stack, update=paused))
        return
    _start_rollback(tx, stack, update, base)


def _start_rollback(
    tx: Transaction, stack: Stack, update: StackUpdate, base: StackRevision
) -> None:
    """Roll a failed update back, except for services that must stay on their new version."""
    name, cause = update.failed, f"since {update.failed} has failed: {update.reason}"
    plan = partial_rollback.plan_rollback(tx, stack, update, base)
    for superseded in plan.superseded:
        if (service := tx.named(Service, superseded)) is not None:
            mark_removed(tx, service)
    partial = plan.summary and partial_rollback.with_failure(tx, plan.summary, name)
    if partial is not None and _restores_nothing(tx, update, plan):
        message = f"paused, {cause}; {partial.message}"
        update = replace(update, state=UpdateState.PAUSED, message=message, partial=partial)
        tx.update(replace(stack, update=update))
        _record_partial(tx, stack, partial)
        return
    message = f"rolled back to revision {base.number}, {cause}"
    # An earlier update, which this one has replaced, may have changed those that wait.
    taken_back = (
        _retain(tx, change, plan.retained[change.name], name, message)
        if change.name in plan.retained
        else _taken_back(tx, change, name, message)
        for change in update.services
    )
    changes = tuple(change for change in taken_back if change is not None)
    # A job that is gone would run once more.
    services = {each.name for each in plan.spec.services if not each.mode.is_job}
    changes += tuple(
        ServiceChange(name=gone, message="comes back")
        for gone in update.removed
        if gone in services and ((row := tx.named(Service, gone)) is None or row.is_removing)
    )
    update = replace(
        update,
        state=UpdateState.ROLLBACK_STARTED,
        services=changes,
        removed=(),
        started_ns=tx.now_ns,
        ended_ns=None,
        message=message if partial is None else f"partially {message}; {partial.message}",
        partial=partial,
        removed_writers=(),
    )
    stack = replace(stack, spec=plan.spec, revision=stack.revision + 1, update=update)
    if partial is not None:
        # A deploy that interrupts this rollback must not fall back to the previous base either.
        stack = replace(stack, complete_revision=stack.revision)
    tx.update(stack)
    add_revision(tx, stack, f"automatic rollback to {base.number}", partial)


def _restores_nothing(
    tx: Transaction, update: StackUpdate, plan: partial_rollback.RollbackPlan
) -> bool:
    """Whether every service of an update stays as it is, so that there is nothing to roll back."""
    for change in update.services:
        service, row = tx.named(Service, change.name), plan.retained.get(change.name)
        if service is None or row is None or row.number != service.revision:
            return False
    return set(update.removed) <= set(plan.superseded)


def _record_partial(tx: Transaction, stack: Stack, partial: PartialRollback) -> None:
    """Show a partial rollback in the history, at the stack's current revision."""
    row = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    if row is not None:
        tx.update(replace(row, partial=partial))


def _retain(
    tx: Transaction, change: ServiceChange, retained: Revision, failed: str, why: str
) -> ServiceChange | None:
    """Leave a service on the `retained` revision, or return it there from a later version that has
    not started. Returns the change that the rollback waits for, if any."""
    service = tx.named(Service, change.name)
    assert service is not None, change
    if retained.number != service.revision:
        return _taken_back(tx, replace(change, before=retained.number), failed, why)
    if change.name == failed:
        return None
    return replace(change, is_waiting=False, is_retained=True, message="")


def _taken_back(
    tx: Transaction, change: ServiceChange, failed: str, why: str
) -> ServiceChange | None:
    """Return one service to its spec from before the update, which has `failed` with another one or
    this. None if it stays as it is."""
    service = tx.named(Service, change.name)
    if service is None or service.is_removing:
        return None
    if change.before is None:
        if service.job is not None and service.job.active:
            # A migration is never ended half-way.
            return replace(change, since_ns=tx.now_ns, message="ends its run")
        if service.job is None or change.name != failed:
            # The output of a job that has failed says why.
            cancel_unstarted(tx, service)
            mark_removed(tx, service)
        return None
    row = tx.get(Revision, revision_id(service.id, change.before))
    if row is not None and row.spec != service.spec:
        since = tx.get(Revision, revision_id(service.id, change.before + 1))
        if revisions.needs_new_tasks(row.spec, service.spec):
            cancel_unstarted(tx, service)
        revisions.roll_back(tx, service, row, why, is_automatic=True, since=since)
    elif service.job is not None:
        return None  # Only its run has failed.
    return replace(change, is_waiting=False, since_ns=tx.now_ns, message="")


def _continue_rollback(
    tx: Transaction, stack: Stack, update: StackUpdate, new_id: NewId
) -> int | None:
    progress = Progress(tx, stack, update, tx.now_ns)
    changes: list[ServiceChange] = []
    for change in update.services:
        service = tx.named(Service, change.name)
        if why := progress.retained_failure(change):
            update = _with_retained_failure(tx, stack, update, change.name, why)
            continue
        is_new = change.before is None and not change.is_retained
        if is_new and not change.is_waiting and service is not None:
            if service.job is not None and not service.job.active:
                mark_removed(tx, service)
                continue
        elif change.is_waiting and service is None:
            problem = _open(tx, stack, progress.specs, change, new_id)
            change = replace(change, is_waiting=False, since_ns=tx.now_ns, message=problem)
            progress.forget(change.name)
        changes.append(change)
    changed = replace(update, services=tuple(changes))
    if all(map(progress.is_done, changes)):
        changed = replace(changed, state=UpdateState.ROLLBACK_COMPLETED, ended_ns=tx.now_ns)
        stack = replace(stack, update=changed, complete_revision=stack.revision)
        tx.update(stack)
        prune_networks(tx, stack, stack.spec)
        collect_files(tx, stack)
        settle_owners(tx, stack)
        return None
    stuck = {change.name: why for change in changes if (why := progress.stuck(change))}
    for name, why in stuck.items():
        message = f"{update.message}; {name} isn't back: {why}"
        state = UpdateState.ROLLBACK_PAUSED
        changed = replace(changed, state=state, ended_ns=tx.now_ns, message=message)
    if changed != stack.update:
        tx.update(replace(stack, update=changed))
    return progress.next_ns(changes)


def _with_retained_failure(
    tx: Transaction, stack: Stack, update: StackUpdate, name: str, why: str
) -> StackUpdate:
    """Report that a service has failed after the rollback left it on its new version."""
    assert update.partial is not None, update
    partial = partial_rollback.with_failure(tx, update.partial, name, why)
    _record_partial(tx, stack, partial)
    message = update.message.removesuffix(update.partial.message) + partial.message
    return replace(update, partial=partial, message=message)
