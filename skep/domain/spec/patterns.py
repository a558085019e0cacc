"""Matches host names against Traefik's `HostRegexp` expressions with a bounded amount of work.

Python's `re` backtracks, so a user's expression could block it indefinitely. Here it evaluates only
single characters, and all positions in the host name advance together as the bits of an integer.
"""

from __future__ import annotations

import functools
import re
from typing import NamedTuple

# An ordinary expression takes about 100 steps.
_STEPS_LIMIT = 5000
# Keeps the recursion far below Python's limit.
_DEPTH_LIMIT = 20
_LENGTH_LIMIT = 4096
_CACHE_SIZE = 1024
_TOKEN = re.compile(
    r"(?P<flags>\(\?[a-zA-Z-]+\)|\\[bB])"
    r"|(?P<open>\((?:\?(?:[a-zA-Z-]*:|P?<\w+>))?)"
    r"|(?P<repeat>[*+?]|\{(?P<least>[0-9]{1,4})(?P<most>,[0-9]{0,4})?\})\??"
    r"|\[\^?\]?(?:\[:\^?[a-z]+:\]|\\.|[^\]\\])*+\]|\\[pP](?:\{\^?\w+\}|\w)|\\x[0-9a-fA-F]{2}|\\.|.",
    re.DOTALL,
)
# Character classes that Go and Python read differently.
_DIALECT = re.compile(r".\[|--|&&|~~|\|\|")
_PLACEHOLDER = re.compile(r"\{[^:{}]*+(?::((?:[^{}]|\{[^{}]*+\})*+))?\}|(.)", re.DOTALL)
_START, _END = ("^", r"\A"), ("$", r"\z")


class _Term(NamedTuple):
    """A character, an anchor or a group of alternatives, and how often it repeats."""

    body: str | list[list[_Term]]
    least: int = 1
    most: int = 1


def from_template(template: str) -> str:
    """Convert Traefik 2 syntax, such as "{name:[a-z]+}.example.org", to an expression."""
    parts = _PLACEHOLDER.findall(template[:_LENGTH_LIMIT])
    return "^" + "".join(re.escape(c) if c else f"({inner or '[^.]+'})" for inner, c in parts) + "$"


def search(expression: str, host: str) -> bool | None:
    """Return whether an expression matches part of a host name, ignoring case.

    Returns None if the expression is too complex to tell. An invalid expression matches nothing.
    """
    try:
        return bool(_Search(host).advance(_parse(expression), (2 << len(host)) - 1))
    except OverflowError:
        return None


@functools.lru_cache(_CACHE_SIZE)
def _parse(expression: str) -> list[list[_Term]]:
    if len(expression) > _LENGTH_LIMIT:
        raise OverflowError
    groups: list[list[list[_Term]]] = [[[]]]
    for token in _TOKEN.finditer(expression):
        terms, text = groups[-1][-1], token[0]
        if token["open"]:
            groups.append([[]])
            terms.append(_Term(groups[-1]))
            if len(groups) > _DEPTH_LIMIT:
                raise OverflowError
        elif text == "[" or (text == ")" and len(groups) == 1) or (token["repeat"] and not terms):
            return []
        elif text == ")":
            groups.pop()
        elif text == "|":
            groups[-1].append([])
        elif token["repeat"]:
            terms[-1] = _Term(terms[-1].body, *_count_repeats(token))
        elif not token["flags"]:
            terms.append(_Term(text))
    return groups[0] if len(groups) == 1 else []


def _count_repeats(token: re.Match[str]) -> tuple[int, int]:
    if token["least"] is None:
        return int(token["repeat"] == "+"), 1 if token["repeat"] == "?" else _STEPS_LIMIT
    least = int(token["least"])
    return least, int(token["most"][1:] or _STEPS_LIMIT) if token["most"] else least


@functools.lru_cache(_CACHE_SIZE)
def _compile_character(text: str) -> re.Pattern[str]:
    """Compile an expression for one character. One that Python cannot read matches any."""
    try:
        return re.compile("." if _DIALECT.search(text) else text, re.IGNORECASE)
    except re.error:
        return re.compile(".")


class _Search:
    """One search in a host name. Its methods raise OverflowError after `_STEPS_LIMIT` steps."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._steps_left = _STEPS_LIMIT
        self._positions: dict[str, int] = {}

    def advance(self, body: str | list[list[_Term]], starts: int) -> int:
        """Return the positions at which `body` can end, given those at which it can start."""
        self._steps_left -= 1 if isinstance(body, str) else len(body)
        if self._steps_left < 0:
            raise OverflowError
        if not isinstance(body, str):
            ends = 0
            for terms in body:
                ends |= self._follow(terms, starts)
            return ends
        if body in (*_START, *_END):
            return starts & (1 if body in _START else 1 << len(self._host))
        if body not in self._positions:
            matches = _compile_character(body).finditer(self._host)
            self._positions[body] = sum(1 << match.start() for match in matches)
        return (starts & self._positions[body]) << 1

    def _follow(self, terms: list[_Term], positions: int) -> int:
        for body, least, most in terms:
            if not positions:
                break
            for _ in range(least):
                positions = self.advance(body, positions)
            new = positions
            for _ in range(most - least):
                if not (new := self.advance(body, new) & ~positions):
                    break
                positions |= new
        return positions
