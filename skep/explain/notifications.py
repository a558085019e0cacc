"""Status text for notifications, shared by the CLI and the web UI."""

from __future__ import annotations

from skep.domain.rows.notifications import Notification, NotificationChannel, NotificationStatus

PAUSED = (
    "notifications and heartbeats are paused because the cluster was restored; to resume them: "
    "skep cluster resume"
)


def describe_channel(status: NotificationStatus, channel: NotificationChannel) -> tuple[str, str]:
    """Return a channel's severity class and status."""
    if status.is_paused:
        return "busy", "Paused"
    if channel.error:
        return "bad", f"Failing: {channel.error}"
    return ("", "Untested") if channel.delivered_at_ns is None else ("good", "OK")


def describe_delivery(notification: Notification) -> str:
    """Return "Delivered", or the channels that have not received a notification."""
    groups = (("Pending", notification.pending), ("Not delivered", notification.abandoned))
    parts = [f"{label}: {', '.join(names)}" for label, names in groups if names]
    return "; ".join(parts) or "Delivered"
