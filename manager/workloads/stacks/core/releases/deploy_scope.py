"""Determines the spec that a deploy or a manual rollback stores, and the services that it applies.

A deploy may select some services. A rollback to an explicit target restores that whole revision,
and a rollback without one undoes only the latest release.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container, Iterable, Set
from dataclasses import dataclass

from skep.domain.base import ServiceId, replace
from skep.domain.hostpaths import find_path_uses
from skep.domain.messages.control import DeployStackRequest
from skep.domain.partial_deploy import merge_services, without_services
from skep.domain.project import contains, display
from skep.domain.releases import step_parent
from skep.domain.revisions import by_name, is_same_definition, with_services, without_digests
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import Release, list_active
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.errors import CallError, Code, Rejected, relabel_field
from skep.explain.stacks import no_rollback_target, rollback_command
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.features import check_converted
from skep.manager.database.store.core.rejections import Rejection
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import shipments
from skep.manager.orchestration.services.revisions import next_stack_number
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.authorization.core.ownership import stack_deployer
from skep.manager.workloads.images.core.registry import with_digest
from skep.manager.workloads.mounts.core.project_mounts import find_undecided
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.releases import undo
from skep.manager.workloads.stacks.core.releases.records import list_services

_ITEM = re.compile(r"spec\.(?P<kind>service|network)s\[(?P<index>[0-9]+)\]")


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
    undone: tuple[Release, ...] = ()
    """For a rollback, the releases that it undoes, latest first."""
    kept: tuple[str, ...] = ()
    """See `StackUpdate.kept`."""
    existing: tuple[str, ...] = ()
    """The requested services that are only started, because of `no_recreate`."""

    def is_written(self, name: str) -> bool:
        """Return whether a service of `spec` is applied."""
        return self.written is None or name in self.written

    def list_shipping(self, spec: StackSpec) -> list[ServiceSpec]:
        """Return the applied services of `spec`, with the project files that they ship."""
        specs = shipments.align(spec.services, self.restored)
        return [service for service in specs if self.is_written(service.name)]

    def list_pruned(
        self, orphans: Iterable[str], pruning: Container[str], *, prune: bool
    ) -> tuple[str, ...]:
        """Return the services outside `spec` that this deploy, or an unfinished one, removes.

        As in Compose, a deploy leaves the services of inactive profiles alone.
        """
        inactive = set(() if self.restored else self.spec.omitted)
        return tuple(
            name
            for name in orphans
            if name in pruning
            or (prune and name not in inactive and (self.prunable is None or name in self.prunable))
        )


def find_scope(tx: Transaction, request: DeployStackRequest) -> DeployScope:
    """Return the scope of a request.

    Raises:
        CallError: The deploy would affect services that it must leave alone, or the rollback is
            not allowed. See also `plan_undo`.
    """
    spec, stack = request.spec, tx.named(Stack, request.spec.name)
    if request.partial or request.no_recreate:
        return _select_part(tx, stack, request)
    if stack is None and (request.undo_from or request.rollback_token):
        raise CallError(Code.NOT_FOUND, f"stack {request.spec.name!r} not found")
    if stack is None or not request.rollback:
        return DeployScope(spec)
    if request.undo_from:
        scope = plan_undo(tx, stack)
        unchecked = [] if scope.is_checked else [scope.spec]
        for index, restored in enumerate(scope.spec.services):
            # The specs are already pinned, but an image may have been deleted.
            with_digest(tx, restored, f"spec.services[{index}]")
    else:
        target = without_digests(spec)
        rows = [row for row in revisions_of(tx, stack) if without_digests(row.spec) == target]
        rows.sort(key=lambda row: (row.number != request.rollback_to, row.spec != spec))
        unchecked = [row.spec for row in rows if not row.is_checked]
        if rows:
            undo.check_target(tx, stack, rows[0])
        undone = undo.list_later(tx, stack, rows[0]) if rows else ()
        scope = DeployScope(spec, not unchecked, restored=rows[0] if rows else None, undone=undone)
    is_stale = request.rollback_token not in ("", identify_rollback(tx, stack, scope))
    if is_stale or request.undo_from not in (0, stack.revision):
        raise failed_precondition(
            f"stack {stack.name!r} has changed since this rollback was planned; "
            f"check its history, and try again: skep history -p {stack.name}"
        )
    for stored in unchecked:
        _check_unchecked_jobs(tx, stack, stored)
    return scope


def identify_rollback(view: View, stack: Stack, scope: DeployScope) -> str:
    """Return a token that changes with every new spec, and with the releases that are undone."""
    state = stack.id, next_stack_number(view, stack), sorted(row.id for row in scope.undone)
    return hashlib.sha256(repr(state).encode()).hexdigest()[:16]


def plan_undo(view: View, stack: Stack) -> DeployScope:
    """Plan a stack's default rollback. Raises CallError if there is none, or it has a conflict."""
    check_converted(stack)
    restoration = undo.restore_latest(view, stack)
    if restoration is None:
        raise CallError(Code.NOT_FOUND, no_rollback_target(stack.name, revisions_of(view, stack)))
    if conflict := restoration.conflict or undo.find_dropped_protection(restoration):
        # The base matches the restored spec, so it may lack the service with that protection too.
        number = restoration.base.number if restoration.conflict else restoration.predecessor
        target = min(number, stack.complete_revision or stack.revision)
        raise failed_precondition(
            f"revision {restoration.releases[0].number} cannot be undone on its own, because "
            f"{conflict}; deploy the stack file with the changes that you want to "
            f"keep, or undo the other changes too: {rollback_command(stack.name, target)}"
        )
    names = frozenset(name for release in restoration.releases for name in release.list_names())
    # A service that a user has removed since stays removed, unlike one that was yet to be created.
    removed = {spec.name for spec in stack.spec.services if not view.named(Service, spec.name)}
    for release in (row for row in restoration.releases if row.is_open):
        removed -= {c.name for c in release.status.services if c.is_waiting and c.before is None}
    return DeployScope(
        spec=restoration.spec,
        is_checked=restoration.is_checked,
        # Starting only the changed services would leave them without their dependencies.
        written=None if stack.is_down else names - removed,
        prunable=names,
        restored=restoration.base,
        undone=restoration.releases,
        kept=restoration.kept,
    )


