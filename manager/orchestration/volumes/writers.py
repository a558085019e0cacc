"""Handover of storage from one service to another.

Services that are deployed together may share storage. A service that takes over storage from
another service must not share it, so it waits until the previous writer's tasks have exited.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping

from skep.domain.base import NodeId, replace
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.releases import list_on_trial
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import ServiceSpec, UpdateOrder
from skep.domain.spec.storage import Mount
from skep.domain.storage import (
    has_writable_storage,
    may_retain_anonymous_volumes,
    retained_targets,
    writable_storage_of,
    write_same_storage,
    writes_to_any,
)
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.handovers import list_replaced
from skep.manager.orchestration.services.oneoffs import find_origin, is_run_of
from skep.manager.orchestration.services.revisions import latest_revision, spec_of, stack_name


def previous_writers(view: View, service: Service, *, include_lost: bool = True) -> list[Task]:
    """Return the tasks of other services that must exit before a task of this service starts.

    These tasks write to the service's storage and may still be running. Their service is its
    predecessor in a rename, is being removed, or no longer mounts that storage. A task on a lost
    node counts only if it is fenced, or if the service's data is on that node and
    `include_lost` is set. A task that needs that node must not start as soon as it returns.

    A one-off run of the service's default command also counts as a writer, as does any task of
    a predecessor in a stop-first handover.
    """
    replaced = [task for old in list_replaced(view, service) for task in _list_blockers(view, old)]
    return [*replaced, *_find_writers(view, service, include_lost=include_lost)]


def list_revision_writers(
    view: View, service: Service, revision: int, *, include_lost: bool = True
) -> list[Task]:
    """Return `previous_writers` for a task of any revision of a service.

    An earlier revision may mount storage that the service has given up. Its tasks then also wait
    for the services that have taken over that storage.
    """
    spec = spec_of(view, service.id, revision) or service.spec
    if spec.task.run.mounts == service.spec.task.run.mounts:
        return previous_writers(view, service, include_lost=include_lost)
    previous = previous_writers(view, replace(service, spec=spec), include_lost=include_lost)
    return [*previous, *list_later_writers(view, service, revision)]


def list_later_writers(view: View, service: Service, revision: int) -> list[Task]:
    """Return the tasks of the services that have taken over the storage of an earlier revision.

    A service counts once it has started. Until then, it waits for the tasks of that revision.
    It still counts while it is stopped, because it would not wait for them when it starts again.
    """
    row = latest_revision(view, service.id, revision)
    if row is None or not has_writable_storage(row.spec):
        return []
    later = (r.created_at_ns for r in view.revisions_of(service.id) if r.number > row.number)
    since_ns = min(later, default=row.created_at_ns)
    return [
        task
        for other in view.all(Service)
        if UpdateOrder.START_FIRST not in (other.spec.update.order, row.spec.update.order)
        if write_same_storage(row.spec, other.spec)
        if not write_same_storage(service.spec, other.spec) and _has_written(view, other, row.spec)
        if not any(
            r.created_at_ns < since_ns and write_same_storage(row.spec, r.spec)
            for r in view.revisions_of(other.id)
        )
        for task in view.tasks_of_service(other.id)
        if not (task.is_terminal and task.run)
    ]


def _list_blockers(view: View, old: Service) -> list[Task]:
    """Return the tasks of a predecessor that may run, or be followed by one that does."""
    if old.is_removing:
        return [task for task, _ in _live_tasks(view, old)]
    tasks = view.tasks_of_service(old.id)
    return [task for task in tasks if not (task.is_terminal and task.run)]


def _find_writers(view: View, service: Service, *, include_lost: bool) -> list[Task]:
    is_exclusive = service.spec.task.is_exclusive or service.spec.mode.is_job
    if service.spec.update.order is UpdateOrder.START_FIRST:
        return _excluding_tasks(view, service) if is_exclusive else []
    assigned = {row.name: row.anonymous for row in _list_anonymous_volumes(view, service)}
    # The services that its anonymous volumes have belonged to.
    volume_owners = {name for mount in assigned.values() if mount for name in mount.services}
    if not volume_owners and not has_writable_storage(service.spec):
        return _excluding_tasks(view, service) if is_exclusive else []
    retained = {name for task in view.tasks_of_service(service.id) for _, name in task.volumes}
    targets = _target_specs(view, service)
    # A successor whose handover has been reversed must not start with the storage after all.
    own_target = _find_own_target(view, service, targets)
    is_leaving = own_target is None or own_target.task.run.mounts != service.spec.task.run.mounts
    homes = _find_data_nodes(view, service)
    # An update does not wait for the old tasks on a lost node.
    stopping = {
        task.service_id
        for node_id in homes
        for task in view.tasks_of_node(node_id)
        if not (task.is_wanted or task.is_terminal)
    }
    homes = homes if include_lost else set()
    writers = _excluding_tasks(view, service, homes)
    for other_service in view.all(Service):
        if service.name in other_service.heirs and not other_service.is_removing:
            writers += _list_blockers(view, other_service)
        elif other_service.id != service.id and (
            (is_leaving and other_service.stack_id == service.stack_id)
            or other_service.name in volume_owners
            or other_service.name in targets
            or other_service.id in stopping
            or _is_changing(other_service)
        ):
            target = targets.get(other_service.name, other_service.spec)
            both = (own_target, None if other_service.is_removing else target)
            # Comparing mounts is slow, and gives the same result for all tasks of a revision.
            is_handing_over: dict[int, bool] = {}
            for task, spec in _live_tasks(view, other_service, homes):
                if task.revision not in is_handing_over:
                    is_handing_over[task.revision] = (
                        write_same_storage(spec, service.spec)
                        and not all(item and write_same_storage(spec, item) for item in both)
                        and not _has_written(view, service, spec)
                    )
                has_volume = any(name in retained for _, name in task.volumes)
                # An heir does not wait for a predecessor that has no tasks.
                is_ahead = (
                    other_service.name in service.heirs
                    and task.desired_state is not DesiredState.READY
                )
                inherits_volumes = (other_service.is_removing or is_ahead) and (
                    other_service.name in volume_owners
                    # A rename can complete while the predecessor's tasks are still stopping.
                    or any(name in assigned for _, name in task.volumes)
                    or (
                        bool(task.volumes)
                        and writes_to_any(service.spec, (name for _, name in task.volumes))
                    )
                )
                if has_volume or inherits_volumes or is_handing_over[task.revision]:
                    writers.append(task)
    return writers


def _list_anonymous_volumes(view: View, service: Service) -> list[Volume]:
    """Return the anonymous volumes that name a service. During a rename, they name both."""
    volumes = view.all(Volume) if may_retain_anonymous_volumes(service.spec) else ()
    return [row for row in volumes if row.anonymous and service.name in row.anonymous.services]


def _find_data_nodes(view: View, service: Service) -> set[NodeId]:
    """Return the nodes that hold the local storage that a service writes to."""
    volumes: list[Volume | None] = []
    for storage in (item for item in writable_storage_of(service.spec) if item.is_local):
        if "{{" in storage.name:
            volumes += (row for row in view.all(Volume) if storage.may_be(row.name))
        else:
            volumes.append(view.named(Volume, storage.name))
    volumes += _list_anonymous_volumes(view, service)
    places = (place for row in volumes if row is not None for place in row.ledger.bound)
    return {place.node_id for place in places if place.node_id and not place.is_network}


def _excluding_tasks(view: View, service: Service, homes: Container[NodeId] = ()) -> list[Task]:
    """Return the tasks of the one-off runs that exclude the service, even if not yet scheduled."""
    tasks: list[Task] = []
    for run in find_excluding_runs(view, service):
        tasks += (t for t in view.tasks_of_service(run.id) if t.is_wanted and t.node_id is None)
        tasks += (task for task, _ in _live_tasks(view, run, homes))
    return tasks


def find_excluding_runs(view: View, service: Service) -> Iterator[Service]:
    """Yield the runs that must exit before a task of this service starts.

    They execute the default command of this service, or of a service whose storage it takes over.
    """
    for run in view.all(Service):
        if run.one_off is None or not run.one_off.excludes_service:
            continue
        if is_run_of(view, run, service) or _takes_over_storage(view, run, service):
            yield run


def _takes_over_storage(view: View, run: Service, service: Service) -> bool:
    """Return whether a service is a new writer of storage that a run's service has given up."""
    if run.one_off is None or not _shares_storage(view, run.spec, service):
        return False
    origin, target = find_origin(view, run), None
    if origin is not None and not origin.is_removing and service.name not in origin.heirs:
        target = _find_own_target(view, origin, _target_specs(view, origin))
    own_target = _find_own_target(view, service, _target_specs(view, service))
    owned = (m for m in run.spec.task.run.mounts if m.target not in run.one_off.borrowed_targets)
    return any(
        _shares_storage(view, spec, service) and not _has_written(view, service, spec)
        for spec in (_with_only_mount(run.spec, mount) for mount in owned)
        if not all(item and write_same_storage(spec, item) for item in (target, own_target))
    )


