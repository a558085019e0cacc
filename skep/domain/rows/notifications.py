"""Notification channels, open incidents and the outbox, and the API messages for them."""

from __future__ import annotations

from skep.domain.base import Struct, redacted_repr
from skep.domain.principal import Principal
from skep.domain.rows.objects import Object

HEARTBEAT = "heartbeat"
"""The kind of channel that receives a periodic request instead of notifications."""


class NotificationChannel(Object, frozen=True, kw_only=True):
    """A recipient of notifications or heartbeats. Its ID is its name."""

    kind: str
    """One of "webhook", "slack", "discord", "telegram", "ntfy", "email" and "heartbeat"."""
    url: str = ""
    """A secret that only managers hold. It is empty in API responses."""
    delivered_at_ns: int | None = None
    """The time of the last successful delivery."""
    error: str = ""
    """Why the last delivery failed, or "" if it succeeded."""
    author: Principal | None = None
    """Who added the channel. Absent if unknown."""

    def __repr__(self) -> str:
        """Return the representation with the URL redacted."""
        return redacted_repr(self, "url")


class Incident(Object, frozen=True, kw_only=True):
    """A problem that has been reported and is not resolved. Its ID identifies the condition."""

    title: str
    stage: str = ""
    """Distinguishes failures that are reported separately, such as two releases of a stack."""


class Notification(Object, frozen=True, kw_only=True):
    """A message in the outbox. Delivered messages are retained as history."""

    title: str
    body: str = ""
    is_recovery: bool = False
    """Whether the message reports only resolved incidents."""
    is_notice: bool = False
    """Whether the message reports something that is not a failure, such as a newer image."""
    pending: tuple[str, ...] = ()
    """The channels that have yet to receive the message."""
    abandoned: tuple[str, ...] = ()
    """The channels that never received the message, and for which it is no longer retried."""


class AddChannelRequest(Struct, frozen=True, kw_only=True):
    """Adds a notification channel."""

    request_id: str
    url: str
    name: str = ""
    """Defaults to the kind of the channel, with a number if that name is in use."""
    heartbeat: bool = False
    """Request the URL every minute instead of sending notifications to it."""

    def __repr__(self) -> str:
        """Return the representation with the URL redacted."""
        return redacted_repr(self, "url")


class GetNotificationsRequest(Struct, frozen=True, kw_only=True):
    """Requests the channels, the open incidents and the recent notifications."""

    allow_stale: bool = False


class NotificationStatus(Struct, frozen=True, kw_only=True):
    """The state of the cluster's notifications."""

    channels: tuple[NotificationChannel, ...] = ()
    """Sorted by name, without their URLs."""
    incidents: tuple[Incident, ...] = ()
    """Latest first."""
    notifications: tuple[Notification, ...] = ()
    """Latest first."""
    is_paused: bool = False
    """Whether nothing is sent because the cluster was restored and has not been resumed."""

    def count_pending(self, channel: str) -> int:
        """Return the number of notifications that a channel has yet to receive."""
        return sum(channel in notification.pending for notification in self.notifications)
