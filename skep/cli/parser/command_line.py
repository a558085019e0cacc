"""The table of top-level commands, and the command-line parsing entry point."""

from __future__ import annotations

import argparse
import functools
import importlib
from collections.abc import Callable, Sequence

from skep.cli.options import Options
from skep.cli.parser.options import Parser, add_parser, loader
from skep.cli.project_directory import is_in_project

# Each entry has the command's name, its handler ("" for a command group), the function in this
# package that adds its flags or subcommands, and its help text.
_TOP_LEVEL_COMMANDS = (
    ("local", "", "cluster.local", "run a cluster on this machine, to try Skep or to develop"),
    (
        "init",
        "bootstrap.init",
        "machine.init",
        "create a cluster on a server over SSH, or on this machine",
    ),
    ("join", "machine.join", "machine.join", "join a cluster as a worker or manager"),
    (
        "leave",
        "machine.leave",
        "machine.leave",
        "leave the cluster and delete node data, to uninstall or reset Skep",
    ),
    (
        "join-token",
        "authority.join_token",
        "machine.join_token",
        "print the command for joining the cluster",
    ),
    ("ca", "authority.authority", "machine.authority", "display or rotate the root CA certificate"),
    ("cluster", "", "cluster.cluster", "manage the cluster's settings, managers and database"),
    ("unlock", "autolock.unlock", "cluster.unlock", "unlock the managers on this machine"),
    ("node", "", "machine.node", "manage nodes"),
    ("service", "", "service.add", "manage services"),
    ("job", "", "service.job", "list jobs, and pause or resume their schedules"),
    ("up", "stack.deploy", "updown.up", "deploy or update the project (also: 'skep deploy')"),
    ("down", "down.down", "updown.down", "remove the project's services, but keep its data"),
    ("pull", "pull.pull", "pull.pull", "fetch the latest images for the next 'skep up'"),
    ("ps", "ps.ps", "everyday.ps", "list tasks (containers), their nodes and ports"),
    ("logs", "logs.of_project", "everyday.logs", "show or follow logs"),
    ("exec", "execute.execute", "everyday.execute", "execute a command in a running service"),
    ("run", "run.run", "tasks.run", "run a job, or a one-off command with a service's settings"),
    ("restart", "lifecycle.restart", "everyday.restart", "restart services with a rolling update"),
    ("stop", "lifecycle.stop", "everyday.stop", "stop services without removing them"),
    ("start", "lifecycle.start", "everyday.start", "start stopped services"),
    ("scale", "service.scale_in_project", "everyday.scale", "set the number of replicas: web=3"),
    ("create", "stack.deploy", "updown.create", "deploy the project without starting it"),
    ("kill", "lifecycle.kill", "everyday.kill", "kill services, or send them a signal"),
    ("rm", "down.rm", "updown.rm", "remove stopped services, but keep their data"),
    ("cp", "copy.copy", "tasks.copy", "copy files to or from a running service"),
    ("build", "build.build", "build.build", "build images without deploying them"),
    ("push", "build.push", "build.push", "push built images to their registries"),
    ("convert", "config.show", "status.config", "same as 'skep config', as in Compose"),
    ("ls", "status.ls", "status.ls", "list the running projects"),
    ("images", "status.images", "status.per_service", "list the images that services run"),
    ("volumes", "status.volumes", "status.per_service", "list the project's volumes"),
    ("port", "status.port", "status.port", "print the published port of a service"),
    ("stats", "status.stats", "status.stats", "display the live resource usage of tasks"),
    ("plan", "plan.plan", "stack.plan", "show what 'skep up' would change"),
    ("why", "why.why", "everyday.why", "explain why services are not running, or are slow"),
    ("history", "history.history", "everyday.history", "list revisions, or compare them"),
    ("rollback", "release.rollback", "everyday.rollback", "undo the latest release"),
    ("stack", "", "stack.stack", "manage stacks (groups of services deployed together)"),
    ("network", "", "network.network", "manage networks"),
    ("ingress", "", "network.ingress", "manage HTTP and HTTPS routing to services"),
    ("config", "", "storage.config", "print the project's merged files, or manage configs"),
    ("secret", "", "storage.secret", "manage secrets"),
    ("image", "", "storage.image", "manage built-in images, and find outdated images"),
    ("registry", "", "storage.registry", "manage registry credentials"),
    ("volume", "", "storage.volume", "manage volumes"),
    ("backup", "", "volume_backup.backup", "manage scheduled backups"),
    ("runs", "run_list.ls", "tasks.runs", "list the runs of jobs, and one-off runs"),
    ("port-forward", "forward.forward", "tasks.forward", "forward local ports to a running task"),
    ("operation", "", "operation.operation", "follow and cancel long-running operations"),
    (
        "events",
        "events.events",
        "events.events",
        "stream the events of the project, or of the cluster",
    ),
    ("notify", "", "notify.notify", "manage notifications about failures"),
    (
        "top",
        "top.top",
        "events.top",
        "list the project's processes, or display a cluster dashboard",
    ),
    ("ui", "ui.ui", "events.ui", "open the web UI"),
    ("import", "", "stack.importers", "import services from another orchestrator"),
    ("user", "", "user.user", "manage users"),
    ("audit", "user.audit", "user.audit", "show the audit log"),
    ("context", "", "user.context", "manage contexts (named cluster connections)"),
    (
        "completion",
        "completion.script",
        "user.completion",
        "generate a shell completion script",
    ),
    ("upgrade", "upgrade.upgrade", "cluster.upgrade", "upgrade Skep on the cluster's nodes"),
    (
        "support-bundle",
        "support.create",
        "support.bundle",
        "collect redacted state and logs for a bug report",
    ),
    ("version", "version.show", "status.version", "show the Skep version"),
)


