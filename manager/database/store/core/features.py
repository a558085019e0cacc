"""Keeps data that an older manager cannot store out of the database during an upgrade.

A manager exits if a command writes to a table that it does not know, and it drops unknown fields.
The leader therefore raises `Cluster.feature_level` only after every manager has reported that it
supports the new level, and the store rejects such writes until then.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.backups import Backup, BackupDestination, BackupSeries, BackupSettings
from skep.domain.rows.moves import VolumeMove
from skep.domain.rows.notifications import Incident, Notification, NotificationChannel
from skep.domain.rows.objects import Cluster, Object, Service
from skep.domain.rows.rebalance import Rebalance
from skep.domain.rows.reboots import Reboot
from skep.domain.rows.recovery import Recovery
from skep.domain.rows.restores import Restore
from skep.domain.rows.stacks import Stack
from skep.domain.spec.canary import NO_CANARY
from skep.errors import CallError, Code
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

FEATURE_LEVEL = 2
"""The level that this release supports. Skep 0.2.0 has level 1."""

_NEW_KINDS = frozenset(
    (
        *(Backup, BackupDestination, BackupSeries, BackupSettings, Recovery, Restore),
        *(Incident, Notification, NotificationChannel, Reboot, Rebalance, VolumeMove),
    )
)


def is_upgraded(view: View) -> bool:
    """Return whether all managers are known to support `FEATURE_LEVEL`."""
    return all(cluster.feature_level >= FEATURE_LEVEL for cluster in view.all(Cluster))


def mark_upgraded(tx: Transaction) -> None:
    """Record that all managers support `FEATURE_LEVEL`."""
    for cluster in tx.all(Cluster):
        if cluster.feature_level < FEATURE_LEVEL:
            tx.update(replace(cluster, feature_level=FEATURE_LEVEL))


def check_compatible(tx: Transaction) -> None:
    """Raise CallError if a manager of the previous level could not store these writes."""
    if any(_is_autoscaled(row) for _, row in tx.rows()):
        raise _not_upgraded_error("autoscaled services")
    if any(_is_new(row) for _, row in tx.rows()):
        raise _not_upgraded_error("backups, restores, volume moves and notifications")
    for _, row in tx.rows():
        # A deploy writes all of its specs to the stack, including the ones that must wait.
        specs = row.spec.services if type(row) is Stack else ()
        if any(
            spec.canary != NO_CANARY for spec in ((row.spec,) if type(row) is Service else specs)
        ):
            raise _not_upgraded_error("canary and blue-green releases")


def require_upgraded(view: View, features: str) -> None:
    """Raise CallError unless all managers are upgraded. `features` is a plural noun."""
    if not is_upgraded(view):
        raise _not_upgraded_error(features)


def _not_upgraded_error(features: str) -> CallError:
    return CallError(
        Code.FAILED_PRECONDITION,
        f"{features} require all managers to be upgraded; finish the upgrade, and start or remove "
        "any manager that is down (skep cluster status)",
    )


def _is_autoscaled(row: Object | None) -> bool:
    if type(row) is Stack:
        return any(spec.autoscale is not None for spec in row.spec.services)
    return type(row) is Service and row.spec.autoscale is not None


def _is_new(row: Object | None) -> bool:
    if type(row) is Service:
        return row.spec.backup is not None
    if type(row) is Stack:
        return any(spec.backup is not None for spec in row.spec.services)
    return type(row) in _NEW_KINDS
