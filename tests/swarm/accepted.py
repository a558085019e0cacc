"""Parses the table of accepted differences in docs/docker-api.md.

Each row has requests, response fields, and a reason. A field also covers all fields nested in it.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

PAGE = Path(__file__).parents[2] / "docs/docker-api.md"
HEADING = "| Request | Response field | Reason |"
ANY = "Any"
_CODE = re.compile(r"`([^`]+)`")


class Accepted(NamedTuple):
    """A row of the table.

    A call such as "GET /services" also matches "GET /services/{}". Empty `calls` match any call.
    """

    line: str
    calls: tuple[str, ...]
    places: tuple[str, ...]

    def has(self, call: str, place: str) -> bool:
        """Return whether the row accepts a difference in this field of this call."""
        is_call = not self.calls or any(_begins(call, prefix, "/") for prefix in self.calls)
        return is_call and any(_begins(place, prefix, ".[ ") for prefix in self.places)


def _begins(text: str, start: str, marks: str) -> bool:
    return text == start or any(text.startswith(f"{start}{mark}") for mark in marks)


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
