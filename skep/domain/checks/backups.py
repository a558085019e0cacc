"""Stateless validation of backup settings."""

from __future__ import annotations

from skep.domain.options.backups import BACKUP_DEFAULTS, POLICY
from skep.domain.options.option import check
from skep.domain.spec.backups import BackupPolicy, BackupSpec, Retention
from skep.domain.spec.service import ServiceSpec
from skep.errors import invalid_field

VOLUMES_LIMIT = 100


def check_policy(policy: BackupPolicy, field: str) -> None:
    """Validate a backup policy. Raise Rejected if it is invalid."""
    check(policy, POLICY, field, BACKUP_DEFAULTS.policy)
    if policy.keep == Retention():
        raise invalid_field(f"{field}.keep", "must retain at least one backup")


def check_backup(spec: ServiceSpec, field: str) -> None:
    """Reject a service's backup settings if they contradict each other."""
    backup, field = spec.backup, f"{field}.backup"
    if backup is None:
        return
    check_policy(backup.policy, f"{field}.policy")
    if backup.is_disabled and backup != BackupSpec(is_disabled=True):
        raise invalid_field(field, "cannot have other settings if backups are disabled")
    if len(backup.volumes) > VOLUMES_LIMIT:
        raise invalid_field(f"{field}.volumes", f"must not have more than {VOLUMES_LIMIT} items")
    if backup.dump and not backup.restore:
        message = "requires 'restore', a command that loads the dump from stdin"
        raise invalid_field(f"{field}.dump", message)
    if backup.dump and backup.stop:
        message = "cannot be combined with 'dump', which needs a running task; remove one of them"
        raise invalid_field(f"{field}.stop", message)
    if spec.mode.is_job and (backup.dump or backup.stop):
        where = f"{field}.{'dump' if backup.dump else 'stop'}"
        raise invalid_field(where, "requires a long-running service, and this service is a job")
