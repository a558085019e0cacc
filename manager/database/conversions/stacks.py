"""Sets aside the fields in which 0.4.0 recorded the releases of a stack.

Releases are built from several rows, and 0.4.0 has no table for them. These fields therefore wait
in `unconverted` until the level has risen, and `workloads.stacks.core.releases.conversion` reads
them. No release starts or advances in the meantime, so they stay valid for a leader of 0.4.0.
"""

from __future__ import annotations

from typing import Any

from msgspec import msgpack

_STACK = ("update", "suspended_update", "watch", "unreleased", "down_revision")
_REVISION = ("released", "replaces", "is_unfinished")


def upgrade(row: dict[str, Any]) -> None:
    """Keep a copy of the fields of a stack or a stack revision that decoding would truncate."""
    kept = {name: row[name] for name in (*_STACK, *_REVISION) if name in row}
    row["unconverted"] = msgpack.encode(kept)


def downgrade(row: dict[str, Any]) -> None:
    """Put the fields back, unless the stack has been taken down, which ends its releases."""
    if data := row.pop("unconverted", None):
        kept = msgpack.decode(data)
        if kept.get("down_revision") == row.get("down_revision"):
            row.update(kept)
