"""Parses the table of accepted differences in docs/contributing/docker-api-responses.md.

Each row has requests, response fields, and a reason. A field also covers all fields nested in it.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

PAGE = Path(__file__).parents[2] / "docs/contributing/docker-api-responses.md"
HEADING = "| Request | Response field | Reason |"
ANY = "Any"
_CODE = re.compile(r"`([^`]+)`")


class Accepted(NamedTuple):
    """A row of the table.

    A call such as "GET /services" also matches "GET /services/{}". Empty `calls` match any call.
    """

    line: str
    calls: tuple[str, ...]
    fields: tuple[str, ...]

    def covers(self, call: str, field: str) -> bool:
        """Return whether the row accepts a difference in this field of this call."""
        is_call = not self.calls or any(_has_prefix(call, prefix, "/") for prefix in self.calls)
        return is_call and any(_has_prefix(field, prefix, ".[ ") for prefix in self.fields)


def _has_prefix(text: str, prefix: str, separators: str) -> bool:
    return text == prefix or any(text.startswith(f"{prefix}{mark}") for mark in separators)


def accepted() -> tuple[Accepted, ...]:
    """Return the rows of the table."""
    _, heading, rest = PAGE.read_text("utf-8").partition(HEADING)
    assert heading, f"{PAGE} has no table '{HEADING}'"
    # Skip the separator line below the header.
    lines = rest.split("\n\n", 1)[0].strip().splitlines()[1:]
    return tuple(_row(line) for line in lines)


def _row(line: str) -> Accepted:
    calls, fields, reason = (cell.strip() for cell in line.strip("|").split("|"))
    assert reason, f"no reason: {line}"
    assert _CODE.findall(calls) or calls == ANY, line
    return Accepted(line, tuple(_CODE.findall(calls)), tuple(_CODE.findall(fields)))
