"""Parts of the command line: commands, and the options that several of them share.

What a command runs is named as "module.function" of `skep.cli.commands`, and imported when it is
called. A command's flags and options class are defined in this package rather than next to its
handler, so that help, completion and the fast path do not have to import the client.
"""

from __future__ import annotations

import argparse
import importlib
import re
from collections.abc import Callable

from skep.cli.options import ClusterOptions, Options
from skep.cli.parser.parser import Parser as Parser

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    Subparsers = argparse._SubParsersAction[Parser]
else:
    Subparsers = argparse._SubParsersAction
Option = Callable[[Parser], object]

TIMEOUT_S = 60.0
PRETTY = "print the most important fields as text"
# Docker's other names.
ALIASES = {"ls": ("list",), "rm": ("remove",)}
# Larger numbers are typing errors.
COUNT_DIGITS = 9
# The commands for which a manager makes what they show: see `skep.cli.cluster.fastpath`.
_QUICK = (
    *("service.ls", "service.ps", "service.ps_anywhere", "service.inspect"),
    *("node.ls", "node.ps", "node.inspect"),
    *("stack.services", "stack.ps", "wholestack.ls", "network.ls", "network.inspect"),
    *("files.ls_configs", "files.ls_secrets", "files.inspect_configs", "files.inspect_secrets"),
)
_UNITS_S = {"": 1.0, "ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def command(  # noqa: PLR0913 - one call declares a whole command
    parent: Subparsers,
    name: str,
    function: str,
    options_type: type[Options],
    text: str,
    *options: Option,
    aliases: tuple[str, ...] = (),
) -> Parser:
    """One command, which runs `function`, with options that it shares with others."""
    command = add_parser(parent, name, text, (*ALIASES.get(name, ()), *aliases))
    command.options_type = options_type
    command.set_defaults(run=loader(function))
    for add in options:
        add(command)
    return command


def loader(path: str) -> Callable[[Options], None]:
    """A function that imports a command and runs it."""

    def run(options: Options) -> None:
        if path in _QUICK and isinstance(options, ClusterOptions):
            quick = importlib.import_module("skep.cli.cluster.fastpath")
            if quick.answered(path, options):
                return
        module, _, function = path.partition(".")
        getattr(importlib.import_module(f"skep.cli.commands.{module}"), function)(options)

    return run


def add_parser(parent: Subparsers, name: str, text: str, aliases: tuple[str, ...] = ()) -> Parser:
    """The parser of one word, which is a command or a group of them."""
    # Scripts outlive releases: an abbreviation that is unique today may not be tomorrow.
    return parent.add_parser(
        name,
        aliases=aliases,
        help=text,
        description=text[0].upper() + text[1:],
        allow_abbrev=False,
    )


# ------------------------------------------------------------------------------ shared options


def target(command: Parser) -> Parser:
    """Options that name the cluster."""
    command.value("--cluster", "NAME", "a local cluster (default: default)")
    command.value("--context", "CONTEXT", "a cluster by its context; see 'skep context ls'")
    text = (
        "managers of any cluster (default: $SKEP_ADDRESS, $SKEP_CONTEXT, the context in use, the "
        "local cluster)"
    )
    command.value("--managers-address", "HOST:PORT,...", text)
    return command


def listing(command: Parser) -> Parser:
    """Options of commands that list objects."""
    text = "or fields of each row, such as '{{.Name}}'"
    command.value("--format", "table|json|yaml", text, type=_list_format, default="table")
    command.switch("-q --quiet", "print only ids")
    command.switch("--no-trunc", "don't shorten ids and errors in tables")
    return command


def _list_format(text: str) -> str:
    if text not in ("table", "json", "yaml"):
        from skep.cli.errors import Failure
        from skep.cli.views import listformat

        try:
            listformat.check(text)
        except Failure as error:
            raise argparse.ArgumentTypeError(str(error).removeprefix("--format: ")) from None
    return text


ANY = "several of a key: any of them"
ANY_BUT_LABELS = "several of a key: any, but all labels"


def filtered(command: Parser, keys: str, how: str = ANY, names: str = "-f --filter") -> Parser:
    """The option that filters a list by keys such as "name= dangling=true|false"."""
    *first, last = keys.split()
    text = f"{', '.join(first)} or {last}; {how}"
    command.value(names, "KEY=VALUE", text, action=_Filter, default={}, const=keys.split())
    return command


