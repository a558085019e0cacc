"""Deploys and removes stacks. Each operation is one transaction, so it is never half applied."""

from __future__ import annotations

from collections.abc import Container, Iterable
from contextlib import nullcontext
from functools import partial

from skep.domain.base import StackId, replace
from skep.domain.checks.service import check_stack
from skep.domain.fencing import with_default_fencing
from skep.domain.messages.control import (
    DeployStackRequest,
    DeployStackResponse,
    MountOutcome,
    RemoveRequest,
    RemoveResponse,
    ScaledDown,
)
from skep.domain.releases import (
    step_jobs,
    with_preserved_fields,
    with_releases_of,
)
from skep.domain.revisions import is_same_release
from skep.domain.rows.auto_updates import is_image_update
from skep.domain.rows.handovers import PlannedHandover
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.explain.stacks import describe_kept
from skep.manager.api.control.core import auto_updates
from skep.manager.api.control.core.backups import check_backups
from skep.manager.api.control.core.services import (
    NewId,
    add_service,
    change_service,
    check_published,
)
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import failed_images
from skep.manager.orchestration.services.numbering import next_stack_number
from skep.manager.orchestration.services.runs import retry_job
from skep.manager.orchestration.services.scaling import with_count_of, with_writers
from skep.manager.orchestration.services.stopped import start_owners
from skep.manager.workloads.mounts.core import adoption, file_reports, project_mounts
from skep.manager.workloads.mounts.core.abandoned import list_abandoned_data
from skep.manager.workloads.mounts.core.emptied import reject_emptied
from skep.manager.workloads.mounts.core.host_paths import HostPathChecker
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey
from skep.manager.workloads.resources.core import groups
from skep.manager.workloads.resources.core.checks import check_in_stack
from skep.manager.workloads.resources.core.consequences import list_consequences
from skep.manager.workloads.resources.core.evidence_sources import warn_of_missing_evidence
from skep.manager.workloads.resources.core.files import with_ids
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.members import check_members
from skep.manager.workloads.resources.core.networks import (
    check_network_refs,
    deploy_networks,
)
from skep.manager.workloads.resources.core.other_writers import check_other_writers
from skep.manager.workloads.resources.core.stack_revisions import (
    Lineage,
    add_revision,
    check_git_commit,
    list_pending,
)
from skep.manager.workloads.resources.core.volumes import with_drivers
from skep.manager.workloads.stacks.core import (
    docker_stacks,
    partial_deploy,
    partial_rollback,
    previews,
    provenance,
    removal,
    stack_updates,
)
from skep.manager.workloads.stacks.core.deploy_scope import DeployScope, find_scope
from skep.manager.workloads.stacks.core.handover.early import reject_unprovable
from skep.manager.workloads.stacks.core.handover.plan import plan_deploy
from skep.manager.workloads.stacks.core.handover.storage import (
    reclaim_volumes,
    reject_circular_handovers,
)


def deploy_stack(
    tx: Transaction,
    request: DeployStackRequest,
    new_id: NewId,
    survey: PathSurvey = NO_SURVEY,
    *,
    is_plan: bool = False,
) -> DeployStackResponse:
    """Deploy a stack.

    Services that are no longer in the spec are removed if pruning was requested, and are listed in
    the response otherwise. An unfinished earlier deploy still removes its own. Pruning also
    removes unused networks. Unused configs and secrets from earlier deploys are removed.

    All specs are written at once so that they are fully validated. `hold_back` then defers the
    services that must wait for their dependencies.

    With `is_plan`, the content of the project directory does not have to be uploaded yet.
    """
    request = auto_updates.complete_request(tx, request)
    scope = find_scope(tx, request)
    renumber = partial(partial_deploy.renumber, whole=scope.spec, part=request.spec)
    with rejections.rewriting(tx, renumber) if request.partial else nullcontext():
        return _deploy(tx, request, scope, new_id, survey, is_plan=is_plan)


