"""Applies the pending change of one service, once its release has reached it."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import ServiceId, replace
from skep.domain.releases import with_preserved_fields
from skep.domain.rows.auto_updates import is_image_update
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import ServiceChange
from skep.domain.spec.modes import with_replicas
from skep.domain.spec.service import NAMESPACE, ServiceSpec
from skep.errors import CallError, Rejected
from skep.manager.database.store.core.transaction import R, Transaction
from skep.manager.orchestration.services import revisions
from skep.manager.orchestration.services.group_rules import list_partners, list_unpaired
from skep.manager.workloads.resources.core.canary import check_release
from skep.manager.workloads.resources.core.groups import scale_partners
from skep.manager.workloads.resources.core.writers import find_second_instance, find_writer_problem
from skep.manager.workloads.stacks.core.handover.steps import is_handover_of

NewId = Callable[[], str]


class StackTransaction(Transaction):
    """A transaction wrapper that restricts service lookups by name to one stack.

    An update refers to its services by name. While a service does not exist, because it is waiting
    or was pruned, another stack may create a service with the same name. The two must not be
    confused.
    """

    def __init__(self, base: Transaction, stack_id: str) -> None:
        super().__init__(base, base.now_ns)
        self.caller = base.caller
        self._stack_id = stack_id

    def named(self, kind: type[R], name: str, namespace: str = NAMESPACE) -> R | None:
        """Return the row with this name, or None. Services of other stacks are hidden."""
        row = super().named(kind, name, namespace)
        return None if isinstance(row, Service) and row.stack_id != self._stack_id else row


def apply_change(
    tx: Transaction,
    stack: Stack,
    release: Release,
    change: ServiceChange,
    new_id: NewId,
) -> str:
    """Apply a service's pending change. Return why it cannot be applied, or "" on success."""
    service = tx.named(Service, change.name)
    if change.is_restarted:
        if service is not None and not service.is_removing:
            task = service.spec.task
            task = replace(task, force_update=task.force_update + 1)
            revisions.change(tx, service, replace(service.spec, task=task), release=change.revision)
        return ""
    spec = next(item.after for item in release.changes if item.name == change.name and item.after)
    if service is not None:
        kept = (spec.name,) if is_image_update(tx.caller) else stack.spec.preserve_replicas
        spec = with_preserved_fields(spec, service.spec, kept)
    elif any(existing.name == spec.name for existing in tx.all(Service)):
        return "a service with this name already exists outside this stack; choose another name"
    leaving = (old.name for old in tx.all(Service) if is_handover_of(old, {spec.name}))
    if problem := revisions.find_conflict(tx, spec, leaving):
        return problem
    if service is None:
        new = Service(id=ServiceId(new_id()), name=spec.name, spec=spec, stack_id=stack.id)
        if spec.name in stack.spec.preserve_replicas and (partners := list_partners(tx, new)):
            new = replace(new, spec=with_replicas(spec, partners[0].spec.replicas))
        if problem := find_second_instance(tx, new, None):
            return problem
        revisions.create(tx, new, change.revision)
    elif service.is_removing:
        return "it is being removed"
    elif problem := _change_service(tx, service, spec, change.revision):
        return problem
    return _scale_partners(tx, stack, spec.name)


def _scale_partners(tx: Transaction, stack: Stack, name: str) -> str:
    """Pair a group's counts again, in case it was scaled while a member's change was waiting."""
    service, update = tx.named(Service, name), stack.update
    assert service is not None, name
    if update is None or not list_unpaired(tx, service):
        return ""
    waiting = {change.name for change in update.services if change.is_waiting}
    try:
        scale_partners(tx, service, {*waiting, *update.removed})
    except CallError as error:
        return error.message
    return ""


def _change_service(tx: Transaction, service: Service, spec: ServiceSpec, release: int) -> str:
    """Apply a spec, unless its release has become unsafe since it was submitted."""
    if problem := find_writer_problem(tx, service, spec):
        return problem
    if problem := find_second_instance(tx, replace(service, spec=spec), service.spec):
        return problem
    if spec.canary.is_enabled:
        trial = Transaction(tx, tx.now_ns)
        try:
            check_release(trial, service, revisions.change(trial, service, spec), "spec")
        except CallError as error:
            return error.message
        except Rejected as error:
            return str(error)
    revisions.change(tx, service, spec, release=release)
    return ""
