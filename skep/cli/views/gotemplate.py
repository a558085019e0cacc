"""Templates such as `--format '{{.Spec.Name}}'`, which select fields by their Docker names.

Only field paths are supported. All other Go template syntax is rejected.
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
"""Pairs of literal text and the field path that follows it. The last path is empty."""


def parse(text: str) -> Template:
    """Parse a template of field paths. Raises Failure."""
    parts: list[tuple[str, tuple[str, ...]]] = []
    end = 0
    for action in _ACTION.finditer(text):
        path = action.group(1)
        if not _PATH.fullmatch(path):
            raise Failure(
                f"--format: unsupported template action '{{{{{path}}}}}'; only field paths such "
                "as '{{.Spec.Name}}' are supported. Use --format json for the full output",
                Exit.USAGE,
            )
        parts.append((_unescaped(text[end : action.start()]), tuple(path[1:].split("."))))
        end = action.end()
    if not parts or "{{" in text[end:]:
        raise Failure(
            f"--format: invalid format '{text}': must be json, yaml, or a template such as "
            "'{{.Spec.Name}}'",
            Exit.USAGE,
        )
    return [*parts, (_unescaped(text[end:]), ())]


def from_options(options: InspectOptions) -> Template | None:
    """Return the template in --format, or None for json and yaml. Raises Failure."""
    if options.format in ("json", "yaml"):
        return None
    if options.pretty:
        raise Failure("--pretty and --format are mutually exclusive", Exit.USAGE)
    return parse(options.format)


def _unescaped(text: str) -> str:
    return re.sub(r"\\[nt]", lambda match: _ESCAPES[match.group()], text)


def fill(template: Template, *objects: Mapping[str, Any]) -> str:
    """Render a template, taking each field from the first object that has it. Raises Failure."""
    return "".join(text + (_text(_field(path, objects)) if path else "") for text, path in template)


def _field(path: tuple[str, ...], objects: Sequence[Mapping[str, Any]]) -> Any:
    best: tuple[int, list[str]] = (-1, [])
    for root in objects:
        value: Any = root
        for depth, name in enumerate(path):
            if not isinstance(value, Mapping) or name not in value:
                available = list(value) if isinstance(value, Mapping) else []
                best = max(best, (depth, available), key=lambda candidate: candidate[0])
                break
            value = value[name]
        else:
            return value
    depth, available = best
    parent = "." + ".".join(path[:depth]) if depth else "it"
    hint = f"; {parent} has {', '.join(available)}" if available else f"; {parent} has no fields"
    raise Failure(f"--format: unknown field .{'.'.join(path[: depth + 1])}{hint}", Exit.USAGE)


def _text(value: Any) -> str:
    if value is None:
        return "<nil>"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int | float):
        return str(value)
    return json.dumps(value)
