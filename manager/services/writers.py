"""Hand-over of storage from one service to another.

Services that are deployed together may share storage. A service that takes storage over from
another one must not: it waits until the tasks of the previous writer have exited.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import ServiceSpec, UpdateOrder
from skep.domain.storage import (
    has_writable_storage,
    may_retain_anonymous_volumes,
    write_same_storage,
    writes_to_any,
)
from skep.manager.services.revisions import spec_of
from skep.manager.store.core.tables import View


def previous_writers(view: View, service: Service) -> list[Task]:
    """Return the tasks of other services that must exit before a task of this service starts.

    They write to its storage and may still be running. Their service is its predecessor in a
    rename, is being removed, or no longer mounts that storage. A task on a lost node counts only if
    it is fenced, since nothing else would ever report its exit.
    """
    if service.spec.update.order is UpdateOrder.START_FIRST:
        return []
    volumes = view.all(Volume) if may_retain_anonymous_volumes(service.spec) else ()
    mounts = (volume.anonymous for volume in volumes if volume.anonymous is not None)
    # The services that its anonymous volumes have belonged to.
    namesakes = {name for at in mounts if service.name in at.services for name in at.services}
    if not namesakes and not has_writable_storage(service.spec):
        return []
    own = tuple(view.tasks_of_service(service.id))
    retained = {name for task in own for _, name in task.volumes}
    targets = _target_specs(view, service)
    writers: list[Task] = []
    for other in view.all(Service):
        if service.name in other.successors and not other.is_removing:
            tasks = view.tasks_of_service(other.id)
            writers += (
                task for task in tasks if not task.is_terminal or (task.is_wanted and not task.run)
            )
        elif other.id != service.id and (
            other.name in namesakes or other.name in targets or _is_changing(other)
        ):
            target = targets.get(other.name, other.spec)
            # Comparing mounts is slow, and gives the same result for all tasks of a revision.
            is_handing_over: dict[int, bool] = {}
            for task, spec in _live_tasks(view, other):
                if task.revision not in is_handing_over:
                    is_handing_over[task.revision] = (
                        write_same_storage(spec, service.spec)
                        and (other.is_removing or not write_same_storage(spec, target))
                        and not _has_written(view, own, spec)
                    )
                has_volume = any(name in retained for _, name in task.volumes)
                is_heir = other.is_removing and (
                    other.name in namesakes
                    or (
                        bool(task.volumes)
                        and writes_to_any(service.spec, (name for _, name in task.volumes))
                    )
                )
                if has_volume or is_heir or is_handing_over[task.revision]:
                    writers.append(task)
    return writers


def _target_specs(view: View, service: Service) -> dict[str, ServiceSpec]:
    """The specs that services of the same stack get once their dependencies are met, by name."""
    stack = None if service.stack_id is None else view.get(Stack, service.stack_id)
    if stack is None or stack.update is None or stack.update.state.is_rollback:
        return {}
    waiting = {change.name for change in stack.update.services if change.is_waiting}
    return {spec.name: spec for spec in stack.spec.services if spec.name in waiting}


def _is_changing(service: Service) -> bool:
    status = service.update
    is_updating = status is not None and (status.state.is_active or status.state.is_paused)
    return service.is_removing or is_updating


def _live_tasks(view: View, service: Service) -> Iterator[tuple[Task, ServiceSpec]]:
    for task in view.tasks_of_service(service.id):
        node = None if task.node_id is None else view.get(Node, task.node_id)
        spec = spec_of(view, service.id, task.revision)
        if task.is_terminal or node is None or spec is None:
            continue
        if node.state is not NodeState.DOWN or spec.task.is_exclusive:
            yield task, spec


def _has_written(view: View, tasks: tuple[Task, ...], other: ServiceSpec) -> bool:
    """Whether one of the tasks has already run alongside a writer with the `other` spec."""
    started = {
        (task.service_id, task.revision)
        for task in tasks
        if task.healthy_ns is not None or task.desired_state is DesiredState.RUNNING
    }
    specs = (spec_of(view, *revision) for revision in started)
    return any(spec is not None and write_same_storage(spec, other) for spec in specs)
