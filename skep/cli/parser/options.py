"""Helpers for declaring commands, and the flags that several commands share.

A command's handler is named as "module.function" in `skep.cli.commands`, and is imported when the
command runs. A command's flags and options class are defined in this package rather than next to
its handler, so that help, completion and the fast path do not have to import the client.
"""

from __future__ import annotations

import argparse
import importlib
import posixpath
import re
from collections.abc import Callable

from skep import portability
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions, Options
from skep.cli.parser.parser import Parser as Parser
from skep.errors import relabel_field

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    Subparsers = argparse._SubParsersAction[Parser]
else:
    Subparsers = argparse._SubParsersAction
Option = Callable[[Parser], object]

TIMEOUT_S = 60.0
PRETTY = "print the information in a human-friendly format"
# The same aliases as in Docker.
ALIASES = {"ls": ("list",), "rm": ("remove",)}
# Longer numbers are assumed to be typos.
COUNT_DIGITS = 9
# Commands that support server-side rendering. See `skep.cli.cluster.fastpath`.
_FAST_PATH_COMMANDS = (
    *("service.ls", "service.ps", "ps.ps", "service.inspect"),
    *("node.ls", "node.ps", "node.inspect"),
    *("stack.services", "stack.ps", "wholestack.ls", "network.ls", "network.inspect"),
    *("files.ls_configs", "files.ls_secrets", "files.inspect_configs", "files.inspect_secrets"),
)
NODE_COMMANDS = (
    *("machine.init", "machine.join", "machine.leave", "nodesetup.setup", "autolock.unlock"),
    *("local.ls", "local.start", "local.stop", "local_cluster.up", "local_cluster.down"),
    *("quorum_recovery.recover", "swarm.import_swarm"),
)
"""The handlers that always act on this machine as a node. Others may call `require_node`."""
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
    """Declare a command that runs the handler `function`, and add the given shared flags."""
    command = add_parser(parent, name, text, (*ALIASES.get(name, ()), *aliases))
    command.options_type = options_type
    command.set_defaults(run=loader(function))
    for add in options:
        add(command)
    return command


def require_node() -> None:
    """Raise Failure unless this installation of Skep can run the daemons."""
    from importlib.util import find_spec

    if not portability.IS_LINUX:
        raise Failure(
            "this command requires a Linux node; run it there, or set up a server from this "
            "machine with 'skep init USER@HOST' or 'skep node add USER@HOST'",
            Exit.USAGE,
        )
    # Unlike the other libraries of the extra, it is unlikely to be installed for another reason.
    if find_spec("pysyncobj") is None:
        raise Failure(
            "this command requires Skep's daemons, but only the client is installed; install "
            "Skep's package, or run \"uv tool install --force '.[node]'\" in a clone",
            Exit.USAGE,
        )


def loader(path: str) -> Callable[[Options], None]:
    """Return a function that imports a command's handler and runs it."""

    def run(options: Options) -> None:
        if path in NODE_COMMANDS:
            require_node()
        if path in _FAST_PATH_COMMANDS and isinstance(options, ClusterOptions):
            fastpath = importlib.import_module("skep.cli.cluster.fastpath")
            if fastpath.try_run(path, options):
                return
        module, _, function = path.partition(".")
        getattr(importlib.import_module(f"skep.cli.commands.{module}"), function)(options)

    return run


def add_parser(parent: Subparsers, name: str, text: str, aliases: tuple[str, ...] = ()) -> Parser:
    """Add the parser for a command or a command group."""
    # Disable abbreviations: a prefix that is unique today may be ambiguous in a later release.
    return parent.add_parser(
        name,
        aliases=aliases,
        help=text,
        description=text[0].upper() + text[1:],
        allow_abbrev=False,
    )


# ------------------------------------------------------------------------------ shared options


def target(command: Parser) -> Parser:
    """Add the flags that select the cluster."""
    command.value("--cluster", "NAME", "name of a local cluster (default: default)")
    return remote_target(command)


def remote_target(command: Parser) -> Parser:
    """Add the flags that select a cluster other than a local one."""
    command.value("--context", "CONTEXT", "name of the context to use; see 'skep context ls'")
    text = (
        "addresses of the managers to connect to (default: $SKEP_ADDRESS, then $SKEP_CONTEXT, the "
        "current context, or the local cluster)"
    )
    command.value("--managers-address", "HOST:PORT,...", text)
    return command


def listing(command: Parser) -> Parser:
    """Add the common flags for list commands."""
    text = "output format, or a template such as '{{.Name}}'"
    command.value("--format", "table|json|yaml", text, type=_list_format, default="table")
    command.switch("-q --quiet", "only display IDs")
    command.switch("--no-trunc", "do not truncate IDs and errors in tables")
    return command


