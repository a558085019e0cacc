"""Flags for `skep backup policy` and `skep backup key`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, StaleOptions
from skep.cli.parser.options import Subparsers, command, report, stale, target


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


def add_policy_commands(backup: Subparsers) -> None:
    """Add `skep backup policy` and `skep backup key`."""
    text = "show or change the policy that backs up all volumes and the cluster on a schedule"
    policy = command(
        backup, "policy", "backup_policy.policy", PolicyOptions, text, target, stale, report
    )
    text = "when to back up (initially '0 3 * * *'); 'off' removes the policy, but no backups"
    policy.value("--schedule", "CRON|off", text)
    policy.value("--timezone", "ZONE", "time zone of the schedule (initially UTC)")
    policy.value("--keep", "RULES", "backups to retain (initially last=3,daily=7,weekly=4)")
    policy.value("--destination", "NAME", "where to store backups (initially nodes)")
    policy.switch("-q --quiet", "do not print the recovery key after a change")
    text = "print the recovery key"
    key = command(backup, "key", "backup_policy.key", RecoveryKeyOptions, text, target, stale)
    key.switch("--confirm", "record that the key is saved outside the cluster, without printing it")