def _deploy(  # noqa: PLR0913 - the arguments of `deploy_stack`, and its scope
    tx: Transaction,
    request: DeployStackRequest,
    scope: DeployScope,
    new_id: NewId,
    survey: PathSurvey,
    *,
    is_plan: bool,
) -> DeployStackResponse:
    paths = request.spec.local_paths
    request = replace(request, spec=scope.spec)
    check_stack(request.spec)
    host_paths = HostPathChecker(tx, request, survey)
    external = frozenset(() if request.rollback else request.spec.external_volumes)
    request = replace(request, spec=replace(request.spec, created_paths=(), implied=()))
    check_git_commit(request.git_commit)
    files = project_mounts.resolve_mounts(
        tx, request, survey, in_place=host_paths.in_place, is_plan=is_plan
    )
    request, preview_notes = previews.isolate(tx, replace(request, spec=files.spec))
    old = docker_stacks.adopt_stack(tx, request.spec.name, new_id)
    previews.check(tx, old, request)
    if request.reject_downgrade:
        partial_rollback.reject_downgrades(tx, old, request.spec, scope.written)
    project_mounts.record_roots(tx, request.spec, new_id)
    request = replace(request, spec=_complete_spec(tx, request, scope))
    specs = {f"spec.services[{index}]": spec for index, spec in enumerate(request.spec.services)}
    names = tuple(sorted(service.name for service in _find_orphans(tx, request.spec)))
    pending = provenance.read_pending(tx, old)
    pruned = scope.list_pruned(names, pending, prune=request.prune)
    # Pruned services release their ports, for example to a renamed service.
    check_published(tx, specs, ignored=pruned, has_files=not request.rollback, is_deploy=True)
    removal.check_finished(old)
    removed = pruned if request.prune else tuple(sorted({*pruned, *_list_steps(old, names)}))
    written = {at: spec for at, spec in specs.items() if scope.is_written(spec.name)}
    applied = {spec.name for spec in written.values()}
    reject_emptied(tx, None if request.rollback else old, written, paths)
    check_members(tx, request.spec.name, written, removed=removed, is_rollback=request.rollback)
    backup_notes = check_backups(tx, request.spec.name, written, is_preview=bool(request.preview))
    lineage = provenance.find_lineage(tx, old, pending, request.spec, applied)
    handovers = _plan_handovers(tx, old, request, removed)
    own = tuple(name for name in removed if not pending.is_pruning(name))
    stack = _write_stack(tx, old, request, new_id, scope=scope, removed=own, lineage=lineage)
    is_changed = stack is not old
    _mark_abandoned_images(tx, old if request.rollback else None, request.spec, scope)
    stack = previews.extend_lifetime(tx, stack, request)
    created = [] if is_image_update(tx.caller) else deploy_networks(tx, request.spec, stack, new_id)
    check_network_refs(tx, specs, {network.name for network in request.spec.networks})
    data_notes = list_abandoned_data(tx, written.values(), removed, files.released)
    mounts = _ship_files(tx, request, files, scope, survey, new_id, is_plan=is_plan)
    writer = _ServiceWriter(tx, stack, request, new_id)
    # Later checks rely on the rows, for example to authorize the caller.
    written = {field: spec for field, spec in written.items() if writer.try_write(spec, field)}
    writer.update_partners(skipped={*applied, *removed})
    project_mounts.check_read_only_paths(tx, stack, written.values(), paths)
    evidence_notes = warn_of_missing_evidence(tx, writer.updated)
    if len(written) == len(applied) and (
        is_changed or writer.before or removed or _is_unfinished(stack)
    ):
        update = stack_updates.start_update(
            tx, stack, writer.before, removed, request, pending=pending, written=applied
        )
        stack = replace(stack, update=replace(update, kept=scope.kept), suspended_update=None)
        tx.update(stack)
    data_notes += check_other_writers(
        tx, writer.old, adoption.authorize, removed=removed, is_rollback=request.rollback
    )
    volume_notes = adoption.adopt_volumes(
        tx, adoption.Change(stack.name, written, external, request.rollback), survey, new_id
    )
    stack, path_notes = host_paths.apply(stack)
    return DeployStackResponse(
        stack=stack,
        path_notes=(*volume_notes, *path_notes),
        backup_notes=backup_notes,
        evidence_notes=evidence_notes,
        data_notes=data_notes,
        spec_notes=list_consequences(tx, writer.old)
        + auto_updates.list_notes(tx, stack.id, writer.old),
        created=tuple(writer.created),
        updated=tuple(writer.updated),
        unchanged=tuple(writer.unchanged),
        removed=removed,
        retained=tuple(sorted({*names} - {*removed, *request.spec.omitted})),
        networks_created=tuple(created),
        scaled_down=tuple(writer.scaled_down),
        retained_jobs=tuple(writer.retained_jobs),
        preview_notes=preview_notes,
        mounts=mounts,
        handovers=handovers,
    )


