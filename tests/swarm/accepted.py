"""The accepted differences, from the table in docs/docker-api.md: a request, parts of its answer,
and the reason. A part stands for everything within it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

PAGE = Path(__file__).parents[2] / "docs/docker-api.md"
HEADING = "| Request | Response field | Reason |"
ANY = "Any"
_CODE = re.compile(r"`([^`]+)`")


class Accepted(NamedTuple):
    """One row. `calls` are such as "GET /services", which also means "GET /services/{}"; none means
    any."""

    line: str
    calls: tuple[str, ...]
    places: tuple[str, ...]

    def has(self, call: str, place: str) -> bool:
        """Whether the row accepts a difference there."""
        is_call = not self.calls or any(_begins(call, each, "/") for each in self.calls)
        return is_call and any(_begins(place, each, ".[ ") for each in self.places)


def _begins(text: str, start: str, marks: str) -> bool:
    return text == start or any(text.startswith(f"{start}{mark}") for mark in marks)


def accepted() -> tuple[Accepted, ...]:
    """The rows of the table."""
    _, found, rest = PAGE.read_text("utf-8").partition(HEADING)
    assert found, f"{PAGE} has no table '{HEADING}'"
    # Below the heading is a line of dashes.
    lines = rest.split("\n\n", 1)[0].strip().splitlines()[1:]
    return tuple(_row(line) for line in lines)


def _row(line: str) -> Accepted:
    calls, places, why = (each.strip() for each in line.strip("|").split("|"))
    assert why, f"no reason: {line}"
    assert _CODE.findall(calls) or calls == ANY, line
    return Accepted(line, tuple(_CODE.findall(calls)), tuple(_CODE.findall(places)))
