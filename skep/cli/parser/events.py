"""`skep events`, `skep top` and `skep ui`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, FilterOptions
from skep.cli.parser.options import Parser, count, filtered, seconds, target


class EventsOptions(ClusterOptions, FilterOptions):
    """Options for `skep events`."""

    since: int | None
    format: str
    until: int | None
    span_s: float | None


def events(events: Parser) -> None:
    """Add the options of `skep events`."""
    events.options_type = EventsOptions
    target(events)
    text = "start after this version; the last 10,000 changes are kept (default: now)"
    events.value("--since", "VERSION", text, type=count)
    filtered(events, "service= node= stack= kind=", names="--filter")
    text = "lines of text, the same as JSON, or each changed object as a line of JSON"
    events.choice("--format", "table|json|objects", text, default="table")
    _ends(events)


class TopOptions(ClusterOptions):
    """Options for `skep top`."""

    once: bool
    stack: str | None
    sort: str


def top(top: Parser) -> None:
    """Add the options of `skep top`."""
    top.options_type = TopOptions
    target(top).switch("--once", "print it once as plain text")
    top.value("--stack", "STACK", "only the services of this stack")
    text = "the order of services (default: those with problems, then by name)"
    top.choice("--sort", "cpu|memory|name", text, default="name")


class UIOptions(ClusterOptions):
    """Options for `skep ui`."""

    no_browser: bool
    link: bool
    port: int | None


def ui(ui: Parser) -> None:
    """Add the options of `skep ui`."""
    ui.options_type = UIOptions
    target(ui)
    ui.switch("--no-browser", "only print the address")
    ui.switch(
        "--link", "print a link to the managers' own page: good for one login, in any browser"
    )
    ui.value(
        "--port", "N", "listen on this port of 127.0.0.1 (default: 7417, or a free one)", type=count
    )


def _ends(command: Parser) -> None:
    """When to stop, other than by Ctrl-C."""
    text = "stop when all changes up to this version have been printed"
    command.value("--until --until-version", "VERSION", text, type=count)
    command.value("--for", "DURATION", "stop after this time", dest="span_s", type=seconds)
