"""Flags for `skep backup policy` and `skep backup key`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, StaleOptions
from skep.cli.parser.options import Subparsers, add_parser, command, report, stale, target


class PolicySetOptions(ClusterOptions):
    """Options for `skep backup policy set`."""

    schedule: str | None
    timezone: str | None
    keep: str | None
    destination: str | None
    no_key: bool


class PolicyShowOptions(ClusterOptions, StaleOptions):
    """Options for `skep backup policy show`."""

    format: str


class RecoveryKeyOptions(ClusterOptions, StaleOptions):
    """Options for `skep backup key`."""


def add_policy_commands(backup: Subparsers) -> None:
    """Add `skep backup policy` and `skep backup key`."""
    policy = add_parser(backup, "policy", "manage the cluster-wide backup policy").add_commands()
    text = "back up all volumes and the cluster on a schedule"
    change = command(policy, "set", "backup_policy.set_policy", PolicySetOptions, text, target)
    change.value("--schedule", "CRON", "when to back up (initially '0 3 * * *')")
    change.value("--timezone", "ZONE", "time zone of the schedule (initially UTC)")
    change.value("--keep", "RULES", "backups to retain (initially last=3,daily=7,weekly=4)")
    change.value("--destination", "NAME", "where to store backups (initially nodes)")
    change.switch("--no-key", "do not print the recovery key")
    text = "show the policy and what it does not cover"
    command(policy, "show", "backup_policy.show", PolicyShowOptions, text, target, stale, report)
    text = "remove the policy, and retain existing backups"
    command(policy, "rm", "backup_policy.rm", ClusterOptions, text, target)
    text = "print the recovery key"
    command(backup, "key", "backup_policy.key", RecoveryKeyOptions, text, target, stale)
