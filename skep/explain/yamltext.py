"""Renders values as YAML."""

from __future__ import annotations

import yaml

# Unicode line separators, which PyYAML writes unescaped but does not read back correctly.
LINE_SIGNS = ("\x85", "\u2028", "\u2029")


def to_yaml(value: object, *, shows_all: bool) -> str:
    """Render a value as YAML. Non-ASCII characters are escaped unless `allow_unicode` is set."""
    text: str = yaml.safe_dump(value, sort_keys=False, allow_unicode=shows_all)
    if any(separator in text for separator in LINE_SIGNS):
        return to_yaml(value, shows_all=False)
    return text
