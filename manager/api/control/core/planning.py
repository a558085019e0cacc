"""Plans a stack deploy by running the real deploy code on a copy of the state."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from graphlib import TopologicalSorter

from skep.domain.base import TaskId, pairs, replace
from skep.domain.groups import find_groups, owner_in
from skep.domain.members import keeps_members_up
from skep.domain.messages.control import DeployStackRequest, MountOutcome, PlanApproval
from skep.domain.messages.files import CreateConfigRequest, CreateSecretRequest
from skep.domain.messages.planning import (
    PlanError,
    PlannedChange,
    PlannedRollback,
    PlannedService,
    PlanStackRequest,
    PlanStackResponse,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Object, Secret, Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import ServiceChange
from skep.domain.spec.service import ServiceSpec, StackSpec, UpdateOrder
from skep.domain.spec.storage import FileReference
from skep.errors import CallError, Code
from skep.manager.api.control.core import approvals
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.availability import is_running_member
from skep.manager.orchestration.orchestrator.core.disruptions import find_violation
from skep.manager.orchestration.orchestrator.core.progress import effective_order
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.members import find_root, list_related
from skep.manager.orchestration.scheduler.core.place import NO_PORT_YET, count_loads, place
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.services.revisions import needs_new_tasks
from skep.manager.workloads.authorization.core import node_costs
from skep.manager.workloads.authorization.core.permissions import limited_user
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey
from skep.manager.workloads.resources.core.consequences import list_warnings
from skep.manager.workloads.resources.core.files import create_config, create_secret
from skep.manager.workloads.stacks.core.releases.deploy_scope import find_scope, identify_rollback
from skep.manager.workloads.stacks.core.releases.downgrades import (
    downgraded_services,
    with_rollback_notes,
)

NewId = Callable[[], str]


def plan_stack(
    tx: Transaction,
    request: PlanStackRequest,
    new_id: NewId,
    authorize: Callable[[], None] = lambda: None,
    survey: PathSurvey = NO_SURVEY,
) -> PlanStackResponse:
    """Deploy a stack in a transaction that is never committed, and return the changes.

    `authorize` checks the transaction before tasks are placed. Raises the same errors as
    `deploy_stack`.
    """
    before = {service.name: service for service in tx.all(Service)}
    deploy = replace(request.deploy, spec=_create_files(tx, request, new_id))
    old = tx.named(Stack, deploy.spec.name)
    token = approvals.identify_state(tx, deploy.spec.name)
    response = deploy_stack(tx, deploy, new_id, survey, is_plan=True)
    authorize()
    if rejections.count(tx):
        return PlanStackResponse(spec_notes=list_warnings(tx, deploy.spec.services))
    _check_uploads(tx, deploy.spec, response.mounts)
    written = [rows for rows in tx.rows() if not _only_records_paths(*rows)]
    update = None if not written else response.stack.update
    changes = {} if update is None else {change.name: change for change in update.services}
    earlier = old.update.services if old and old.update else ()
    planned = {
        name: _plan_service(tx, response.stack.spec, before.get(name), change)
        for name, change in changes.items()
        if name in (*response.created, *response.updated)
        or (change.is_restarted and change not in earlier)
    }
    for name in response.started:
        planned[name] = replace(_unchanged(tx, name), change=PlannedChange.ADJUST)
    planned = _with_followers(tx, response.stack.spec, planned)
    # Dependencies are updated first.
    order = _sort_by_dependencies(response.stack.spec, planned)
    ordered = [planned.get(name) or _unchanged(tx, name) for name in order]
    unplaced = _simulate_placement(
        tx, [item.name for item in ordered if item.change in _CHANGES_WITH_TASKS]
    )
    services = [replace(item, **unplaced.get(item.name, {})) for item in ordered]
    services = [with_rollback_notes(tx, old, service) for service in services]
    services += [
        PlannedService(name=name, change=PlannedChange.REMOVE, old=before[name].spec)
        for name in response.removed
    ]
    created = (
        after.name for old, after in tx.rows() if old is None and isinstance(after, Config | Secret)
    )
    plan = PlanStackResponse(
        services=tuple(services),
        networks_created=response.networks_created,
        files_created=tuple(sorted(created)),
        retained=response.retained,
        handovers=response.handovers,
        path_notes=response.path_notes,
        backup_notes=response.backup_notes,
        data_notes=response.data_notes,
        has_new_storage=response.has_new_storage,
        opens_database=response.opens_database,
        spec_notes=response.spec_notes,
        evidence_notes=response.evidence_notes,
        mounts=response.mounts,
        approval=PlanApproval(token=token, services=approvals.list_changed(response)),
        is_changed=_changes_stack(old, response.stack)
        or any(item.change is not PlannedChange.NONE for item in services),
    )
    return _with_rollback(tx, old, deploy, plan) if old and deploy.rollback else plan


def _changes_stack(old: Stack | None, new: Stack) -> bool:
    """Return whether a deploy adds a revision, ends a pause, or extends a preview's lifetime.

    Other writes are only records, such as that a deploy has accepted an automatic rollback.
    """

    def identify(stack: Stack) -> object:
        is_paused = stack.update is not None and stack.update.state.is_paused
        return stack.revision, is_paused, stack.expires_at_ns

    return old is None or identify(old) != identify(new)


def _with_rollback(
    tx: Transaction, old: Stack, request: DeployStackRequest, plan: PlanStackResponse
) -> PlanStackResponse:
    """Add what a rollback undoes and restores to its plan."""
    before = Transaction(tx.base, tx.now_ns)
    before.caller = tx.caller
    scope = find_scope(before, request)
    base = 0 if scope.restored is None else scope.restored.number
    undone = scope.undone if request.undo_from else ()
    targets = {change.name: change.revision for release in undone for change in release.changes}

    def with_revisions(item: PlannedService) -> PlannedService:
        row = before.named(Service, item.name)
        revision = 0 if row is None else row.revision
        restores = revision if item.new == item.old else targets.get(item.name) or base
        return replace(item, revision=revision, restores=restores)

    rollback = PlannedRollback(
        undoes=tuple(dict.fromkeys(release.number for release in scope.undone)),
        downgrades=downgraded_services(before, old, scope.spec, scope.written),
        token=identify_rollback(before, old, scope),
    )
    return replace(plan, services=tuple(map(with_revisions, plan.services)), rollback=rollback)


def with_all_errors(tx: Transaction, plan: Callable[[], PlanStackResponse]) -> PlanStackResponse:
    """Return the result of `plan` or, if any of its checks fail, all of their errors."""
    response = PlanStackResponse()
    with rejections.collect(tx) as errors:
        response = plan()
    if not errors:
        return response
    described = tuple(dict.fromkeys(map(_describe_error, errors)))
    return PlanStackResponse(errors=described, spec_notes=response.spec_notes)


def _describe_error(error: rejections.Rejection) -> PlanError:
    if isinstance(error, CallError):
        return PlanError(code=error.code.name, message=error.message, details=pairs(error.details))
    details = pairs({"field": error.field} if error.field else {})
    return PlanError(code=Code.INVALID_ARGUMENT.name, message=str(error), details=details)


_CHANGES_WITH_TASKS = (
    PlannedChange.CREATE,
    PlannedChange.REPLACE,
    PlannedChange.RESTART,
    PlannedChange.RUN,
    PlannedChange.ADJUST,
)


def _check_uploads(tx: Transaction, spec: StackSpec, mounts: Sequence[MountOutcome]) -> None:
    """Raise CallError if the deploy would exceed a limit once its content has been uploaded."""
    needed = {outcome.path for outcome in mounts if outcome.needs_upload}
    sizes = {item.path: item.expanded_bytes for item in spec.local_paths if item.path in needed}
    for item in spec.local_paths:
        if item.tracked and any(m.needs_tracked_upload and m.path == item.path for m in mounts):
            sizes[item.path] = sizes.get(item.path, 0) + item.tracked.expanded_bytes
    if sizes:
        node_costs.check_costs(tx, limited_user(tx, tx.caller), sizes)


def _only_records_paths(before: Object | None, after: Object | None) -> bool:
    """Return whether a write only updates where a stack's volumes and host paths were found."""
    if isinstance(after, Volume):
        return True
    if not (isinstance(before, Stack) and isinstance(after, Stack)):
        return False
    restamped = replace(before, version=after.version, updated_at_ns=after.updated_at_ns)
    return before.host_paths != after.host_paths and after == replace(
        restamped, host_paths=after.host_paths
    )


