"""The isolated one-off runs in which a restore loads a dump or executes a check.

A run has the image, environment and secrets of its service, but no ports and no networks. No client
can therefore reach a database while its dump is loading, and a crash is never hidden by a restart.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.devices import without_reservations
from skep.domain.groups import owner_in
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.restores import Restore, RestorePart
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import DOCKER, Placement, Resources, RunSpec, TaskSpec
from skep.domain.storage import normalize_path
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.dumps import get_path
from skep.manager.operations.core.step import Step
from skep.manager.operations.restores.core.mounts import (
    check_dump_mount,
    find_service,
    select_mounts,
)
from skep.manager.operations.restores.core.scratch import watch_scratch
from skep.manager.workloads.authorization.core import permissions, writes
from skep.manager.workloads.resources.core import quotas
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.find import find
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
    mounts = tuple(select_mounts(tx, restore, part, parent, (task, isolated.run)))
    if not any(mount.source == part.volume for mount in mounts):
        raise failed_precondition(
            f"service {parent.name} no longer mounts volume {part.replaces}, so it cannot load or "
            "check its backups"
        )
    if part.is_dump:
        path = part.dumps[dump_index].path if part.dumps else None
        own = (m for m in mounts if m.source == part.volume and path in (None, get_path(m)))
        targets = {normalize_path(mount.target) for mount in own}
        check_dump_mount(tx, parent, part, targets)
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
    if task is not None and task.is_wanted:
        tx.update(replace(task, desired_state=DesiredState.SHUTDOWN))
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
