"""Renders values as YAML."""

from __future__ import annotations

import yaml

# Unicode line separators, which PyYAML writes unescaped but does not read back correctly.
LINE_SEPARATORS = ("\x85", "\u2028", "\u2029")


def to_yaml(value: object, *, allow_unicode: bool) -> str:
    """Render a value as YAML. Non-ASCII characters are escaped unless `allow_unicode` is set."""
    text: str = yaml.safe_dump(value, sort_keys=False, allow_unicode=allow_unicode)
    if any(separator in text for separator in LINE_SEPARATORS):
        return to_yaml(value, allow_unicode=False)
    return text
