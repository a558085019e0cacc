"""Creates, updates and removes services."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping

from skep.domain.base import ServiceId, StackId, TaskId, replace
from skep.domain.checks.service import check_service
from skep.domain.fencing import with_default_fencing, with_fencing_of, without_default_fencing
from skep.domain.groups import owners_of
from skep.domain.ingress import is_router
from skep.domain.messages.control import (
    CreateServiceRequest,
    RemoveRequest,
    RemoveResponse,
    RestartTaskRequest,
    RollbackServiceRequest,
    UpdateServiceRequest,
)
from skep.domain.releases import is_same_version, with_preserved_fields
from skep.domain.revisions import is_same_release
from skep.domain.rows.backups import BackupSettings
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState
from skep.domain.spec.modes import scaling_error, with_replicas_of
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.errors import CallError, Code, Rejected, invalid_field, port_details
from skep.explain.mounts import mount_notes
from skep.explain.port_override import can_override, is_http
from skep.explain.text import join_names
from skep.manager.api.control.core import auto_updates
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.disruptions import describe_violation
from skep.manager.orchestration.orchestrator.core.progress import REPLACE_IN_PLACE_NS
from skep.manager.orchestration.orchestrator.core.slots import is_live, may_get_traffic, sort_by_age
from skep.manager.orchestration.orchestrator.core.snapshot import list_provisional
from skep.manager.orchestration.services import revisions
from skep.manager.orchestration.services.budgets import find_budget
from skep.manager.orchestration.services.canary import resume, select_track
from skep.manager.orchestration.services.oneoffs import runs_of
from skep.manager.orchestration.services.runs import (
    check_manual_run,
)
from skep.manager.orchestration.services.scaling import with_count_of
from skep.manager.orchestration.services.stopped import start_owners
from skep.manager.orchestration.stops import stop_task
from skep.manager.workloads.authorization.core.locks import describe_lockouts
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey
from skep.manager.workloads.mounts.core.plan import (
    StorageChange,
    StoragePlan,
    apply_storage,
    plan_storage,
)
from skep.manager.workloads.resources.core import groups
from skep.manager.workloads.resources.core.canary import check_release
from skep.manager.workloads.resources.core.checks import (
    check_name_free,
    check_version,
    mark_removed,
)
from skep.manager.workloads.resources.core.consequences import list_consequences
from skep.manager.workloads.resources.core.files import check_files, with_ids
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.members import check_members
from skep.manager.workloads.resources.core.networks import check_network_refs
from skep.manager.workloads.resources.core.public_ports import PortReview, review_ports
from skep.manager.workloads.resources.core.routes import RouteChange, check_routes
from skep.manager.workloads.resources.core.stack_revisions import (
    list_service_history,
    resolve_number,
)
from skep.manager.workloads.resources.core.volumes import with_drivers
from skep.manager.workloads.resources.core.writers import check_writers, with_storage_notes
from skep.manager.workloads.stacks.core.docker_stacks import forget_service, write_spec
from skep.manager.workloads.stacks.core.releases.opening import open_update
from skep.manager.workloads.stacks.core.releases.progress import abort_canary
from skep.manager.workloads.stacks.core.releases.undo import list_promoted

NewId = Callable[[], str]

# A range of ports can conflict in all of its numbers.
_PORT_CONFLICTS_LIMIT = 5


def create_service(
    tx: Transaction, request: CreateServiceRequest, new_id: NewId, survey: PathSurvey = NO_SURVEY
) -> Service:
    """Create a service.

    Raises:
        Rejected: The spec is invalid.
        CallError: The name or a published port is already in use.
    """
    check_service(request.spec)
    _check_count(request.spec, unchanged=1)
    check_network_refs(tx, {"spec": request.spec})
    check_published(tx, {"spec": request.spec})
    stack = request.stack or labeled_stack(request.spec.labels)
    _check_group(request.spec, stack)
    spec = with_drivers(tx, with_ids(tx, request.spec, "spec"), "spec", stack)
    spec = with_default_fencing(spec, tx.all(Node) if spec.task.run.mounts else ())
    if owners_of(spec) and (row := tx.named(Stack, request.stack)) is not None:
        joining = Service(id=ServiceId(""), name=spec.name, spec=spec, stack_id=row.id)
        spec = groups.with_group_count(tx, joining, unspecified=1)
    check_members(tx, stack, {"spec": spec})
    check_backups(tx, stack, {"spec": spec}, is_deploy=True)
    ports = review_ports(tx, (spec,), stack)
    ports.check(is_confirmed=request.accept_public_ports)
    notes = check_routes(tx, RouteChange(stack, {"spec": spec}, is_partial=bool(request.stack)))
    change = StorageChange(stack=stack, specs={"spec": spec}, survey=survey, is_creation=True)
    storage = plan_storage(tx, change)
    with apply_storage(tx, storage, new_id):
        stack_id, release = (
            write_spec(tx, request.stack, spec, new_id) if request.stack else (None, 0)
        )
        created = add_service(tx, spec, new_id, stack_id, "spec", release=release)
        created = _check_neighbors(tx, open_update(tx, None, created), None)
    return _with_notes(tx, created, storage, ports, notes)


def update_service(
    tx: Transaction, request: UpdateServiceRequest, new_id: NewId, survey: PathSurvey = NO_SURVEY
) -> Service:
    """Update a service's spec.

    Raises:
        Rejected: The spec is invalid.
        CallError: The service does not exist, or the update conflicts with the current state.
    """
    check_service(request.spec)
    service = find(tx, Service, request.ref)
    check_version(service, request.version)
    if request.spec.name != service.name:
        raise Rejected(f"spec.name: cannot rename service {service.name!r}", field="spec.name")
    check_network_refs(tx, {"spec": request.spec})
    check_published(tx, {"spec": request.spec})
    spec = with_preserved_fields(request.spec, service.spec)
    if spec.task.force_update != service.spec.task.force_update:
        check_manual_run(replace(service, spec=spec))
    spec = _with_requested_count(spec, service.spec, request.spec.replicas)
    if owners_of(spec) != owners_of(service.spec):
        joining = replace(service, spec=spec)
        spec = groups.with_group_count(tx, joining, unspecified=service.spec.replicas)
    stack = revisions.stack_name(tx, service)
    _check_group(spec, request.stack or revisions.stack_name(tx, replace(service, spec=spec)))
    spec = with_drivers(tx, with_ids(tx, spec, "spec", service.spec), "spec", stack)
    spec = _with_fencing(tx, spec, service.spec)
    check_members(tx, stack, {"spec": spec})
    ports = review_ports(tx, (spec,), stack)
    ports.check(is_confirmed=request.accept_public_ports)
    new_stack = request.stack or revisions.stack_name(tx, replace(service, spec=spec))
    notes = check_routes(tx, RouteChange(new_stack, {"spec": spec}, is_partial=bool(request.stack)))
    notes += _check_backup_change(tx, service, {"spec": spec})
    change = StorageChange(
        stack=request.stack or stack,
        specs={"spec": spec},
        survey=survey,
        is_confirmed=request.accept_new_storage,
    )
    storage = plan_storage(tx, change)
    with apply_storage(tx, storage, new_id):
        release = 0
        if request.stack:
            _, release = write_spec(tx, request.stack, spec, new_id)
            service = find(tx, Service, service.id)
        if is_same_release(service.spec, spec):
            release = 0  # It only scales the service, even if the stack has listed another spec.
        changed = change_service(tx, service, spec, release=release)
        # A deploy does not resume a release, because it may be meant for another service.
        if changed.spec == service.spec and changed.canary is not None and changed.canary.is_held:
            changed = resume(tx, changed)
        changed = _check_neighbors(tx, open_update(tx, service, changed), service.spec)
    return _with_notes(tx, changed, storage, ports, notes)


def _with_notes(
    tx: Transaction,
    service: Service,
    storage: StoragePlan,
    ports: PortReview,
    route_notes: Iterable[str],
) -> Service:
    notes = (
        *route_notes,
        *service.notes,
        *mount_notes(storage.outcomes),
        *storage.data_notes,
        *storage.path_notes,
        *ports.list_notes(),
    )
    return with_storage_notes(tx, replace(service, notes=notes))


def _check_neighbors(tx: Transaction, service: Service, old: ServiceSpec | None) -> Service:
    """Check a written service against others, update its group, and return it with all notes."""
    auto_updates.check_in_stack(service)
    notes: tuple[str, ...] = ()
    if old is None or replace(old, replicas=service.spec.replicas) != service.spec:
        notes += list_consequences(tx, {service.name: old})
        notes += auto_updates.list_notes(tx, service.stack_id, {service.name: old})
        if stack := revisions.stack_name(tx, service):
            notes += describe_lockouts(tx, stack)
    if scaled := groups.scale_partners(tx, service):
        notes += (f"note: also scaled the rest of its group: {join_names(scaled)}",)
    start_owners(tx, service)
    return replace(service, notes=(*service.notes, *notes)) if notes else service


def _check_group(spec: ServiceSpec, stack: str) -> None:
    if spec.disruption_budget is not None and spec.disruption_budget.group and not stack:
        raise invalid_field(
            "spec.disruption_budget.group",
            "a group is shared by the services of a stack, and this service is not in a stack",
        )


def _with_fencing(tx: Transaction, spec: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Return the spec with its default fencing settings.

    The defaults are re-evaluated only if the update replaces tasks or changes the fencing opt-out.
    Scaling and forced restarts keep the current settings.
    """
    old, new = without_default_fencing(current), without_default_fencing(spec)
    is_release = revisions.needs_new_tasks(with_preserved_fields(old, new), new)
    has_new_opt_out = (old.fencing, old.update.order) != (new.fencing, new.update.order)
    if is_release or has_new_opt_out:
        return with_default_fencing(spec, tx.all(Node) if spec.task.run.mounts else ())
    return with_fencing_of(spec, current)


