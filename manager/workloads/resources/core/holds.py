"""Keeps services stopped while an operation works on their volumes.

An operation claims a volume, which locks it. It then calls `hold_volume`, waits until
`running_tasks` is empty, does its work, and calls `release`. All functions are idempotent, and all
state is in `Volume.lock` and `Service.holds`, so a new leader can continue at any step.

The orchestrator stops and restarts the tasks. The scheduler places no task in a held slot or on a
held volume, whichever request created the task. A hold is independent of a user's stop.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from skep.domain.base import NodeId, ServiceId, VolumeId, replace
from skep.domain.rows.holds import ServiceHold, VolumeLock
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskRole, Volume
from skep.domain.rows.operations import OperationWait, WaitReason
from skep.domain.rows.stacks import Stack
from skep.explain.outages import advise, describe_outage
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.disruptions import describe_violation
from skep.manager.orchestration.scheduler.core.members import list_bound
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader, is_pinned
from skep.manager.orchestration.scheduler.core.volumes import belongs_to_slot
from skep.manager.orchestration.services.oneoffs import is_queue_watcher
from skep.manager.orchestration.services.revisions import spec_of, stack_name
from skep.manager.orchestration.stops import stop_task
from skep.manager.orchestration.volumes.copies import diverged_reason, locked_reason, why_must_keep
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import volume_views

Slots = Mapping[ServiceId, tuple[int, ...]]
"""Slot numbers by service. An empty tuple stands for all slots."""


def find_hold_blocker(  # noqa: PLR0913 - the options of hold_volume
    view: View,
    volume: Volume,
    now_ns: int,
    node_id: NodeId | None = None,
    with_dependents: bool = False,
    ignore_budget: bool = False,
    is_restore: bool = False,
    companions: Sequence[Task] = (),
) -> OperationWait | None:
    """Return what `hold_volume` has to wait for, or None if it would succeed now."""
    if reason := diverged_reason(view, volume, node_id):
        return OperationWait(reason=WaitReason.STORAGE, detail=reason)
    users = find_users(view, volume, node_id)
    users = [task for task in users if not is_in_preview(view, task.service_id, volume)]
    # The autoscaler removes a queue watcher once its volume is held.
    users = [task for task in users if not is_queue_watcher(view.get(Service, task.service_id))]
    for task in users:
        if task.node_id is not None and not _is_restartable(view, task) and _may_run(view, task):
            detail = (
                f"{task.name} is using volume {volume.display_name}; wait for that run to finish"
            )
            return OperationWait(reason=WaitReason.RUN, subject=task.name, detail=detail)
    stopped: list[Task] = []
    sleepers = find_sleepers(view, volume, node_id)
    users += companions
    for service_id, slots in _select_slots(view, users, sleepers, with_dependents).items():
        service = find(view, Service, service_id)
        tasks = [
            task
            for task in view.tasks_of_service(service_id)
            if task.is_wanted and (not slots or task.slot in slots) and _may_run(view, task)
        ]
        is_updating = service.update is not None and service.update.state.is_active
        # An update that may wait indefinitely must not block backups.
        is_waiting = service.budget_wait or service.holds or service.is_awaiting_promotion
        if tasks and is_updating and not is_waiting:
            detail = (
                f"service {service.name} is being updated; wait for the update to finish: skep "
                f"service wait {service.name}"
            )
            return OperationWait(reason=WaitReason.UPDATE, subject=service.name, detail=detail)
        stopped += tasks
    if reason := next(filter(None, (why_must_keep(view, task) for task in stopped)), ""):
        return OperationWait(reason=WaitReason.STORAGE, detail=reason)
    if wait := next(filter(None, (_find_engine_wait(view, task) for task in stopped)), None):
        return wait
    stopped = [] if ignore_budget else stopped
    violation = describe_violation(view, stopped, now_ns, include_unready=not is_restore)
    return OperationWait(reason=WaitReason.BUDGET, detail=violation) if violation else None


def _find_engine_wait(view: View, task: Task) -> OperationWait | None:
    """Return what to wait for if a task could be stopped now, but could not start again."""
    node = view.get(Node, task.node_id or "")
    if node is None or not (node.outages and task.status.is_up):
        return None
    requirements = RequirementsReader(view).read(task)
    if requirements is None or not is_pinned(view, requirements):
        return None
    for outage in node.outages:
        if outage.component == requirements.spec.engine:
            detail = (
                f"{task.name} could not start again, because {describe_outage(outage, node.name)}; "
                + advise(outage.component)
            )
            return OperationWait(reason=WaitReason.NODE, subject=node.name, detail=detail)
    return None


def hold_volume(  # noqa: PLR0913 - the options are keyword-only
    tx: Transaction,
    volume_id: VolumeId,
    operation_id: str,
    *,
    node_id: NodeId | None = None,
    with_dependents: bool = False,
    ignore_budget: bool = False,
    is_restore: bool = False,
    companions: Sequence[Task] = (),
    force: bool = False,
) -> None:
    """Stop the tasks that mount a locked volume, and keep new tasks off it.

    With `node_id`, only the copy on that node is affected. `with_dependents` also stops the
    services that depend on the volume's users, directly or indirectly. `force` ignores budgets
    and updates, and leaves running jobs to finish. Otherwise, the jobs of previews are stopped.
    The budgets and updates of previews are always ignored. For `is_restore`, see `ServiceHold`.

    Tasks that use the namespaces of a stopped task always stop too. So do `companions`, which
    are to start on another node with the volume's users.

    Raises:
        CallError: The operation does not have the lock, a job or one-off run is using the volume,
            a service is being updated, a disruption budget does not allow the stop, or a task
            could not start again because its engine is unavailable.
    """
    volume = find(tx, Volume, volume_id)
    lock = volume.lock
    if lock is None or lock.operation_id != operation_id:
        raise failed_precondition(
            f"the operation no longer has the lock on volume {volume.display_name}"
        )
    is_whole = node_id is None or (lock.is_held and not lock.held_nodes)
    nodes = () if is_whole or node_id is None else tuple(sorted({*lock.held_nodes, node_id}))
    held = replace(lock, is_held=True, held_nodes=nodes, released_services=())
    if held != lock:
        blocker = find_hold_blocker(
            tx, volume, tx.now_ns, node_id, with_dependents, ignore_budget, is_restore, companions
        )
        if blocker and not force:
            raise failed_precondition(blocker.detail)
        tx.update(replace(volume, lock=held))
    users, sleepers = find_users(tx, volume, node_id), find_sleepers(tx, volume, node_id)
    users += companions
    selected = _select_slots(tx, users, sleepers, with_dependents)
    hold = ServiceHold(
        operation_id=operation_id,
        reason=locked_reason(volume),
        # A service that stops alone must not wait for a dependency that was already down.
        is_ordered=len({*selected, *(row.id for row in held_services(tx, operation_id))}) > 1,
        ignores_budget=ignore_budget or force,
        is_restore=is_restore,
    )
    for service_id, slots in selected.items():
        ignores_budget = hold.ignores_budget or is_in_preview(tx, service_id, volume)
        _add_hold(tx, service_id, replace(hold, slots=slots, ignores_budget=ignores_budget))
    if not force:
        stop_preview_runs(tx, operation_id)


def list_affected(view: View, volume: Volume, node_id: NodeId | None) -> list[Service]:
    """Return the services that `hold_volume` would stop, including their dependents."""
    users, sleepers = find_users(view, volume, node_id), find_sleepers(view, volume, node_id)
    selected = _select_slots(view, users, sleepers, with_dependents=True)
    return [find(view, Service, service_id) for service_id in selected]


def is_in_preview(view: View, service_id: ServiceId, volume: Volume) -> bool:
    """Return whether a service or run belongs to a preview of a volume's stack."""
    stack = view.named(Stack, stack_name(view, view.get(Service, service_id)))
    return stack is not None and stack.preview is not None and stack.preview.stack == volume.stack


