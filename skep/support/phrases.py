"""Reduces free text to the phrases that Skep or the operating system wrote.

An error can quote a task's output or a server's response, and thus any secret in any encoding. The
client cannot read secrets, so it cannot search for them. Instead, it keeps only the string literals
of Skep's own source code, which are public, and replaces everything that was inserted into them.
"""

from __future__ import annotations

import builtins
import errno
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import skep
from skep.domain.rows.states import TaskState

REDACTED = "[redacted]"
TEXT_LIMIT = 4_000

_LITERAL = re.compile(r'"([^"\n]*)"')
_DOCSTRING = re.compile(r'""".*?"""', re.DOTALL)
_PLACEHOLDER = re.compile(r"\{[^{}]*\}|(?:\w+=)?%[.0-9]*[a-z]|\w+=")
_PUNCTUATION = "'\"()[]:;,."
_STATUS_WORDS = "healthy unhealthy started stopped prepared registered heartbeat spread timeout"
_PACKAGES = ("domain", "identity", "manager", "netproxy", "restic", "rpc", "runtime", "worker")


class Phrases:
    """The allowlist for free text."""

    def __init__(self) -> None:
        self.names = {name for name in vars(builtins) if name.endswith("Error")}
        """Words that are allowed anywhere, such as the names and IDs of the cluster's objects."""
        self.names |= {*(state.value for state in TaskState), *_STATUS_WORDS.split()}
        self._phrases = {_normalize(text.split()) for text in _read_literals()}
        self._prefixes = {words[:end] for words in self._phrases for end in range(len(words))}

    def is_literal(self, text: str) -> bool:
        """Return whether the whole text is one of Skep's literals."""
        return _normalize(text.split()) in self._phrases

    def scrub(self, text: str) -> str:
        """Replace everything except `names` and known phrases of at least two words."""
        words = text[:TEXT_LIMIT].split()
        normalized = _normalize(words)
        result: list[str] = []
        allowed_until = 0
        for start, word in enumerate(words):
            end = start + 1
            while end < len(words) and normalized[start:end] in self._prefixes:
                end += 1
                if normalized[start:end] in self._phrases:
                    allowed_until = max(allowed_until, end)
            if start < allowed_until or normalized[start] in self.names:
                result.append(word)
            elif result[-1:] != [REDACTED]:
                result.append(REDACTED)
        return " ".join(result)


def _normalize(words: Sequence[str]) -> tuple[str, ...]:
    return tuple(word.strip(_PUNCTUATION) for word in words)


def _read_literals() -> Iterator[str]:
    yield from map(os.strerror, errno.errorcode)
    for package in _PACKAGES:
        for path in (Path(skep.__file__).parent / package).resolve().rglob("*.py"):
            for literal in _LITERAL.findall(_DOCSTRING.sub("", path.read_text(encoding="utf-8"))):
                yield from (part.strip(f"{_PUNCTUATION} ") for part in _PLACEHOLDER.split(literal))
