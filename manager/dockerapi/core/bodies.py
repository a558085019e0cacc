"""Values in the bodies of requests, by Docker's names in any case. All raise Rejected for a value
of the wrong type."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.domain.base import Pairs, pairs
from skep.domain.options.option import find
from skep.errors import Rejected


def refuse(field: str, why: str) -> Rejected:
    """The error for a value that can't be used, by Docker's name of its place."""
    return Rejected(f"{field}: {why}", field=field)


def text_at(body: Any, name: str) -> str:
    """A text; "" where there is none."""
    found = find(body, name)
    if found is None:
        return ""
    if not isinstance(found, str):
        raise refuse(name, "it must be a text")
    return found


def truth_at(body: Any, name: str) -> bool:
    """Whether a setting is there and true."""
    found = find(body, name)
    if not isinstance(found, bool | None):
        raise refuse(name, "it must be true or false")
    return bool(found)


def list_at(body: Any, name: str) -> tuple[str, ...]:
    """A list of texts."""
    found = find(body, name) or []
    if not isinstance(found, list) or not all(isinstance(each, str) for each in found):
        raise refuse(name, "it must be a list of texts")
    return tuple(found)


def texts_at(body: Any, name: str) -> Pairs:
    """Texts by their names."""
    found = find(body, name) or {}
    if not isinstance(found, Mapping) or not all(isinstance(each, str) for each in found.values()):
        raise refuse(name, "it must be an object of texts")
    return pairs(found)
