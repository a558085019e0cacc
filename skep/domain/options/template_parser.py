"""The part of Go's templates that specs know: fields, texts, calls of a few functions, and `if`.

What stands between `{{` and `}}` becomes a value, and what isn't known is refused where it stands.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

# Deeper than any useful template; limits the recursion.
DEPTH_LIMIT = 16

_BEGIN = re.compile(r"\{\{(?P<trim>-\s)?")
_END = re.compile(r"\s*(?:(?<=\s)(?P<trim>-))?\}\}")
_TOKEN = re.compile(
    r"\s*(?:\"(?P<text>[^\"\\]*)\"|`(?P<raw>[^`]*)`|(?P<field>(?:\.[A-Za-z_][A-Za-z0-9_]*)+)"
    r"|(?P<word>[A-Za-z_][A-Za-z0-9_]*)|(?P<number>[0-9]+)|(?P<mark>[()]))"
)


class Field(NamedTuple):
    """A field, such as ".Task.Slot"."""

    path: str


class Call(NamedTuple):
    """A function with its arguments."""

    function: str
    arguments: tuple[Value, ...]


Value = str | Field | Call


class Branch(NamedTuple):
    """The part between `{{if ...}}` and `{{end}}`."""

    condition: Value
    then: tuple[Part, ...]
    otherwise: tuple[Part, ...] = ()


Part = Value | Branch


class BadTemplate(ValueError):
    """An action that can't be read, as it is written. One that `is_open` is never closed."""

    def __init__(self, action: str, *, is_open: bool = False) -> None:
        super().__init__(action)
        self.is_open = is_open


class _Token(NamedTuple):
    kind: str
    text: str


def parse(
    text: str, is_known: Callable[[Value], bool], on_token: Callable[[], None] = lambda: None
) -> tuple[Part, ...]:
    """The parts of a text: texts, values, and branches. Raises BadTemplate, also for a field or a
    call that isn't known. `on_token` is called for each token, and may raise to stop the parser."""
    parser = _Parser(text, is_known, on_token)
    parts, closer = parser.parts(0)
    if closer:
        raise BadTemplate(parser.action)
    return parts


def calls_in(parts: tuple[Part, ...]) -> Iterator[Call]:
    """All calls within these parts."""
    for part in parts:
        if isinstance(part, Branch):
            yield from calls_in((part.condition, *part.then, *part.otherwise))
        elif isinstance(part, Call):
            yield part
            yield from calls_in(part.arguments)


class _Parser:
    def __init__(
        self, text: str, is_known: Callable[[Value], bool], on_token: Callable[[], None]
    ) -> None:
        self._on_token = on_token
        self.action = ""
        self._text = text
        self._is_known = is_known
        self._position = 0
        self._trims_next = False

    def parts(self, depth: int) -> tuple[tuple[Part, ...], tuple[_Token, ...]]:
        """The parts up to the end, or up to an `else` or `end`, which is returned as well."""
        found: list[Part] = []
        while begin := _BEGIN.search(self._text, self._position):
            found.append(self._plain(begin.start(), trims=begin["trim"] is not None))
            tokens = self._tokens(begin)
            word = tokens[0].text if tokens and tokens[0].kind == "word" else ""
            if word in ("else", "end"):
                return tuple(found), tokens
            if word == "if":
                found.append(self._branch(tokens[1:], depth + 1))
            else:
                found.append(self._value(tokens))
        found.append(self._plain(len(self._text), trims=False))
        self._position = len(self._text)
        return tuple(part for part in found if part != ""), ()

    def _plain(self, end: int, *, trims: bool) -> str:
        text = self._text[self._position : end]
        text = text.lstrip() if self._trims_next else text
        return text.rstrip() if trims else text

    def _tokens(self, begin: re.Match[str]) -> tuple[_Token, ...]:
        """The tokens between the braces that begin here."""
        start, position = begin.start(), begin.end()
        found: list[_Token] = []
        while (end := _END.match(self._text, position)) is None:
            token = _TOKEN.match(self._text, position)
            if token is None:
                close = self._text.find("}}", position)
                if close < 0:
                    raise BadTemplate(self._text[start : start + 40], is_open=True)
                raise BadTemplate(self._text[start : close + 2])
            assert token.lastgroup, token
            self._on_token()
            found.append(_Token(token.lastgroup, token[token.lastgroup]))
            position = token.end()
        self.action = self._text[start : end.end()]
        self._position = end.end()
        self._trims_next = end["trim"] is not None
        return tuple(found)

    def _branch(self, condition: tuple[_Token, ...], depth: int) -> Branch:
        opened = self.action
        if depth > DEPTH_LIMIT:
            raise BadTemplate(opened)
        value = self._value(condition)
        then, closer = self.parts(depth)
        otherwise: tuple[Part, ...] = ()
        if [token.text for token in closer[:2]] == ["else", "if"]:
            return Branch(value, then, (self._branch(closer[2:], depth + 1),))
        if [token.text for token in closer] == ["else"]:
            otherwise, closer = self.parts(depth)
        if not closer:
            raise BadTemplate(opened, is_open=True)
        if [token.text for token in closer] != ["end"]:
            raise BadTemplate(self.action)
        return Branch(value, then, otherwise)

    def _value(self, tokens: tuple[_Token, ...]) -> Value:
        rest = deque(tokens)
        value = self._expression(rest, 0)
        if rest or not self._is_known(value):
            raise BadTemplate(self.action)
        return value

    def _expression(self, tokens: deque[_Token], depth: int) -> Value:
        """Take a call or a single term from the front of `tokens`."""
        if tokens and tokens[0].kind == "word":
            function = tokens.popleft().text
            arguments: list[Value] = []
            while tokens and tokens[0] != _Token("mark", ")"):
                arguments.append(self._term(tokens, depth))
            return Call(function, tuple(arguments))
        return self._term(tokens, depth)

    def _term(self, tokens: deque[_Token], depth: int) -> Value:
        if not tokens or depth > DEPTH_LIMIT:
            raise BadTemplate(self.action)
        first = tokens.popleft()
        if first.kind in ("text", "raw", "number"):
            return first.text
        if first.kind == "field":
            return Field(first.text)
        if first == _Token("mark", "("):
            value = self._expression(tokens, depth + 1)
            if tokens and tokens.popleft() == _Token("mark", ")"):
                return value
        raise BadTemplate(self.action)