class _RootParser(Parser):
    """The root parser. Its help lists commands by group."""

    def format_help(self) -> str:
        """Return the help text, with the most common commands first."""
        from skep.cli.parser.examples import GROUPS, examples

        (commands,) = (a for a in self._actions if isinstance(a, argparse._SubParsersAction))
        texts = {action.dest: action.help for action in commands._choices_actions}
        usage = "usage: skep [-p PROJECT] [-f FILE] [--profile NAME] COMMAND [SERVICE...]"
        lines = [usage, "", str(self.description)]
        for title, words in (*GROUPS, ("other commands", " ".join(texts))):
            group_commands = [name for name in words.split() if name in texts]
            lines += ["", f"{title}:"] if group_commands else []
            lines += [f"  {name:<14} {texts.pop(name)}" for name in group_commands]
        return "\n".join(lines) + "\n" + examples(self.prog)


class _Version(argparse.Action):
    """Action for --version, equivalent to `skep version`."""

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, *_: object
    ) -> None:
        handler, options = parse(["version"])
        handler(options)
        parser.exit()


@functools.cache
def root_parser() -> Parser:
    """Return the root parser. Subcommand parsers are built on first use."""
    parser = _RootParser(
        prog="skep",
        description="Run Compose projects as self-healing services on one or more machines.",
    )
    parser.add_argument("-v", "--version", action=_Version, nargs=0, help="show the Skep version")
    commands = parser.add_commands(Parser)
    for name, target, options, text in _TOP_LEVEL_COMMANDS:
        subparser = add_parser(commands, name, text, ("deploy",) if name == "up" else ())
        if target:
            subparser.set_defaults(run=loader(target))
        if options:
            subparser.delay(functools.partial(_fill, options, is_group=not target))
    return parser


def _fill(options: str, parser: Parser, *, is_group: bool) -> None:
    module, _, function = options.partition(".")
    fill = getattr(importlib.import_module(f"skep.cli.parser.{module}"), function)
    fill(parser.add_commands() if is_group else parser)


@functools.cache
def build() -> Parser:
    """Return the root parser with all subcommand parsers built."""
    _complete(root_parser())
    return root_parser()


def _complete(parser: Parser) -> None:
    for action in parser.complete()._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subparser in action.choices.values():
                _complete(subparser)


def names(parser: Parser | None = None, group: str = "") -> dict[str, list[str]]:
    """Return the names of all commands by group, without aliases."""
    by_group: dict[str, list[str]] = {}
    for action in (parser or build())._actions:
        if isinstance(action, argparse._SubParsersAction):
            by_group[group] = [choice.dest for choice in action._choices_actions]
            for name in by_group[group]:
                by_group |= names(action.choices[name], f"{group} {name}".strip())
    return by_group


class CompleteOptions(Options):
    """Options for the hidden `skep __complete`, which completion scripts call."""

    words: list[str]


def _is_project_config(arguments: Sequence[str], flags: Sequence[str]) -> bool:
    """Return whether `skep config` with these arguments is Compose's command, not the group."""
    if arguments and arguments[0] in root_parser().commands()["config"].commands():
        return False
    return bool(flags or (arguments and arguments[0].startswith("-")) or is_in_project())


def _normalize(words: list[str]) -> list[str]:
    """Move project flags behind the command, and select the meaning of `config`."""
    flags: list[str] = []
    if words and words[0].startswith("-"):
        from skep.cli.parser import project

        flags, words = project.split_leading_flags(root_parser(), words)
    if words[:1] == ["config"] and _is_project_config(words[1:], flags):
        words = ["convert", *words[1:]]
    return project.move_leading_flags(root_parser(), flags, words) if flags else words


def parse(arguments: Sequence[str]) -> tuple[Callable[[Options], None], Options]:
    """Parse a command line into its handler and options. Exits with 2 on a usage error.

    Everything after "--" is a command to run, and is not parsed as flags. For commands such as
    `skep exec`, so is everything after the first positional argument.
    """
    words = list(arguments)
    if words[:1] == ["__complete"]:
        # Hidden command used by the completion scripts.
        return loader("completion.complete"), CompleteOptions(words=words[1:])
    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    words = _normalize(words)
    cut = words.index("--") if "--" in words else len(words)
    parser = root_parser()
    values = vars(parser.parse_args(words[:cut]))
    handler, options_type = values.pop("run"), values.pop("options_type")
    needs_command, rest = values.pop("needs_command", False), values.pop("rest", ())
    values.pop("is_rest_command", None)
    tail = words[cut + 1 :]
    timeout_s = values.get("timeout")
    if timeout_s is not None and timeout_s <= 0 and not values.get("detach"):
        parser.error("--timeout must be greater than 0; use --detach to return immediately")
    if "command" in values:
        if rest:
            # The command began before "--", so treat "--" as one of its arguments.
            tail = [*rest, *words[cut:]]
        values["command"] = [*values["command"], *tail]
        if needs_command and not values["command"]:
            parser.error("a command is required; add it at the end, for example: -- sleep 3600")
    elif tail:
        parser.error(f"unexpected command: -- {' '.join(tail)}")
    return handler, options_type(**values)
