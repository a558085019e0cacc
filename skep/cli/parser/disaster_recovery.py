"""Flags for restoring a cluster from a backup destination."""

from __future__ import annotations

from skep.cli.options import ClusterOptions
from skep.cli.parser.destinations import EndpointOptions, endpoint_flags
from skep.cli.parser.options import Parser, Subparsers, command, count, target


class RecoveryOptions(EndpointOptions):
    """Options that `skep init --restore` and `skep cluster restore` share."""

    passphrase_file: str | None
    recovery_key_file: str | None
    worker_credentials: str | None
    at: str | None


class ContinueRestoreOptions(ClusterOptions):
    """Options for `skep cluster continue-restore`."""

    nodes: int | None


class ResumeOptions(ClusterOptions):
    """Options for `skep cluster resume`."""

    force: bool


def recovery_flags(parser: Parser) -> None:
    """Add the flags that apply only if the backup is at a destination."""
    text = "read a destination's recovery key from a file, or '-' for stdin (default: prompt)"
    parser.value("--recovery-key-file", "FILE", text)
    text = "restore the destination's latest backup at or before this time (default: now)"
    parser.value("--at", "TIME", text)
    endpoint_flags(parser)
    text = "the destination's credentials for workers, if they have changed since the backup"
    parser.value("--worker-credentials", "FILE", text)


def node_count_flag(parser: Parser) -> None:
    """Add --nodes."""
    text = "restore data once this many nodes are ready (default: as many as in the old cluster)"
    parser.value("--nodes", "N", text, type=count)


def add_recovery_commands(cluster: Subparsers) -> None:
    """Add `skep cluster continue-restore` and `resume`."""
    text = "follow a restore from a destination, and retry failed steps"
    options = ContinueRestoreOptions
    command(
        cluster,
        "continue-restore",
        "disaster_recovery.retry",
        options,
        text,
        node_count_flag,
        target,
    )
    text = "return to normal operation after a restore, or after managers were reverted"
    resume = command(cluster, "resume", "disaster_recovery.resume", ResumeOptions, text, target)
    resume.switch("--force", "stop or downgrade services on nodes that are ahead of the managers")
