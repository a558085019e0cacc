"""Extracts a queue length from the output of a command or the body of a response."""

from __future__ import annotations

import math
import re

import msgspec

from skep.domain.tasktext import quote
from skep.errors import Rejected

_NUMBER = re.compile(r"[0-9]{1,15}(\.[0-9]{1,20})?([eE][+-]?[0-9]{1,2})?")
_LENGTH_LIMIT = 10**15


def parse_length(output: bytes, field: str) -> int:
    """Return the number in `output`, rounded up. If `field` is set, it is a path in JSON output.

    Raises:
        Rejected: There is no such number. In particular, empty output does not mean zero.
    """
    text = (_select(output, field) if field else output.decode(errors="replace")).strip()
    if not _NUMBER.fullmatch(text) or float(text) > _LENGTH_LIMIT:
        advice = "; select one with 'field'" if text.startswith(("{", "[")) else ""
        raise Rejected("expected a non-negative number, got " + quote(repr(text[:60])) + advice)
    return math.ceil(float(text))


def _select(output: bytes, field: str) -> str:
    try:
        value = msgspec.json.decode(output)
        for name in field.split("."):
            value = value[int(name) if isinstance(value, list) else name]
        return value if isinstance(value, str) else msgspec.json.encode(value).decode()
    except (msgspec.DecodeError, RecursionError):
        start = output[:60].decode(errors="replace")
        raise Rejected("expected JSON, got " + quote(repr(start))) from None
    except (LookupError, TypeError, ValueError):
        raise Rejected(f"the JSON output has no field {field[:60]!r}") from None