def _with_only_mount(spec: ServiceSpec, mount: Mount) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, run=replace(spec.task.run, mounts=(mount,))))


def _shares_storage(view: View, run_spec: ServiceSpec, service: Service) -> bool:
    # A run mounts anonymous volumes by name, but they are not in the service's spec.
    rows = (view.named(Volume, storage.name) for storage in writable_storage_of(run_spec))
    volumes = [row for row in rows if row is not None and row.stack == stack_name(view, service)]
    has_anonymous = bool(retained_targets(service.spec, volumes))
    return has_anonymous or write_same_storage(run_spec, service.spec)


def _target_specs(view: View, service: Service) -> dict[str, ServiceSpec]:
    """Return the specs that the stack's services will have once their dependencies are met."""
    stack = None if service.stack_id is None else view.get(Stack, service.stack_id)
    if stack is None or stack.update is None:
        return {}
    # Apart from a service that a rollback recreates, each waiting change belongs to a deploy.
    changes = (c for c in stack.update.services if c.before or not stack.update.state.is_rollback)
    waiting = {change.name for change in changes if change.is_waiting}
    return {spec.name: spec for spec in stack.spec.services if spec.name in waiting}


def _find_own_target(
    view: View, service: Service, targets: Mapping[str, ServiceSpec]
) -> ServiceSpec | None:
    """Return the spec that a service will have, or None if a release is going to prune it."""
    updates = list_on_trial(view.releases_of(service.stack_id or ""))
    if (stack := view.get(Stack, service.stack_id or "")) and stack.unconverted:
        updates += filter(None, (stack.unfinished_update,))
    is_pruned = any(service.name in update.removed for update in updates)
    return None if is_pruned else targets.get(service.name, service.spec)


