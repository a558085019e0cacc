"""Removes the values of secrets from text that a task or an engine has written."""

from __future__ import annotations

import itertools
import json
import urllib.parse
from collections.abc import Iterable, Iterator

from skep.domain.confidential import REDACTED

# Shorter values, such as "10m", also occur in other words.
MIN_LENGTH = 4
# Errors may have only part of a secret: one line, a truncated value, or the password in a URL.
_PART_LENGTH = 8
# Longer secrets are compared in blocks rather than at every offset, which bounds the work.
_LONG_SECRET = 256
_TEXT_LIMIT = 8192


def redact(values: Iterable[str], text: str) -> str:
    """Return the start of a text, with the values and their recognizable parts replaced."""
    return redact_each(values, (text,))[0]


def redact_each(values: Iterable[str], texts: Iterable[str]) -> list[str]:
    """Apply `redact` to several texts."""
    parts = {part for value in values for part in _list_parts(value)}
    lengths = {len(part) for part in parts}
    return [_replace(parts, lengths, text[:_TEXT_LIMIT]) for text in texts]


def _replace(parts: set[str], lengths: set[int], text: str) -> str:
    is_secret = [False] * len(text)
    for length in lengths:
        for start in range(len(text) - length + 1):
            if text[start : start + length] in parts:
                is_secret[start : start + length] = [True] * length
    runs = itertools.groupby(zip(text, is_secret, strict=True), key=lambda pair: pair[1])
    return "".join(REDACTED if is_hit else "".join(c for c, _ in run) for is_hit, run in runs)


def _list_parts(value: str) -> Iterator[str]:
    """Yield the short strings that reveal a value, as it is and as programs commonly print it."""
    value = value.strip()
    escaped = (json.dumps(value, ensure_ascii=False)[1:-1], urllib.parse.quote(value, safe=""))
    for form in {value, " ".join(value.split()), *escaped}:
        step = _PART_LENGTH if len(form) > _LONG_SECRET else 1
        starts = range(0, len(form) - _PART_LENGTH, step)
        yield from (form[start : start + _PART_LENGTH] for start in starts)
        if len(value) >= MIN_LENGTH and len(form) >= MIN_LENGTH:
            yield form[-_PART_LENGTH:]
