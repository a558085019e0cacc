"""Conversion of a backup's database into the database of a new cluster."""

from __future__ import annotations

from skep.domain.base import ClusterId, replace
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.rows.authority import Authority, Certificate, Revocation
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.git import GitSource
from skep.domain.rows.images import CachedImage, Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.notifications import NotificationChannel
from skep.domain.rows.objects import (
    LAST_TASK_USER,
    TASK_UIDS,
    Cluster,
    IdempotencyRecord,
    Object,
    Service,
    Task,
    TaskUser,
    Volume,
)
from skep.domain.rows.operations import Operation
from skep.domain.rows.pool import StoragePool
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import FIRST_ADMIN, User, UserRole
from skep.manager.database.raft.core.model import RECOVERY_BUMP
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.tables import KINDS, View

# These rows belong to the old cluster's machines and clients. Services get new tasks, and
# the new cluster has its own CA.
_NOT_RESTORED = (
    *(StoragePool, Image, CachedImage, Operation),
    *(Node, Task, IdempotencyRecord, Authority, Certificate, Revocation),
)

# More UIDs than a cluster assigns to stacks between a backup and its restore.
_UIDS_SKIPPED = 1 << 20


def build_restored_database(
    old: Database, cluster_id: ClusterId, block: int, now_ns: int
) -> Database:
    """Build the new cluster's database.

    Its version is higher than any that the old cluster reached. `now_ns` is the current wall time.
    """
    new = Database()
    new.version, new.wall_ns = old.version + RECOVERY_BUMP, old.wall_ns
    for kind in KINDS:
        if kind not in _NOT_RESTORED:
            for row in old.tables.all(kind):
                new.tables.put(_restore_row(row, cluster_id, block))
    new.tables.put(_last_user(new.tables))
    settings = old.tables.get(BackupSettings, SETTINGS_ID)
    if settings is not None or _acts_unattended(old.tables):
        settings = settings or BackupSettings(id=SETTINGS_ID)
        new.tables.put(replace(settings, is_paused=True, restored_at_ns=now_ns, node_labels=()))
    # Managers authenticate callers even before a leader is elected.
    admin = new.tables.get(User, FIRST_ADMIN)
    if admin is None or admin.role is not UserRole.ADMIN:
        new.tables.put(
            User(id=FIRST_ADMIN, role=UserRole.ADMIN, created_at_ns=now_ns, updated_at_ns=now_ns)
        )
    return new


def _acts_unattended(view: View) -> bool:
    """Return whether a cluster sends notifications, runs jobs or makes releases without a user."""
    has_timers = any(row.spec.auto_update or row.spec.is_scheduled for row in view.all(Service))
    return has_timers or bool(view.count(NotificationChannel) or view.count(GitSource))


def _last_user(view: View) -> TaskUser:
    """Return the highest UID to treat as already assigned.

    Stacks created after the backup may have left files on the nodes, and their UIDs must not be
    reused by other stacks.
    """
    last = view.get(TaskUser, LAST_TASK_USER)
    users = view.all(TaskUser) if last is None else (last,)
    position = max((TASK_UIDS.index(user.uid) for user in users), default=0) + _UIDS_SKIPPED
    return TaskUser(id=LAST_TASK_USER, uid=TASK_UIDS[position % len(TASK_UIDS)])


def _restore_row(row: Object, cluster_id: ClusterId, block: int) -> Object:
    match row:
        case User():
            return replace(row, serials=(), expires_at_ns=0)
        case Cluster():
            # The new machine may be public, and an admin of a 0.4.0 cluster was never asked.
            is_public = bool(row.public_listeners)
            row = replace(row, epochs=(), unknown_nodes=(), public_listeners=is_public)
            return replace(row, id=cluster_id, block=block, feature_level=FEATURE_LEVEL)
        case Service():
            memory_bytes = row.spec.task.reservations.memory_bytes or 0
            return replace(_pause_canary(row), holds=(), restored_memory_bytes=memory_bytes)
        case Volume():
            return replace(row, lock=None)
        case Release() | Stack() if row.watch is not None:
            # Crashes in a cluster that is being rebuilt say nothing about a release.
            watch = replace(row.watch, ends_at_ns=row.watch.started_at_ns, suspect="")
            return replace(row, watch=watch)
    return row


def _pause_canary(service: Service) -> Service:
    """Leave an automatic release to a user.

    It may have failed after the backup, and would pass in a cluster that has no clients yet.
    """
    update, canary = service.update, service.canary
    if not (update and canary and canary.phase.is_undecided and service.spec.canary.is_automatic):
        return service
    verdict = canary.verdict if canary.is_held else "the cluster was restored during the release"
    canary = replace(canary, is_held=True, verdict=verdict)
    return replace(service, update=replace(update, canary=canary))