def _create_files(tx: Transaction, request: PlanStackRequest, new_id: NewId) -> StackSpec:
    """Create the request's configs and secrets, and return a spec with their versioned names."""
    spec = request.deploy.spec
    stack, names = spec.name, dict[tuple[str, str], str]()
    for config in request.configs:
        config_request = CreateConfigRequest(
            request_id="", spec=config, stack=stack, versioned=True
        )
        names["config", config.name] = create_config(tx, config_request, new_id).config.name
    names |= _find_deployed_secrets(tx, stack, request.unknown_secrets)
    for secret in (item for item in request.secrets if ("secret", item.name) not in names):
        secret_request = CreateSecretRequest(
            request_id="", spec=secret, stack=stack, versioned=True
        )
        names["secret", secret.name] = create_secret(tx, secret_request, new_id).name

    def rename_files(kind: str, uses: Sequence[FileReference]) -> tuple[FileReference, ...]:
        found = ((use, names.get((kind, use.name), use.name)) for use in uses)
        return tuple(
            use if use.name == name else replace(use, name=name, target=use.target or use.name)
            for use, name in found
        )

    def with_versioned_names(spec: ServiceSpec) -> ServiceSpec:
        run = spec.task.run
        run = replace(
            run,
            configs=rename_files("config", run.configs),
            secrets=rename_files("secret", run.secrets),
        )
        return replace(spec, task=replace(spec.task, run=run))

    return replace(spec, services=tuple(map(with_versioned_names, spec.services)))


