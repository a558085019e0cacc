"""Flags for `skep stop`, `start` and `restart`, and for the same commands of `skep stack`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, RolloutOptions
from skep.cli.parser.options import Parser, Subparsers, budget_override, command, seconds, target


class LifecycleOptions(ClusterOptions, RolloutOptions):
    """Options for stopping, starting and restarting the services of a stack."""

    name: str
    files: list[str]
    services: list[str]


def add_stack_commands(stack: Subparsers) -> None:
    """Add `skep stack stop`, `start` and `restart`."""
    for name in ("stop", "start", "restart"):
        text = f"{name} some or all services of a stack"
        parser = command(stack, name, f"lifecycle.{name}", LifecycleOptions, text)
        parser.argument("name", "STACK")
        parser.set_defaults(files=[])
        _add_common(parser)
        if name == "restart":
            budget_override(parser)


def in_project(parser: Parser) -> None:
    """Add the options of `skep stop`, `start` or `restart`."""
    parser.options_type = LifecycleOptions
    text = "stack name (default: the name of the project in the current directory)"
    parser.value("-p --project-name", "STACK", text, dest="name", default="")
    parser.values("-c -f --compose-file --file", "FILE", "stack file of the project", dest="files")
    _add_common(parser)


def restart_in_project(parser: Parser) -> None:
    """Add the options of `skep restart`."""
    in_project(parser)
    budget_override(parser)


def _add_common(parser: Parser) -> None:
    target(parser).argument("services", "SERVICE", "service name (default: all)", nargs="*")
    parser.switch("-d --detach", "exit immediately instead of waiting")
    # In Compose, --timeout sets the stop grace period.
    text = "how long to wait (default: based on the update policies)"
    parser.value("--wait-timeout", "DURATION", text, type=seconds, dest="timeout")
    parser.switch("-q --quiet", "suppress progress output")
