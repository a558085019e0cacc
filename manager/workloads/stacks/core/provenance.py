"""Records what a deploy replaces, and which deploy introduced each change of a stack's update.

A release can stay undecided for days, so an update may hold the changes of several deploys.
`skep.domain.undo` and `reversal` use these records to undo one of them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Set
from dataclasses import dataclass, field
from itertools import pairwise

from skep.domain.base import replace
from skep.domain.releases import is_same_version
from skep.domain.reverts import by_name
from skep.domain.revisions import is_same_definition
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import ReleasedService, Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.modes import with_replicas_of
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.undo import is_same_stack, list_effective, released_spec
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import released
from skep.manager.workloads.resources.core.stack_revisions import Lineage, revisions_of
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.stacks.core.dependencies import DependencyChecker


@dataclass(frozen=True)
class Pending:
    """The unfinished deploys of a stack, before another deploy."""

    update: StackUpdate | None = None
    changes: Mapping[str, ServiceChange] = field(default_factory=dict)
    unreleased: frozenset[str] = frozenset()
    """The services that have not been fully released with their change."""
    specs: Mapping[str, ServiceSpec] = field(default_factory=dict)
    """The services in the stack's spec."""

    def is_pruning(self, name: str) -> bool:
        """Return whether a deploy that is still in progress is going to remove a service."""
        update = self.update
        return update is not None and update.state.is_active and name in update.removed

    def is_replaced(self, name: str, spec: ServiceSpec | None) -> bool:
        """Return whether a deploy of `spec` replaces the stack's version of a service."""
        old = self.specs.get(name)
        return old is not spec if old is None or spec is None else not is_same_version(old, spec)


def read_pending(tx: Transaction, stack: Stack | None) -> Pending:
    """Return a stack's unfinished deploys. Call it before a deploy changes any service."""
    if stack is None:
        return Pending()
    specs, update = by_name(stack.spec.services), stack.unfinished_update
    if update is None:
        return Pending(specs=specs)
    changes = {c.name: c for c in update.services if c.is_waiting or tx.named(Service, c.name)}
    # An update in progress no longer waits for the services that it prunes, but that does not
    # release them.
    is_updating = update.state is UpdateState.UPDATING
    halted = replace(update, state=UpdateState.PAUSED) if is_updating else update
    return Pending(update, changes, frozenset(list_unreleased(tx, stack, halted)), specs)


def list_unreleased(tx: Transaction, stack: Stack, update: StackUpdate) -> Iterator[str]:
    """Yield the services with a change that is waiting, in progress, or has failed."""
    checker = DependencyChecker(tx, stack, update, tx.now_ns)
    for change in update.services:
        service = tx.named(Service, change.name)
        is_rolled_back = service is not None and service.is_rolled_back
        if change.name == update.failed or is_rolled_back or not checker.is_released(change):
            yield change.name


def find_lineage(
    tx: Transaction,
    stack: Stack | None,
    pending: Pending,
    spec: StackSpec,
    written: Collection[str],
) -> Lineage:
    """Return what a deploy of `spec` replaces. Call it before the deploy changes any service.

    `written` names the services of `spec` that the deploy applies.
    """
    if stack is None:
        return Lineage()
    new, entries, replaced = by_name(spec.services), [], set[int]()
    for name, old in pending.specs.items():
        if name in new and name not in written:
            continue
        service = tx.named(Service, name)
        service = service if service and service.stack_id == stack.id else None
        change = pending.changes.get(name) if name in pending.unreleased else None
        if change is not None and (
            not pending.is_replaced(name, new.get(name))
            or is_irreversible(tx, stack, change.revision)
        ):
            continue  # The earlier deploy continues, or has restored the released version.
        if change is not None:
            replaced.add(change.revision)
            if change.before is None and _is_first(tx, stack, change.revision):
                continue  # A rollback must not remove the services of the first deploy.
        elif service is None:
            entries += _list_deleted(tx, stack, old, new.get(name))
            continue
        elif name in new and all(is_same_version(service.spec, s) for s in (old, new[name])):
            entries += _list_edits(tx, service, old, new[name])
            continue
        elif service.update is not None and service.released_revision != service.revision:
            replaced.add(service.update.revision)
        row = _find_released(tx, service, change)
        if row is None:
            entries += _list_recreated(tx, stack, old, change)
        elif not is_same_definition(row.spec, old):
            entries.append(_describe(row, old))
    entries += _list_redeclared(tx, stack, pending, new.keys() & written, replaced)
    entries = entries if replaced else _without_adopted(tx, stack, spec, entries)
    return _with_replaced(tx, stack, tuple(entries), replaced)


