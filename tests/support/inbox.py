"""Records notifications in place of the delivery process, for clusters on virtual time."""

from __future__ import annotations

from collections import defaultdict

from skep.domain.rows.notifications import Notification, NotificationChannel

URL = "https://example.com/canary"


class Inbox:
    """The deliveries by channel name. Channels in `broken` fail."""

    def __init__(self) -> None:
        self.messages: dict[str, list[Notification]] = defaultdict(list)
        self.broken: set[str] = set()
        self.heartbeats = 0

    async def send(self, channel: NotificationChannel, message: Notification | None) -> str:
        """Record a delivery."""
        if channel.id in self.broken:
            return "connection refused"
        if message is None:
            self.heartbeats += 1
        else:
            self.messages[channel.id].append(message)
        return ""

    def titles(self, channel: str = "webhook") -> list[str]:
        """Return the titles of a channel's messages."""
        return [message.title for message in self.messages[channel]]
