"""Relates the copies of volumes to the tasks and specs that mount them."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from skep.domain.base import NodeId, replace
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.options.templates import may_expand_to
from skep.domain.principal import ADMIN_ONLY
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import MountKind
from skep.domain.storage import StorageKind, list_copies, normalize_path, storage_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import spec_of, stack_name


def with_reported_backing(volume: Volume, copy: LocalCopy, specs: Iterable[ServiceSpec]) -> Volume:
    """Restrict a volume if its copy is admin-only, and a spec that uses the copy does not show it.

    Authorization reads only specs and rows, so this is how it learns what only the node knows.
    """
    is_hidden = copy.is_admin_only and any(
        mount.kind is MountKind.VOLUME
        and may_expand_to(mount.source, volume.name)
        and not find_unsafe_mount(mount)
        for spec in specs
        for mount in spec.task.run.mounts
    )
    return replace(volume, restriction=ADMIN_ONLY) if is_hidden else volume


def stop_lost_tasks(tx: Transaction, volume: Volume, losses: Iterable[Copy]) -> None:
    """Stop the tasks that were running when their copy was lost, because it is being replaced."""
    for node_id in sorted({lost.node_id for lost in losses if lost.is_reported_lost}):
        for task in find_mounting_tasks(tx, volume.name, node_id):
            tx.update(replace(task, desired_state=DesiredState.SHUTDOWN))


def is_waiting_for_data(view: View, service: Service) -> bool:
    """Return whether a task of a service waits for lost data, which has no time limit."""
    tasks = (task for task in view.tasks_of_service(service.id) if task.is_wanted)
    return any(task.status.cause and task.status.cause.is_data_lost for task in tasks)


def list_task_copies(view: View, task: Task, node: Node) -> Collection[str]:
    """Return the volumes and host paths that a task mounts on its node."""
    spec = spec_of(view, task.service_id, task.revision)
    if spec is None or not (spec.task.run.mounts or task.volumes):
        return ()
    stack = stack_name(view, view.get(Service, task.service_id))
    return (*list_copies(spec, task, stack, node), *list_read_paths(spec))


def list_read_paths(spec: ServiceSpec) -> list[str]:
    """Return the host paths that a service only reads.

    Such a path is in a ledger only if another service stores data in it.
    """
    paths = (at for at in storage_of(spec) if at.kind is StorageKind.BIND and not at.is_writable)
    return [normalize_path(at.name) for at in paths] if spec.mode.is_counted else []


def find_mounting_tasks(view: View, name: str, node_id: NodeId) -> list[Task]:
    """Return a node's desired, unfinished tasks that mount a local volume or host path."""
    node = view.get(Node, node_id)
    tasks = (
        task for task in view.tasks_of_node(node_id) if task.is_wanted and not task.is_terminal
    )
    return [task for task in tasks if node and name in list_task_copies(view, task, node)]
