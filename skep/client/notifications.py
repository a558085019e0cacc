"""Notification channels. All operations require the admin role."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.control import GetRequest, RemoveResponse
from skep.domain.rows.notifications import (
    AddChannelRequest,
    GetNotificationsRequest,
    NotificationChannel,
    NotificationStatus,
)

# The leader waits up to 45 seconds for its delivery process.
DEADLINE_S = 60.0


class Notifications(ResourceClient):
    """Operations on notification channels."""

    async def add(
        self, url: str, *, name: str = "", heartbeat: bool = False
    ) -> NotificationChannel:
        """Add a channel. Only the URL's syntax is validated; use `test` to send a message.

        Args:
            url: A webhook, Slack, Discord, Telegram, ntfy or email URL. It cannot be read back.
            name: The channel's name. Defaults to its kind, such as "slack".
            heartbeat: Request the URL every minute instead of sending notifications to it.

        Returns:
            The channel without its URL.

        Raises:
            InvalidArgument: The URL or the name is invalid.
            AlreadyExists: Another channel has this name or URL.
            FailedPrecondition: There are too many channels.
        """
        request = AddChannelRequest(
            request_id=self._caller.ids.new_id(), url=url, name=name, heartbeat=heartbeat
        )
        return await self._caller.call_slow(
            "AddChannel", request, NotificationChannel, deadline_s=DEADLINE_S
        )

    async def status(self, *, allow_stale: bool = False) -> NotificationStatus:
        """Return the state of the cluster's notifications.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The channels without their URLs, the open incidents, and the last 100 notifications.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        request = GetNotificationsRequest(allow_stale=allow_stale)
        return await self._caller.call("GetNotifications", request, NotificationStatus)

    async def test(self, name: str) -> NotificationChannel:
        """Send a test message or a heartbeat from the leader, and wait until it is accepted.

        Args:
            name: The channel's name.

        Returns:
            The channel without its URL.

        Raises:
            NotFound: The channel does not exist.
            FailedPrecondition: The delivery failed.
        """
        request = GetRequest(ref=name)
        return await self._caller.call_slow(
            "TestChannel", request, NotificationChannel, deadline_s=DEADLINE_S
        )

    async def remove(self, name: str) -> RemoveResponse:
        """Remove a channel. Its pending notifications are not delivered.

        Args:
            name: The channel's name.

        Returns:
            The name of the channel.

        Raises:
            NotFound: The channel does not exist.
        """
        return await self._remove("RemoveChannel", name)
