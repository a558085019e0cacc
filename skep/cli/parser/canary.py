"""The flags of `skep service promote` and `skep service abort`."""

from __future__ import annotations

from skep.cli.options import RolloutOptions, ServiceRefOptions
from skep.cli.parser.options import Subparsers, command, count, target, waiting


class CanaryOptions(ServiceRefOptions, RolloutOptions):
    """Options for `skep service promote` and `skep service abort`."""

    ref: str
    revision: int | None


def add_canary_commands(service: Subparsers) -> None:
    """Add both commands to `skep service`."""
    for name, text in (
        ("promote", "give all traffic to a canary or blue-green release"),
        ("abort", "roll back a canary or blue-green release"),
    ):
        parser = command(service, name, f"canary.{name}", CanaryOptions, text, target)
        waiting(parser, for_updates=True)
        parser.switch("-q --quiet", "suppress progress output")
        parser.argument("ref", "SERVICE")
        text = "fail unless this is the revision being released"
        parser.value("--revision", "REVISION", text, type=count)
