"""Deploys and removes stacks. Each operation is one transaction, so it is never half applied."""

from __future__ import annotations

from collections.abc import Container, Mapping
from contextlib import nullcontext
from functools import partial

from skep.domain.base import StackId, replace
from skep.domain.checks.service import check_stack
from skep.domain.fencing import with_default_fencing
from skep.domain.messages.control import (
    DeployStackRequest,
    DeployStackResponse,
    RemoveRequest,
    RemoveResponse,
    ScaledDown,
    UpOptions,
)
from skep.domain.releases import (
    step_jobs,
    with_preserved_fields,
    with_releases_of,
)
from skep.domain.revisions import by_name, is_same_release
from skep.domain.rows.auto_updates import is_image_update
from skep.domain.rows.handovers import PlannedHandover
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.explain.stacks import describe_kept
from skep.manager.api.control.core import approvals, auto_updates, lifecycle, local_runs, up
from skep.manager.api.control.core.services import (
    NewId,
    add_service,
    change_service,
    check_backups,
    check_published,
)
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import failed_images
from skep.manager.orchestration.services.revisions import next_stack_number
from skep.manager.orchestration.services.runs import retry_job
from skep.manager.orchestration.services.scaling import with_count_of, with_writers
from skep.manager.orchestration.services.stopped import limit_replaced, start_owners
from skep.manager.workloads.authorization.core.locks import describe_lockouts
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey
from skep.manager.workloads.mounts.core.plan import (
    Project,
    StorageChange,
    apply_storage,
    plan_storage,
    resolve_project,
)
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
from skep.manager.workloads.resources.core.public_ports import PortReview, review_ports
from skep.manager.workloads.resources.core.routes import RouteChange, check_routes
from skep.manager.workloads.resources.core.stack_revisions import (
    add_revision,
    check_git_commit,
)
from skep.manager.workloads.resources.core.volumes import with_drivers
from skep.manager.workloads.stacks.core import docker_stacks, previews, removal
from skep.manager.workloads.stacks.core.handover.plan import plan_deploy
from skep.manager.workloads.stacks.core.releases.deploy_scope import (
    DeployScope,
    find_scope,
    renumber,
)
from skep.manager.workloads.stacks.core.releases.downgrades import reject_downgrades
from skep.manager.workloads.stacks.core.releases.opening import DeployOpening
from skep.manager.workloads.stacks.core.releases.records import list_services

_Specs = Mapping[str, ServiceSpec | None]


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
    if request.run is None:
        return _deploy(tx, request, new_id, survey, is_plan=is_plan)
    local_runs.check_request(request)
    pinned = local_runs.pin_to_client(request, survey)
    trial = Transaction(tx, tx.now_ns)
    trial.caller = tx.caller
    response = _deploy(trial, pinned, new_id, survey, is_plan=is_plan)
    return local_runs.start(tx, trial, request.run, response, new_id)


def _deploy(
    tx: Transaction,
    request: DeployStackRequest,
    new_id: NewId,
    survey: PathSurvey,
    *,
    is_plan: bool,
) -> DeployStackResponse:
    request = auto_updates.complete_request(tx, request)
    approvals.check_state(tx, request.spec.name, request.approval)
    scope = find_scope(tx, request)
    relabel = partial(renumber, whole=scope.spec, part=request.spec)
    is_part = request.partial or request.no_recreate
    with rejections.rewriting(tx, relabel) if is_part else nullcontext():
        request = replace(request, spec=scope.spec, partial=is_part)
        check_stack(request.spec)
        check_git_commit(request.git_commit)
        project = resolve_project(tx, request, survey, is_plan=is_plan)
        request, preview_notes = previews.isolate(tx, replace(request, spec=project.files.spec))
        deploy = _Deploy(tx, request, scope, new_id)
        backup_notes = deploy.check()
        ports = deploy.review_ports()
        route_notes = deploy.check_routes()
        handovers = deploy.plan_handovers()
        storage = plan_storage(tx, deploy.describe_storage(project, survey, is_plan=is_plan))
        stack = previews.extend_lifetime(tx, deploy.write_stack(), request)
        networks = deploy.write_networks(stack)
        with apply_storage(tx, storage, new_id):
            response = deploy.release(stack)
    if not is_plan:
        # The plans that precede an upload do not resolve images.
        approvals.check_changes(response, request.approval)
        ports.check(is_confirmed=request.accept_public_ports or request.rollback)
    return replace(
        response,
        stack=find(tx, Stack, stack.id),
        networks_created=networks,
        handovers=handovers,
        preview_notes=preview_notes,
        backup_notes=backup_notes,
        mounts=storage.outcomes,
        path_notes=storage.path_notes,
        data_notes=storage.data_notes,
        has_new_storage=bool(storage.confirmations),
        spec_notes=(*route_notes, *response.spec_notes, *ports.list_notes(is_plan=is_plan)),
        opens_database=bool(ports.databases) and not request.rollback,
    )


