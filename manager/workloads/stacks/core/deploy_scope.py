"""Determines the spec that a deploy or a manual rollback stores, and the services that it applies.

A deploy may select some services. A rollback to an explicit target restores that whole revision,
and a rollback without one undoes only the latest deploy.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from dataclasses import dataclass

from skep.domain.base import ServiceId, replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.reverts import by_name
from skep.domain.revisions import is_same_definition
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, with_digest_of
from skep.domain.undo import Undo, undo_latest
from skep.errors import CallError, Code
from skep.explain.stacks import describe_inseparable, no_rollback_target
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import shipments
from skep.manager.orchestration.services.revisions import has_run
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core import partial_deploy
from skep.manager.workloads.stacks.core.provenance import Pending
from skep.manager.workloads.stacks.core.reversal import ServiceReverter


@dataclass(frozen=True)
class DeployScope:
    """What a deploy or a manual rollback changes."""

    spec: StackSpec
    is_checked: bool = True
    """Whether the specs that it takes over from stored revisions have been authorized."""
    written: frozenset[str] | None = None
    """The services of `spec` to apply, or None for all. The others are left as they are."""
    prunable: frozenset[str] | None = None
    """The services that pruning removes unless `spec` has them, or None for all."""
    restored: StackRevision | None = None
    """For a rollback, the revision that it returns to."""
    undoes: tuple[int, ...] = ()
    """See `StackRevision.undoes`."""
    kept: tuple[str, ...] = ()
    """See `StackUpdate.kept`."""

    def is_written(self, name: str) -> bool:
        """Return whether a service of `spec` is applied."""
        return self.written is None or name in self.written

    def list_shipping(self, spec: StackSpec) -> list[ServiceSpec]:
        """Return the applied services of `spec`, with the project files that they ship."""
        specs = shipments.align(spec.services, self.restored)
        return [service for service in specs if self.is_written(service.name)]

    def list_pruned(
        self, orphans: Iterable[str], pending: Pending, *, prune: bool
    ) -> tuple[str, ...]:
        """Return the services outside `spec` that this deploy, or an unfinished one, removes.

        As in Compose, a deploy leaves the services of inactive profiles alone.
        """
        inactive = set(() if self.restored else self.spec.omitted)
        return tuple(
            name
            for name in orphans
            if pending.is_pruning(name)
            or (prune and name not in inactive and (self.prunable is None or name in self.prunable))
        )


def find_scope(tx: Transaction, request: DeployStackRequest) -> DeployScope:
    """Return the scope of a request.

    Raises:
        CallError: The deploy would affect services that it must leave alone, or the rollback is
            not allowed. See also `plan_undo`.
    """
    spec, stack = partial_deploy.whole_spec(tx, request), tx.named(Stack, request.spec.name)
    if request.partial:
        selected = frozenset(service.name for service in request.spec.services)
        return DeployScope(spec, partial_deploy.is_checked(tx, stack, request), selected)
    if stack is None or not request.rollback:
        return DeployScope(spec)
    if request.undo_from:
        scope = plan_undo(tx, stack, request.undo_from)
        unchecked = [] if scope.is_checked else [scope.spec]
    else:
        target = _without_digests(spec)
        rows = [row for row in revisions_of(tx, stack) if _without_digests(row.spec) == target]
        rows.sort(key=lambda row: (row.number != request.rollback_to, row.spec != spec))
        unchecked = [row.spec for row in rows if not row.is_checked]
        scope = DeployScope(spec, not unchecked, restored=rows[0] if rows else None)
    for stored in unchecked:
        _check_unchecked_jobs(tx, stored)
    return scope


def plan_undo(view: View, stack: Stack, revision: int) -> DeployScope:
    """Plan the default rollback of a stack that the caller has seen at `revision`.

    Raises:
        CallError: The stack has another revision, has nothing to roll back to, or its latest deploy
            cannot be undone without undoing a later change.
    """
    if stack.revision != revision:
        raise failed_precondition(
            f"stack {stack.name!r} has changed from revision {revision} to {stack.revision}; "
            f"check its history, and try again: skep history -p {stack.name}"
        )
    history, update = revisions_of(view, stack), stack.unfinished_update
    undo = undo_latest(history)
    if undo is None:
        raise CallError(Code.NOT_FOUND, no_rollback_target(stack.name, history))
    reverter = ServiceReverter(view, stack, undo, update and replace(update, failed=""))
    if reverter.conflicts:
        raise failed_precondition(describe_inseparable(stack.name, undo, reverter.conflicts))
    changes = () if update is None else update.services
    waiting = {change.name for change in changes if change.is_waiting} - reverter.changes.keys()
    written, updated = _select_services(view, stack, undo, reverter, waiting)
    specs = by_name(undo.spec.services) | written
    if updated and not written and specs.keys() == by_name(stack.spec.services).keys():
        raise failed_precondition(
            f"later updates have replaced all changes of revision {undo.deploys[0]}; to undo such "
            f"an update: skep service rollback {updated[0].name}; to return to all of revision "
            f"{undo.base.number}: skep rollback -p {stack.name} --to {undo.base.number}"
        )
    return DeployScope(
        spec=replace(undo.spec, services=tuple(specs.values())),
        is_checked=undo.is_checked,
        # Starting only the changed services would leave them without their dependencies.
        written=None if stack.is_down else frozenset(written),
        prunable=frozenset((*reverter.names, *(() if update is None else update.removed))),
        restored=undo.base,
        undoes=undo.deploys,
        kept=undo.list_kept((*written.values(), *updated)),
    )


def _select_services(
    view: View, stack: Stack, undo: Undo, reverter: ServiceReverter, waiting: Set[str]
) -> tuple[dict[str, ServiceSpec], list[ServiceSpec]]:
    """Return the specs to apply, and those of the services that stay as a later update left them.

    The `waiting` services continue to wait for another deploy.
    """
    specs, current = by_name(undo.spec.services), by_name(stack.spec.services)
    written, updated = {}, []
    for name in (name for name in reverter.names if name in specs and name not in waiting):
        service, spec = view.named(Service, name), reverter.specs.get(name)
        if service is None or spec is None:
            # A service that a user has removed since stays removed.
            if name not in current or name in reverter.changes:
                written[name] = specs[name]
        elif is_same_definition(spec, specs[name]):
            written[name] = specs[name]
        elif is_same_definition(spec, service.spec):
            updated.append(spec)
        else:
            written[name] = replace(spec, replicas=specs[name].replicas)
    return written, updated


def _without_digests(stack: StackSpec) -> StackSpec:
    """Clear image digests. The manager overwrites them, so they cannot identify a revision."""
    services = (with_digest_of(spec, RunSpec()) for spec in stack.services)
    return replace(stack, services=tuple(services))


def _check_unchecked_jobs(tx: Transaction, stack: StackSpec) -> None:
    """Reject a job spec that has never run and requires admin permissions.

    An admin who rolls back to such a spec is not its author, so the admin's permissions do not
    apply.

    Raises:
        CallError: The spec is not allowed for a deployer of the stack.
    """
    deployer = permissions.stack_deployer(stack.name)
    for spec in stack.services:
        job = tx.named(Service, spec.name)
        if job is not None and spec.mode.is_job and not has_run(tx, job, spec):
            permissions.check_service(tx, deployer, job, replace(job, spec=spec))
        elif job is None and spec.mode.is_job and not spec.runs_on_deploy:
            # The rollback recreates it, and no revision of the job shows what it has run.
            row = tx.named(Stack, stack.name)
            assert row is not None, stack.name
            new = Service(id=ServiceId(""), name=spec.name, spec=spec, stack_id=row.id)
            permissions.check_service(tx, deployer, None, new)
