"""Flags for `skep events`, `skep top` and `skep ui`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, FilterOptions, ProjectCommandOptions
from skep.cli.parser.options import Parser, count, filtered, seconds, target
from skep.cli.parser.project import project_flags


class EventsOptions(ProjectCommandOptions, FilterOptions):
    """Options for `skep events`."""

    since: int | None
    format: str
    until: int | None
    span_s: float | None
    json: bool
    all: bool


def events(events: Parser) -> None:
    """Add the options of `skep events`."""
    events.options_type = EventsOptions
    project_flags(events).argument("services", "SERVICE", "service of the project", nargs="*")
    events.switch("-a --all", "show the events of the whole cluster")
    events.switch("--json", "print each event as a line of JSON")
    text = "show events after this version; only recent changes are retained (default: now)"
    events.value("--since", "VERSION", text, type=count)
    filtered(events, "service= node= stack= kind=", names="--filter")
    text = "output format: text, the same events as JSON, or each changed object as a line of JSON"
    events.choice("--format", "table|json|objects", text, default="")
    _add_stop_flags(events)
    events.epilog = (
        "Unless you name a project or services, --since, --until, --filter, --format and --timeout "
        "imply --all."
    )


class TopOptions(ProjectCommandOptions):
    """Options for `skep top`."""

    once: bool
    stack: str | None
    sort: str
    all: bool


def top(top: Parser) -> None:
    """Add the options of `skep top`."""
    top.options_type = TopOptions
    project_flags(top).argument("services", "SERVICE", "only list their processes", nargs="*")
    top.switch("-a --all", "display the cluster's dashboard (the default outside a project)")
    top.switch("--once", "print the dashboard once as plain text, and exit")
    top.value("--stack", "STACK", "only show the services of this stack")
    text = "sort order of services (default: services with problems first, then by name)"
    top.choice("--sort", "cpu|memory|name", text, default="")
    top.epilog = "--once, --stack and --sort apply to the dashboard, and imply --all."


class UIOptions(ClusterOptions):
    """Options for `skep ui`."""

    no_browser: bool
    link: bool
    port: int | None


def ui(ui: Parser) -> None:
    """Add the options of `skep ui`."""
    ui.options_type = UIOptions
    target(ui)
    ui.switch("--no-browser", "print the URL without opening a browser")
    ui.switch("--link", "print a single-use login link for the manager-hosted web UI")
    ui.value(
        "--port",
        "N",
        "local port to listen on (default: 7417, or any free port)",
        type=count,
    )


def _add_stop_flags(command: Parser) -> None:
    """Add the flags that stop the event stream."""
    text = "stop after printing all changes up to this version"
    command.value("--until", "VERSION", text, type=count)
    command.value("--timeout", "DURATION", "stop after this duration", dest="span_s", type=seconds)
