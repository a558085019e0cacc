"""Notifies the channels of new access to the cluster, in the transaction that grants it."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.git import GitSource
from skep.domain.rows.notifications import NotificationChannel
from skep.domain.rows.objects import Cluster, ProcessPolicy
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.transaction import Transaction


def announce(tx: Transaction, key: str, title: str, *details: str) -> None:
    """Store a notification. `key` distinguishes it from others in the same command."""
    if tx.count(NotificationChannel):
        # A cluster without channels never loads their code.
        from skep.manager.controllers.notifications.core.outbox import enqueue_notice

        enqueue_notice(tx, f"{tx.now_ns}.{key}", title, details)


def announce_privileges(tx: Transaction) -> None:
    """Announce the privileged grants and the wider cluster settings that a transaction stores."""
    for title in list(_list_privileges(tx)):
        announce(tx, title, title, f"By {author_of(tx)}.")


def _list_privileges(tx: Transaction) -> Iterator[str]:
    for old, new in tx.rows():
        if isinstance(new, GitSource) and new.is_privileged:
            if not isinstance(old, GitSource) or (old.is_privileged, old.spec) != (True, new.spec):
                yield f"Commits to stack {new.id} now have admin permissions"
        elif isinstance(old, Cluster) and isinstance(new, Cluster):
            if new.processes is ProcessPolicy.DEPLOYERS is not old.processes:
                yield "Deployers may now run processes on the nodes"
            if new.listens_publicly and not old.listens_publicly:
                yield "The web UI and the Docker API now listen on public addresses"
            if old.port_access not in (None, new.port_access):
                yield "The limit on the clients of published ports was changed"
