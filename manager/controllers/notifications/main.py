"""The API handlers for notifications, which a manager loads on their first call."""

from __future__ import annotations

import contextlib

from skep.domain.messages.control import GetRequest
from skep.domain.rows.notifications import (
    HEARTBEAT,
    AddChannelRequest,
    GetNotificationsRequest,
    NotificationChannel,
    NotificationStatus,
)
from skep.errors import Retryable
from skep.manager.cluster.context import ApiContext
from skep.manager.controllers.notifications.adapters import sender
from skep.manager.controllers.notifications.core import channels, outbox
from skep.manager.controllers.notifications.core.conditions import Condition, State
from skep.manager.controllers.notifications.core.urls import classify_url
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.store import OutcomeUnknown

_TEST = Condition("test", State.HEALTHY, "Test notification", lambda: ["This channel works."])


async def add_channel(context: ApiContext, request: AddChannelRequest) -> NotificationChannel:
    """Validate a URL and store its channel."""
    await sender.validate(classify_url(request.url, heartbeat=request.heartbeat), request.url)
    channel: NotificationChannel = await context.mutate(channels.add_channel, request)
    return channels.without_url(channel)


def get_notifications(context: ApiContext, request: GetNotificationsRequest) -> NotificationStatus:
    """Return the channels, the open incidents and the recent notifications."""
    return channels.read_status(context.store.tables)


async def test_channel(context: ApiContext, request: GetRequest) -> NotificationChannel:
    """Deliver a test message once, bypassing the outbox. Raises CallError if that fails."""
    env, store = context.env, context.store
    channel = channels.find_channel(store.tables, request.ref)
    context.note("skep.v1.Control/TestChannel", channel.id, "")
    message = outbox.compose(store.tables, env.ids.new_id(), [_TEST], env.wall())
    error = await sender.send(channel, None if channel.kind == HEARTBEAT else message)
    # The result is valid even if it cannot be stored.
    with contextlib.suppress(Retryable, OutcomeUnknown):
        await store.update(lambda tx: outbox.record_attempt(tx, channel, "", error))
    if error:
        raise failed_precondition(f"failed to deliver to channel {channel.id}: {error}")
    return channels.without_url(store.tables.get(NotificationChannel, channel.id) or channel)
