"""Selects the node, task and commands with which a copy of a volume is saved.

Commands come from the revision that a task runs, never from the service's current spec. Otherwise,
a deployer could run commands in an outdated task that still has admin-granted privileges.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from skep.domain.base import NodeId, lookup, replace
from skep.domain.messages.backups import BackupAction, BackupJob, why_cannot_back_up
from skep.domain.messages.execution import ExecSpec
from skep.domain.principal import Principal
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.operations import OperationWait, WaitReason
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.storage import BACKUP_LABEL
from skep.domain.volumes import can_use
from skep.explain.operations import describe_wait
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core import dumps
from skep.manager.operations.backups.core.coverage import (
    VolumeCopy,
    find_tasks,
    is_scaled_down,
    list_users,
)
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.orchestration.services.principals import revision_principal
from skep.manager.orchestration.services.revisions import latest_revision, stack_name
from skep.manager.orchestration.volumes.copies import diverged_reason, incomplete_reason
from skep.manager.workloads.authorization.core.permissions import (
    check_access,
    check_exec,
    check_rows,
    check_volume,
)
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.volume_users import VolumeUsers


class NotReady(BackupFailed):
    """The backup cannot proceed now, for a reason that is usually temporary."""

    def __init__(self, message: str, reason: WaitReason, subject: str = "") -> None:
        super().__init__(message)
        self.wait = OperationWait(reason=reason, subject=subject, detail=message)


class NoDumpTask(NotReady):
    """A service has no running task for its dump command."""

    def __init__(self, service: str) -> None:
        message = f"{service} has no running task for the dump command"
        super().__init__(message, WaitReason.TASK_HEALTH, service)


class RunningTask(NamedTuple):
    """A running task that mounts a copy, and the revision that defines its commands."""

    task: Task
    node_id: NodeId
    revision: Revision
    principal: Principal
    """The author of those commands."""

    def get_hook(self, name: str) -> ExecSpec | None:
        """Return the `before` or `after` command, if there is one."""
        command = lookup(self.revision.spec.labels, BACKUP_LABEL + name)
        if not command:
            return None
        return ExecSpec(argv=("/bin/sh", "-c", command))


def find_running(view: View, copy: VolumeCopy) -> dict[str, RunningTask]:
    """Return the oldest running task on a copy for each service of the controlling stack."""
    stack, running = stack_name(view, copy.service), dict[str, RunningTask]()
    tasks = (task for task, _ in find_tasks(view, copy) if task.status.is_up and task.is_wanted)
    for task in sorted(tasks, key=lambda task: (task.created_at_ns, task.id)):
        service = view.get(Service, task.service_id)
        revision = latest_revision(view, task.service_id, task.revision)
        if service is None or service.one_off is not None or stack_name(view, service) != stack:
            continue
        if revision is not None and task.node_id is not None:
            principal = revision_principal(view, revision)
            running.setdefault(service.name, RunningTask(task, task.node_id, revision, principal))
    return running


def find_layout(view: View, copy: VolumeCopy) -> dumps.Layout:
    """Return how a copy would be saved now, given the mounts that its tasks have.

    The files of a service that is meant to have no task, or is absent, are saved in place of its
    dump.
    """
    running, stack = find_running(view, copy), stack_name(view, copy.service)
    dumping: dict[str, Task | None] = {name: entry.task for name, entry in running.items()}
    for user in list_users(view, copy.volume, copy.node_id, {}):
        service = view.named(Service, user.spec.name)
        if service is None or stack_name(view, service) != stack:
            continue
        is_main = service.id == copy.service.id
        is_idle = is_scaled_down(view, service, copy.slots) or (service.is_sleeping and not is_main)
        is_idle |= service.name in copy.absent_services
        if not is_idle or (is_main and copy.exclusion):
            dumping.setdefault(service.name, None)
    is_files_only = copy.spec.stop or copy.spec.is_disabled
    users = list_users(view, copy.volume, copy.node_id, {} if is_files_only else dumping)
    layout = dumps.divide(users)
    absent = (name for name in copy.absent_services if name not in running)
    problems = (dumps.describe_fallback(name, "it has no running task") for name in absent)
    return layout._replace(problem="; ".join(filter(None, (layout.problem, *problems))))


class PlannedJob(NamedTuple):
    """A job, the node that runs it, and the author of the revision that defines it."""

    node_id: NodeId
    job: BackupJob
    principal: Principal


class PlannedDump(NamedTuple):
    """A dump that stands for `path` in a volume, and the job that saves it."""

    service: str
    path: str
    save: PlannedJob


def plan_dumps(view: View, copy: VolumeCopy, job: BackupJob) -> list[PlannedDump]:
    """Return the dumps of a copy, ending with its own service's. Raises NotReady.

    Their jobs are derived from `job`.
    """
    running, planned = find_running(view, copy), []
    job = replace(job, emptied_paths=(), kept_paths=())
    for name, path in find_layout(view, copy).dumps.items():
        if (task := running.get(name)) is None or task.revision.spec.backup is None:
            raise NoDumpTask(name)
        dump = replace(
            job,
            action=BackupAction.SAVE_DUMP,
            task_id=task.task.id,
            command=task.revision.spec.backup.dump,
        )
        planned.append(PlannedDump(name, path, PlannedJob(task.node_id, dump, task.principal)))
    return sorted(planned, key=lambda dump: dump.service == copy.service.name)


def plan_job(
    view: View, copy: VolumeCopy, now_ns: int, is_connected: Callable[[NodeId], bool]
) -> PlannedJob:
    """Return the job that saves a copy, without a repository or operation ID.

    The job saves the files, unless one dump stands for all of them.

    Raises:
        BackupFailed: The copy cannot be saved. `NotReady` means that it may be soon.
    """
    volume, service = copy.volume, copy.service
    if copy.is_lost:
        raise BackupFailed(f"the volume was lost; see 'skep volume recover {service.name}'")
    engines = (place.copy.engine for place in volume.ledger.usable if place.node_id == copy.node_id)
    job = BackupJob(
        action=BackupAction.SAVE_FILES,
        operation_id="",
        volume=volume.name,
        driver=volume.driver,
        driver_options=volume.driver_options,
        engine=next(filter(None, engines), service.spec.task.engine),
    )
    running = find_running(view, copy).get(service.name)
    node = _choose_node(view, copy, running)
    if node.state is NodeState.DOWN:
        raise BackupFailed(f"node {node.name} is down")
    if not is_connected(node.id):
        raise NotReady(f"node {node.name} is not connected", WaitReason.NODE, node.name)
    if reason := incomplete_reason(volume, node.id) or why_cannot_back_up(node, needs_restic=False):
        raise BackupFailed(reason)
    job = replace(job, copy=volume.expect_copy(node.id, job.engine))
    layout, planned = find_layout(view, copy), plan_dumps(view, copy, job)
    if service.name in layout.dumps:
        _check_awake(view, copy)
    if not planned and (reason := diverged_reason(view, volume, node.id)):
        raise BackupFailed(reason)
    check_stop(view, copy, now_ns)
    if layout.is_dump_only:
        return planned[0].save
    job = replace(job, emptied_paths=layout.emptied_paths, kept_paths=layout.kept_paths)
    return PlannedJob(node.id, job, _get_principal(view, service))


def _get_principal(view: View, service: Service) -> Principal:
    return revision_principal(view, latest_revision(view, service.id, service.task_revision))


def check_stop(view: View, copy: VolumeCopy, now_ns: int) -> None:
    """Raise BackupFailed or NotReady if a copy's tasks have to be stopped, but may not be."""
    if not copy.spec.stop:
        return
    if not _get_principal(view, copy.service).is_admin:
        _check_own_tasks(view, copy)
    if wait := holds.find_hold_blocker(view, copy.volume, now_ns, copy.node_id):
        raise NotReady(describe_wait(wait), wait.reason, wait.subject)