def _find_deployed_secrets(
    tx: Transaction, name: str, families: Sequence[str]
) -> dict[tuple[str, str], str]:
    """Return the names of the latest versions of these secrets that a stack's spec uses."""
    stack = tx.named(Stack, name) if families else None
    uses = (use for spec in (stack.spec.services if stack else ()) for use in spec.task.run.secrets)
    rows = filter(None, (tx.named(Secret, use.name) for use in uses))
    return {
        ("secret", row.family): row.name
        for row in sorted(rows, key=lambda row: row.version)
        if row.stack == name and row.family in families
    }


def _plan_service(
    tx: Transaction, stack: StackSpec, old: Service | None, change: ServiceChange
) -> PlannedService:
    if (service := tx.named(Service, change.name)) is None:
        # The plan repeats an unfinished deploy, which has yet to create the service.
        new = next(spec for spec in stack.services if spec.name == change.name)
        return PlannedService(name=change.name, change=PlannedChange.CREATE, new=new)
    spec, update = service.spec, service.update
    if spec.runs_on_deploy:
        has_run = old is None or old.job is None or service.job != old.job
        kind = PlannedChange.RUN if has_run else PlannedChange.ADJUST
    elif old is None:
        kind = PlannedChange.CREATE
    elif spec.mode.is_job:
        kind = PlannedChange.ADJUST
    elif change.is_restarted:
        kind = PlannedChange.RESTART
    else:
        is_retried = old.update is not None and old.update.state.is_paused
        tasks = tx.tasks_of_service(service.id) if is_retried else ()
        has_outdated = any(t.is_wanted and t.revision != service.task_revision for t in tasks)
        is_replaced = has_outdated or needs_new_tasks(old.spec, spec)
        kind = PlannedChange.REPLACE if is_replaced else PlannedChange.ADJUST
    is_replacing = kind in (PlannedChange.REPLACE, PlannedChange.RESTART)
    batch_size = spec.update.parallelism or spec.replicas
    is_all_at_once = spec.replicas <= batch_size and not keeps_members_up(spec)
    is_stopped_first = update is None or update.policy.order is not UpdateOrder.START_FIRST
    is_stopped_first |= bool(owner_in(spec.task.run.container.network_mode))
    return PlannedService(
        name=change.name,
        change=kind,
        old=None if old is None else old.spec,
        new=spec,
        is_interrupted=is_replacing and is_stopped_first and is_all_at_once,
        is_canary=kind is PlannedChange.REPLACE and service.canary is not None,
        budget_wait=_predict_budget_wait(tx, service) if is_replacing else "",
    )


def _with_followers(
    tx: Transaction, stack: StackSpec, planned: dict[str, PlannedService]
) -> dict[str, PlannedService]:
    """Add the restarts of the dependents whose owners get new tasks."""
    replacing = (PlannedChange.REPLACE, PlannedChange.RESTART)
    for group in find_groups(stack.services):
        for name, owner in group.owners.items():
            cause, own = planned.get(owner), planned.get(name) or _unchanged(tx, name)
            if cause and cause.change in replacing and own.old:
                change = own.change if own.change in replacing else PlannedChange.RESTART
                planned[name] = replace(own, change=change, is_interrupted=cause.is_interrupted)
    return planned


