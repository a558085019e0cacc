"""The isolated one-off runs in which a restore loads a dump or executes a check.

A run has the image, environment and secrets of its service, but no ports and no networks. No client
can therefore reach a database while its dump is loading, and a crash is never hidden by a restart.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator

from skep.domain.base import SECOND_NS, replace
from skep.domain.devices import without_reservations
from skep.domain.groups import owner_in
from skep.domain.hostpaths import can_be_directory
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, Task, Volume, revision_id
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import DOCKER, Placement, Resources, RunSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import is_system_path, normalize_path, retained_targets
from skep.domain.volumes import slot_name_of
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import dumps
from skep.manager.operations.backups.core.coverage import find_mounts, list_users
from skep.manager.operations.backups.core.dumps import get_path
from skep.manager.operations.core.step import Step
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.orchestration.stops import stop_task
from skep.manager.workloads.authorization.core import permissions, writes
from skep.manager.workloads.resources.core import quotas
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volume_users import VolumeMatcher
from skep.manager.workloads.stacks.core.oneoffs import create_run

# A database has much more to write after a bulk load than at an ordinary stop.
MIN_STOP_GRACE_NS = 60 * SECOND_NS
# The exit code of a task that did not stop within its grace period.
KILLED = 137

_IDLE = ("/bin/sh", "-c", "trap 'exit 0' TERM; while :; do sleep 1; done")

# On an empty volume, the entrypoints of the PostgreSQL, MySQL and MongoDB images run a temporary
# server that passes health checks, but listens only on a Unix socket or on loopback. This waits for
# any other TCP listener: for 5 minutes while an entrypoint script runs, and otherwise for 30 s.
# It contains no single "|", which nodes reject if the shell has no pipefail option.
WAIT_FOR_SERVER = """(
set +e
budget=300
while [ "$budget" -gt 0 ]; do
  for table in /proc/net/tcp /proc/net/tcp6; do
    [ -r "$table" ] || continue
    while read -r _ address _ state _; do
      case "$state $address" in
        "0A "*7F:*) ;;
        "0A "*01000000:*) ;;
        "0A "*) exit 0 ;;
      esac
    done < "$table"
  done
  if grep -q entrypoint /proc/1/cmdline; then cost=1; else cost=10; fi
  budget=$((budget - cost))
  sleep 1
done
exit 0
) < /dev/null 2> /dev/null
"""

# Logs and temporary files are also written during a load. Scratch volumes are taken to have the
# data only if their changed files have this size, this share of the backup's size, and this
# multiple of the mount's size. Growth would not do: a dump may replace files with smaller ones.
MIN_CHANGED_KIB = 64
MIN_SHARE = 0.25
FACTOR = 4

# Without `find` and `du`, all sizes are 0. There is no single "|"; see `WAIT_FOR_SERVER`.
_WATCH_SCRATCH = """skep_size() (
  set -f; total=0; IFS='
'
  for line in $(find "$@" -type f -exec du -k {{}} + 2> /dev/null < /dev/null || true); do
    kib=${{line%%[!0-9]*}}
    case $kib in [1-9]*) total=$((total + kib)) ;; esac
  done
  echo $total
)
skep_stamp=/dev/shm/skep-load.$$
trap 'rm -f $skep_stamp 2> /dev/null || true' EXIT
(: > $skep_stamp) 2> /dev/null || true
(
{command}
)
skep_kib=$(skep_size {scratch} -newer $skep_stamp)
if [ $skep_kib -ge {min_kib} ] && [ $skep_kib -ge $(({factor} * $(skep_size {own}))) ]; then
  echo {message} >&2
  exit 1
fi
"""


def needs_run(restore: Restore, part: RestorePart) -> bool:
    """Return whether a part has a dump to load or a check to execute."""
    return part.is_dump or bool(restore.check)


def _get_load_command(service: Service, part: RestorePart) -> str:
    """Return the command that loads a part's dump. Raises CallError if there is none."""
    spec = service.spec
    if spec.backup is None or not spec.backup.restore:
        raise failed_precondition(
            f"{part.source} is a dump, but service {spec.name} has no command that loads "
            "it; set x-backup.restore and deploy the stack"
        )
    return spec.backup.restore


