"""Flags of `skep support-bundle`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions
from skep.cli.parser.options import Parser, count, target


class SupportBundleOptions(ClusterOptions):
    """Options for `skep support-bundle`."""

    output: str | None
    tail: int


def bundle(parser: Parser) -> None:
    """Add the options of `skep support-bundle`."""
    parser.options_type = SupportBundleOptions
    target(parser)
    text = "file to create, or - for stdout (default: skep-support-DATE-TIME.tar.gz)"
    parser.value("-o --output", "FILE", text)
    text = "number of log lines per daemon (default: 10000)"
    parser.value("-n --tail", "N", text, type=count, default=10_000)
