"""Starts the leader's notifier once a channel exists."""

from __future__ import annotations

from skep.domain.rows.notifications import NotificationChannel
from skep.manager.leader.client import LeaderClient
from skep.manager.reconciler.loop import Reconciler, key_queue
from skep.manager.reconciler.on_demand import when_row_exists
from skep.manager.store.store import Store
from skep.runtime.env import Env
from skep.runtime.supervisor import Child


def notifier_child(env: Env, store: Store, leader: LeaderClient, term: int) -> Child:
    """Return the supervisor entry for one term."""
    keys = key_queue("notifications")

    def create() -> Reconciler:
        from skep.manager.notifications.actor import Notifier
        from skep.manager.notifications.adapters.sender import send

        return Notifier(env, keys, store, term, leader=leader, send=send)

    return Child("notifications", keys, create, when_row_exists(store, {NotificationChannel: bool}))
