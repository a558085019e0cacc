"""Adds, removes and lists notification channels."""

from __future__ import annotations

import itertools
import re

from skep.domain.base import replace
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.rows.notifications import (
    AddChannelRequest,
    Incident,
    NotificationChannel,
    NotificationStatus,
)
from skep.errors import CallError, Code, Rejected
from skep.manager.controllers.notifications.core import outbox
from skep.manager.controllers.notifications.core.urls import classify_url
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core.authors import identify_caller
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.pause import is_cluster_paused

# Each delivery starts a process.
CHANNELS_LIMIT = 16
# Keeps the response small during a cluster-wide outage.
LISTED_INCIDENTS_LIMIT = 1000
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,62}")


def add_channel(tx: Transaction, request: AddChannelRequest) -> NotificationChannel:
    """Store a channel, and return it without its URL.

    Raises:
        Rejected: The name or the URL is invalid.
        CallError: The name or the URL is in use, or there are too many channels.
    """
    kind = classify_url(request.url, heartbeat=request.heartbeat)
    channels = {channel.id: channel for channel in tx.all(NotificationChannel)}
    defaults = itertools.chain([kind], (f"{kind}-{number}" for number in itertools.count(2)))
    name = request.name or next(name for name in defaults if name not in channels)
    if not _NAME.fullmatch(name):
        raise Rejected("name: must be 1 to 63 letters, digits, '_', '.' or '-'", field="name")
    if name in channels:
        raise already_exists(f"channel {name!r} already exists; remove it or choose another name")
    for channel in channels.values():
        if channel.url == request.url:
            raise already_exists(f"channel {channel.id!r} already has this URL")
    if len(channels) >= CHANNELS_LIMIT:
        raise failed_precondition(f"a cluster can have {CHANNELS_LIMIT} channels; remove one first")
    channel = NotificationChannel(id=name, kind=kind, url=request.url, author=identify_caller(tx))
    tx.create(channel)
    return without_url(channel)


def remove_channel(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a channel and abandon its pending deliveries. Raises CallError if it is not found."""
    channel = find_channel(tx, request.ref)
    tx.remove(NotificationChannel, channel.id)
    for notification in outbox.list_notifications(tx):
        outbox.abandon(tx, notification, (channel.id,))
    return RemoveResponse(id=channel.id, name=channel.id)


def find_channel(view: View, name: str) -> NotificationChannel:
    """Return the channel with exactly this name. Raises CallError if there is none."""
    channel = view.get(NotificationChannel, name)
    if channel is None:
        # The user may have passed the URL instead of the name.
        subject = f"channel {name!r}" if _NAME.fullmatch(name) else "channel"
        raise CallError(Code.NOT_FOUND, f"{subject} not found; to list the names: skep notify ls")
    return channel


def without_url(channel: NotificationChannel) -> NotificationChannel:
    """Return a channel as the API shows it."""
    return replace(channel, url="")


def read_status(view: View) -> NotificationStatus:
    """Return the channels, the open incidents and the recent notifications."""
    channels = sorted(view.all(NotificationChannel), key=lambda channel: channel.id)
    incidents = sorted(view.all(Incident), key=lambda incident: (-incident.version, incident.id))
    return NotificationStatus(
        channels=tuple(map(without_url, channels)),
        incidents=tuple(incidents[:LISTED_INCIDENTS_LIMIT]),
        notifications=tuple(reversed(outbox.list_notifications(view))),
        is_paused=is_cluster_paused(view),
    )