def stop_preview_runs(tx: Transaction, operation_id: str) -> None:
    """Stop the previews' jobs and one-off runs on an operation's held volumes.

    Anyone who can open a pull request controls these tasks, so production must not wait for them.
    A job is retried after the hold.
    """
    for volume, lock in _list_locks(tx, operation_id):
        for task in find_users(tx, volume):
            is_held = task.node_id is not None and lock.excludes(task.service_id, task.node_id)
            is_run = task.is_wanted and not _is_restartable(tx, task)
            if is_held and is_run and is_in_preview(tx, task.service_id, volume):
                stop_task(tx, task, locked_reason(volume))
                service = find(tx, Service, task.service_id)
                if service.one_off is not None:
                    one_off = replace(service.one_off, failure=locked_reason(volume))
                    tx.update(replace(service, one_off=one_off))


def hold_services(
    tx: Transaction, service_ids: Iterable[ServiceId], operation_id: str, reason: str
) -> None:
    """Keep whole services stopped, regardless of budgets. Running job tasks are left to finish."""
    hold = ServiceHold(operation_id=operation_id, reason=reason, ignores_budget=True)
    for service_id in service_ids:
        _add_hold(tx, service_id, hold)


def held_services(view: View, operation_id: str) -> list[Service]:
    """Return the services that an operation holds and has not released."""
    return [service for service in view.all(Service) if _find_hold(service, operation_id)]