def _ship_files(  # noqa: PLR0913 - independent inputs
    tx: Transaction,
    request: DeployStackRequest,
    files: project_mounts.Resolution,
    scope: DeployScope,
    survey: PathSurvey,
    new_id: NewId,
    *,
    is_plan: bool,
) -> tuple[MountOutcome, ...]:
    """Record the files that the volumes should have, and return the outcome for each path."""
    outcomes, deliveries = files.outcomes, files.deliveries
    specs = scope.list_shipping(request.spec)
    if request.rollback and not deliveries:
        deliveries = file_reports.check_rollback(tx, specs, request.choices, survey)
        outcomes += file_reports.describe_rollback(specs, deliveries)
    retained_ids = file_reports.deliver(tx, specs, deliveries, new_id)
    return file_reports.with_retained_notes(outcomes, retained_ids, is_plan=is_plan)


def _plan_handovers(
    tx: Transaction, old: Stack | None, request: DeployStackRequest, removed: tuple[str, ...]
) -> tuple[PlannedHandover, ...]:
    handovers: tuple[PlannedHandover, ...] = ()
    with rejections.attempt(tx):
        if not request.rollback:
            reject_circular_handovers(tx, request.spec)
        handovers = plan_deploy(tx, old, request.spec, removed)
        if request.rollback:
            reclaim_volumes(tx, request.spec)
        else:
            reject_unprovable(tx, old, request.spec)
    return handovers


def _mark_abandoned_images(
    tx: Transaction, old: Stack | None, restored: StackSpec, scope: DeployScope
) -> None:
    """Mark the images that a rollback of `old` replaces as failed."""
    if old is None:
        return
    kept = {spec.name for spec in restored.services if not scope.is_written(spec.name)}
    live = (tx.named(Service, spec.name) for spec in old.spec.services if spec.name not in kept)
    abandoned = (*old.spec.services, *(service.spec for service in live if service))
    failure = f"revision {old.revision} was rolled back"
    failed_images.mark_failed(tx, old.name, abandoned, restored.services, failure)


def _is_unfinished(stack: Stack) -> bool:
    """Return whether the stack's last update failed.

    Deploying the same spec then retries the update, or accepts the rolled-back state as the desired
    state.
    """
    state = None if stack.update is None else stack.update.state
    return state is UpdateState.ROLLBACK_COMPLETED or (state is not None and state.is_paused)


