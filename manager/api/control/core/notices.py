"""Notifies the channels of new access to the cluster, in the transaction that grants it."""

from __future__ import annotations

from skep.domain.rows.notifications import NotificationChannel
from skep.manager.database.store.core.transaction import Transaction


def announce(tx: Transaction, key: str, title: str, *details: str) -> None:
    """Store a notification. `key` distinguishes it from others in the same command."""
    if tx.count(NotificationChannel):
        # A cluster without channels never loads their code.
        from skep.manager.controllers.notifications.core.outbox import enqueue_notice

        enqueue_notice(tx, f"{tx.now_ns}.{key}", title, details)
