"""Keeps tables that a manager does not know out of the database during a rolling upgrade.

A manager exits if a command writes to a table that it does not know. The leader therefore raises
`Cluster.feature_level` only after every manager has reported that it supports the new level, and
the store rejects writes to that level's tables until then.

A release that adds a table increments `FEATURE_LEVEL` and lists the table in `TABLE_LEVELS`.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.base import replace
from skep.domain.rows.objects import Cluster, Object
from skep.errors import CallError, Code
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

FEATURE_LEVEL = 1
"""The level that this release supports."""

TABLE_LEVELS: Mapping[type[Object], int] = {}
"""The level that introduced each table. Tables that are not listed have level 1."""


def is_upgraded(view: View) -> bool:
    """Return whether all managers are known to support `FEATURE_LEVEL`."""
    return _cluster_level(view) >= FEATURE_LEVEL


def mark_upgraded(tx: Transaction) -> None:
    """Record that all managers support `FEATURE_LEVEL`."""
    for cluster in tx.all(Cluster):
        if cluster.feature_level < FEATURE_LEVEL:
            tx.update(replace(cluster, feature_level=FEATURE_LEVEL))


def check_compatible(tx: Transaction) -> None:
    """Raise CallError if a transaction writes to a table that some manager may not know."""
    level = _cluster_level(tx)
    if any(row is not None and TABLE_LEVELS.get(type(row), 1) > level for _, row in tx.rows()):
        raise CallError(
            Code.FAILED_PRECONDITION,
            "this feature requires all managers to be upgraded; finish the upgrade, and start or "
            "remove any manager that is down (skep cluster status)",
        )


def _cluster_level(view: View) -> int:
    return min((cluster.feature_level for cluster in view.all(Cluster)), default=FEATURE_LEVEL)
