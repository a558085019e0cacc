"""The isolated one-off runs in which a restore loads a dump or executes a check.

A run has the image, environment and secrets of its service, but no ports and no networks. No client
can therefore reach a database while its dump is loading, and a crash is never hidden by a restart.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, Task, Volume, revision_id
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import DOCKER, Placement, Resources, RunSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import normalize_path
from skep.domain.volumes import slot_name_of
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.step import Step
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core import permissions, writes
from skep.manager.workloads.resources.core import quotas
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.stacks.core.oneoffs import create_run

# A database has much more to write after a bulk load than at an ordinary stop.
MIN_STOP_GRACE_NS = 60 * SECOND_NS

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


def needs_run(restore: Restore, part: RestorePart) -> bool:
    """Return whether a part has a dump to load or a check to execute."""
    return part.is_dump or bool(restore.check)


def get_load_command(view: View, part: RestorePart) -> str:
    """Return the command that loads a part's dump. Raises CallError if there is none."""
    spec = _get_service(view, part).spec
    if spec.backup is None or not spec.backup.restore:
        raise failed_precondition(
            f"{part.source} is a dump, but service {spec.name} has no command that loads "
            "it; set x-backup.restore and deploy the stack"
        )
    return (WAIT_FOR_SERVER if spec.task.engine == DOCKER else "") + spec.backup.restore


def _get_service(view: View, part: RestorePart) -> Service:
    service = view.named(Service, part.service)
    if service is None:
        raise failed_precondition(
            f"service {part.service} is needed to {'load' if part.is_dump else 'check'} "
            f"{part.source}, but no longer exists; deploy it first"
        )
    return service


def start_run(step: Step[Restore], part: RestorePart) -> None:
    """Create a part's run on behalf of the restore's author.

    Raises:
        CallError: The service cannot load the part, or the author's permissions or quota do not
            allow the run. Nothing is written.
    """
    tx, restore = step.tx, step.state
    parent = _get_service(tx, part)
    command = get_load_command(tx, part) if part.is_dump else ""
    attempt = Transaction(tx, tx.now_ns)
    user = permissions.limited_user(tx, act_for(attempt, step.operation.author))
    request = StartOneOffRequest(request_id="", ref=parent.id, spec=OneOffSpec(entrypoint=_IDLE))
    run = create_run(attempt, request, step.new_id)
    task = replace(run.task, slot=part.slot or run.task.slot, pinned_node_id=None)
    isolated = _isolate(parent.spec.task.run, run.service.spec.task, restore, part)
    mounts = tuple(_select_mounts(tx, restore, part, task, isolated.run))
    if not any(mount.source == part.volume for mount in mounts):
        raise failed_precondition(
            f"service {parent.name} no longer mounts volume {part.replaces}, so it cannot load or "
            "check its backups"
        )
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


def _isolate(original: RunSpec, task: TaskSpec, restore: Restore, part: RestorePart) -> TaskSpec:
    run = replace(task.run, stop_signal="SIGTERM")
    if part.is_dump:
        grace_ns = max(original.stop_grace_ns, MIN_STOP_GRACE_NS)
        run = replace(original, mounts=run.mounts, ready=None, leader=None, stop_grace_ns=grace_ns)
    if task.engine == DOCKER:
        run = replace(run, container=replace(run.container, network_mode="none", mac_address=""))
    placement = Placement(constraints=(f"node.id=={restore.node_id}",))
    return replace(task, run=run, networks=(), placement=placement, reservations=Resources())


def _select_mounts(
    view: View, restore: Restore, part: RestorePart, task: Task, run: RunSpec
) -> Iterator[Mount]:
    """Yield a run's mounts. Storage that it must not touch becomes an anonymous volume."""
    parent, node = _get_service(view, part), view.get(Node, restore.node_id or "")
    is_real = restore.target in (RestoreTarget.EXISTING, RestoreTarget.LOST)
    restored = {other.volume for other in restore.parts}
    for mount in run.mounts:
        if mount.kind not in (MountKind.VOLUME, MountKind.BIND) or not mount.source:
            yield mount
            continue
        name = slot_name_of(mount, parent.spec, task, stack_name(view, parent), node)
        is_bind = mount.kind is MountKind.BIND
        if name == part.replaces:
            if not is_real:
                driver = find(view, Volume, part.volume).driver
                mount = replace(mount, driver=driver, driver_options=())
            yield replace(mount, source=part.volume)
        elif (is_bind and mount.is_read_only and part.is_dump) or (
            is_real and (name in restored or _is_on_node(view, name, restore))
        ):
            yield mount
        elif parent.spec.task.engine == DOCKER and not mount.is_read_only:
            may_be_file = is_bind or (mount.project and mount.project.is_file)
            if not may_be_file:
                yield Mount(kind=MountKind.VOLUME, target=mount.target)


def _is_on_node(view: View, name: str, restore: Restore) -> bool:
    volume = view.named(Volume, normalize_path(name) if name.startswith("/") else name)
    if volume is None or volume.lost or volume.lock is not None:
        return False
    return not volume.locations or any(at.node_id == restore.node_id for at in volume.locations)


def get_task(view: View, restore: Restore) -> Task | None:
    """Return the task of a restore's current run, if it exists."""
    return next(iter(view.tasks_of_service(restore.run_id)), None)


def stop_run(tx: Transaction, restore: Restore) -> bool:
    """Stop a restore's run, and return whether it is known not to be running."""
    task = get_task(tx, restore)
    if task is not None and task.is_wanted:
        tx.update(replace(task, desired_state=DesiredState.SHUTDOWN))
    return task is None or task.is_terminal or task.node_id is None


def remove_run(tx: Transaction, restore: Restore) -> None:
    """Remove a restore's run, if it exists."""
    if (run := tx.get(Service, restore.run_id)) is not None:
        mark_removed(tx, run)
