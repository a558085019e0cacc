"""All commands: the first words of the command line, and where the rest of it is defined."""

from __future__ import annotations

import argparse
import functools
import importlib
from collections.abc import Callable, Sequence

from skep.cli.options import Options
from skep.cli.parser.options import Parser, add_parser, loader

# The name; what it runs ("" for a group of commands); the function of this package that adds its
# options, or its commands; and what it does.
_FIRST_WORDS = (
    ("up", "up.up", "cluster.up", "start a cluster on this machine, and deploy a stack"),
    ("down", "up.down", "cluster.down", "stop a local cluster and remove everything it left"),
    ("local", "", "cluster.local", "manage the processes of a local cluster"),
    ("init", "machine.init", "machine.init", "create a cluster with this machine as its manager"),
    ("join", "machine.join", "machine.join", "join this machine to a cluster"),
    ("leave", "machine.leave", "machine.leave", "remove this machine from its cluster"),
    (
        "join-token",
        "machine.join_token",
        "machine.join_token",
        "print the command by which other machines join",
    ),
    ("ca", "", "machine.authority", "manage the cluster's certificate authority"),
    ("machine", "", "machine.machine", "join other machines to the cluster"),
    ("cluster", "", "cluster.cluster", "manage the database, its backups and its unlock key"),
    ("unlock", "autolock.unlock", "cluster.unlock", "unlock the managers on this machine"),
    ("manager", "", "cluster.manager", "manage managers, which hold the cluster's database"),
    ("node", "", "machine.node", "manage nodes"),
    ("service", "", "service.add", "manage services"),
    ("job", "", "service.job", "manage jobs: services whose tasks run to completion"),
    ("deploy", "stack.deploy", "stack.deploy", "create or update the stack of compose.yaml"),
    ("stack", "", "stack.stack", "manage stacks: sets of services that are deployed together"),
    ("network", "", "network.network", "manage networks"),
    ("ingress", "", "network.ingress", "route requests to services by host name, with HTTPS"),
    ("config", "", "storage.config", "manage configs: files for tasks"),
    ("secret", "", "storage.secret", "manage secrets: files for tasks that users can't read back"),
    ("image", "", "storage.image", "manage the images that the cluster keeps itself"),
    ("registry", "", "storage.registry", "manage the nodes' logins to image registries"),
    ("volume", "", "storage.volume", "manage named volumes"),
    ("storage", "", "storage.storage", "store shared volumes on the cluster's own nodes"),
    ("ps", "service.ps_anywhere", "service.ps", "list the tasks that should run, and where"),
    ("scale", "service.scale", "service.scale", "set the replicas of services"),
    ("logs", "logs.logs", "service.logs", "print the output of services, stacks or tasks"),
    ("exec", "execute.execute", "service.execute", "run a program inside a running task"),
    ("events", "events.events", "events.events", "print what happens in the cluster"),
    ("top", "top.top", "events.top", "show the cluster's state, live"),
    ("ui", "ui.ui", "events.ui", "open a web page that shows the cluster, live"),
    ("import", "", "stack.bring", "take over the services of another orchestrator"),
    ("user", "", "people.user", "manage users"),
    ("audit", "user.audit", "people.audit", "list who changed what, and when"),
    ("context", "", "people.context", "manage contexts: names for clusters"),
    (
        "completion",
        "completion.script",
        "people.completion",
        "print the completion script of a shell",
    ),
    ("upgrade", "upgrade.upgrade", "cluster.upgrade", "install another release on the nodes"),
    ("version", "version.show", "", "print the version"),
)


class _Top(Parser):
    """The parser of the whole command line, whose help lists commands by groups."""

    def format_help(self) -> str:
        """The commands that people begin with come first."""
        from skep.cli.parser.examples import GROUPS, examples

        (commands,) = (a for a in self._actions if isinstance(a, argparse._SubParsersAction))
        texts = {each.dest: each.help for each in commands._choices_actions}
        lines = ["usage: skep COMMAND ...", "", str(self.description)]
        for title, words in (*GROUPS, ("more", " ".join(texts))):
            found = [name for name in words.split() if name in texts]
            lines += ["", f"{title}:"] if found else []
            lines += [f"  {name:<11} {texts.pop(name)}" for name in found]
        return "\n".join(lines) + "\n" + examples(self.prog)


class _Version(argparse.Action):
    """Does what the version command does."""

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, *_: object
    ) -> None:
        loader("version.show")(Options())
        parser.exit()


@functools.cache
def top() -> Parser:
    """The parser of the whole command line, which creates those of commands when it needs them."""
    parser = _Top(prog="skep", description="Run services across machines, and keep them running.")
    parser.add_argument("--version", action=_Version, nargs=0, help="print the version")
    commands = parser.add_commands(Parser)
    for name, target, options, text in _FIRST_WORDS:
        word = add_parser(commands, name, text)
        if target:
            word.set_defaults(run=loader(target))
        if options:
            word.delay(functools.partial(_fill, options, is_group=not target))
    return parser


def _fill(options: str, parser: Parser, *, is_group: bool) -> None:
    module, _, function = options.partition(".")
    fill = getattr(importlib.import_module(f"skep.cli.parser.{module}"), function)
    fill(parser.add_commands() if is_group else parser)


@functools.cache
def build() -> Parser:
    """The same, with all of them created."""
    _complete(top())
    return top()


def _complete(parser: Parser) -> None:
    for action in parser.complete()._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in action.choices.values():
                _complete(each)


def names(parser: Parser | None = None, group: str = "") -> dict[str, list[str]]:
    """The names of all commands by group, without their aliases."""
    found: dict[str, list[str]] = {}
    for action in (parser or build())._actions:
        if isinstance(action, argparse._SubParsersAction):
            found[group] = [each.dest for each in action._choices_actions]
            for name in found[group]:
                found |= names(action.choices[name], f"{group} {name}".strip())
    return found


class CompleteOptions(Options):
    """Options for the hidden `skep __complete`, which completion scripts call."""

    words: list[str]


def parse(arguments: Sequence[str]) -> tuple[Callable[[Options], None], Options]:
    """Parse a command line into its handler and options. Exits with 2 on a usage error.

    What follows "--" is a command to run, word by word, and so is what follows the first argument
    of commands that end with one: nothing in it is an option of ours.
    """
    words = list(arguments)
    if words[:1] == ["__complete"]:
        # For completion scripts.
        return loader("completion.complete"), CompleteOptions(words=words[1:])
    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    cut = words.index("--") if "--" in words else len(words)
    parser = top()
    values = vars(parser.parse_args(words[:cut]))
    handler, options_type = values.pop("run"), values.pop("options_type")
    needs_command, rest = values.pop("needs_command", False), values.pop("rest", ())
    values.pop("is_rest_command", None)
    tail = words[cut + 1 :]
    timeout_s = values.get("timeout")
    if timeout_s is not None and timeout_s <= 0 and not values.get("detach"):
        parser.error("--timeout 0 leaves no time to wait; use --detach, which doesn't wait")
    if "command" in values:
        if rest:
            # This command has begun before the "--", which is a word of it.
            tail = [*rest, *words[cut:]]
        values["command"] = [*values["command"], *tail]
        if needs_command and not values["command"]:
            parser.error("what to run is missing; add it at the end, as in: -- sleep 3600")
    elif tail:
        parser.error(f"this takes no command: -- {' '.join(tail)}")
    return handler, options_type(**values)
