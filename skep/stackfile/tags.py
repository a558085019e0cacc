"""Applies the explicit tags of YAML values. As in Compose, unknown tags are ignored."""

from __future__ import annotations

import base64
from typing import NamedTuple

from skep.stackfile import keys
from skep.stackfile.errors import Mark, error_at, format_location
from skep.stackfile.scalars import to_decimal
from skep.stackfile.warnings import StackWarning, Warn

RESET = "reset"
OVERRIDE = "override"
MERGE_TAGS = {"!reset": RESET, "!override": OVERRIDE}

_STANDARD = "tag:yaml.org,2002:"
# Ansible marks text that must not be expanded as a template with `!unsafe`.
_HARMLESS = ("!", "!unsafe")


class TaggedText(NamedTuple):
    """The text of a scalar, whether it counts as unquoted, and why it is invalid, if it is."""

    text: str
    is_plain: bool
    problem: str = ""


def check_tag(tag: str | None, mark: Mark, warn: Warn) -> None:
    """Warn about a tag that another tool should have processed, such as Ansible's `!vault`.

    Raises:
        StackFileError: The tag is a misspelling of `!reset` or `!override`.
    """
    if tag is None or tag in MERGE_TAGS or tag in _HARMLESS or tag.startswith(_STANDARD):
        return
    if match := keys.closest(tag[1:], MERGE_TAGS.values()):
        raise error_at(mark, f"unknown tag; did you mean '!{match}'?")
    # The tag is not quoted, because it may be an unquoted password that starts with "!".
    text = (
        "this YAML tag is ignored, and only the text after it is used; if the '!' is part of the "
        "value, quote the value"
    )
    warn(StackWarning(text, format_location(mark)))


def apply_tag(tag: str | None, text: str, *, is_quoted: bool) -> TaggedText:
    """Return the meaning of a scalar that has this tag, or no tag."""
    if tag is None or tag in MERGE_TAGS:
        return TaggedText(text, not is_quoted)
    match tag.removeprefix(_STANDARD):
        case "null" | "float" | "merge":
            return TaggedText(text, True)
        case "bool":
            return TaggedText(text.lower(), True)
        case "int":
            # Octal numbers are file modes, which are read in that notation.
            return TaggedText(text if text.startswith("0o") else to_decimal(text), True)
        case "binary":
            try:
                data = base64.b64decode("".join(text.split()), validate=True)
                return TaggedText(data.decode(), False)
            except ValueError:
                problem = "a !!binary value must be UTF-8 text in base64; use a file for other data"
                return TaggedText(text, False, problem)
    return TaggedText(text, False)
