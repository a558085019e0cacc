"""The flags of `skep service approve`."""

from __future__ import annotations

from skep.cli.options import RolloutOptions, ServiceRefOptions
from skep.cli.parser.options import Subparsers, command, count, target, waiting


class ApproveOptions(ServiceRefOptions, RolloutOptions):
    """Options for `skep service approve`."""

    ref: str
    revision: int | None


def add_approve_command(service: Subparsers) -> None:
    """Add `skep service approve`."""
    text = "give all traffic to a canary or blue-green release; 'rollback' aborts it"
    parser = command(service, "approve", "canary.approve", ApproveOptions, text, target)
    waiting(parser, for_updates=True)
    parser.switch("-q --quiet", "suppress progress output")
    parser.argument("ref", "SERVICE")
    text = "fail unless this is the revision being released"
    parser.value("--revision", "REVISION", text, type=count)