def running_tasks(view: View, operation_id: str, *, include_lost: bool = False) -> list[Task]:
    """Return the tasks in an operation's held slots or on its held volumes that have not exited.

    A task on a node that is down counts only if it is exclusive or `include_lost` is set.
    """
    tasks = {
        task.id: task
        for service in view.all(Service)
        if (hold := _find_hold(service, operation_id)) is not None
        for task in view.tasks_of_service(service.id)
        if hold.covers(task.slot) and _is_restartable(view, task)
    }
    for volume, lock in _list_locks(view, operation_id):
        users = find_users(view, volume) if lock.is_held else ()
        tasks |= {task.id: task for task in users if lock.excludes(task.service_id, task.node_id)}
    placed = (task for task in tasks.values() if task.node_id and not task.is_terminal)
    return [task for task in placed if include_lost or _may_run(view, task)]


def release(
    tx: Transaction, operation_id: str, *, service_ids: Collection[ServiceId] | None = None
) -> None:
    """Let held services start again, in dependency order. The volumes remain locked.

    With `service_ids`, only those services start, and all other tasks stay off the held volumes.
    """
    for service in held_services(tx, operation_id):
        if service_ids is None or service.id in service_ids:
            holds = tuple(
                replace(hold, is_released=True, changed_at_ns=tx.now_ns)
                if hold.operation_id == operation_id
                else hold
                for hold in service.holds
            )
            tx.update(replace(service, holds=holds))
    for volume, lock in _list_locks(tx, operation_id):
        changed = VolumeLock(operation_id=operation_id, activity=lock.activity)
        if service_ids is not None:
            released = tuple(sorted({*lock.released_services, *service_ids}))
            changed = replace(lock, released_services=released)
        if changed != lock:
            tx.update(replace(volume, lock=changed))


def find_users(view: View, volume: Volume, node_id: NodeId | None = None) -> list[Task]:
    """Return the unfinished tasks that mount a volume or wait to, optionally on one node."""
    reader = RequirementsReader(view)
    locations = [location for location in volume.ledger.bound if location.node_id == node_id]

    def is_on_node(task: Task) -> bool:
        if task.node_id is None:
            return any(belongs_to_slot(location, task) for location in locations)
        return task.node_id == node_id

    def is_user(task: Task) -> bool:
        requirements = reader.read(task)
        names = [use.name for use in requirements.volumes] if requirements else []
        return volume.name in (*names, *(name for _, name in task.volumes))

    tasks = (
        task for task in view.all(Task) if not (task.is_terminal or task.role is TaskRole.TRIAL)
    )
    return [task for task in tasks if (node_id is None or is_on_node(task)) and is_user(task)]


