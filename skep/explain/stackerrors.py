"""Adds stack file locations to errors from the managers. Performs no I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from skep.errors import relabel_field
from skep.stackfile import ParsedStack

# The path of a request field does not appear in the file.
_FIELD = re.compile(
    r"(?:spec\.)?(?P<kind>service|network|config|secret)s\[(?P<number>[0-9]+)\]"
    r"(?:\.name|\.ports\[[0-9]+\]\.published|\.task\.networks\[[0-9]+\]\.network"
    r"|\.task\.run\.(?P<used>config|secret)s\[(?P<use>[0-9]+)\]\.name)?"
)


def locate(message: str, field: str, stack: ParsedStack) -> tuple[str, str]:
    """Split a manager's error into its text and its place in the stack files.

    The place replaces the path of the request's field, and is "" if it is unknown.
    """
    match, text = _FIELD.match(field), relabel_field(message, field, "")
    if match is None:
        return message, ""
    objects: Mapping[str, Sequence[Any]] = {
        "service": stack.spec.services,
        "network": stack.spec.networks,
        "config": stack.configs,
        "secret": stack.secrets,
    }
    kind, number = match["kind"], int(match["number"])
    if number >= len(objects[kind]):
        return message, ""
    spec = objects[kind][number]
    location = stack.locations.get((kind, spec.name), "")
    if match["used"]:
        # Report an unknown config or secret at the line that references it.
        use = getattr(spec.task.run, f"{match['used']}s")[int(match["use"])]
        location = stack.locations.get((match["used"], use.name), location)
    if text == message:
        # The message names the object itself.
        return message, location
    parts = (location, f"{kind} '{spec.name}'", field[match.end() :].lstrip("."))
    return text, ": ".join(filter(None, parts))
