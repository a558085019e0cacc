"""Decides which service loads a dump, and which storage its temporary task can reach."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import replace
from skep.domain.hostpaths import can_be_directory
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.spec.service import DOCKER, RunSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import is_system_path, normalize_path, retained_targets
from skep.domain.volumes import slot_name_of
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core import dumps
from skep.manager.operations.backups.core.coverage import find_mounts, list_users
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volume_users import VolumeMatcher


def find_service(view: View, part: RestorePart, dump_index: int) -> Service:
    """Return the service that loads one of a part's dumps, or checks its files.

    The dumps of a mixed backup are matched by path, because services may have been renamed or may
    belong to a preview.

    Raises:
        CallError: There is no such service.
    """
    service = view.named(Service, part.service)
    if part.dumps:
        dump = part.dumps[dump_index]
        source = view.named(Volume, part.replaces) or Volume(id=part.volume_id, name=part.replaces)
        stack = find(view, Volume, part.volume).stack
        stack, matcher = stack_name(view, service) if service else stack, VolumeMatcher(source.name)
        loaders = [
            row
            for row in view.all(Service)
            if row.spec.backup and row.spec.backup.restore and stack_name(view, row) == stack
            for mount in find_mounts(row.spec, source, matcher)
            if dumps.get_path(mount) == dump.path and not mount.is_read_only
        ]
        if not loaders:
            raise failed_precondition(
                f"{part.source} has a dump of {dump.service}, but no service with x-backup.restore "
                f"mounts {dump.path or '.'!r} in volume {part.replaces}; deploy it with that mount"
            )
        return min(loaders, key=lambda row: (row.name != dump.service, row.name != part.service))
    if service is None:
        raise failed_precondition(
            f"service {part.service} is needed to {'load' if part.is_dump else 'check'} "
            f"{part.source}, but no longer exists; deploy it first"
        )
    return service


def check_replaceable(view: View, restore: Restore, part: RestorePart) -> None:
    """Raise CallError if a lone dump would replace files that it does not stand for."""
    if restore.target is not RestoreTarget.EXISTING or not part.is_dump_only:
        return
    volume = find(view, Volume, part.volume)
    users = list_users(view, volume, restore.node_id if volume.ledger.usable else None, {})
    names = (user.spec.name for user in users if any(map(dumps.get_path, user.mounts)))
    if other := dumps.find_other_writer(users, part.service, "") or min(names, default=""):
        remedy = (
            f"to get its data without replacing anything, add --to {volume.name}-restored"
            if part.backup_id
            else "import it into a volume that only the database uses"
        )
        raise failed_precondition(
            f"{part.source} is only a dump, and would delete the other files in volume "
            f"{volume.name}, which {other} now mounts; {remedy}"
        )


def check_dump_mount(view: View, service: Service, part: RestorePart, targets: set[str]) -> None:
    """Raise CallError if a service would load a dump elsewhere than at these mount targets."""
    retained = retained_targets(service.spec, view.all(Volume))
    for mount in dumps.list_dump_mounts(service.spec, retained):
        if normalize_path(mount.target) not in targets:
            raise failed_precondition(
                f"{service.name} may load {part.source} into {mount.target}, which is not where it "
                f"mounts that data of volume {part.replaces}; select its mount with "
                "x-backup.volumes, and deploy the stack"
            )


def list_mounted_paths(view: View, part: RestorePart) -> tuple[str, ...]:
    """Return the directories that must stay as a part's files have them, even if that is empty.

    A dump's directory is not one of them, because it is initialized as on a first start.
    """
    source = view.named(Volume, part.replaces or part.volume)
    users = () if source is None else list_users(view, source, None, {})
    mounts = (mount for user in users for mount in user.mounts)
    # A task cannot start without a file that it mounts.
    paths = {dumps.get_path(m) for m in mounts if not (m.project and m.project.is_file)} | {""}
    return () if part.is_dump_only else tuple(sorted(paths - {dump.path for dump in part.dumps}))


def select_mounts(
    view: View, restore: Restore, part: RestorePart, parent: Service, started: tuple[Task, RunSpec]
) -> Iterator[Mount]:
    """Yield the mounts of a run. The part's volume is the only storage that it can write to."""
    (task, run), node = started, view.get(Node, restore.node_id or "")
    is_real = restore.target in (RestoreTarget.EXISTING, RestoreTarget.LOST)
    restored = {other.volume for other in restore.parts}
    for mount in run.mounts:
        if mount.kind not in (MountKind.VOLUME, MountKind.BIND) or not mount.source:
            yield mount
            continue
        name = slot_name_of(mount, parent.spec, task, stack_name(view, parent), node)
        if name == part.replaces:
            yield _redirect(view, mount, part, is_real=is_real)
        elif parent.spec.task.engine == DOCKER and _can_be_scratch(mount):
            yield Mount(kind=MountKind.VOLUME, target=mount.target)
        elif (
            mount.kind is MountKind.BIND and part.is_dump and (is_real or mount.is_read_only)
        ) or (is_real and (name in restored or _is_on_node(view, name, restore))):
            yield replace(mount, is_read_only=True)


def _redirect(view: View, mount: Mount, part: RestorePart, *, is_real: bool) -> Mount:
    """Return a mount of the restored volume that adds nothing from the project to it."""
    if not is_real:
        driver = find(view, Volume, part.volume).driver
        subpath = "" if part.is_dump_only and mount.project is None else mount.subpath
        mount = replace(mount, driver=driver, driver_options=(), subpath=subpath)
    project = mount.project and replace(mount.project, content=(), tracked_content=())
    return replace(mount, source=part.volume, project=project)


def _can_be_scratch(mount: Mount) -> bool:
    """Return whether a mount is a writable directory, which a scratch volume can replace."""
    if mount.is_read_only or (mount.project and mount.project.is_file):
        return False
    path = normalize_path(mount.source)
    # A server may need to create its socket there.
    is_plain = path.startswith(("/run/", "/var/run/")) or not is_system_path(path)
    return mount.kind is MountKind.VOLUME or (is_plain and can_be_directory(path))


def _is_on_node(view: View, name: str, restore: Restore) -> bool:
    volume = view.named(Volume, name)
    if volume is None or volume.ledger.losses or volume.lock is not None:
        return False
    return not volume.ledger.usable or any(
        at.node_id == restore.node_id for at in volume.ledger.usable
    )
