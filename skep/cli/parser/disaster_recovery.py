"""Flags for restoring a cluster from a backup destination."""

from __future__ import annotations

from skep.cli.options import ClusterOptions
from skep.cli.parser.destinations import EndpointOptions, endpoint_flags
from skep.cli.parser.options import Parser, Subparsers, command, count, key_flag, target


class RecoveryOptions(EndpointOptions):
    """Options that `skep init --restore` and `skep cluster restore` share."""

    key_file: str | None
    nodes: int | None
    worker_credentials: str | None
    at: str | None


class ResumeOptions(ClusterOptions):
    """Options for `skep cluster resume`."""

    force: bool


def recovery_flags(parser: Parser) -> None:
    """Add the flags of `RecoveryOptions`."""
    key_flag(parser, "the backup file's passphrase, or the destination's recovery key,")
    text = "restore the destination's latest backup at or before this time (default: now)"
    parser.value("--at", "TIME", text)
    endpoint_flags(parser)
    text = "the destination's credentials for workers, if they have changed since the backup"
    parser.value("--worker-credentials", "FILE", text)
    text = "restore data once this many nodes are ready (default: as many as in the old cluster)"
    parser.value("--nodes", "N", text, type=count)


def add_resume_command(cluster: Subparsers) -> None:
    """Add `skep cluster resume`."""
    text = "return to normal operation after a restore, or after managers were reverted"
    resume = command(cluster, "resume", "cluster_resume.resume", ResumeOptions, text, target)
    resume.switch("--force", "stop or downgrade services on nodes that are ahead of the managers")
