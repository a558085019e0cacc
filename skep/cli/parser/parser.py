"""The parser of a command, which notes its options and creates them when it is first used: a call
needs those of one command, and there are hundreds."""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Callable, Sequence

from skep.cli.errors import Exit
from skep.cli.options import Options

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

_SWITCHES = {"true": True, "1": True, "false": False, "0": False}


class Parser(argparse.ArgumentParser):
    """Reports an error as one line, and a misspelt option before anything else."""

    options_type: type[Options] = Options
    """The class that holds the command's parsed flags and arguments."""

    def __init__(self, **settings: Any) -> None:
        self._settings = settings
        self._delayed: list[Callable[[Parser], object]] = []
        self._is_complete = False

    def delay(self, add: Callable[[Parser], object]) -> None:
        """Call this when the parser is first used."""
        self._delayed.append(add)

    def complete(self) -> Parser:
        """Create what was noted."""
        if not self._is_complete:
            self._is_complete = True
            epilog = vars(self).get("epilog")
            super().__init__(formatter_class=_formatter, epilog=epilog, **self._settings)
            for add in self._delayed:
                add(self)
        return self

    def _check_help(self, action: argparse.Action) -> None:
        """Python 3.14 and later check help texts here, which needs a complete parser. Printing the
        help finds the same mistakes."""

    def add_argument(self, *names: str, **settings: Any) -> None:  # type: ignore[override]
        """Add an option or an argument, by argparse's own settings."""
        if self._is_complete:
            super().add_argument(*names, **settings)
        else:
            self.delay(lambda parser: parser.add_argument(*names, **settings))

    def set_defaults(self, **values: Any) -> None:
        """Set values that no option of the command sets."""
        if self._is_complete:
            super().set_defaults(**values)
        else:
            self.delay(lambda parser: parser.set_defaults(**values))

    def add_commands(self, kind: type[Parser] | None = None) -> argparse._SubParsersAction[Parser]:
        """Have commands below this one, with parsers of this `kind`."""
        # Without `prog`, argparse formats a usage line to find it.
        self.complete()
        return self.add_subparsers(
            metavar="COMMAND", required=True, prog=self.prog, parser_class=kind or type(self)
        )

    def format_help(self) -> str:
        """As argparse writes it, with examples."""
        from skep.cli.parser.examples import examples

        return super().format_help() + examples(self.prog)

    # ------------------------------------------------------------------------------- options

    def value(self, names: str, metavar: str, text: str | None = None, **settings: Any) -> None:
        """Add an option with a value; `names` such as "-p --port"."""
        self.add_argument(*names.split(), metavar=metavar, help=text, **settings)

    def values(self, names: str, metavar: str, text: str | None = None, **settings: Any) -> None:
        """Add an option that may be given several times."""
        self.value(names, metavar, text, action="append", default=[], **settings)

    def switch(self, names: str, text: str) -> None:
        """Add an option without a value."""
        self.add_argument(*names.split(), action="store_true", help=text)

    def choice(self, names: str, choices: str, text: str | None = None, **settings: Any) -> None:
        """Add an option with one of a few values, such as "on|off"."""
        self.add_argument(*names.split(), choices=choices.split("|"), help=text, **settings)

    def argument(self, name: str, metavar: str, text: str | None = None, **settings: Any) -> None:
        """Add an argument."""
        self.add_argument(name, metavar=metavar, help=text, **settings)

    def refs(self, metavar: str, text: str | None = None, name: str = "refs") -> None:
        """Add an argument for names or ids of objects, at least one."""
        self.argument(name, metavar, text, nargs="+")

    # ------------------------------------------------------------------------------- parsing

    def parse_known_args(  # type: ignore[override]
        self, args: Sequence[str] | None = None, namespace: argparse.Namespace | None = None
    ) -> tuple[argparse.Namespace, list[str]]:
        """Like argparse, but an unknown option is reported before a required one that it was meant
        to be, and by the command that doesn't know it."""
        self.complete()
        if self.get_default("run") is None:
            if not args:
                # As with Docker.
                self.print_help()
                self.exit()
            self._check_first(args or ())
            return super().parse_known_args(args, namespace)
        known = [name for action in self._actions for name in action.option_strings]
        args = args or ()
        end = self._own(args) if self.get_default("is_rest_command") else len(args)
        args, command = args[:end], args[end:]
        for word in args:
            name = word.partition("=")[0]
            if re.fullmatch("--[a-z0-9-]+|-[A-Za-z]", name) and name not in known:
                self._unknown(name, known)
        self._check_order(args, command)
        words, switches = self._split_switches(args)
        found, rest = super().parse_known_args(words, namespace)
        found.options_type = self.options_type
        if command:
            found.rest = command
        for name, is_on in switches.items():
            setattr(found, name, is_on)
        if rest:
            self.error(f"unrecognized arguments: {' '.join(rest)}")
        return found, rest

    def _check_first(self, words: Sequence[str]) -> None:
        """Refuse an option before the command, where Docker and kubectl have some. argparse would
        take its value for the command."""
        name = words[0].partition("=")[0] if words else ""
        if re.fullmatch("--[a-z0-9-]+|-[A-Za-z]", name) and name not in self._option_string_actions:
            self.error(
                f"'{name}' stands before the command; options follow it, as in: skep node ls -q"
            )

    def _own(self, words: Sequence[str]) -> int:
        """How many of the words are the command's own: its options and its first argument."""
        valued = {
            name for action in self._actions if action.nargs != 0 for name in action.option_strings
        }
        number = 0
        while number < len(words):
            word = words[number]
            number += 1
            if not word.startswith("-") or word == "-":
                break
            # Letters may stand together; the first that takes a value takes the letters after it.
            letters = [f"-{letter}" for letter in word[1:]]
            place = next((i for i, each in enumerate(letters) if each in valued), None)
            if word in valued or (word[1] != "-" and place == len(letters) - 1):
                number += 1
        return number

    def _check_order(self, own: Sequence[str], rest: Sequence[str]) -> None:
        """Refuse a required option that stands behind the command to run, and so belongs to it."""
        given = [word.partition("=")[0] for word in own]
        for action in self._actions:
            names = action.option_strings
            late = [name for name in names if name in rest]
            if action.required and late and not any(name in given for name in names):
                self.error(f"{late[0]} stands in the command to run; give it before '{own[-1]}'")

    def _split_switches(self, words: Sequence[str]) -> tuple[list[str], dict[str, bool]]:
        """The words with --detach for --detach=false, which Docker accepts as well, and the value
        of each switch: the last one counts."""
        flags = {
            name: action.dest
            for action in self._actions
            if isinstance(action, argparse._StoreTrueAction)
            for name in action.option_strings
        }
        found: list[str] = []
        switches: dict[str, bool] = {}
        for word in words:
            name, sign, value = word.partition("=")
            if name not in flags:
                found.append(word)
                continue
            if sign and value.lower() not in _SWITCHES:
                self.error(f"{name}: '{value}' is neither true nor false")
            switches[flags[name]] = _SWITCHES[value.lower()] if sign else True
            found.append(name)
        return found, switches

    def _unknown(self, name: str, known: Sequence[str]) -> NoReturn:
        from skep.explain import typos

        command = self.prog.partition(" ")[2]
        runs = self.get_default("needs_command") is not None
        self.error(typos.problem(command, name, known, runs=runs))

    def _check_value(self, action: argparse.Action, value: object) -> None:
        if isinstance(action, argparse._SubParsersAction) and value not in action.choices:
            from skep.cli.parser import command_line
            from skep.explain import typos

            group = self.prog.partition(" ")[2]
            self.error(typos.command_problem(group, str(value), command_line.names()))
        super()._check_value(action, value)

    def error(self, message: str) -> NoReturn:
        """Exit with the code for wrong usage."""
        print(f"skep: error: {message}; see '{self.prog} --help'", file=sys.stderr)
        raise SystemExit(int(Exit.USAGE))


def _formatter(prog: str) -> argparse.HelpFormatter:
    """As wide as the terminal. argparse would ask `shutil`, which takes longer to load than all
    else here."""
    try:
        columns = int(os.environ.get("COLUMNS", 0)) or os.get_terminal_size(1).columns
    except (ValueError, OSError):
        columns = 0
    return argparse.HelpFormatter(prog, width=(columns or 80) - 2)
