"""Converts rows between the stored forms of releases.

Every command and snapshot has the form of one feature level. A row is converted when it is read, so
the tables have only the current form. It is converted back when it is written for a cluster that
may still have managers of the previous release.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from skep.domain.compatibility import FEATURE_LEVEL
from skep.manager.database.conversions import ledger, shipments, stacks

Conversion = Callable[[dict[str, Any]], None]
"""Changes the fields of a row in place. Fields that have their default value may be absent."""


def _upgrade_volume(row: dict[str, Any]) -> None:
    ledger.upgrade(row)
    shipments.upgrade(row)


UPGRADES: Mapping[int, Mapping[str, Conversion]] = {
    2: {"volume": _upgrade_volume, "stack": stacks.upgrade, "stack_revision": stacks.upgrade}
}
"""The conversions to each level, by table. They are never deleted, because backups need them."""

DOWNGRADES: Mapping[str, Conversion] = {
    "volume": ledger.downgrade,
    "stack": stacks.downgrade,
    "stack_revision": stacks.downgrade,
}
"""The conversions from `FEATURE_LEVEL` to the level before it, by table."""
BINDING_GROWTH_BYTES = 52
"""What `downgrade` adds to each usable binding of a volume, by repeating its node and engine."""


def upgrade(table: str, data: msgspec.Raw, level: int) -> msgspec.Raw:
    """Return a row that was stored at a feature level in the current form."""
    for next_level in range(level + 1, FEATURE_LEVEL + 1):
        data = _convert(UPGRADES[next_level].get(table), data)
    return data


def downgrade(table: str, data: msgspec.Raw) -> msgspec.Raw:
    """Return a row in the form of the previous feature level."""
    return _convert(DOWNGRADES.get(table), data)


def _convert(conversion: Conversion | None, data: msgspec.Raw) -> msgspec.Raw:
    if conversion is None:
        return data
    fields = msgspec.msgpack.decode(data)
    conversion(fields)
    return msgspec.Raw(msgspec.msgpack.encode(fields))