def find_sleepers(view: View, volume: Volume, node_id: NodeId | None = None) -> list[Service]:
    """Return the services that will mount a volume, optionally on one node, once they have woken.

    Previews of the volume's stack are omitted, because no operation waits for them.
    """
    local = {at.service_name for at in volume.ledger.bound if at.node_id == node_id}
    services = (view.named(Service, name) for name in volume_views(view, [volume])[0].services)
    return [
        service
        for service in filter(None, services)
        if service.spec.can_sleep
        and not (service.is_stopped or service.is_removing)
        and (node_id is None or service.name in local)
        and (service.is_sleeping or not any(view.tasks_of_service(service.id)))
        and not is_in_preview(view, service.id, volume)
    ]


def _select_slots(
    view: View, users: Sequence[Task], sleepers: Iterable[Service], with_dependents: bool
) -> Slots:
    numbers: dict[ServiceId, set[int]] = {service.id: set() for service in sleepers}
    bound = (task for user in users for task in list_bound(view, user) if not task.is_terminal)
    for task in (*users, *bound):
        if _is_restartable(view, task):
            numbers.setdefault(task.service_id, set()).add(task.slot)
    selected: dict[ServiceId, tuple[int, ...]] = {}
    for service_id, slots in numbers.items():
        wanted = {task.slot for task in view.tasks_of_service(service_id) if task.is_wanted}
        selected[service_id] = () if wanted <= slots else tuple(sorted(slots))
    for service_id in numbers if with_dependents else ():
        selected |= {row.id: () for row in find_dependents(view, find(view, Service, service_id))}
    return selected


def find_dependents(view: View, service: Service) -> list[Service]:
    """Return the services in a stack that depend on a service, directly or indirectly."""
    stack = view.get(Stack, service.stack_id or "")
    edges: dict[str, list[str]] = {}
    for dependency in () if stack is None else stack.spec.dependencies:
        edges.setdefault(dependency.on, []).append(dependency.service)
    names = edges.pop(service.name, [])
    for name in names:
        names += edges.pop(name, [])
    rows = (view.named(Service, name) for name in names)
    return [row for row in rows if row is not None and row.stack_id == service.stack_id]


def _add_hold(tx: Transaction, service_id: ServiceId, hold: ServiceHold) -> None:
    service = tx.get(Service, service_id)
    if service is None:
        return
    hold = replace(hold, changed_at_ns=tx.now_ns)
    if (old := _find_hold(service, hold.operation_id)) is not None:
        slots = tuple(sorted({*old.slots, *hold.slots})) if old.slots and hold.slots else ()
        hold = replace(old, slots=slots, is_ordered=old.is_ordered or hold.is_ordered)
    if hold != old:
        others = (other for other in service.holds if other.operation_id != hold.operation_id)
        tx.update(replace(service, holds=(*others, hold)))


def _find_hold(service: Service, operation_id: str) -> ServiceHold | None:
    holds = (hold for hold in service.holds if not hold.is_released)
    return next((hold for hold in holds if hold.operation_id == operation_id), None)


def _list_locks(view: View, operation_id: str) -> list[tuple[Volume, VolumeLock]]:
    locks = ((volume, volume.lock) for volume in view.all(Volume) if volume.lock is not None)
    return [(volume, lock) for volume, lock in locks if lock.operation_id == operation_id]


def _is_restartable(view: View, task: Task) -> bool:
    """Return whether a task belongs to a service rather than to a job or one-off run."""
    service = view.get(Service, task.service_id)
    return service is not None and service.one_off is None and not service.spec.mode.is_job


def _may_run(view: View, task: Task) -> bool:
    """Return whether a task may be running, and its exit will be reported or enforced."""
    node = view.get(Node, task.node_id or "")
    if node is None or task.is_terminal:
        return False
    spec = spec_of(view, task.service_id, task.revision)
    return node.state is not NodeState.DOWN or (spec is not None and spec.task.is_exclusive)