def _list_format(text: str) -> str:
    if text not in ("table", "json", "yaml"):
        from skep.cli.errors import Failure
        from skep.cli.views import listformat

        try:
            listformat.check(text)
        except Failure as error:
            raise argparse.ArgumentTypeError(relabel_field(str(error), "--format", "")) from None
    return text


ANY = "repeat a key to match any of its values"
ANY_BUT_LABELS = "repeat a key to match any of its values, except that all labels must match"


def filtered(
    command: Parser, keys: str, repeat_help: str = ANY, names: str = "-f --filter"
) -> Parser:
    """Add --filter with the given keys, such as "name= dangling=true|false"."""
    *first, last = keys.split()
    text = f"filter output by {', '.join(first)} or {last}; {repeat_help}"
    command.value(names, "KEY=VALUE", text, action=_Filter, default={}, const=keys.split())
    return command


class _Filter(argparse.Action):
    """Action that collects the values of each filter key in a dict."""

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, text: Any, *_: object
    ) -> None:
        allowed = dict(entry.split("=") for entry in self.const)
        key, _, value = text.partition("=")
        if key not in allowed or not value:
            keys = ", ".join(f"{key}=" for key in allowed)
            parser.error(f"invalid filter '{text}': must be one of {keys}")
        if allowed[key] and value not in allowed[key].split("|"):
            values = allowed[key].replace("|", ", ")
            parser.error(f"invalid --filter {key} '{value}': must be one of {values}")
        filters = getattr(namespace, self.dest)
        setattr(namespace, self.dest, {**filters, key: [*filters.get(key, ()), value]})


def service_filter(command: Parser) -> Parser:
    """Add --filter for service lists."""
    return filtered(command, "name= id= label=", ANY_BUT_LABELS)


def task_filter(command: Parser) -> Parser:
    """Add --filter for task lists."""
    return filtered(command, "name= id= node= desired-state=ready|running|shutdown|remove")


def log_flags(logs: Parser, raw_flag: str = "--raw") -> None:
    """Add the common flags for log commands."""
    logs.switch("-f --follow", "follow log output")
    logs.value(
        "--since", "10s|TIME", "show logs since a relative duration or an RFC 3339 timestamp"
    )
    logs.value("--until", "10s|TIME", "show logs before a relative duration or a timestamp")
    logs.value("--grep", "PATTERN", "only show lines that match this RE2 regular expression")
    text = "only show the logs of this revision of one stack or service"
    logs.value("--revision", "REVISION", text, type=count)
    text = "number of lines to show from the end of each current task's log"
    logs.value("-n --tail", "N|all", text, default="all")
    logs.switch("-a --all", "with --tail, also include terminated tasks that have been replaced")
    logs.switch("-t --timestamps", "show timestamps")
    text = "do not prefix lines with the task name"
    logs.add_argument(raw_flag, action="store_true", dest="raw", help=text)
    logs.switch("--no-trunc", "do not truncate IDs")
    logs.switch("--no-resolve", "do not map IDs to names")


def stale(command: Parser) -> Parser:
    """Add --stale, which allows reads without a quorum."""
    command.switch("--stale", "read from any reachable manager; the data may be outdated")
    return command


def waiting(command: Parser, *, for_updates: bool = False) -> Parser:
    """Add --detach and --timeout to a command that waits for its result.

    With `for_updates`, the default timeout is None, and the update policies determine the limit.
    """
    command.switch("-d --detach", "exit immediately instead of waiting")
    limit = "based on the update policies" if for_updates else f"{TIMEOUT_S:g}s"
    text, default = f"how long to wait (default: {limit})", None if for_updates else TIMEOUT_S
    command.value("--timeout", "DURATION", text, type=seconds, default=default)
    return command


def wait_timeout(command: Parser, basis: str) -> None:
    """Add Compose's --wait-timeout, for which 0 is the default."""
    text = f"how long to wait (default: based on {basis})"
    command.value("--wait-timeout", "DURATION", text, type=_seconds_or_default, dest="timeout")


def _seconds_or_default(text: str) -> float | None:
    return seconds(text) or None


def stop_timeout(command: Parser) -> None:
    """Add Compose's --timeout, which is a grace period and does not limit the wait."""
    text = "kill tasks this long after their stop signal (default: their stop_grace_period)"
    command.value("-t --timeout", "SECONDS", text, type=count, dest="grace_s")


def retention_waiver(command: Parser) -> None:
    """Add --no-retain to a command that replaces a volume's data."""
    text = "do not retain the replaced data, and delete it first if the new data fits only then"
    command.switch("--no-retain", text)


def retained_copy(command: Parser, text: str) -> None:
    """Add --retained, which selects a retained copy of a volume."""
    text += ": its ID in 'skep volume ls', or the node of an old copy"
    command.value("--retained", "ID", text, type=nonempty)


def key_flag(command: Parser, secret: str) -> None:
    """Add --key-file, which replaces the prompt for a secret such as "the unlock key"."""
    text = f"read {secret} from a file, or '-' for stdin (default: prompt)"
    command.value("--key-file", "FILE", text)