def _predict_budget_wait(tx: Transaction, service: Service) -> str:
    """Return why the budget would keep a service's update waiting now, or "" if it would not."""
    snapshot = read_snapshot(tx, service, tx.now_ns)
    policy = service.spec.update if service.update is None else service.update.policy
    if snapshot.budget() is None or effective_order(snapshot, policy) is UpdateOrder.START_FIRST:
        return ""
    serving = [task for task in snapshot.tasks if is_running_member(snapshot, task)]
    first = sorted(serving, key=lambda task: (task.status.is_available, task.slot))[:1]
    return find_violation(snapshot, first)


def _unchanged(tx: Transaction, name: str) -> PlannedService:
    service = tx.named(Service, name)
    old = None if service is None else service.spec
    return PlannedService(name=name, change=PlannedChange.NONE, old=old, new=old)


def _sort_by_dependencies(spec: StackSpec, planned: dict[str, PlannedService]) -> list[str]:
    """Return service names in update order, and set `waits_for` on each planned service."""
    dependencies: dict[str, list[str]] = {item.name: [] for item in spec.services}
    for item in spec.dependencies:
        if item.service in dependencies and item.on in dependencies:
            dependencies[item.service].append(item.on)
    for name, plan in planned.items():
        gated = plan.change in (PlannedChange.CREATE, PlannedChange.REPLACE, PlannedChange.RUN)
        if gated or plan.change is PlannedChange.RESTART:
            waits_for = tuple(on for on in dependencies[name] if on in planned)
            planned[name] = replace(plan, waits_for=waits_for)
    return list(TopologicalSorter(dependencies).static_order())


def _simulate_placement(
    tx: Transaction, names: Sequence[str]
) -> Mapping[str, dict[str, int | str]]:
    """Count each service's total and unschedulable tasks, assuming that old tasks have stopped.

    A dependent shares the result of its group's root.
    """
    services = [row for name in names if (row := tx.named(Service, name)) is not None]
    roots = {service.name: find_root(tx, service) for service in services}
    changing = {row.id for service in services for row in (service, *list_related(tx, service))}
    loads = loads_by_node({node.id: node for node in tx.all(Node)})
    requirements = RequirementsReader(_assume_stopped(tx, services))
    other_tasks = (task for task in tx.all(Task) if task.service_id not in changing)
    count_loads(loads, other_tasks, requirements.without_storage, tx.now_ns)
    placed = {root.name: root for root in roots.values()}
    tasks = [task for service in placed.values() for task in _desired_tasks(tx, service)]
    results: dict[str, dict[str, int | str]] = {
        name: {"tasks": 0, "unplaced": 0} for name in placed
    }
    for placement in place(tasks, loads, requirements.read, VolumeLocations(tx.all(Volume), loads)):
        result = results[placement.task.service_name]
        result["tasks"] = int(result["tasks"]) + 1
        if placement.node_id is None and placement.problem is not NO_PORT_YET:
            result["unplaced"] = int(result["unplaced"]) + 1
            result["problem"] = "" if placement.problem is None else str(placement.problem.text)
    return {name: results[root.name] for name, root in roots.items()}


def _assume_stopped(tx: Transaction, services: Sequence[Service]) -> Transaction:
    """Return the state in which affinity rules no longer see the tasks of these services."""
    trial = Transaction(tx, tx.now_ns)
    for service in (row for row in services if tx.uses_affinity(row.stack_id)):
        members = (service, *list_related(tx, service)) if service.spec.mode.is_counted else ()
        for task in (task for row in members for task in tx.tasks_of_service(row.id)):
            if not task.is_terminal:
                trial.update(replace(task, status=replace(task.status, state=TaskState.SHUTDOWN)))
    return trial


def _desired_tasks(tx: Transaction, service: Service) -> Iterator[Task]:
    """Yield a task for each slot.

    Global services are skipped, because their tasks go only to eligible nodes anyway.
    """
    if not service.spec.mode.is_counted or service.spec.schedule is not None:
        return
    snapshot = read_snapshot(tx, service, tx.now_ns)
    for number in range(service.spec.replicas):
        slot = number if service.spec.mode.is_job else number + 1
        new = snapshot.new_task(slot, service.task_revision)
        # Each task needs a unique ID, although none is stored.
        yield replace(new, id=TaskId(f"{service.id}.{slot}"))
