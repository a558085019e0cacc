"""Checks the `skep` command lines in messages and prose, which may be incomplete."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from skep.cli.parser import command_line
from skep.cli.parser.parser import Parser

# A command line ends at a quote, a comment, a column, punctuation or a shell operator.
_MENTION = re.compile(
    r"(?<![\w./$=-])(?<!from )(?<!quota )skep (?=[a-z])"
    r"""((?:(?!\s{2,}|\\n| #|, |\. )[^'"`;|&()\n])*)"""
)
_LITERAL = re.compile("[a-z][a-z-]*")


def list_mentions(text: str) -> Iterator[list[str]]:
    """Yield the words of each command line in a text, with X for every interpolated value."""
    for line in _MENTION.findall(re.sub(r"\$?\{[^{}\n]*\}", "X", text)):
        yield [word.strip("[].,:") for word in line.split()]


def find_problem(words: Sequence[str]) -> str:
    """Return why a command line is invalid, or "". Arguments may be omitted, or placeholders."""
    parser = command_line.build()
    words = list(words[1:] if words[0] == "help" else words)
    while words and _LITERAL.fullmatch(words[0]) and (commands := parser.commands()):
        if words[0] not in commands:
            return f"'{parser.prog}' has no command '{words[0]}'"
        parser = commands[words.pop(0)]
    return "" if parser.commands() else _find_argument_problem(parser, words)


def _find_argument_problem(parser: Parser, words: list[str]) -> str:
    arguments = parser._get_positional_actions()
    while words and (word := words.pop(0)) != "--":
        name, has_value, value = word.partition("=")
        if re.fullmatch("--[a-z-]*[a-z]|-[a-z]", name):
            action = parser._option_string_actions.get(name)
            if action is None:
                return f"'{parser.prog}' has no flag '{name}'"
            if action.nargs != 0 and not has_value and words:
                value = words.pop(0)
        elif not word.startswith("-") and parser.get_default("is_rest_command"):
            break
        elif not _LITERAL.fullmatch(word):
            continue
        elif arguments:
            action, value = arguments[0], word
        else:
            return f"'{parser.prog}' takes no argument '{word}'"
        if action.choices and _LITERAL.fullmatch(value) and value not in action.choices:
            return f"'{parser.prog}' does not accept '{value}'"
    return ""
