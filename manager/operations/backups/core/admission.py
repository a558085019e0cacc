"""Changes the cluster's backup policy, rejects settings that cannot work, and warns of weak ones.

Only new settings are rejected. A lost node or a restricted destination must not prevent an urgent
release or a rollback, so existing settings produce a warning instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from skep.domain.base import SECOND_NS, replace
from skep.domain.checks.backups import check_policy
from skep.domain.messages.backup_policy import BackupPolicyView
from skep.domain.messages.backups import why_cannot_back_up
from skep.domain.messages.peers import peer_port
from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.backups import (
    DEFAULT_SCHEDULE,
    NODES_DESTINATION,
    BackupPolicy,
    BackupSpec,
    Retention,
)
from skep.domain.spec.schedules import next_run_ns
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import StorageKind, named_targets, normalize_path, storage_of
from skep.errors import CallError
from skep.explain.backup_status import format_retention
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import dumps, retention
from skep.manager.operations.backups.core.coverage import find_mounts, resolve_policy, select_spec
from skep.manager.operations.backups.core.destinations import get_destination
from skep.manager.operations.backups.core.settings import (
    ensure_recovery_key,
    get_settings,
    save_settings,
)
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.resources.core.volume_users import VolumeMatcher

# The leader reads back every backup and stores a row for it, so deployers have limits.
DEPLOYER_RUNS_PER_HOUR = 4
DEPLOYER_RETAINED_BACKUPS = 100

NODES_WARNING = (
    "backups on the cluster's own nodes do not survive the loss of the cluster; an admin can add "
    "S3 or SFTP storage with 'skep backup destination set'"
)

WARNINGS_LIMIT = 100


def check_services(
    tx: Transaction,
    stack: str,
    specs: Mapping[str, ServiceSpec],
    *,
    is_preview: bool,
    is_deploy: bool = False,
) -> tuple[str, ...]:
    """Validate the specs of one request, keyed by their field paths, and return warnings.

    `is_deploy` means that the caller has written the specs, unlike in a rollback. An admin then
    approves their retention.

    Raises:
        CallError: A service has new backup settings that cannot work.
    """
    row = tx.named(Stack, stack)
    if is_preview or (row is not None and row.expires_at_ns is not None):
        schedules = (spec.backup.policy.schedule for spec in specs.values() if spec.backup)
        return ("previews are not backed up; x-backup schedules are ignored",) * any(schedules)
    warnings = _review_retention(tx, stack, specs.values(), is_deploy=is_deploy)
    for field, spec in specs.items():
        if spec.backup is not None and _is_new(tx, row, spec):
            with rejections.attempt(tx):
                _check_service(tx, stack, spec, spec.backup, f"{field}.backup")
        if spec.backup is not None and spec.backup.is_disabled:
            continue
        warnings += _list_bind_warnings(tx, spec)
        warnings += list_warnings(tx, stack, spec)
    return tuple(dict.fromkeys((*_list_dump_warnings(tx, specs.values()), *warnings)))


def _review_retention(
    tx: Transaction, stack: str, specs: Iterable[ServiceSpec], *, is_deploy: bool
) -> list[str]:
    """Return a warning for each shorter retention, and approve it if the caller is an admin.

    Any later change ends the approval, so that nobody can return to a value that was undone.
    """
    warnings, by_name = [], {spec.name: spec for spec in specs}
    for series in tx.all(BackupSeries):
        volume = tx.named(Volume, series.volume) if series.service_stack == stack else None
        if volume is None or (found := _find_keep(tx, series, volume, by_name)) is None:
            continue
        (spec, keep), applied = found, series.applied_policy
        service = tx.named(Service, spec.name)
        is_changed = service is None or service.spec.backup != spec.backup
        is_approved = is_deploy and retention.is_admin_request(tx)
        reviewed = series
        if is_approved or is_changed:
            is_pending = is_approved and applied is not None and applied.keep != keep
            reviewed = replace(series, approved_keep=keep if is_pending else None)
        if reviewed != series:
            tx.update(reviewed)
        minimum = retention.get_minimum(series if is_approved else reviewed)
        if (merged := retention.merge(keep, minimum)) == keep:
            continue
        old, new = map(format_retention, (minimum, keep))
        if is_approved:
            effect = f"changes from {old} to {new}; the next backup deletes the others"
        else:
            effect = (
                f"stays at {format_retention(merged)} until an admin deploys the shorter {new} "
                "with 'skep up' for all services"
            )
        warnings.append(f"{spec.name}: the backup retention of {series.display_name} {effect}")
    return warnings


def _find_keep(
    view: View, series: BackupSeries, volume: Volume, specs: Mapping[str, ServiceSpec]
) -> tuple[ServiceSpec, Retention] | None:
    """Return the spec that sets the retention of a series, even after a rename, and its value."""
    matcher = VolumeMatcher(volume.name)
    for spec in sorted(specs.values(), key=lambda spec: spec.name != series.service):
        mounts = find_mounts(spec, volume, matcher)
        backup = select_spec(spec, mounts) or BackupSpec()
        is_source = spec.name == series.service or backup.policy.keep is not None
        if mounts and is_source and not backup.is_disabled:
            policy = resolve_policy(backup.policy, get_settings(view).policy)
            return spec, policy.keep or Retention()
    return None


def find_cluster_problem(view: View, policy: BackupPolicy, stack: str | None) -> str:
    """Return why no backup can succeed with a resolved policy. Nodes that are down still count."""
    try:
        get_destination(view, policy.destination, stack)
    except CallError as error:
        return error.message
    if not policy.schedule:
        return ""
    reasons = [why_cannot_back_up(node) for node in view.all(Node) if node.runs_tasks]
    if reasons and all(reasons):
        return f"no node can run backups: {reasons[0]}"
    managers = [node for node in view.all(Node) if node.role is NodeRole.MANAGER]
    if managers and all(node.runs_tasks and why_cannot_back_up(node) for node in managers):
        return f"no manager can verify backups: {why_cannot_back_up(managers[0])}"
    stores = sum(bool(peer_port(node.description)) for node in view.all(Node))
    if policy.destination == NODES_DESTINATION and stores < 2:
        return (
            "no other node can store the backups; add a node, or use S3 or SFTP with 'skep backup "
            "destination set'"
        )
    return ""


def list_cluster_warnings(view: View, policy: BackupPolicy) -> Iterator[str]:
    """Yield the warnings about a resolved policy that do not depend on a service."""
    if policy.destination == NODES_DESTINATION:
        yield NODES_WARNING
    if get_settings(view).is_paused:
        yield "backups are paused until an admin runs 'skep cluster resume'"
    nodes = [node for node in view.all(Node) if node.runs_tasks and why_cannot_back_up(node)]
    if nodes:
        names = ", ".join(node.name for node in nodes)
        yield f"volumes on {names} cannot be backed up: {why_cannot_back_up(nodes[0])}"
    if managers := [node.name for node in nodes if node.role is NodeRole.MANAGER]:
        yield f"all backups fail while {' or '.join(managers)} is the leader, which verifies them"


def _is_new(view: View, stack: Stack | None, spec: ServiceSpec) -> bool:
    """Return whether no stored revision of the service has these backup settings and mounts."""
    service = view.named(Service, spec.name)
    known = [] if service is None else [row.spec for row in view.revisions_of(service.id)]
    for revision in () if stack is None else revisions_of(view, stack):
        known += (old for old in revision.spec.services if old.name == spec.name)
    candidates = (old for old in known if old.backup == spec.backup)
    return all(storage_of(old) != storage_of(spec) for old in candidates)


def _check_service(
    tx: Transaction, stack: str, spec: ServiceSpec, backup: BackupSpec, field: str
) -> None:
    if backup.is_disabled:
        return
    policy = resolve_policy(backup.policy, get_settings(tx).policy)
    problem = _find_volume_problem(tx, spec, backup)
    if backup.policy.schedule or backup.policy.destination:
        problem = problem or find_cluster_problem(tx, policy, stack)
    if tx.caller is not None and tx.caller.identity.role.is_limited:
        problem = problem or _find_excess(backup.policy)
    if problem:
        raise failed_precondition(f"{field}: {problem}", field)


def _find_volumes(view: View, spec: ServiceSpec) -> dict[str, tuple[str, bool]]:
    """Map each volume's mount target to the volume's name and whether it is writable."""
    service, named = view.named(Service, spec.name), named_targets(spec)
    tasks = () if service is None else view.tasks_of_service(service.id)
    retained = (pair for task in tasks if task.is_wanted for pair in task.volumes)
    volumes = {target: (name, True) for target, name in retained if target not in named}
    for storage in storage_of(spec):
        if storage.kind is not StorageKind.BIND:
            target = normalize_path(storage.mount.target)
            volumes[target] = storage.name or target, storage.is_writable
    return volumes


def _find_volume_problem(view: View, spec: ServiceSpec, backup: BackupSpec) -> str:
    volumes = _find_volumes(view, spec)
    writable = [target for target, (_, is_writable) in volumes.items() if is_writable]
    targets = list(map(normalize_path, backup.volumes)) or writable
    advice = "mount a named volume there; bind mounts are not backed up"
    if not targets:
        return f"it has no writable volume for its data; {advice}"
    for target in targets:
        if target not in volumes:
            if backup.dump:
                advice += ", and selecting another volume would not restore the dump's data"
            return f"x-backup.volumes lists {target[:200]}, which is not a volume; {advice}"
        if backup.dump and target not in writable:
            return f"a dump cannot be restored into {target}, which is mounted read-only"
    retained = (target for target in volumes if target not in named_targets(spec))
    mounts = dumps.list_dump_mounts(spec, retained)
    return dumps.describe_ambiguity(mounts) if len(mounts) > 1 else ""


def _list_dump_warnings(view: View, specs: Collection[ServiceSpec]) -> Iterator[str]:
    """Yield a warning for each dump that cannot be used once these specs have been written."""
    written = {spec.name: spec for spec in specs}
    current = {row.name: row.spec for row in view.all(Service) if row.one_off is None} | written
    for spec in current.values():
        dump_mounts = dumps.list_dump_mounts(spec)
        if len(dump_mounts) != 1 or not (source := dump_mounts[0].source):
            continue
        users = [
            dumps.VolumeUser(other, mounts, dump_mounts if other is spec else ())
            for other in current.values()
            if (mounts := [mount for mount in other.task.run.mounts if mount.source == source])
        ]
        is_affected = any(user.spec.name in written for user in users)
        if is_affected and (problem := dumps.divide(users).problem):
            yield f"{source}: {problem}"


def _find_excess(policy: BackupPolicy) -> str:
    if policy.keep and sum(msgspec.structs.astuple(policy.keep)) > DEPLOYER_RETAINED_BACKUPS:
        return f"only admins can retain more than {DEPLOYER_RETAINED_BACKUPS} backups of a volume"
    if not policy.schedule:
        return ""
    # Every hour in which a schedule runs has the same minutes, so the first hour is representative.
    hour_ns = 3600 * SECOND_NS
    times_ns = [hour_ns - SECOND_NS]
    for _ in range(DEPLOYER_RUNS_PER_HOUR + 1):
        times_ns.append(next_run_ns(policy.schedule, "UTC", times_ns[-1]) or times_ns[-1] + hour_ns)
    if times_ns[-1] - times_ns[1] < hour_ns:
        return f"only admins can schedule more than {DEPLOYER_RUNS_PER_HOUR} backups per hour"
    return ""


def list_warnings(view: View, stack: str, spec: ServiceSpec) -> Iterator[str]:
    """Yield the warnings about the volumes of a service that has not opted out."""
    backup, cluster_policy = spec.backup or BackupSpec(), get_settings(view).policy
    policy = resolve_policy(backup.policy, cluster_policy)
    if not policy.schedule:
        if spec.backup is not None:
            yield f"{spec.name}: no backups are scheduled; set x-backup.schedule"
        return
    writable = {target for target, (_, writes) in _find_volumes(view, spec).items() if writes}
    if not (writable or backup.volumes):
        return
    if problem := find_cluster_problem(view, policy, stack):
        yield f"{spec.name}: backups will fail: {problem}"
        return
    if backup.volumes and cluster_policy is None:
        for target in sorted(writable - set(map(normalize_path, backup.volumes))):
            yield f"{spec.name}: {target} is not backed up, because x-backup.volumes omits it"
    if writable and not (backup.dump or backup.stop or spec.mode.is_job):
        yield (
            f"{spec.name}: backups are possibly inconsistent, because files are read while it "
            "runs; for a database, set 'dump' or 'stop' in x-backup"
        )
    if cluster_policy is None and policy.destination != NODES_DESTINATION:
        yield (
            "the cluster itself is not backed up, and no backup can be read without its recovery "
            "key; an admin should run 'skep backup policy --schedule @daily' and save the key"
        )
    yield from list_cluster_warnings(view, policy)


def _list_bind_warnings(view: View, spec: ServiceSpec) -> Iterator[str]:
    if spec.backup is None and get_settings(view).policy is None:
        return
    for storage in storage_of(spec):
        if (
            storage.kind is StorageKind.BIND
            and storage.is_writable
            and not storage.is_behind_volume
        ):
            advice = "use a named volume"
            if spec.backup is not None and spec.backup.dump:
                advice = f"if the dumped data is stored there, {dumps.MOVE_TO_VOLUME}"
            yield f"{spec.name}: the bind mount {storage.name} is not backed up; {advice}"


def set_policy(tx: Transaction, changes: BackupPolicy, entropy: bytes) -> BackupPolicyView:
    """Create or update the policy, and create the recovery key from `entropy` if there is none.

    Raises:
        Rejected: The policy is invalid.
        CallError: No backup could succeed with the policy.
    """
    check_policy(changes, "policy")
    current = get_settings(tx).policy or BackupPolicy(schedule=DEFAULT_SCHEDULE)
    policy = resolve_policy(changes, current)
    if problem := find_cluster_problem(tx, policy, None):
        raise failed_precondition(problem)
    inherited = resolve_policy(current, None).keep
    for series in tx.all(BackupSeries) if policy.keep != inherited else ():
        # A series with other counts has its own, or has lost them in a deployer's change.
        if retention.get_minimum(series) == inherited:
            tx.update(replace(series, approved_keep=policy.keep))
    save_settings(tx, replace(ensure_recovery_key(tx, entropy), policy=policy))
    return describe_policy(tx)


def remove_policy(tx: Transaction) -> BackupPolicyView:
    """Remove the policy, but not the key or any backup.

    Raises:
        CallError: There is no policy, or a service's own schedule relies on its settings.
    """
    settings = get_settings(tx)
    if settings.policy is None:
        raise failed_precondition("the cluster has no backup policy")
    # Falling back to the defaults could delete backups, or silently stop off-site backups.
    for service in tx.all(Service):
        backup = service.spec.backup
        if backup is None or not backup.policy.schedule or not _is_backed_up(tx, service):
            continue
        old, new = (resolve_policy(backup.policy, base) for base in (settings.policy, None))
        if (old.destination, old.keep) != (new.destination, new.keep):
            raise failed_precondition(
                f"{service.name} has a backup schedule that inherits the policy's destination or "
                "retention; set 'destination' and 'keep' in its x-backup first"
            )
    save_settings(tx, replace(settings, policy=None))
    return describe_policy(tx)


def require_key(view: View) -> str:
    """Return the recovery key. Raise CallError if the cluster has none yet."""
    key = get_settings(view).recovery_key
    if not key:
        raise failed_precondition(
            "the cluster has no recovery key yet; create it with 'skep backup policy --schedule "
            "@daily'"
        )
    return key


def confirm_key(tx: Transaction) -> BackupPolicyView:
    """Record that the recovery key has been saved. Raise CallError if there is none yet."""
    require_key(tx)
    save_settings(tx, replace(get_settings(tx), is_key_saved=True))
    return describe_policy(tx)


def describe_policy(view: View) -> BackupPolicyView:
    """Return the policy, with warnings about it and about the services that it covers."""
    settings = get_settings(view)
    policy = settings.policy
    warnings = list(dict.fromkeys(_list_warnings(view, policy))) if policy else []
    if (excess := len(warnings) - WARNINGS_LIMIT) > 0:
        warnings[WARNINGS_LIMIT:] = [f"{excess} more warnings are not shown"]
    return BackupPolicyView(
        policy=policy,
        warnings=tuple(warnings),
        has_key=bool(settings.recovery_key),
        is_key_saved=settings.is_key_saved,
    )


def _list_warnings(view: View, policy: BackupPolicy) -> Iterator[str]:
    yield from list_cluster_warnings(view, policy)
    for service in view.all(Service):
        if _is_backed_up(view, service):
            yield from list_warnings(view, stack_name(view, service), service.spec)


def _is_backed_up(view: View, service: Service) -> bool:
    stack = None if service.stack_id is None else view.get(Stack, service.stack_id)
    is_preview = stack is not None and stack.expires_at_ns is not None
    is_disabled = service.spec.backup is not None and service.spec.backup.is_disabled
    return service.one_off is None and not (is_preview or is_disabled or service.is_removing)