def remove_service(tx: Transaction, request: RemoveRequest, new_id: NewId) -> RemoveResponse:
    """Mark a service for removal. It is deleted once its tasks have stopped."""
    service = find(tx, Service, request.ref)
    notes = check_routes(tx, RouteChange(removed=(service.name,)))
    if request.stack and not service.is_removing and service.one_off is None:
        forget_service(tx, request.stack, service, new_id)
        service = find(tx, Service, service.id)
    for row in (service, *runs_of(tx, service)):
        mark_removed(tx, row)
    return RemoveResponse(id=service.id, name=service.name, notes=notes)


def remove_task(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Stop a task so that its slot gets a replacement.

    A terminated task is deleted instead, unless the orchestrator has not yet handled its exit.

    Raises:
        CallError: The task does not exist, or is an extra task.
    """
    task = _find_regular_task(tx, request.ref)
    is_live = task.node_id is not None and not task.is_terminal
    # A live task keeps its slot until it has stopped, so that its replacement waits for it.
    if not (task.is_terminal and task.is_wanted):
        stop_task(tx, task, "stopped by a user", remove=not is_live)
    return RemoveResponse(id=task.id, name=task.name)


def restart_task(tx: Transaction, request: RestartTaskRequest, new_id: NewId) -> Task:
    """Replace a task.

    For a running task, the replacement is prepared first and then takes over the slot (see
    `continue_restart`).

    Returns:
        The replacement, or the original task if it is stopped immediately.

    Raises:
        CallError: The task does not exist or is an extra task, an operation holds its slot, or its
            disruption budget does not allow the stop.
    """
    task = _find_regular_task(tx, request.ref)
    service = tx.get(Service, task.service_id)
    if service is not None and (reason := service.hold_reason(task.slot)):
        raise failed_precondition(
            f"cannot restart {task.name} while its slot is held: {reason}; it starts again "
            "automatically"
        )
    for provisional in list_provisional(tx, task.service_id):
        # It must not take over the slot while the restart replaces a task.
        stop_task(tx, provisional, "a task is being restarted")
    tasks = select_track(tx, task, tx.tasks_of_service(task.service_id))
    slot_tasks = sort_by_age(
        candidate for candidate in tasks if candidate.slot == task.slot and candidate.is_wanted
    )
    is_job = service is None or service.spec.mode.is_job
    # An unready member must go through the orchestrator too, which enforces its budget.
    is_member = service is not None and is_live(task) and find_budget(tx, service) is not None
    is_graceful = (may_get_traffic(task) or is_member) and not is_job
    if is_graceful and slot_tasks[-1].id != task.id:
        # The task is already being replaced.
        return slot_tasks[-1]
    if not is_graceful or len(slot_tasks) > 1:
        # If the slot has several desired tasks, its previous task has not been stopped yet.
        if reason := describe_violation(tx, [task], tx.now_ns):
            raise failed_precondition(f"{reason}; try again once its predecessor has stopped")
        remove_task(tx, RemoveRequest(request_id=request.request_id, ref=task.id))
        return task
    new = Task(
        id=TaskId(new_id()),
        namespace=task.namespace,
        service_id=task.service_id,
        service_name=task.service_name,
        revision=task.revision,
        slot=task.slot,
        pinned_node_id=task.pinned_node_id,
        owner_task_ids=task.owner_task_ids,
        desired_state=DesiredState.READY,
        start_at_ns=REPLACE_IN_PLACE_NS,
    )
    tx.create(new)
    return new


def _find_regular_task(tx: Transaction, ref: str) -> Task:
    task = find(tx, Task, ref)
    if task.is_extra:
        raise failed_precondition(
            f"task {task.id} is a {task.role.value} task that belongs to an operation; cancel "
            f"that operation, or specify {task.name} for the slot's task"
        )
    return task


def add_service(  # noqa: PLR0913 - independent options
    tx: Transaction,
    spec: ServiceSpec,
    new_id: NewId,
    stack_id: StackId | None,
    field: str,
    *,
    release: int = 0,
) -> Service:
    """Store a new service and its first revision. For `release`, see `change_service`."""
    check_name_free(tx, Service, spec.name, field)
    service = Service(id=ServiceId(new_id()), name=spec.name, spec=spec, stack_id=stack_id)
    check_writers(tx, service, spec, field)
    number = revisions.create(tx, service, release).revision
    return replace(service, revision=number, task_revision=number)


def change_service(  # noqa: PLR0913 - independent options
    tx: Transaction,
    service: Service,
    spec: ServiceSpec,
    field: str = "spec",
    *,
    is_rollback: bool = False,
    release: int = 0,
) -> Service:
    """Check and store a new spec for a service; see `revisions.change`.

    Raises:
        CallError: The service is being removed, or the spec changes its mode.
        Rejected: The spec cannot be released with its canary or blue-green strategy.
    """
    if service.is_removing:
        raise failed_precondition(f"service {service.name!r} is being removed")
    if spec.mode is not service.spec.mode:
        raise failed_precondition(
            f"cannot change the mode of service {service.name!r} from '{service.spec.mode.value}' "
            f"to '{spec.mode.value}'; remove the service and create it again",
            f"{field}.mode",
        )
    check_writers(tx, service, spec, field)
    changed = revisions.change(tx, service, spec, is_rollback=is_rollback, release=release)
    check_release(tx, service, changed, field)
    return changed


def rollback_service(
    tx: Transaction, request: RollbackServiceRequest, survey: PathSurvey = NO_SURVEY
) -> Service:
    """Roll a service back to the spec of an earlier revision.

    Raises:
        CallError: The revision does not exist, was never promoted or matches the current spec,
            another service publishes one of its ports, an object that it uses has been removed, or
            its project files need a choice.
    """
    service = find(tx, Service, request.ref)
    check_version(service, request.version)
    if service.is_removing:
        raise failed_precondition(f"service {service.name!r} is being removed")
    number = None if request.revision is None else resolve_number(tx, service, request.revision)
    is_to_stable = service.update is not None and number in (None, service.update.base_revision)
    if is_to_stable and service.canary is not None and service.canary.phase.keeps_stable:
        # Otherwise, a stack update would go on to release the services that depend on this one.
        return abort_canary(tx, service)
    row = _find_rollback_target(tx, service, number)
    if is_same_release(row.spec, service.spec):
        raise failed_precondition(
            f"revision {request.revision or row.number} of service {service.name!r} is identical "
            "to the current spec"
        )
    check_network_refs(tx, {"revision": row.spec})
    check_files(tx, {"revision": row.spec})
    check_published(tx, {"revision": row.spec})
    restored = with_count_of(tx, row.spec, service.spec)
    check_writers(tx, service, restored, "revision")
    change = StorageChange(
        stack=revisions.stack_name(tx, service),
        specs={"revision": restored},
        survey=survey,
        is_confirmed=request.accept_new_storage,
        shipping=(restored,),
        choices=request.choices,
        is_rollback=True,
    )
    check_members(tx, change.stack, change.specs, is_rollback=True)
    ports = review_ports(tx, (restored,))
    notes = check_routes(tx, RouteChange(change.stack, change.specs, is_rollback=True))
    notes += _check_backup_change(tx, service, change.specs, is_rollback=True)
    copy_id = hashlib.sha256(f"{service.id} {tx.now_ns}".encode()).hexdigest()[:24]
    storage = plan_storage(tx, change)
    with apply_storage(tx, storage, lambda: copy_id):
        rolled_back = revisions.roll_back(
            tx, service, row, "manually requested rollback", automatic=False
        )
        rolled_back = open_update(tx, service, rolled_back, row.number)
        rolled_back = _check_neighbors(tx, rolled_back, service.spec)
        start_owners(tx, find(tx, Service, service.id))
    return _with_notes(tx, rolled_back, storage, ports, notes)


def _find_rollback_target(tx: Transaction, service: Service, number: int | None) -> Revision:
    if number is None:
        number = service.previous_revision
    if number is None:
        raise failed_precondition(
            f"service {service.name!r} has no previous spec to roll back to; specify a revision "
            "from its history"
        )
    row = tx.get(Revision, revision_id(service.id, number))
    if row is None:
        available = sorted(revision.number for revision in tx.revisions_of(service.id))
        raise CallError(
            Code.NOT_FOUND,
            f"service {service.name!r} has no revision {number}; available revisions: "
            f"{', '.join(map(str, available))}",
            {"field": "revision"},
        )
    if row.spec.canary.is_enabled and number != service.previous_revision:
        history = list_service_history(tx, service)
        promoted = list_promoted(tx, service.stack_id or "", service.name, history)
        if not any(is_same_version(spec, row.spec) for spec in promoted):
            raise failed_precondition(
                f"revision {number} of service {service.name!r} was aborted, or is not known to "
                "have been promoted; choose another revision, or deploy that version again"
            )
    return row


def check_published(
    tx: Transaction,
    specs: Mapping[str, ServiceSpec],
    ignored: Iterable[str] = (),
    *,
    has_files: bool = False,
    is_deploy: bool = False,
) -> None:
    """Reject specs that publish a port that another service already uses.

    Specs in the same request may hand ports over to each other.

    Args:
        tx: The transaction to check against.
        specs: The specs, keyed by their field path in the request.
        ignored: Names of services whose ports count as free.
        has_files: Whether the specs come from files that an override file can change.
        is_deploy: Whether the specs are a stack's, and `ignored` names all services that it prunes.

    Raises:
        CallError: A port is already in use.
    """
    taken = revisions.find_port_conflicts(tx, specs.values(), ignored, is_deploy=is_deploy)
    for field, spec in specs.items():
        conflicts = {index: taken[port] for index, port in enumerate(spec.ports) if port in taken}
        # Port 80 comes first, because clients offer an alternative to it.
        first = [index for index in conflicts if is_http(spec.ports[index])]
        if first and has_files and can_override(spec) and not _has_router(tx):
            conflicts[first[0]] += "; to share it, first run 'skep ingress enable'"
        for index in [*dict.fromkeys((*first, *conflicts))][:_PORT_CONFLICTS_LIMIT]:
            path = f"{field}.ports[{index}].published"
            details = port_details(path, spec.name, (index,))
            message = f"{path}: {conflicts[index]}"
            rejections.reject(tx, CallError(Code.ALREADY_EXISTS, message, details))


def _has_router(tx: Transaction) -> bool:
    return any(is_router(service.spec) for service in tx.all(Service))


def check_backups(
    tx: Transaction,
    stack: str,
    specs: Mapping[str, ServiceSpec],
    *,
    is_preview: bool = False,
    is_deploy: bool = False,
) -> tuple[str, ...]:
    """Return warnings about the backups of these specs. Raise CallError if they cannot work."""
    if not tx.count(BackupSettings) and all(spec.backup is None for spec in specs.values()):
        return ()
    # A cluster without backups never loads their code.
    from skep.manager.operations.backups.core.admission import check_services

    return check_services(tx, stack, specs, is_preview=is_preview, is_deploy=is_deploy)


def _check_backup_change(
    tx: Transaction,
    service: Service,
    specs: Mapping[str, ServiceSpec],
    *,
    is_rollback: bool = False,
) -> tuple[str, ...]:
    """Apply `check_backups` to a service's next spec. Only a changed `x-backup` gets warnings."""
    is_changed = any(spec.backup != service.spec.backup for spec in specs.values())
    stack = revisions.stack_name(tx, service)
    warnings = check_backups(tx, stack, specs, is_deploy=is_changed and not is_rollback)
    return tuple(f"warning: {warning}" for warning in warnings if is_changed)


def _check_count(spec: ServiceSpec, *, unchanged: int) -> None:
    """Raise Rejected if a count other than `unchanged` is outside the autoscaling range."""
    if spec.autoscale is None or spec.replicas == unchanged:
        return
    if error := scaling_error(spec, spec.replicas):
        raise invalid_field("spec.replicas", error)


def _with_requested_count(spec: ServiceSpec, current: ServiceSpec, replicas: int) -> ServiceSpec:
    """Return the spec of a service update, with its count. Raises Rejected as `_check_count` does.

    An update that leaves the count unchanged can still move it into a new range.
    """
    spec = replace(spec, replicas=replicas)
    _check_count(spec, unchanged=current.replicas)
    return with_replicas_of(spec, current) if replicas == current.replicas else spec
