"""Converts `Volume.shipments` from 0.4.0, whose releases could include untracked files."""

from __future__ import annotations

from typing import Any


def upgrade(row: dict[str, Any]) -> None:
    """Keep the scopes only of the shipments that are certain to be from outside Git.

    In Git, they came from a rollback or a choice. The next rollback would inherit them.
    """
    for shipment in row.get("shipments", ()):
        is_chosen = "" in shipment.get("choices", {}).get("use_local", ())
        may_be_in_git = shipment.get("scopes") != [""] or is_chosen or shipment.get("is_rollback")
        # Without this field, an upgraded manager has written the shipment.
        if shipment.pop("untracked_version", "") and may_be_in_git:
            shipment.pop("scopes", None)