class _ServiceWriter:
    """Writes the services of a stack and records the outcome for each.

    `before` maps each changed service to its previous revision, or to None if it is new. `old`
    does the same for the spec of every service.
    """

    def __init__(
        self, tx: Transaction, stack: Stack, request: DeployStackRequest, new_id: NewId
    ) -> None:
        self.before: dict[str, int | None] = {}
        self.old: dict[str, ServiceSpec | None] = {}
        self.created: list[str] = []
        self.updated: list[str] = []
        self.unchanged: list[str] = []
        self.retained_jobs: list[str] = []
        self.scaled_down: list[ScaledDown] = []
        self._tx = tx
        self._stack = stack
        self._new_id = new_id
        self._is_rollback = request.rollback
        update = stack.update
        is_same = update is not None and update.revision == stack.revision
        self._waiting = {
            change.name
            for change in (update.services if update is not None and is_same else ())
            if change.is_waiting and update is not None and update.state is UpdateState.UPDATING
        }

    def try_write(self, spec: ServiceSpec, field: str) -> bool:
        """Create or update a service. Return False if an error was collected instead."""
        with rejections.attempt(self._tx):
            self._write(spec, field)
            return True
        del self.old[spec.name]
        return False

    def update_partners(self, skipped: Container[str]) -> None:
        """Scale and start the services outside the deploy that the written services need."""
        for service in filter(None, (self._tx.named(Service, name) for name in self.before)):
            groups.scale_partners(self._tx, service, skipped)
            start_owners(self._tx, service)

    def _write(self, spec: ServiceSpec, field: str) -> None:
        service = self._tx.named(Service, spec.name)
        self.old[spec.name] = None if service is None else service.spec
        if spec.name in self._waiting:
            # This repeats a deploy that is still in progress, so just wait for it.
            (self.created if service is None else self.updated).append(spec.name)
        elif service is None and self._is_rollback and spec.runs_on_deploy:
            self.retained_jobs.append(spec.name)
        elif service is None:
            add_service(
                self._tx, spec, self._new_id, self._stack.id, field, release=self._stack.revision
            )
            self.before[spec.name] = None
            self.created.append(spec.name)
        else:
            self._change(service, spec, field)

    def _change(self, service: Service, spec: ServiceSpec, field: str) -> None:
        check_in_stack(service, self._stack, field)
        if spec.replicas < service.spec.replicas:
            self.scaled_down.append(
                ScaledDown(name=spec.name, before=service.spec.replicas, after=spec.replicas)
            )
        is_run = not self._is_rollback
        changed = change_service(
            self._tx, service, spec, field, start_run=is_run, release=self._stack.revision
        )
        if not is_run and changed is not service and spec.runs_on_deploy:
            self.retained_jobs.append(spec.name)
        if is_run and changed is service:
            tasks = self._tx.tasks_of_service(service.id)
            if (retry := retry_job(service, self._tx.now_ns, tasks)) is not None:
                self._tx.update(retry)
                changed = retry
        if changed is service:
            self.unchanged.append(spec.name)
            # The file may now declare the count that the service was scaled to.
            if (declared := with_writers(self._tx, service)) is not service:
                self._tx.update(declared)
            if self._is_unproven(service):
                self.before[spec.name] = service.released_revision
        else:
            self.before[spec.name] = service.released_revision
            self.updated.append(spec.name)

    def _is_unproven(self, service: Service) -> bool:
        """Return whether the deploy must wait for an unchanged service that no update watches.

        Its release has begun outside of the stack, or it was about to be pruned.
        """
        if self._is_rollback and service.spec.mode.is_job:
            return False  # A rollback does not run jobs, so their earlier runs do not concern it.
        update = self._stack.unfinished_update
        is_undecided = service.canary is not None and service.canary.phase.is_undecided
        if not is_undecided and (update is None or service.name not in update.removed):
            return False
        changes = () if update is None else update.services
        return all(change.name != service.name for change in changes)


