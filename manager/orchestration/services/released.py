"""The last fully released version of a service, which its rollbacks restore by default.

`Service.released_revision` names it. While a new version is on trial, the service may also get
changes that replace no tasks, such as labels or routes. They apply to both versions at once, so
they stay when the new version is rolled back.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.releases import is_same_version
from skep.domain.reverts import is_valid, revert_value
from skep.domain.revisions import is_same_definition
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction


def with_later_changes(view: View, old: Service, new: Service) -> Service:
    """Return `new`, the service after a change, with the spec that its rollback restores."""
    before, status = old.update, new.update
    if before is None or status is None or before.base_revision != status.base_revision:
        return new
    base = view.get(Revision, revision_id(old.id, status.base_revision))
    if base is None or not (before.state.is_on_trial and status.state.is_on_trial):
        return new
    spec = before.rollback_spec or base.spec
    if new.task_revision == old.task_revision:
        spec = replace(revert_value(spec, old.spec, new.spec), replicas=base.spec.replicas)
    return replace(new, update=replace(status, rollback_spec=None if spec == base.spec else spec))


def find_base(view: View, service: Service) -> Revision | None:
    """Return the revision before a service's update, with the later changes if they can be kept."""
    status = service.update
    if status is None:
        return None
    row = view.get(Revision, revision_id(service.id, status.base_revision))
    if row is None or status.rollback_spec is None or find_conflict(view, service):
        return row
    return with_spec(view, service, row, status.rollback_spec)


def find_released(view: View, service: Service) -> Revision | None:
    """Return a service's last fully released revision, with any later changes to it."""
    if service.released_revision != service.revision:
        return find_base(view, service)
    return view.get(Revision, revision_id(service.id, service.revision))


def was_released(view: View, service: Service, spec: ServiceSpec) -> bool:
    """Return whether a service has fully released a version, and has not abandoned it since."""
    if is_same_version(service.spec, spec):
        row = find_released(view, service)
        return row is not None and is_same_version(row.spec, spec)
    rows = sorted(view.revisions_of(service.id), key=lambda row: row.number, reverse=True)
    last = next((row.number for row in rows if is_same_version(row.spec, spec)), None)
    endings = (row.predecessor_outcome for row in rows if row.predecessor == last)
    return next(endings, None) is RevisionOutcome.SUPERSEDED


def record_deletion(tx: Transaction, service: Service) -> None:
    """Record whether a service that is being deleted had released its stack's version of it."""
    stack = tx.get(Stack, service.stack_id or "")
    if stack is None or stack.is_removing:
        return
    specs = {spec.name: spec for spec in stack.spec.services}
    names = [name for name in stack.unreleased if name in specs and name != service.name]
    if service.name in specs and not was_released(tx, service, specs[service.name]):
        names.append(service.name)
    if tuple(names) != stack.unreleased:
        tx.update(replace(stack, unreleased=tuple(names)))


def without_undone(view: View, old: Service, new: Service, release: int) -> Service:
    """Keep a service's default rollback from restoring what stack revision `release` has undone."""
    stack = view.get(Stack, old.stack_id or "")
    row = None if stack is None else view.get(StackRevision, stack_revision_id(stack.id, release))
    is_undone = row is not None and row.restores and new.previous_revision == old.revision
    return replace(new, previous_revision=None) if is_undone else new


def find_conflict(view: View, service: Service) -> str:
    """Return why a service's update cannot be rolled back without undoing a later change, or ""."""
    status = service.update
    if status is None or status.rollback_spec is None:
        return ""
    row = view.get(Revision, revision_id(service.id, status.base_revision))
    spec = status.rollback_spec
    if row is None or (is_same_version(row.spec, spec) and is_valid(spec)):
        return ""
    return (
        "a later change depends on the new version (to undo both, run 'skep service rollback "
        f"{service.name} --to {row.number}')"
    )


def with_spec(view: View, service: Service, row: Revision, spec: ServiceSpec) -> Revision:
    """Return a revision to restore, with a spec that also has parts of the current one."""
    current = view.get(Revision, revision_id(service.id, service.revision))
    if current is None or is_same_definition(row.spec, spec):
        return replace(row, spec=spec)
    return replace(row, spec=spec, spec_author=row.spec_author.limited_by(current.spec_author))


def list_stack_targets(view: View, service: Service) -> set[int]:
    """Return the revisions of a service that a rollback of its stack may still restore."""
    stack = view.get(Stack, service.stack_id or "")
    changes = () if stack is None else stack.list_revocable_changes()
    return {change.before or 0 for change in changes if change.name == service.name}