def nonempty(text: str) -> str:
    """Reject an unset shell variable, which would otherwise select the default."""
    if not text:
        raise argparse.ArgumentTypeError("must not be empty")
    return text


def budget_override(command: Parser, *, has_force: bool = False) -> None:
    """Add --ignore-budget, with the alias --force unless the command already has such a flag."""
    names = "--ignore-budget" if has_force else "--force --ignore-budget"
    text = "override disruption budgets and safe-to-stop checks, which can cost the quorum"
    command.add_argument(*names.split(), action="store_true", dest="ignore_budget", help=text)


def storage_confirmation(command: Parser) -> None:
    """Add --accept-new-storage."""
    text = "do not prompt before starting a service with other storage in place of its data"
    command.switch("--accept-new-storage", text)


def port_confirmation(command: Parser) -> None:
    """Add --yes to a command that asks nothing else."""
    command.switch("-y --yes", "do not prompt before publishing a database on a public address")


def wait_only_flags(command: Parser) -> Parser:
    """Add the common flags for `wait` commands."""
    text = "how long to wait (default: based on the update policies)"
    command.value("--timeout", "DURATION", text, type=seconds)
    command.switch("-q --quiet", "suppress progress output")
    command.set_defaults(detach=False)
    return command


def details(command: Parser) -> None:
    """Add the arguments and flags of `inspect` commands."""
    command.refs("REF", "name, ID or ID prefix")
    command.choice("--format", "json|yaml", "output format (default: json)", default="json")


def docker_details(command: Parser, example: str) -> None:
    """Add the arguments and flags of `inspect` commands that support Docker-style templates."""
    command.refs("REF", "name, ID or ID prefix")
    command.switch("--pretty", PRETTY)
    text = f"output format: json, yaml, or a template such as '{example}'"
    command.value("-f --format", "FORMAT", text, default="json")


def report(command: Parser) -> None:
    """Add --format to a command that prints a report."""
    command.choice("--format", "table|json|yaml", "output format (default: table)", default="table")


def local_name(command: Parser) -> None:
    """Add --name to a command that acts on one local cluster."""
    command.add_argument(
        "--name",
        "--cluster",
        dest="cluster",
        default="default",
        help="name of the local cluster (default: default)",
    )


# ------------------------------------------------------------------------------------ value types


def seconds(text: str) -> float:
    """Parse a duration such as "90", "90s", "1.5m", "1m30s" or "3d" into seconds."""
    total, position = 0.0, 0
    for match in re.finditer(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h|d|$)", text):
        if match.start() != position:
            break
        total += float(match.group(1)) * _UNITS_S[match.group(2)]
        position = match.end()
    if not text or position != len(text):
        raise argparse.ArgumentTypeError(
            f"invalid duration '{text}': use a value such as 90s or 2m"
        )
    return total


def node_timeout(text: str) -> float:
    """Parse a node timeout into seconds."""
    from skep.domain.base import SECOND_NS
    from skep.domain.node_timeout import MAX_NODE_TIMEOUT_NS, MIN_NODE_TIMEOUT_NS

    if not MIN_NODE_TIMEOUT_NS <= seconds(text) * SECOND_NS <= MAX_NODE_TIMEOUT_NS:
        raise argparse.ArgumentTypeError(f"invalid value '{text}': must be between 6s and 10m")
    return seconds(text)


def node_timeout_flag(command: Parser) -> None:
    """Add --node-timeout, which sets the node timeout of the cluster."""
    text = "how long a node may be silent before its tasks are replaced, from 6s (default) to 10m"
    command.value("--node-timeout", "DURATION", text, dest="node_timeout_s", type=node_timeout)


def count(text: str) -> int:
    """Parse a non-negative integer."""
    if not re.fullmatch("[0-9]+", text):
        raise argparse.ArgumentTypeError(f"invalid value '{text}': must be a non-negative integer")
    if len(text) > COUNT_DIGITS:
        raise argparse.ArgumentTypeError(f"'{text}' is too large")
    return int(text)


def size(text: str) -> int:
    """Parse a size such as "100M" into bytes."""
    from skep.domain.options.values import BadValue, size_bytes

    try:
        return size_bytes(text)
    except BadValue as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def add_file_choices(command: Parser) -> None:
    """Add --use-local and --use-node."""
    text = (
        "write the project's version of this path in a writable mount, even if it has changed on "
        "the node; untracked files are copied only if Git tracks nothing in PATH; can be repeated"
    )
    command.values("--use-local", "PATH", text, type=_normalize_path)
    text = "keep the node's version of this path in a writable mount; can be repeated"
    command.values("--use-node", "PATH", text, type=_normalize_path)


def _normalize_path(text: str) -> str:
    return posixpath.normpath(nonempty(text))
