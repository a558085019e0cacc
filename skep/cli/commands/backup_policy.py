"""`skep backup policy` and `skep backup key`."""

from __future__ import annotations

import msgspec

from skep.cli.cluster.session import on_cluster
from skep.cli.errors import Exit, Failure
from skep.cli.parser.backup_policy import PolicyOptions, RecoveryKeyOptions
from skep.cli.terminal import output
from skep.client import Cluster
from skep.domain.messages.backup_policy import BackupPolicyView
from skep.domain.rows.backups import UncoveredData
from skep.domain.spec.backups import BackupPolicy
from skep.explain.backup_status import KEY_ADVICE, format_retention, parse_retention
from skep.explain.text import printable


@on_cluster
async def policy(cluster: Cluster, options: PolicyOptions) -> None:
    """Display the policy or, if any setting is given, change it."""
    has_settings = (options.timezone, options.keep, options.destination) != (None, None, None)
    if options.schedule is None and not has_settings:
        await _show(cluster, options)
    elif options.format != "table" or options.stale:
        raise Failure("--format and --stale cannot be used when changing the policy", Exit.USAGE)
    elif options.schedule != "off":
        await _set(cluster, options)
    elif has_settings:
        raise Failure("--schedule off removes the policy, so it takes no settings", Exit.USAGE)
    else:
        await cluster.backup_policy.remove()
        print("removed the backup policy; existing backups and the recovery key are retained")
        output.warn("only services that set x-backup.schedule are backed up from now on")


async def _set(cluster: Cluster, options: PolicyOptions) -> None:
    """Create or update the policy, and print the recovery key."""
    for flag in ("schedule", "timezone", "destination"):
        if getattr(options, flag) == "":
            raise Failure(f"--{flag} must not be empty", Exit.USAGE)
    try:
        keep = None if options.keep is None else parse_retention(options.keep)
    except ValueError as error:
        raise Failure(f"--keep: {error}", Exit.USAGE) from None
    changes = BackupPolicy(
        schedule=options.schedule or "",
        timezone=options.timezone or "",
        keep=keep,
        destination=options.destination or "",
    )
    view = await cluster.backup_policy.set(changes)
    _print_policy(view, (await cluster.backups.list()).uncovered)
    if not options.quiet:
        print(f"\nRecovery key: {await cluster.backup_policy.recovery_key()}")
        print(KEY_ADVICE)
        if not view.is_key_saved:
            print("Once you have saved it, run: skep backup key --confirm")
    print("\nVolumes are first backed up at the scheduled time. To start now: skep backup run")


async def _show(cluster: Cluster, options: PolicyOptions) -> None:
    """Print the policy and the data that no schedule covers."""
    view = await cluster.backup_policy.get(allow_stale=options.stale)
    uncovered = (await cluster.backups.list(allow_stale=options.stale)).uncovered
    if options.format == "table":
        _print_policy(view, uncovered)
    else:
        document = {"policy": view.policy, "warnings": view.warnings, "uncovered": uncovered}
        output.write(msgspec.to_builtins(document), shape=options.format)


@on_cluster
async def key(cluster: Cluster, options: RecoveryKeyOptions) -> None:
    """Print the recovery key, or record that it is saved."""
    if not options.confirm:
        print(await cluster.backup_policy.recovery_key(allow_stale=options.stale))
    elif options.stale:
        raise Failure("--stale cannot be used with --confirm", Exit.USAGE)
    else:
        await cluster.backup_policy.confirm_key()
        print("recorded that the recovery key is saved outside the cluster")


def _print_policy(view: BackupPolicyView, uncovered: tuple[UncoveredData, ...]) -> None:
    if (policy := view.policy) is None:
        print(
            "The cluster has no backup policy. Create one with: skep backup policy --schedule "
            "@daily"
        )
    else:
        print(f"Schedule:     {policy.schedule} ({policy.timezone})")
        print(f"Keep:         {format_retention(policy.keep)}")
        print(f"Destination:  {policy.destination}")
    if uncovered:
        print("\nNot covered:")
    for data in uncovered:
        user = f" ({data.service})" if data.service else ""
        print(printable(f"  {data.name}{user}: {data.reason}"))
    for warning in view.warnings:
        output.warn(printable(warning))
