"""Decoders for single JSON values of the Docker API. They raise BadValue on a type mismatch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from skep.domain.base import Pairs, pairs
from skep.domain.options.values import BadValue

_INT64 = range(-(2**63), 2**63)
_JSON_TYPES: Mapping[type, str] = {
    str: "a string",
    bool: "a boolean",
    int: "an integer",
    float: "a decimal number",
    list: "a list",
    dict: "an object",
    type(None): "null",
}


class BadField(BadValue):
    """An invalid value at `path` in a request."""

    def __init__(self, path: str, problem: str) -> None:
        """Initialize the error with the value's path and a description of the problem."""
        super().__init__(f"{path}: {problem}")
        self.path = path
        self.problem = problem


@contextmanager
def within(path: str) -> Iterator[None]:
    """Prefix `path` to the path of any BadValue raised in the block."""
    try:
        yield
    except BadField as error:
        dot = "" if error.path.startswith("[") else "."
        raise BadField(f"{path}{dot}{error.path}", error.problem) from None
    except BadValue as error:
        raise BadField(path, str(error)) from None


def text(value: Any) -> str:
    """Decode a string."""
    if not isinstance(value, str):
        raise _type_error(value, "a string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise BadValue("contains an unpaired surrogate and is not valid Unicode") from None
    return value


def boolean(value: Any) -> bool:
    """Decode a boolean."""
    if not isinstance(value, bool):
        raise _type_error(value, "a boolean")
    return value


def number(value: Any) -> int:
    """Decode a 64-bit integer."""
    if isinstance(value, bool) or not isinstance(value, int) or value not in _INT64:
        raise _type_error(value, "an integer")
    return value


def ratio(value: Any) -> float:
    """Decode an integer or a floating-point number."""
    if isinstance(value, float):
        return value
    if isinstance(value, bool) or not isinstance(value, int):
        raise _type_error(value, "a number")
    return number(value)


def texts(value: Any) -> tuple[str, ...]:
    """Decode a list of strings."""
    return tuple(map(text, array(value)))


def texts_by_name(value: Any) -> Pairs:
    """Decode an object with string values."""
    return pairs((text(name), text(item)) for name, item in record(value).items())


def array(value: Any) -> list[Any]:
    """Decode a list."""
    if not isinstance(value, list | tuple):
        raise _type_error(value, "a list")
    return list(value)


def record(value: Any) -> Mapping[str, Any]:
    """Decode an object."""
    if not isinstance(value, Mapping):
        raise _type_error(value, "an object")
    return value


def is_empty(value: Any) -> bool:
    """Return whether a value is null, false, 0, "", [] or an object with only such values."""
    if isinstance(value, Mapping):
        return all(map(is_empty, value.values()))
    return not value


def _type_error(value: Any, expected: str) -> BadValue:
    """Return an error that does not quote the value, which may be a password."""
    if type(value) is int and value not in _INT64:
        return BadValue(f"must be {expected}, got a number that does not fit in 64 bits")
    return BadValue(f"must be {expected}, got {_JSON_TYPES.get(type(value), 'another type')}")
