"""Warnings about stack files: each is shown at the first deploy that has it, and not again."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable, Sequence

from skep.cli.terminal.output import note
from skep.discovery.local.home import root
from skep.explain.text import counted

_AT = re.compile(r"(\S+:\d+:\d+): ")
# Enough for the stacks of one user; the ones deployed last are kept.
STACKS_LIMIT = 200


def warn(line: str) -> None:
    """Show one warning."""
    note(f"skep: warning: {line}")


def warn_of_new(folder: str, name: str, lines: Sequence[str]) -> None:
    """Show the warnings about a stack in this folder that its last deploy didn't have. What is odd
    at several places is shown once."""
    path = root() / "warnings.json"
    known: dict[str, list[str]] = {}
    with contextlib.suppress(OSError, ValueError):
        known = json.loads(path.read_text("utf-8"))
    key = f"{folder}\0{name}"
    before = known.pop(key, [])
    found = _by_text(lines)
    for text, places in found.items():
        if text not in before:
            others = f" (and at {counted(len(places) - 1, 'other place')})" if places[1:] else ""
            warn(f"{places[0]}{text}{others}")
    if count := sum(text in before for text in found):
        what = "warning is" if count == 1 else "warnings are"
        note(f"{count} {what} the same as at the last deploy; 'skep stack config' shows them")
    if before == [*found]:
        return
    known[key] = [*found]
    kept = dict([*known.items()][-STACKS_LIMIT:])
    # Without a place for them, they are shown again.
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        temporary = path.with_suffix(".new")
        temporary.write_text(json.dumps(kept), "utf-8")
        temporary.replace(path)


def _by_text(lines: Iterable[str]) -> dict[str, list[str]]:
    """The places of each warning, by its text without them."""
    found: dict[str, list[str]] = {}
    for line in lines:
        at = _AT.match(line)
        place = at[0] if at else ""
        found.setdefault(line.removeprefix(place), []).append(place)
    return found