def start_run(step: Step[Restore], part: RestorePart, dump_index: int = 0) -> None:
    """Create a run for a part, or for one of its dumps, on behalf of the restore's author.

    Raises:
        CallError: The service cannot load the part, or the author's permissions or quota do not
            allow the run. Nothing is written.
    """
    tx, restore = step.tx, step.state
    parent = find_service(tx, part, dump_index)
    command = _get_load_command(parent, part) if part.is_dump else ""
    attempt = Transaction(tx, tx.now_ns)
    user = permissions.limited_user(tx, act_for(attempt, step.operation.author))
    request = StartOneOffRequest(request_id="", ref=parent.id, spec=OneOffSpec(entrypoint=_IDLE))
    run = create_run(attempt, request, step.new_id)
    slot = part.slot if parent.name == part.service else 0
    task = replace(run.task, slot=slot or run.task.slot, pinned_node_id=None)
    isolated = _isolate(parent.spec.task.run, run.service.spec.task, restore, part)
    mounts = tuple(_select_mounts(tx, restore, part, parent, (task, isolated.run)))
    if not any(mount.source == part.volume for mount in mounts):
        raise failed_precondition(
            f"service {parent.name} no longer mounts volume {part.replaces}, so it cannot load or "
            "check its backups"
        )
    if part.is_dump:
        path = part.dumps[dump_index].path if part.dumps else None
        own = (m for m in mounts if m.source == part.volume and path in (None, get_path(m)))
        targets = {normalize_path(mount.target) for mount in own}
        _check_dump_mount(tx, parent, part, targets)
        if isolated.engine == DOCKER:
            command = WAIT_FOR_SERVER + watch_scratch(command, targets, mounts, part.size_bytes)
    isolated = replace(isolated, run=replace(isolated.run, mounts=mounts))
    spec = replace(run.service.spec, task=isolated)
    one_off = replace(run.one_off, restore_id=step.id)
    attempt.update(replace(run.service, spec=spec, one_off=one_off))
    attempt.update(replace(find(attempt, Revision, revision_id(run.service.id, 1)), spec=spec))
    attempt.update(task)
    writes.check_writes(attempt, user, None if user is None else quotas.count_usage(tx, user))
    quotas.set_owner(attempt, "" if user is None else user.id)
    tx.caller = attempt.caller
    tx.merge(attempt)
    step.update(run_id=run.service.id, load_command=command, is_load_started=False)
    step.update(dump_index=dump_index, is_load_checked=False)


def _isolate(original: RunSpec, task: TaskSpec, restore: Restore, part: RestorePart) -> TaskSpec:
    run = replace(task.run, stop_signal="")
    if part.is_dump:
        grace_ns = max(original.stop_grace_ns, MIN_STOP_GRACE_NS)
        run = replace(original, mounts=run.mounts, stop_grace_ns=grace_ns)
        run = replace(run, ready=None, leader=None, safe_to_stop=None)
    if task.engine == DOCKER:
        shared = {key: "" for key in ("pid", "ipc") if owner_in(getattr(run.container, key))}
        container = replace(run.container, network_mode="none", mac_address="", **shared)
        run = replace(run, container=without_reservations(container))
    placement = Placement(constraints=(f"node.id=={restore.node_id}",))
    return replace(task, run=run, networks=(), placement=placement, reservations=Resources())


def get_task(view: View, restore: Restore) -> Task | None:
    """Return the task of a restore's current run, if it exists."""
    return next(iter(view.tasks_of_service(restore.run_id)), None)


def stop_run(tx: Transaction, restore: Restore) -> bool:
    """Stop a restore's run, and return whether it is known not to be running."""
    task = get_task(tx, restore)
    if task is not None:
        stop_task(tx, task, "its restore is stopping")
    return task is None or task.is_terminal or task.node_id is None


def has_exited_cleanly(task: Task | None) -> bool:
    """Return whether the task of a run has had the time to write all of its data."""
    return (
        task is not None
        and task.status.state in (TaskState.SHUTDOWN, TaskState.COMPLETE)
        and task.status.exit_code != KILLED
    )


def needs_load_check(view: View, restore: Restore) -> bool:
    """Return whether the node must now look for the data of the dump that a run has loaded.

    It cannot look earlier, because some databases write their files only when they exit.
    """
    is_pending = restore.parts[restore.part_index].is_dump and not restore.is_load_checked
    return is_pending and has_exited_cleanly(get_task(view, restore))


def remove_run(tx: Transaction, restore: Restore) -> None:
    """Remove a restore's run, if it exists."""
    if (run := tx.get(Service, restore.run_id)) is not None:
        mark_removed(tx, run)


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
            if get_path(mount) == dump.path and not mount.is_read_only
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
    names = (user.spec.name for user in users if any(map(get_path, user.mounts)))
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


def _check_dump_mount(view: View, service: Service, part: RestorePart, targets: set[str]) -> None:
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
    paths = {get_path(m) for m in mounts if not (m.project and m.project.is_file)} | {""}
    return () if part.is_dump_only else tuple(sorted(paths - {dump.path for dump in part.dumps}))


def _select_mounts(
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


def watch_scratch(
    command: str, targets: Collection[str], mounts: Iterable[Mount], size_bytes: int
) -> str:
    """Return a shell command that also fails if `command` loads its dump into a scratch volume.

    The selected mount need not stay empty in that case: it may receive the server's log. Scratch
    volumes disappear with their task, so the task measures them itself.

    Args:
        command: The service's restore command.
        targets: Where the run mounts the data that the dump stands for.
        mounts: All mounts of the run.
        size_bytes: The size of the backup, or 0 if it is unknown.
    """
    scratch = [m.target for m in mounts if m.kind is MountKind.VOLUME and not m.source]
    if not (scratch and targets):
        return command
    message = (
        f"the data was written to {' or '.join(scratch)}, but the dump stands for {min(targets)}; "
        "mount a named volume where the service stores the dumped data, and select it with "
        "x-backup.volumes"
    )
    return _WATCH_SCRATCH.format(
        command=command,
        scratch=shlex.join(scratch),
        own=shlex.join(sorted(targets)),
        min_kib=max(MIN_CHANGED_KIB, int(size_bytes * MIN_SHARE) // 1024),
        factor=FACTOR,
        message=shlex.quote(message),
    )