def check_copy(view: View, user: User, copy: VolumeCopy) -> None:
    """Raise CallError unless a user may read a copy, run its commands and stop its services."""
    check_volume(view, user, copy.volume)
    check_access(view, user, copy.service, f"save the data of service {copy.service.name}")
    for name, running in find_running(view, copy).items():
        has_commands = running.revision.spec.backup or running.get_hook("before")
        if name == copy.service.name or has_commands or running.get_hook("after"):
            check_exec(view, user, running.task, "save the data of")
    check_rows(view, user, _list_foreign_tasks(view, copy) if copy.spec.stop else ())


def _choose_node(view: View, copy: VolumeCopy, running: RunningTask | None) -> Node:
    node_id = copy.node_id or (running.node_id if running else None)
    if (node := view.get(Node, node_id or "")) is not None:
        return node
    users = VolumeUsers(view)
    for node in sorted(view.all(Node), key=lambda n: not users.may_run_on(copy.volume.name, n)):
        is_usable = can_use(node.description.attributes, copy.volume.driver)
        if is_usable and node.is_responsive and not why_cannot_back_up(node):
            return node
    raise NotReady("no ready node has restic and can mount the volume", WaitReason.PLACEMENT)


def _check_awake(view: View, copy: VolumeCopy) -> None:
    """Raise NotReady if a service is woken for a dump, and its task has not been ready yet."""
    service = copy.service
    if not service.spec.can_sleep:
        return
    if find_running(view, copy)[service.name].task.healthy_at_ns is None or service.is_sleeping:
        message = f"{service.name} has not woken up for the dump command"
        raise NotReady(message, WaitReason.TASK_HEALTH, service.name)


def _check_own_tasks(view: View, copy: VolumeCopy) -> None:
    if tasks := _list_foreign_tasks(view, copy):
        raise BackupFailed(
            f"'stop: true' would stop {tasks[0].name} in another stack; use a dump instead"
        )


def _list_foreign_tasks(view: View, copy: VolumeCopy) -> list[Task]:
    """Return the unfinished tasks on a copy, except in the controlling stack and its previews."""
    stack = stack_name(view, copy.service)
    previews = (row.name for row in view.all(Stack) if row.preview and row.preview.stack == stack)
    own = {stack, *previews}
    return [
        task
        for task, _ in find_tasks(view, copy)
        if not task.is_terminal and stack_name(view, view.get(Service, task.service_id)) not in own
    ]


def has_writer(
    view: View, copy: VolumeCopy, since_ns: int, dumped: Collection[PlannedDump] = ()
) -> bool:
    """Return whether a task can write to a copy now, or has been created on it since `since_ns`.

    Writes to the paths that the dumps stand for do not count.
    """
    paths = {dump.service: dump.path for dump in dumped}
    ignored = set(paths) - {
        user.spec.name
        for user in (list_users(view, copy.volume, copy.node_id, {}) if paths else ())
        for mount in user.mounts
        if not mount.is_read_only and dumps.get_path(mount) != paths.get(user.spec.name)
    }
    return any(
        can_write and (not task.is_terminal or task.created_at_ns >= since_ns)
        for task, can_write in find_tasks(view, copy)
        if task.service_name not in ignored
    )
