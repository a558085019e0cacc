"""`--format '{{.Spec.Name}}'`: single fields of an object, by the names that Docker has for them.

Only paths of fields; Go's template language has far more, and what isn't a path is refused. Pure.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from skep.cli.errors import Exit, Failure
from skep.cli.options import InspectOptions

_ACTION = re.compile(r"\{\{-?\s*(.*?)\s*-?\}\}")
_PATH = re.compile(r"(?:\.[A-Za-z_][A-Za-z0-9_]*)+")
_ESCAPES = {"\\n": "\n", "\\t": "\t"}

Template = Sequence[tuple[str, tuple[str, ...]]]
"""Text, and the path of the field that follows it; no path at the end."""


def parse(text: str) -> Template:
    """A template of paths. Raises Failure."""
    found: list[tuple[str, tuple[str, ...]]] = []
    end = 0
    for action in _ACTION.finditer(text):
        path = action.group(1)
        if not _PATH.fullmatch(path):
            raise Failure(
                f"--format: '{{{{{path}}}}}' is not understood; only fields are, such as "
                "'{{.Spec.Name}}'; --format json has everything",
                Exit.USAGE,
            )
        found.append((_unescaped(text[end : action.start()]), tuple(path[1:].split("."))))
        end = action.end()
    if not found or "{{" in text[end:]:
        raise Failure(
            f"--format: '{text}' is not one of json and yaml, and names no field; write one like "
            "'{{.Spec.Name}}'",
            Exit.USAGE,
        )
    return [*found, (_unescaped(text[end:]), ())]


def asked(options: InspectOptions) -> Template | None:
    """The template that --format gives, unless it gives the whole. Raises Failure."""
    if options.format in ("json", "yaml"):
        return None
    if options.pretty:
        raise Failure("--pretty and --format exclude each other", Exit.USAGE)
    return parse(options.format)


def _unescaped(text: str) -> str:
    return re.sub(r"\\[nt]", lambda found: _ESCAPES[found.group()], text)


def fill(template: Template, *objects: Mapping[str, Any]) -> str:
    """The text, with each field from the first of the objects that has it. Raises Failure."""
    return "".join(text + (_text(_field(path, objects)) if path else "") for text, path in template)


def _field(path: tuple[str, ...], objects: Sequence[Mapping[str, Any]]) -> Any:
    best: tuple[int, list[str]] = (-1, [])
    for whole in objects:
        value: Any = whole
        for depth, name in enumerate(path):
            if not isinstance(value, Mapping) or name not in value:
                there = list(value) if isinstance(value, Mapping) else []
                best = max(best, (depth, there), key=lambda each: each[0])
                break
            value = value[name]
        else:
            return value
    depth, there = best
    at = "." + ".".join(path[:depth]) if depth else "it"
    has = f"; {at} has {', '.join(there)}" if there else f"; {at} has no fields"
    raise Failure(f"--format: there is no field .{'.'.join(path[: depth + 1])}{has}", Exit.USAGE)


def _text(value: Any) -> str:
    if value is None:
        return "<nil>"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int | float):
        return str(value)
    return json.dumps(value)