def remove_stack(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a stack with its services, configs, secrets and networks.

    A service stops after the services that depend on it. Networks are removed once their tasks have
    terminated.
    """
    if removal.is_undeployed(tx, request.ref):
        removal.remove_source(tx, request.ref)
        return RemoveResponse(id="", name=request.ref)
    stack = find(tx, Stack, request.ref)
    previews.mark_volumes(tx, stack)
    removal.remove(tx, stack)
    return RemoveResponse(id=stack.id, name=stack.name)


def _complete_spec(tx: Transaction, request: DeployStackRequest, scope: DeployScope) -> StackSpec:
    """Return the request's spec, filled in from the cluster state.

    This adds config and secret IDs, volume drivers and default fencing. Existing services also keep
    their replica count and force-update counter.
    """
    spec, services = request.spec, []
    if request.rollback:
        spec = _keep_scaled_counts(tx, spec)
    nodes = tx.all(Node)
    for index, service_spec in enumerate(spec.services):
        service = tx.named(Service, service_spec.name)
        if service is not None:
            service_spec = with_preserved_fields(service_spec, service.spec, spec.preserve_replicas)
        field = f"spec.services[{index}]"
        service_spec = with_drivers(tx, with_ids(tx, service_spec, field), field, spec.name)
        # A rollback restores the spec unchanged.
        if not request.rollback:
            service_spec = with_default_fencing(service_spec, nodes)
        services.append(service_spec)
    spec, old = replace(spec, services=tuple(services)), tx.named(Stack, spec.name)
    spec = groups.pair_counts(tx, spec, scope.is_written, is_rollback=request.rollback)
    return spec if old is None or request.rollback else with_releases_of(spec, old.spec)


def _keep_scaled_counts(tx: Transaction, restored: StackSpec) -> StackSpec:
    """Make a rollback keep the replica counts that the stack's current spec did not set."""
    stack = tx.named(Stack, restored.name)
    current = StackSpec(name=restored.name) if stack is None else stack.spec
    deployed = {spec.name: spec.replicas for spec in current.services}
    kept = list(restored.preserve_replicas)
    for spec in restored.services:
        service = tx.named(Service, spec.name)
        if service is None or spec.autoscale or spec.replicas == (count := service.spec.replicas):
            continue
        is_scaled = (
            spec.name in current.preserve_replicas or deployed.get(spec.name, count) != count
        )
        if with_count_of(tx, spec, service.spec).replicas != count:
            kept = [name for name in kept if name != spec.name]
        elif is_scaled and spec.name not in kept:
            kept.append(spec.name)
    return replace(restored, preserve_replicas=tuple(kept))


def _without_kept_counts(tx: Transaction, stack: StackSpec) -> StackSpec:
    """Clear the replica counts that come from the running services, and not from the stack file."""
    kept = set(stack.preserve_replicas)
    services = (
        replace(s, replicas=0)
        if (s.autoscale or s.name in kept) and tx.named(Service, s.name)
        else s
        for s in stack.services
    )
    return replace(stack, services=tuple(services))


def _list_steps(stack: Stack | None, names: Iterable[str]) -> set[str]:
    """Return the step jobs among some names. Each is removed along with its parent service."""
    services = () if stack is None else stack.spec.services
    return {job.name for service in services for job in step_jobs(service)}.intersection(names)


def _find_orphans(tx: Transaction, spec: StackSpec) -> list[Service]:
    """Return the stack's services that are missing from its new spec."""
    stack = tx.named(Stack, spec.name)
    if stack is None:
        return []
    names = {service_spec.name for service_spec in spec.services}
    return [
        service
        for service in tx.all(Service)
        if service.stack_id == stack.id and service.name not in names and not service.is_removing
    ]


def _has_diverged(
    tx: Transaction, stack: Stack, specs: Iterable[ServiceSpec], *, is_rollback: bool
) -> bool:
    """Return whether deploying a stack's current spec again would change or recreate a service.

    Services that the stack's update has not reached yet do not count.
    """
    waiting = set(list_pending(tx, stack))
    services = ((spec, tx.named(Service, spec.name)) for spec in specs if spec.name not in waiting)
    return any(
        not (is_same_release(row.spec, spec) if row else is_rollback and spec.runs_on_deploy)
        for spec, row in services
    )


def _write_stack(  # noqa: PLR0913 - independent inputs
    tx: Transaction,
    old: Stack | None,
    request: DeployStackRequest,
    new_id: NewId,
    *,
    scope: DeployScope,
    removed: tuple[str, ...],
    lineage: Lineage,
) -> Stack:
    is_checked, restored = scope.is_checked, scope.restored
    written = (spec for spec in request.spec.services if scope.is_written(spec.name))
    if old is None:
        stack = Stack(id=StackId(new_id()), name=request.spec.name, spec=request.spec)
        tx.create(stack)
        add_revision(tx, stack, is_checked=is_checked, request=request)
        return stack
    is_same = _without_kept_counts(tx, old.spec) == _without_kept_counts(tx, request.spec)
    is_pruning = not set(removed) <= set(list_pending(tx, old))
    if is_same and not (
        is_pruning or _has_diverged(tx, old, written, is_rollback=request.rollback)
    ):
        return old
    old = docker_stacks.with_completion(tx, old)
    stack = replace(old, spec=request.spec, revision=next_stack_number(tx, old), watch=None)
    tx.update(stack)
    note = "" if restored is None else f"rollback to {restored.number}{describe_kept(scope.kept)}"
    lineage = Lineage(undoes=scope.undoes) if scope.undoes else lineage
    add_revision(
        tx,
        stack,
        note,
        is_checked=is_checked,
        restored=restored,
        request=request,
        removed=removed,
        lineage=lineage,
    )
    return stack