def _is_changing(service: Service) -> bool:
    status = service.update
    is_updating = status is not None and (status.state.is_active or status.state.is_paused)
    return service.is_removing or is_updating


def _live_tasks(
    view: View, service: Service, homes: Container[NodeId] = ()
) -> Iterator[tuple[Task, ServiceSpec]]:
    """Yield the tasks that may be running, or that start as soon as they have a node.

    Of lost nodes, only `homes` and fenced tasks count.
    """
    for task in view.tasks_of_service(service.id, include_extra=True):
        node = None if task.node_id is None else view.get(Node, task.node_id)
        spec = spec_of(view, service.id, task.revision)
        if task.is_terminal or spec is None:
            continue
        if node is None:
            if task.node_id is None and task.desired_state is DesiredState.RUNNING:
                yield task, spec
        elif node.state is not NodeState.DOWN or spec.task.is_exclusive or node.id in homes:
            yield task, spec


def _has_written(view: View, service: Service, writer_spec: ServiceSpec) -> bool:
    """Return whether a service has already run alongside a writer with `writer_spec`."""
    # Storage that it has given up in the meantime must be handed back.
    rows = view.revisions_of(service.id)
    writing = {row.number for row in rows if write_same_storage(row.spec, writer_spec)}
    last = max(writing, default=0)
    gaps = [row.created_at_ns for row in rows if row.number < last and row.number not in writing]
    started = {
        (task.service_id, task.revision)
        for task in view.tasks_of_service(service.id)
        if not task.is_terminal or all(at_ns < task.created_at_ns for at_ns in gaps)
        if task.healthy_at_ns is not None or task.desired_state is DesiredState.RUNNING
    }
    specs = (spec_of(view, *revision) for revision in started)
    return any(spec is not None and write_same_storage(spec, writer_spec) for spec in specs)