class _Filter(argparse.Action):
    """Collects the values of each key in a dict."""

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, text: Any, *_: object
    ) -> None:
        known = dict(each.split("=") for each in self.const)
        key, _, value = text.partition("=")
        if key not in known or not value:
            keys = ", ".join(f"{key}=" for key in known)
            parser.error(f"--filter '{text}' is not known; write one of {keys}")
        if known[key] and value not in known[key].split("|"):
            values = known[key].replace("|", ", ")
            parser.error(f"--filter {key}: '{value}' is not one of {values}")
        found = getattr(namespace, self.dest)
        setattr(namespace, self.dest, {**found, key: [*found.get(key, ()), value]})


def of_services(command: Parser) -> Parser:
    """The filter of lists of services."""
    return filtered(command, "name= id= label=", ANY_BUT_LABELS)


def of_tasks(command: Parser) -> Parser:
    """The filter of lists of tasks."""
    return filtered(command, "name= id= node= desired-state=ready|running|shutdown|remove")


def of_output(logs: Parser) -> None:
    """The options of commands that print tasks' output."""
    logs.switch("-f --follow", "keep printing new output")
    logs.value("--since", "10s|TIME", "print only newer output; TIME is in RFC 3339 format")
    text = "print only the last lines of each task that is there now"
    logs.value("-n --tail", "N|all", text, default="all")
    logs.switch("-a --all", "with --tail, also of ended tasks that were replaced")
    logs.switch("-t --timestamps", "print the time of each line")
    logs.switch("--raw", "print nothing before the lines")
    logs.switch("--no-trunc", "don't shorten ids")
    logs.switch("--no-resolve", "print ids instead of names")


def stale(command: Parser) -> Parser:
    """For reads that are useful without a quorum."""
    command.switch("--stale", "read from any manager that answers; may be outdated")
    return command


def waiting(command: Parser, *, for_updates: bool = False) -> Parser:
    """Options of commands that wait for the result. Updates take as long as their policies say, so
    that the default timeout of those that wait `for_updates` is None."""
    command.switch("-d --detach", "don't wait")
    limit = "as long as updates may take by their policies" if for_updates else f"{TIMEOUT_S:g}s"
    text, default = f"how long to wait (default: {limit})", None if for_updates else TIMEOUT_S
    command.value("--timeout", "DURATION", text, type=seconds, default=default)
    return command


def awaiting(command: Parser) -> Parser:
    """Options of commands that only wait."""
    text = "how long to wait (default: as long as updates may take by their policies)"
    command.value("--timeout", "DURATION", text, type=seconds)
    command.switch("-q --quiet", "don't show progress")
    command.set_defaults(detach=False)
    return command


def details(command: Parser) -> None:
    """Options of commands that show whole objects."""
    command.refs("REF", "a name, an id, or the beginning of an id")
    command.choice("--format", "json|yaml", default="json")


def docker_details(command: Parser, example: str) -> None:
    """The same for objects that have fields by Docker's names, such as the `example`."""
    command.refs("REF", "a name, an id, or the beginning of an id")
    command.switch("--pretty", PRETTY)
    text = f"json, yaml, or fields such as '{example}'"
    command.value("-f --format", "FORMAT", text, default="json")


def report(command: Parser) -> None:
    """The option of commands that print a report."""
    command.choice("--format", "table|json|yaml", default="table")


def local_name(command: Parser) -> None:
    """The option of commands that act on one local cluster."""
    command.add_argument(
        "--name", "--cluster", dest="cluster", default="default", help="default: default"
    )


# -------------------------------------------------------------------------------- types of values


def seconds(text: str) -> float:
    """Seconds in "90", "90s", "1.5m", "1m30s" or "3d"."""
    total, position = 0.0, 0
    for found in re.finditer(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h|d|$)", text):
        if found.start() != position:
            break
        total += float(found.group(1)) * _UNITS_S[found.group(2)]
        position = found.end()
    if not text or position != len(text):
        raise argparse.ArgumentTypeError(f"'{text}' is not a duration; write one like 90s or 2m")
    return total


def count(text: str) -> int:
    """A number of things."""
    if not re.fullmatch("[0-9]+", text):
        raise argparse.ArgumentTypeError(f"'{text}' is not a whole number")
    if len(text) > COUNT_DIGITS:
        raise argparse.ArgumentTypeError(f"'{text}' is too large")
    return int(text)


def size(text: str) -> int:
    """A size in bytes, such as "100M"."""
    from skep.domain.options.values import BadValue, size_bytes

    try:
        return size_bytes(text)
    except BadValue as error:
        raise argparse.ArgumentTypeError(str(error)) from None
