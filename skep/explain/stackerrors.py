"""Adds stack file locations to errors from the managers. Performs no I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from skep.stackfile import ParsedStack

# Manager errors start with the path of a request field, which does not appear in the file.
_FIELD = re.compile(
    r"(?:spec\.)?(?P<kind>service|network|config|secret)s\[(?P<number>[0-9]+)\]"
    r"(?:\.name|\.ports\[[0-9]+\]\.published|\.task\.networks\[[0-9]+\]\.network"
    r"|\.task\.run\.(?P<used>config|secret)s\[(?P<use>[0-9]+)\]\.name)?"
)


def with_file_location(message: str, stack: ParsedStack) -> str:
    """Replace the request field path in a manager's error with its location in the stack files."""
    match = _FIELD.match(message)
    if match is None:
        return message
    objects: Mapping[str, Sequence[Any]] = {
        "service": stack.spec.services,
        "network": stack.spec.networks,
        "config": stack.configs,
        "secret": stack.secrets,
    }
    kind, number = match["kind"], int(match["number"])
    if number >= len(objects[kind]):
        return message
    spec = objects[kind][number]
    location = stack.locations.get((kind, spec.name), "")
    if match["used"]:
        # Report an unknown config or secret at the line that references it.
        use = getattr(spec.task.run, f"{match['used']}s")[int(match["use"])]
        location = stack.locations.get((match["used"], use.name), location)
    rest = message[match.end() :].lstrip(".: ")
    return f"{location}{': ' if location else ''}{kind} '{spec.name}': {rest}"
