"""Reads the rules of Traefik's routers, to compare which requests they take.

A rule is taken apart into alternatives, each of which is a set of conditions. So equal requests are
found in rules that are written differently: "Host(`a.org`) || Host(`b.org`)", "Host(`B.org`)" and
"Host(`b.org`) && PathPrefix(`/`)".
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable

from skep.domain.base import Struct

# Conditions as Traefik reads them, by their normal form. One that is always true has the form "".
Requests = dict[str, str]

_TEXT = r"`[^`]*`|\"(?:[^\"\\]|\\.)*\""
_TOKEN = re.compile(
    rf"\s*(?:(?P<sign>&&|\|\||[!()])|(?P<name>[A-Za-z]+)\((?P<values>(?:{_TEXT}|[\s,])*)\))"
)
_VALUE = re.compile(_TEXT)
_PLAIN = re.compile(r"Host\(`([^`]*)`\)(?: && PathPrefix\(`([^`]*)`\))?")
_HOST, _PREFIX = "Host", "PathPrefix"
# With several values, one of them has to fit. Traefik 3 allows only one.
_ALTERNATIVE = {
    name.lower(): name
    for name in (_HOST, _PREFIX, "HostRegexp", "Path", "PathRegexp", "Method", "ClientIP")
} | {"hostheader": _HOST}
# Beyond this, a rule is compared as a whole.
_DEPTH_LIMIT, _ALTERNATIVES_LIMIT = 50, 1000
# The same applies beyond this many conditions, in all alternatives and intermediate results, for
# each token of the rule. It keeps the work proportional to the rule's length.
_CONDITIONS_PER_TOKEN = 32
_REMEMBERED = 4096


class Claim(Struct, frozen=True, kw_only=True):
    """Requests by host name and path, as `key_of` writes them, that a service wants from the
    ingress router since then."""

    requests: str
    since_ns: int


@functools.lru_cache(_REMEMBERED)
def alternatives(rule: str) -> tuple[Requests, ...]:
    """The requests that a rule takes. One that can't be read is one condition."""
    try:
        return tuple(_Reader(rule).whole())
    except ValueError:
        return ({" ".join(rule.split()): rule},)


def key_of(requests: Requests) -> str:
    """The same text for equal requests."""
    return " && ".join(sorted(filter(None, requests)))


def rule_of(found: Iterable[Requests]) -> str:
    """A rule that takes these requests."""
    return " || ".join(" && ".join(requests.values()) for requests in found)


def shown(key: str) -> str:
    """Requests for people, such as "shop.example.org/api"."""
    plain = _PLAIN.fullmatch(key)
    return f"{plain[1]}{plain[2] or ''}" if plain else key or "all hosts"


class _Reader:
    """Reads one rule. All methods raise ValueError."""

    def __init__(self, rule: str) -> None:
        self._tokens: list[re.Match[str]] = []
        position, rule = 0, rule.rstrip()
        while position < len(rule):
            token = _TOKEN.match(rule, position)
            if token is None:
                raise ValueError(rule)
            self._tokens.append(token)
            position = token.end()
        if sum(token["sign"] in ("(", "!") for token in self._tokens) > _DEPTH_LIMIT:
            raise ValueError(rule)
        self._tokens.reverse()
        values = sum(token[0].count(",") for token in self._tokens)
        self._conditions_left = _CONDITIONS_PER_TOKEN * (len(self._tokens) + values)

    def whole(self) -> list[Requests]:
        found = self._any()
        if self._tokens:
            raise ValueError(self._tokens[-1][0])
        return found

    def _any(self) -> list[Requests]:
        found = self._all()
        while self._takes("||"):
            found += self._all()
        return found

    def _all(self) -> list[Requests]:
        found = self._one()
        while self._takes("&&"):
            found = self._both(found, self._one())
        return found

    def _one(self) -> list[Requests]:
        if self._takes("!"):
            found: list[Requests] = [{}]
            for requests in self._one():
                found = self._both(found, [_opposite(*each) for each in requests.items()])
            return found
        if self._takes("("):
            found = self._any()
            if not self._takes(")"):
                raise ValueError("a parenthesis is missing")
            return found
        if not self._tokens or not (name := self._tokens[-1]["name"]):
            raise ValueError("a condition is missing")
        token = self._tokens.pop()
        values = _VALUE.findall(token["values"])
        known = _ALTERNATIVE.get(name.lower())
        if known is None or not values:
            text = f"{name}({', '.join(values)})"
            return [{text: text}]
        return [_condition(known, value) for value in values]

    def _both(self, some: list[Requests], others: list[Requests]) -> list[Requests]:
        self._conditions_left -= len(others) * sum(map(len, some))
        self._conditions_left -= len(some) * sum(map(len, others))
        if len(some) * len(others) > _ALTERNATIVES_LIMIT or self._conditions_left < 0:
            raise ValueError("too many alternatives")
        return [one | other for one in some for other in others]

    def _takes(self, sign: str) -> bool:
        is_next = bool(self._tokens) and self._tokens[-1]["sign"] == sign
        if is_next:
            self._tokens.pop()
        return is_next


def _condition(name: str, value: str) -> Requests:
    plain = value[1:-1]
    if name == _HOST:
        plain = plain.strip().lower().rstrip(".")
    elif name == _PREFIX:
        plain = plain.rstrip("/")
    return {f"{name}(`{plain}`)" if plain else "": f"{name}({value})"}


def _opposite(key: str, text: str) -> Requests:
    return {key[1:]: text[1:]} if key.startswith("!") else {f"!{key}": f"!{text}"}