def _list_redeclared(
    view: View, stack: Stack, pending: Pending, names: Set[str], replaced: Collection[int]
) -> Iterator[ReleasedService]:
    """Yield the services among `names` that a replaced deploy was still going to remove.

    Undoing this deploy must keep them, even if the other one has been undone by then.
    """
    history = revisions_of(view, stack) if replaced else []
    numbers = {n for row in history if row.number in replaced for n in (row.number, *row.replaces)}
    rows = [row for row in history if row.number in numbers]
    for name in sorted(names - pending.specs.keys()):
        if pending.is_pruning(name) and any(name in row.removed for row in rows):
            change = pending.changes.get(name) if name in pending.unreleased else None
            if row := _find_released(view, view.named(Service, name), change):
                yield _describe(row, row.spec)


def _without_adopted(
    view: View, stack: Stack, spec: StackSpec, entries: list[ReleasedService]
) -> list[ReleasedService]:
    """Attribute updates from outside the stack to a deploy that does nothing but adopt them."""
    if not entries or not is_same_stack(released_spec(stack.spec, entries), spec):
        return entries
    listed = by_name(stack.spec.services)
    return [entry for entry in entries if not _was_released(view, listed[entry.name])]


def _was_released(view: View, spec: ServiceSpec) -> bool:
    service = view.named(Service, spec.name)
    return service is not None and released.was_released(view, service, spec)


def _is_first(view: View, stack: Stack, number: int) -> bool:
    row = view.get(StackRevision, stack_revision_id(stack.id, number))
    return row is None or not row.predecessor


def _list_deleted(
    tx: Transaction, stack: Stack, old: ServiceSpec, new: ServiceSpec | None
) -> list[ReleasedService]:
    """Return what a deleted service had released last, unless that is `old`, the stack's spec."""
    if old.name not in stack.unreleased or (new is not None and is_same_version(old, new)):
        return []
    for row, previous in pairwise(revisions_of(tx, stack)):
        if row.restores or row.predecessor != previous.number or not previous.is_checked:
            break
        entry = _find_entry(tx, row, previous, old.name)
        if entry.spec is None or not is_same_version(entry.spec, old):
            return [entry]
    return [ReleasedService(name=old.name)]


def _list_recreated(
    tx: Transaction, stack: Stack, old: ServiceSpec, change: ServiceChange | None
) -> list[ReleasedService]:
    """Return what a service had released before it was taken down, if `change` recreates it."""
    rows = {row.number: row for row in revisions_of(tx, stack)} if change else {}
    row = rows.get(change.revision) if change and change.before is None else None
    previous = None if row is None else rows.get(row.predecessor)
    if row is not None and previous is not None and previous.is_checked:
        entry = _find_entry(tx, row, previous, old.name)
        if entry.spec is not None:
            return [] if is_same_definition(entry.spec, old) else [entry]
    return [ReleasedService(name=old.name)]


def _find_entry(
    tx: Transaction, row: StackRevision, previous: StackRevision, name: str
) -> ReleasedService:
    """Return what a service had released before revision `row`, which follows `previous`."""
    listed = by_name(previous.spec.services).get(name)
    authors = (entry.principal for entry in previous.principals if entry.service == name)
    author = next(authors, caller_principal(tx.caller))
    default = ReleasedService(name=name, spec=listed, principal=author)
    return next((entry for entry in row.released if entry.name == name), default)


def _list_edits(
    view: View, service: Service, old: ServiceSpec, new: ServiceSpec
) -> list[ReleasedService]:
    """Return the running spec if a deploy overwrites edits that were made outside the stack."""
    row = view.get(Revision, revision_id(service.id, service.revision))
    is_lost = not any(is_same_definition(service.spec, spec) for spec in (old, new))
    return [_describe(row, old)] if row is not None and is_lost else []


