"""Lists the words that may follow on an unfinished command line, by the parser itself."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Iterable, Sequence

from skep.cli.options import ClusterOptions, NameQueryOptions
from skep.cli.parser.parser import Parser

FILES = ":files"
"""Stands for the names of files, which the shell completes."""

Names = Callable[[str, NameQueryOptions], Iterable[str]]
"""Finds names of a kind, such as "services", in the cluster that options mean. The first argument
of the line is their `of`."""

# Kinds of names, by what help texts call a value.
_BY_METAVAR = {
    "SERVICE": "services",
    "JOB": "jobs",
    "NODE": "nodes",
    "MANAGER": "nodes",
    "STACK": "stacks",
    "TASK": "tasks",
    "NETWORK": "networks",
    "CONFIG": "configs",
    "SECRET": "secrets",
    "VOLUME": "volumes",
    "REGISTRY": "registries",
    "CONTEXT": "contexts",
    "REVISION": "revisions",
    "FILE": FILES,
    "FOLDER": FILES,
}
_BY_GROUP = {
    ("service", "REF"): "services",
    ("node", "REF"): "nodes",
    ("network", "REF"): "networks",
    ("config", "REF"): "configs",
    ("secret", "REF"): "secrets",
    ("volume", "REF"): "volumes",
    ("manager", "NAME"): "nodes",
    ("local", "NAME"): "processes",
    ("service", "A"): "revisions",
    ("service", "B"): "revisions",
}
_BY_DEST = {"cluster": "clusters", "context": "contexts", "files": FILES, "file": FILES}


class _Line:
    """A command line up to the word at the cursor."""

    def __init__(self, top: Parser) -> None:
        self.parser = top.complete()
        self.arguments: list[str] = []
        # The option that waits for its value.
        self.pending: argparse.Action | None = None
        self.options = NameQueryOptions()

    def read(self, word: str) -> None:
        """Take in the next word."""
        if self.pending is not None:
            # bash makes a word of the sign in --name=value.
            if word != "=":
                self._set(self.pending, word)
                self.pending = None
        elif word.startswith("-") and word != "-":
            name, sign, value = word.partition("=")
            option = self.parser._option_string_actions.get(name)
            if option is not None and option.nargs != 0:
                self.pending = None if sign else option
                if sign:
                    self._set(option, value)
        elif word in self.commands():
            self.parser = self.commands()[word].complete()
        else:
            self.arguments.append(word)

    def _set(self, option: argparse.Action, value: str) -> None:
        if option.dest in ClusterOptions.__annotations__:
            setattr(self.options, option.dest, value)

    def commands(self) -> dict[str, Parser]:
        """The commands that may follow, with their aliases."""
        for action in self.parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                return dict(action.choices)
        return {}

    def values(self, action: argparse.Action, names: Names) -> list[str]:
        """The possible values of an option or an argument."""
        if action.choices is not None:
            return [str(choice) for choice in action.choices]
        metavar = action.metavar if isinstance(action.metavar, str) else ""
        if re.fullmatch(r"[a-z-]+(?:\|[a-z-]+)+", metavar):
            # Words in small letters are typed as they are.
            return metavar.split("|")
        if metavar.startswith("SERVICE="):
            kinds: list[str | None] = ["scale"]
        elif action.option_strings and action.dest in _BY_DEST:
            kinds = [_BY_DEST[action.dest]]
        elif "=" in metavar:
            return []
        else:
            group = self.parser.prog.split()[1]
            words = re.findall("[A-Z]+", metavar)
            kinds = [_BY_GROUP.get((group, word)) or _BY_METAVAR.get(word) for word in words]
        if FILES in kinds:
            return [FILES]
        self.options.of = self.arguments[0] if self.arguments else None
        found = (names(kind, self.options) for kind in dict.fromkeys(kinds) if kind)
        return [name for each in found for name in each]


def candidates(top: Parser, words: Sequence[str], names: Names) -> list[str]:
    """Candidates for the last word, whatever it begins with; commands and options with their help
    after a tab."""
    *before, word = words
    line = _Line(top)
    for each in before:
        if each == "--":
            # What follows is a command to run.
            return [FILES]
        line.read(each)
    if line.pending is not None:
        return line.values(line.pending, names)
    if word.startswith("--") and "=" in word:
        name = word.partition("=")[0]
        option = line.parser._option_string_actions.get(name)
        return [f"{name}={each}" for each in line.values(option, names)] if option else []
    if word.startswith("-"):
        options = line.parser._option_string_actions.items()
        return [_with_help(name, option) for name, option in options]
    if line.commands():
        (commands,) = (a for a in line.parser._actions if isinstance(a, argparse._SubParsersAction))
        return [_with_help(each.dest, each) for each in commands._choices_actions]
    arguments = line.parser._get_positional_actions()
    place = len(line.arguments)
    if place >= len(arguments) and arguments and arguments[-1].nargs in ("*", "+"):
        place = len(arguments) - 1
    return line.values(arguments[place], names) if place < len(arguments) else []


def _with_help(name: str, action: argparse.Action) -> str:
    text = "" if action.help in (None, argparse.SUPPRESS) else str(action.help)
    if text.startswith("or "):
        # In the list of options, this continues the line with the values.
        text = f"{action.metavar} {text}"
    return f"{name}\t{' '.join((text % {'prog': 'skep'}).split())}"
