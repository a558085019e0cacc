"""Reads `x-auto-update`."""

from __future__ import annotations

from skep.domain.options.auto_update import AUTO_UPDATE
from skep.domain.spec.auto_update import AutoUpdateSpec
from skep.stackfile import keys
from skep.stackfile.reader import Cursor

KEY = "x-auto-update"


def read_auto_update(cursor: Cursor) -> AutoUpdateSpec | None:
    """Read a service's automatic updates. `false` lets an override file turn them off."""
    if not cursor.is_scalar:
        return AutoUpdateSpec(**cursor.fields(keys.AUTO_UPDATE).values(AUTO_UPDATE))
    if cursor.text().lower() not in ("false", "no", "off"):
        raise cursor.error(f"'{KEY}' must be false, or a map such as {{schedule: '0 4 * * *'}}")
    return None