def _describe(row: Revision, listed: ServiceSpec) -> ReleasedService:
    """Record a service's revision, with the replica count from the stack's spec."""
    spec = with_replicas_of(row.spec, listed) if row.spec.mode is listed.mode else row.spec
    return ReleasedService(name=listed.name, spec=spec, principal=row.principal)


def _find_released(
    view: View, service: Service | None, change: ServiceChange | None
) -> Revision | None:
    """Return a service's last fully released revision. `change` is its unreleased change."""
    if service is None or (change is not None and change.before is None):
        return None
    if change is not None and service.job is not None:
        # Jobs have no update, so only the stack knows whether their run has completed.
        row = view.get(Revision, revision_id(service.id, change.before or 0))
        return row or released.find_released(view, service)
    return released.find_released(view, service)


def is_irreversible(view: View, stack: Stack, number: int) -> bool:
    """Return whether a revision is a rollback of deploys that never completed.

    Undoing it would bring back versions that were rejected before they had been released.
    """
    row = view.get(StackRevision, stack_revision_id(stack.id, number))
    return row is not None and max(row.undoes, default=0) > stack.complete_revision


def _with_replaced(
    view: View, stack: Stack, entries: tuple[ReleasedService, ...], numbers: Collection[int]
) -> Lineage:
    """Add the replaced deploys, including those that they have replaced in turn.

    Each keeps two revisions from being pruned, so a deploy is dropped once all of its changes have
    been overwritten. The earliest one stays, because a rollback returns to the revision before it.
    """
    rows = {row.number: row for row in revisions_of(view, stack)} if numbers else {}
    direct = {n for n in numbers if n in rows and not is_irreversible(view, stack, n)}
    earlier = sorted({number for later in direct for number in rows[later].replaces})
    kept = list_effective(rows, {*direct, *earlier}, released_spec(stack.spec, entries))
    return Lineage(entries, tuple(sorted({*direct, *earlier[:1], *kept}, reverse=True)))


def continue_change(
    tx: Transaction, pending: Pending, change: ServiceChange, spec: ServiceSpec | None
) -> ServiceChange:
    """Combine a deploy's `change` to a service with an earlier one that is not released yet."""
    old, new = tx.base.named(Service, change.name), tx.named(Service, change.name)
    # A deploy that resumes a paused update releases that version anew.
    is_active = old and old.update and old.update.state is UpdateState.UPDATING
    is_continued = is_active and old and new and old.task_revision == new.task_revision
    if change.name not in pending.unreleased or change.name not in pending.changes:
        # The deploy waits for a release that started outside the stack, but does not own it.
        return replace(change, revision=0) if is_continued else change
    earlier = pending.changes[change.name]
    change = replace(change, before=earlier.before)
    if pending.is_replaced(change.name, spec) and not is_continued:
        return change
    # Retrying a failed change also decides anew what happens if it fails.
    is_retry = pending.update is not None and pending.update.state.is_paused
    keep_on_failure = change.keep_on_failure if is_retry else earlier.keep_on_failure
    return replace(change, revision=earlier.revision, keep_on_failure=keep_on_failure)


def forget_released(tx: Transaction, old: Service) -> None:
    """Drop a released change from its stack's update, once the service has been given new tasks.

    Their failure says nothing about the deploy. `old` is the service before it was updated.
    """
    stack, service = tx.get(Stack, old.stack_id or ""), tx.get(Service, old.id)
    update = None if stack is None else stack.unfinished_update
    if stack is None or update is None or service is None:
        return
    if service.task_revision == old.task_revision or old.name == update.failed:
        return
    if old.is_rolled_back or old.handover or not service_view(tx, old).is_converged:
        return
    changes = tuple(c for c in update.services if c.name != old.name or c.is_waiting)
    if changes != update.services:
        slot = "update" if update is stack.update else "suspended_update"
        tx.update(replace(stack, **{slot: replace(update, services=changes)}))