def _check_unchecked_jobs(tx: Transaction, stack: Stack, restored: StackSpec) -> None:
    """Reject a job spec that has never run and requires admin permissions.

    An admin who rolls back to such a spec is not its author, so the admin's permissions do not
    apply.

    Raises:
        CallError: The spec is not allowed for a deployer of the stack.
    """
    deployer = stack_deployer(stack.name)
    for spec in (spec for spec in restored.services if spec.mode.is_job):
        job = tx.named(Service, spec.name)
        if job and not any(is_same_definition(row.spec, spec) for row in tx.revisions_of(job.id)):
            permissions.check_service(tx, deployer, job, replace(job, spec=spec))
        elif job is None and not spec.runs_on_deploy:
            # The rollback recreates it, and no revision of the job shows what it has run.
            new = Service(id=ServiceId(""), name=spec.name, spec=spec, stack_id=stack.id)
            permissions.check_service(tx, deployer, None, new)


def _select_part(view: View, stack: Stack | None, request: DeployStackRequest) -> DeployScope:
    """Return the scope of a deploy that applies only some services.

    Raises:
        CallError: The deploy would affect other services.
    """
    part = request.spec
    is_preview = request.preview is not None or (stack is not None and stack.preview is not None)
    if request.rollback or is_preview:
        remedy = "do not select services" if request.partial else "do not use --no-recreate"
        raise failed_precondition(f"rollbacks and previews apply to the whole stack; {remedy}")
    names = frozenset(by_name(part.services))
    if stack is None:
        return DeployScope(merge_services(StackSpec(name=part.name), part, ()), written=names)
    is_checked = any(row.is_checked for row in revisions_of(view, stack)[:1])
    existing = tuple(sorted(names & _list_existing(view, stack))) if request.no_recreate else ()
    spec, rows = stack.spec, [row.name for row in view.all(Service) if row.stack_id == stack.id]
    if request.prune:
        declared = {*names, *part.omitted}
        known = {*rows, *by_name(spec.services), *spec.omitted}
        orphans = {name for name in known if declared.isdisjoint((name, step_parent(name)))}
        spec = with_services(spec, (item for item in spec.services if item.name not in orphans))
        spec = replace(spec, omitted=tuple(sorted({*spec.omitted} - orphans)))
        rows = [name for name in rows if name not in orphans]
    part = without_services(part, existing)
    names = frozenset(by_name(part.services))
    if names or not existing:
        spec = merge_services(spec, part, rows)
        _reject_split_paths(view, spec, names)
    return DeployScope(spec, is_checked, names, existing=existing)


def _list_existing(view: View, stack: Stack) -> set[str]:
    """Return the services that a stack has, or that a release in progress is going to create.

    A service whose creation has failed does not count, so that it is retried with a corrected spec.
    """
    releases = view.releases_of(stack.id)
    updates = list_active(releases)
    pending = {change.name for item in updates for change in item.services if change.is_pending}
    paused = (row.status for row in releases if row.is_open and row.status.state.is_paused)
    failed = {c.name for s in paused for c in s.services if c.name == s.failed and not c.before}
    return pending | {row.name for row in list_services(view, stack.id)} - failed


def renumber(error: Rejection, whole: StackSpec, part: StackSpec) -> Rejection:
    """Make an error about a field of `whole` refer to the request, which has only `part`."""
    field = error.details.get("field", "") if isinstance(error, CallError) else error.field
    if (match := _ITEM.match(field)) is None:
        return error
    kind = match["kind"]
    name = getattr(whole, f"{kind}s")[int(match["index"])].name
    names = [item.name for item in getattr(part, f"{kind}s")]
    new = f"spec.{kind}s[{names.index(name)}]{field[match.end() :]}" if name in names else ""
    message = relabel_field(str(error), field, new or f"{kind} {name!r}")
    if isinstance(error, CallError):
        return CallError(error.code, message, {**error.details, "field": new})
    return Rejected(message, field=new)


def _reject_split_paths(view: View, spec: StackSpec, selected: Set[str]) -> None:
    """Reject a new project path that may overlap a bind mount of a service that is not selected.

    Docker clients send no project paths, so only that service's entry in the file can tell. A
    new volume would take the place of the bind mount at the next deploy of the whole stack.
    """
    new = {mount.project.path for mount in find_undecided(view, spec) if mount.project}
    related = [
        local.path
        for local in spec.local_paths
        if any(contains(local.path, path) or contains(path, local.path) for path in new)
    ]
    for service in (item for item in spec.services if related and item.name not in selected):
        for use in find_path_uses(service):
            if not (use.is_bind and use.is_data) or (use.mount and use.mount.project):
                continue
            for path in related:
                if path == "." or use.path.endswith(f"/{path.rpartition('../')[2]}"):
                    raise failed_precondition(
                        f"{display(path)} may be the bind mount {use.path} of {service.name}; "
                        "include that service, or deploy the whole stack"
                    )
