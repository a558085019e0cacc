"""Renders values as YAML."""

from __future__ import annotations

import yaml

# Unicode's line separators, which PyYAML writes as they are, but doesn't read back.
LINE_SIGNS = ("\x85", "\u2028", "\u2029")


def to_yaml(value: object, *, shows_all: bool) -> str:
    """A value as YAML, in ASCII unless `shows_all`."""
    text: str = yaml.safe_dump(value, sort_keys=False, allow_unicode=shows_all)
    if any(sign in text for sign in LINE_SIGNS):
        return to_yaml(value, shows_all=False)
    return text