class _Deploy:
    """The steps of a deploy whose mounts have been resolved, in the order in which they run."""

    def __init__(
        self, tx: Transaction, request: DeployStackRequest, scope: DeployScope, new_id: NewId
    ) -> None:
        self._tx, self._scope, self._new_id = tx, scope, new_id
        self._old = old = docker_stacks.adopt_stack(tx, request.spec.name, new_id)
        previews.check(tx, old, request)
        if request.reject_downgrade:
            reject_downgrades(tx, old, request.spec, scope.written)
        spec = _complete_spec(tx, request, scope)
        if request.up is not None and not request.rollback:
            spec = up.with_restarts(tx, spec, request.up, scope.is_written)
        self._request = replace(request, spec=spec)
        self._specs = {f"spec.services[{index}]": item for index, item in enumerate(spec.services)}
        self._written = {at: s for at, s in self._specs.items() if scope.is_written(s.name)}
        existing = {row.name for row in (list_services(tx, old.id) if old else ())}
        self._orphans = sorted(existing - {item.name for item in spec.services})
        self._opening = DeployOpening(tx, old, self._request, scope)
        self._pruned = scope.list_pruned(self._orphans, self._opening.pruning, prune=request.prune)
        # A step's job is removed once its service no longer declares it, even without pruning.
        parents = () if old is None or request.prune else old.spec.services
        steps = {job.name for item in parents for job in step_jobs(item)} & {*self._orphans}
        self._removed = tuple(sorted({*self._pruned, *steps}))

    def check(self) -> tuple[str, ...]:
        """Check the specs against the cluster, and return the warnings about their backups."""
        tx, request, name = self._tx, self._request, self._request.spec.name
        # Pruned services release their ports, for example to a renamed service.
        published = {} if request.run else self._specs
        check_published(tx, published, self._pruned, has_files=not request.rollback, is_deploy=True)
        removal.check_finished(self._old)
        check_members(tx, name, self._written, removed=self._removed, is_rollback=request.rollback)
        is_preview = bool(request.preview)
        is_deploy = not (request.rollback or request.run or request.promotion or request.partial)
        return check_backups(tx, name, self._written, is_preview=is_preview, is_deploy=is_deploy)

    def review_ports(self) -> PortReview:
        """Return the public ports of the stack. Call this before anything is written."""
        spec = self._request.spec
        return review_ports(self._tx, () if self._request.run else spec.services, spec.name)

    def check_routes(self) -> tuple[str, ...]:
        """Check the routing of the specs, and return the warnings about it."""
        request = self._request
        if request.run:
            return ()
        change = RouteChange(request.spec.name, self._written, self._removed, request.rollback)
        return check_routes(self._tx, change)

    def plan_handovers(self) -> tuple[PlannedHandover, ...]:
        """Record what services take over from others."""
        tx, spec, is_rollback = self._tx, self._request.spec, self._request.rollback
        if self._old is not None:
            with rejections.attempt(tx):
                return plan_deploy(tx, self._old, spec, self._removed, is_rollback=is_rollback)
        return ()

    def describe_storage(
        self, project: Project, survey: PathSurvey, *, is_plan: bool
    ) -> StorageChange:
        """Return the input of the storage plan."""
        request, old = self._request, self._old
        others = {*(s.name for s in request.spec.services), *request.spec.omitted, *self._orphans}
        down = (spec.name for spec in (old.spec.services if old else ()) if spec.name not in others)
        return StorageChange(
            stack=request.spec.name,
            specs=self._written,
            survey=survey,
            is_confirmed=request.accept_new_storage,
            removed=(*self._removed, *down),
            shipping=self._scope.list_shipping(request.spec),
            choices=request.choices,
            project=project,
            is_rollback=request.rollback,
            is_dry_run=is_plan,
            added_targets=local_runs.find_added_targets(request),
        )

    def write_stack(self) -> Stack:
        """Store the stack, with a new revision if anything changes."""
        tx, request, scope, old = self._tx, self._request, self._scope, self._old
        removed = tuple(name for name in self._removed if name not in self._opening.pruning)
        if old is not None and request.rollback:
            _mark_abandoned_images(tx, old, request.spec, scope)
        if old is None:
            stack = Stack(id=StackId(self._new_id()), name=request.spec.name, spec=request.spec)
        elif removed or scope.undone or self._changes_specs(old):
            stack = docker_stacks.with_completion(tx, old)
            stack = replace(stack, spec=request.spec, revision=next_stack_number(tx, old))
        else:
            return old
        restored = scope.restored
        add_revision(
            tx,
            stack,
            note=f"rollback to {restored.number}{describe_kept(scope.kept)}" if restored else "",
            is_checked=scope.is_checked,
            restored=restored,
            request=request,
            removed=removed,
            undoes=tuple(dict.fromkeys(release.number for release in scope.undone)),
        )
        return stack

    def _changes_specs(self, old: Stack) -> bool:
        """Return whether the deploy changes the stack's spec, or changes or recreates a service.

        Services that the stack's update has not reached yet do not count, and neither do replica
        counts that come from the running services.
        """
        tx, request = self._tx, self._request
        if self._scope.existing and not self._written:
            return False

        def without_counts(stack: StackSpec) -> StackSpec:
            kept = {*stack.preserve_replicas, *(s.name for s in stack.services if s.autoscale)}
            kept = {name for name in kept if tx.named(Service, name)}
            specs = (replace(s, replicas=0) if s.name in kept else s for s in stack.services)
            return replace(stack, services=tuple(specs))

        def is_applied(spec: ServiceSpec) -> bool:
            if row := tx.named(Service, spec.name):
                return is_same_release(row.spec, spec)
            return request.rollback and spec.runs_on_deploy

        waiting = {c.name for c in old.update.services if c.is_pending} if old.update else ()
        due = (spec for spec in self._written.values() if spec.name not in waiting)
        is_same = without_counts(old.spec) == without_counts(request.spec)
        return not (is_same and all(map(is_applied, due)))

    def write_networks(self, stack: Stack) -> tuple[str, ...]:
        """Store the stack's networks, and return the names of the new ones."""
        tx, spec = self._tx, self._request.spec
        created = (
            () if is_image_update(tx.caller) else deploy_networks(tx, spec, stack, self._new_id)
        )
        check_network_refs(tx, self._specs, {network.name for network in spec.networks})
        return tuple(created)

    def release(self, stack: Stack) -> DeployStackResponse:
        """Write the services, open the release, and return what becomes of each service."""
        tx, request, removed = self._tx, self._request, self._removed
        rows = {spec.name: tx.named(Service, spec.name) for spec in self._written.values()}
        written: dict[str, bool] = {}
        for field, spec in self._written.items():
            with rejections.attempt(tx):
                written[spec.name] = self._apply_spec(stack, spec, field)
        before = {name: rows[name] for name, is_changed in written.items() if is_changed}
        started = self._start_existing(stack)
        for service in filter(None, (tx.named(Service, name) for name in before)):
            groups.scale_partners(tx, service, rows, removed)
            start_owners(tx, service)
        stored = tx.base.get(Stack, stack.id)
        is_revised = stored is None or stored.revision != stack.revision
        old = {name: row.spec if row else None for name, row in rows.items() if name in written}
        response = self._describe_services(stack, old, before, is_revised=is_revised)
        is_opened = len(written) == len(rows) and not request.run
        notes = self._opening.open(stack, before, removed) if is_opened else ()
        notes += list_consequences(tx, old) + auto_updates.list_notes(tx, stack.id, old)
        notes += describe_lockouts(tx, stack.name) if is_revised and not request.run else ()
        others = self._opening.unfinished if is_revised else ()
        return replace(
            response,
            unchanged=(*response.unchanged, *self._scope.existing),
            started=started,
            spec_notes=notes,
            removed=tuple(name for name in removed if name not in others),
            retained=tuple(sorted({*self._orphans} - {*removed, *request.spec.omitted})),
        )

    def _start_existing(self, stack: Stack) -> tuple[str, ...]:
        """Start the services that `no_recreate` leaves unchanged, and retry their failed jobs."""
        tx, options = self._tx, self._request.up or UpOptions()
        names = () if options.no_start else self._scope.existing
        rows = list(filter(None, (tx.named(Service, name) for name in names)))
        retries = (
            retry_job(row, tx.now_ns, tx.tasks_of_service(row.id), rerun=row.name in options.rerun)
            for row in rows
        )
        started = list(filter(None, retries))
        for job in started:
            tx.update(job)
        started += lifecycle.start_services(tx, stack, rows, options.rerun)
        for service in started:
            start_owners(tx, service)
        return tuple(service.name for service in started)

    def _apply_spec(self, stack: Stack, spec: ServiceSpec, field: str) -> bool:
        """Write a service as the request's `UpOptions` specify, and return whether it changed."""
        tx, options = self._tx, self._request.up or UpOptions()
        old = tx.named(Service, spec.name)
        if options.no_start and old is not None and old.spec == spec:
            check_in_stack(old, stack, field)
            return False
        is_changed = self._write_service(stack, spec, field)
        if is_changed and options.no_start:
            up.keep_from_starting(tx, old, find(tx, Service, spec.name))
        if is_changed and old is not None:
            limit_replaced(tx, old, options.stop_grace_ns)
        return is_changed

    def _write_service(self, stack: Stack, spec: ServiceSpec, field: str) -> bool:
        """Create or update a service, and return whether that has changed it."""
        tx, is_rollback, number = self._tx, self._request.rollback, stack.revision
        service = tx.named(Service, spec.name)
        is_skipped = service is None and is_rollback and spec.runs_on_deploy
        if is_skipped or (spec.name in self._opening.waiting and not self._request.run):
            return False
        if service is None:
            add_service(tx, spec, self._new_id, stack.id, field, release=number)
            return True
        check_in_stack(service, stack, field)
        changed = change_service(tx, service, spec, field, is_rollback=is_rollback, release=number)
        if changed is not service:
            return True
        tasks = tx.tasks_of_service(service.id)
        rerun = self._request.up is not None and spec.name in self._request.up.rerun
        retry = None if is_rollback else retry_job(service, tx.now_ns, tasks, rerun=rerun)
        # The file may now declare the count that the service was scaled to.
        if (changed := retry or with_writers(tx, service)) is not service:
            tx.update(changed)
        return retry is not None

    def _describe_services(
        self, stack: Stack, old: _Specs, changed: Container[str], *, is_revised: bool
    ) -> DeployStackResponse:
        """Return the outcome of each written service. The `old` spec of a new one is None."""
        specs, waiting = by_name(self._written.values()), self._opening.waiting
        # Repeating a deploy that is still in progress waits for its remaining changes.
        due = [name for name in old if name in changed or (name in waiting and not is_revised)]
        jobs = (name for name in old if self._request.rollback and specs[name].runs_on_deploy)
        retained = tuple(n for n in jobs if n in changed or not (old[n] or n in waiting))
        updated = tuple(name for name in due if old[name])
        return DeployStackResponse(
            stack=stack,
            evidence_notes=warn_of_missing_evidence(self._tx, updated),
            created=tuple(name for name in due if not old[name]),
            updated=updated,
            unchanged=tuple(name for name in old if name not in due and name not in retained),
            scaled_down=tuple(
                ScaledDown(name=name, before=spec.replicas, after=specs[name].replicas)
                for name, spec in old.items()
                if spec and name in changed and specs[name].replicas < spec.replicas
            ),
            retained_jobs=retained,
        )


def _mark_abandoned_images(
    tx: Transaction, old: Stack, restored: StackSpec, scope: DeployScope
) -> None:
    """Mark the images that a rollback of `old` replaces as failed."""
    kept = {spec.name for spec in restored.services if not scope.is_written(spec.name)}
    live = (tx.named(Service, spec.name) for spec in old.spec.services if spec.name not in kept)
    abandoned = (*old.spec.services, *(service.spec for service in live if service))
    failure = f"revision {old.revision} was rolled back"
    failed_images.mark_failed(tx, old.name, abandoned, restored.services, failure)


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
    spec, old, services = request.spec, tx.named(Stack, request.spec.name), []
    if request.rollback and old is not None:
        spec = _keep_scaled_counts(tx, old.spec, spec)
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
    spec = replace(spec, services=tuple(services))
    spec = groups.pair_counts(tx, spec, scope.is_written, is_rollback=request.rollback)
    return spec if old is None or request.rollback else with_releases_of(spec, old.spec)


def _keep_scaled_counts(tx: Transaction, current: StackSpec, restored: StackSpec) -> StackSpec:
    """Make a rollback keep the replica counts that the stack's current spec did not set."""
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
