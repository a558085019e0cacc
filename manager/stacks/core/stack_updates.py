"""Updates of whole stacks: which service changes when.

A deploy first writes the new specs of all services, so that everything about them is checked at
once. `hold_back` then returns those to their earlier specs that have to wait for others. `advance`
does the rest, on the leader, whenever one of the stack's services has changed: it gives a service
its new spec once its gates are open (see `dependencies`), and completes the update. Failures are
handled in `stack_rollback`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.base import replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.service import ServiceSpec
from skep.manager.resources.core.checks import mark_removed
from skep.manager.resources.core.files import collect_files
from skep.manager.resources.core.networks import prune_networks
from skep.manager.services import revisions
from skep.manager.services.authors import author_of
from skep.manager.stacks.core import partial_rollback
from skep.manager.stacks.core.dependencies import Progress
from skep.manager.stacks.core.renames import hand_over, has_never_started, settle_owners
from skep.manager.stacks.core.stack_changes import NewId, apply_change, pass_ports_on
from skep.manager.stacks.core.stack_rollback import continue_rollback, fail_update
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

# Services that one step releases, since the leader does nothing else meanwhile. The step's own
# write causes the next one.
RELEASES_LIMIT = 25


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
    writers = partial_rollback.started_writers(tx, stack, removed)
    return StackUpdate(
        state=UpdateState.UPDATING,
        revision=stack.revision,
        base_revision=stack.complete_revision or None,
        services=tuple(changes),
        removed=removed,
        removed_writers=writers,
        started_ns=tx.now_ns,
        is_kept=request.is_kept,
        is_prune=request.is_prune,
        message="update in progress",
        author=author_of(tx),
        restorable=_find_restorable(tx, stack, removed, writers),
    )


def _find_restorable(
    view: View, stack: Stack, removed: Iterable[str], writers: Iterable[ServiceSpec]
) -> tuple[str, ...]:
    """The revisions that show what a service has run are deleted with it, so decide this now."""
    base = view.get(StackRevision, stack_revision_id(stack.id, stack.complete_revision))
    specs = {spec.name: spec for spec in (*(base.spec.services if base else ()), *writers)}

    def has_run(service: Service, spec: ServiceSpec) -> bool:
        if revisions.has_run(view, service, spec):
            return True
        if base is None or spec not in base.spec.services:
            return False
        # A service keeps only its latest revisions, which may no longer include the stack's. Even
        # Skep 0.2.0 authorized all specs of a deploy except jobs, and this deploy has completed.
        is_history_whole = len(tuple(view.revisions_of(service.id))) == service.revision
        return base.is_checked or not (spec.mode.is_job or is_history_whole)

    services = filter(None, (view.named(Service, name) for name in removed if name in specs))
    return tuple(service.name for service in services if has_run(service, specs[service.name]))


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
            author=author_of(tx),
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
        and change.name in old
        and change.name in progress.specs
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
    return continue_rollback(tx, stack, stack.update, new_id)


def _continue_update(
    tx: Transaction, stack: Stack, update: StackUpdate, new_id: NewId
) -> int | None:
    progress = Progress(tx, stack, update, tx.now_ns)
    if failure := progress.failure():
        fail_update(tx, stack, update, *failure)
        return None
    changes: list[ServiceChange] = []
    released = 0
    for change in update.services:
        if change.is_waiting and released < RELEASES_LIMIT:
            present = tx.named(Service, change.name)
            why = progress.obstacle(change, None if present is None else present.spec)
            change = replace(change, message=why)
            if not why:
                if problem := apply_change(tx, stack, progress.specs, change, new_id):
                    fail_update(tx, stack, update, change.name, problem)
                    return None
                change = replace(change, is_waiting=False, since_ns=tx.now_ns)
                progress.forget(change.name)
                released += 1
        changes.append(change)
    changed = replace(update, services=tuple(changes))
    hand_over(tx, changed)
    if all(map(progress.is_done, changes)):
        complete(tx, replace(stack, update=changed))
        return None
    if changed != update:
        tx.update(replace(stack, update=changed))
    return progress.next_ns(changes)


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
