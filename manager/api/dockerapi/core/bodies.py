"""Typed accessors for request bodies.

Docker's field names are matched case-insensitively. Every accessor raises Rejected if the value has
the wrong type.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.domain.base import Pairs, pairs
from skep.domain.options.option import find
from skep.errors import Rejected


def invalid_field(field: str, reason: str) -> Rejected:
    """Return the error for an invalid value, using Docker's name for the field."""
    return Rejected(f"{field}: {reason}", field=field)


def get_str(body: Any, name: str) -> str:
    """Return a string field, or "" if it is missing."""
    value = find(body, name)
    if value is None:
        return ""
    if not isinstance(value, str):
        raise invalid_field(name, "must be a string")
    return value


def get_bool(body: Any, name: str) -> bool:
    """Return a boolean field, or False if it is missing."""
    value = find(body, name)
    if not isinstance(value, bool | None):
        raise invalid_field(name, "must be true or false")
    return bool(value)


def get_str_list(body: Any, name: str) -> tuple[str, ...]:
    """Return a field that is a list of strings."""
    values = find(body, name) or []
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise invalid_field(name, "must be a list of strings")
    return tuple(values)


def get_str_map(body: Any, name: str) -> Pairs:
    """Return a field that maps strings to strings."""
    mapping = find(body, name) or {}
    if not isinstance(mapping, Mapping) or not all(
        isinstance(value, str) for value in mapping.values()
    ):
        raise invalid_field(name, "must be an object with string values")
    return pairs(mapping)
