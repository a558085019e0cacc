"""Deduplicates stack file warnings, so that each is shown only on its first deploy."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable, Sequence

from skep.cli.terminal.output import note
from skep.discovery.local.home import root
from skep.explain.text import pluralize

_AT = re.compile(r"(\S+:\d+:\d+): ")
# Enough for one user's stacks. The most recently deployed stacks are retained.
STACKS_LIMIT = 200


def warn(line: str) -> None:
    """Print a warning."""
    note(f"skep: warning: {line}")


def warn_of_new(directory: str, name: str, lines: Sequence[str]) -> None:
    """Print only the warnings that are new since the stack's last deploy from this directory.

    A warning that occurs in several locations is printed once.
    """
    path = root() / "warnings.json"
    cache: dict[str, list[str]] = {}
    with contextlib.suppress(OSError, ValueError):
        cache = json.loads(path.read_text("utf-8"))
    key = f"{directory}\0{name}"
    previous = cache.pop(key, [])
    warnings = _by_text(lines)
    for text, locations in warnings.items():
        if text not in previous:
            suffix = (
                f" (and {pluralize(len(locations) - 1, 'other location')})" if locations[1:] else ""
            )
            warn(f"{locations[0]}{text}{suffix}")
    if count := sum(text in previous for text in warnings):
        noun = "warning is" if count == 1 else "warnings are"
        note(f"{count} {noun} unchanged since the last deploy; run 'skep stack config' to see them")
    if previous == [*warnings]:
        return
    cache[key] = [*warnings]
    retained = dict([*cache.items()][-STACKS_LIMIT:])
    # If the cache cannot be written, the warnings are shown again next time.
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        temporary = path.with_suffix(".new")
        temporary.write_text(json.dumps(retained), "utf-8")
        temporary.replace(path)


def _by_text(lines: Iterable[str]) -> dict[str, list[str]]:
    """Group warning locations by message text."""
    locations: dict[str, list[str]] = {}
    for line in lines:
        match = _AT.match(line)
        location = match[0] if match else ""
        locations.setdefault(line.removeprefix(location), []).append(location)
    return locations
