"""Flags for `skep backup`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, ListOptions, StaleOptions
from skep.cli.parser import volume_restore
from skep.cli.parser.destinations import destination
from skep.cli.parser.options import Subparsers, command, listing, report, stale, target


class BackupListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep backup ls` and `skep backup status`."""

    name: str


class BackupRunOptions(ClusterOptions):
    """Options for `skep backup run`."""

    name: str
    check: bool
    detach: bool


class BackupRemoveOptions(ClusterOptions):
    """Options for `skep backup rm`."""

    refs: list[str]
    force: bool


def backup(backup: Subparsers) -> None:
    """Add the commands of `skep backup`."""
    destination(backup)
    _add_policy_commands(backup)
    flags = listing, target, stale
    ls = command(backup, "ls", "volume_backup.ls", BackupListOptions, "list backups", *flags)
    text = "show each volume's backup schedule and problems"
    status = command(backup, "status", "volume_backup.status", BackupListOptions, text, *flags)
    run = command(
        backup, "run", "volume_backup.run", BackupRunOptions, "back up volumes now", target
    )
    for parser in (ls, status, run):
        text = "a volume, service or stack, or 'cluster' (default: all)"
        parser.argument("name", "NAME", text, nargs="?", default="")
    run.switch("--check", "also read all earlier backups, to detect corruption")
    run.switch("-d --detach", "print the IDs of the operations instead of waiting")
    volume_restore.add_backup_commands(backup)
    rm = command(backup, "rm", "volume_backup.rm", BackupRemoveOptions, "delete backups", target)
    rm.refs("ID")
    rm.switch("-f --force", "do not prompt for confirmation")


class PolicyOptions(ClusterOptions, StaleOptions):
    """Options for `skep backup policy`."""

    schedule: str | None
    timezone: str | None
    keep: str | None
    destination: str | None
    quiet: bool
    format: str


class RecoveryKeyOptions(ClusterOptions, StaleOptions):
    """Options for `skep backup key`."""

    confirm: bool


def _add_policy_commands(backup: Subparsers) -> None:
    """Add `skep backup policy` and `skep backup key`."""
    text = "show or change the policy that backs up all volumes and the cluster on a schedule"
    policy = command(
        backup, "policy", "volume_backup.policy", PolicyOptions, text, target, stale, report
    )
    text = "when to back up (initially '0 3 * * *'); 'off' removes the policy, but no backups"
    policy.value("--schedule", "CRON|off", text)
    policy.value("--timezone", "ZONE", "time zone of the schedule (initially UTC)")
    policy.value("--keep", "RULES", "backups to retain (initially last=3,daily=7,weekly=4)")
    policy.value("--destination", "NAME", "where to store backups (initially nodes)")
    policy.switch("-q --quiet", "do not print the recovery key after a change")
    text = "print the recovery key"
    key = command(backup, "key", "volume_backup.key", RecoveryKeyOptions, text, target, stale)
    key.switch("--confirm", "record that the key is saved outside the cluster, without printing it")
