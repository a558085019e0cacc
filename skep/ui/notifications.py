"""The Notifications page, and changes to channels. A channel's URL is never shown."""

from __future__ import annotations

import shlex

from skep.client import Cluster
from skep.domain.rows.notifications import HEARTBEAT, NotificationChannel, NotificationStatus
from skep.domain.rows.users import UserRole
from skep.explain.notifications import PAUSED, describe_channel, describe_delivery
from skep.explain.text import pluralize, to_seconds
from skep.ui.calls import BadRequest, Change, Params, Plan, Read, Result, require_str
from skep.ui.forms import Field
from skep.ui.offers import Offer

ADD = Offer("Add channel", "add-channel")


def offer_test(channel: NotificationChannel) -> Offer:
    """Return the offer to test a channel."""
    return Offer("Send test", "test-channel", {"ref": channel.id}, title=f"Test {channel.id}")


async def read_notifications(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the channels, the open incidents and the recent notifications."""
    status = await cluster.notifications.status()
    return {
        "offers": [ADD],
        "warnings": [PAUSED] if status.is_paused else [],
        "channels": [_build_channel(status, channel) for channel in status.channels],
        "incidents": [
            {"title": row.title, "created": to_seconds(row.created_at_ns)}
            for row in status.incidents
        ],
        "notifications": [
            {
                "title": row.title,
                "body": row.body,
                "created": to_seconds(row.created_at_ns),
                "status": ("bad" if row.pending or row.abandoned else "", describe_delivery(row)),
            }
            for row in status.notifications
        ],
    }


def _build_channel(status: NotificationStatus, channel: NotificationChannel) -> dict[str, object]:
    removal = Offer("Remove", "remove-channel", {"ref": channel.id}, title=f"Remove {channel.id}")
    return {
        "name": channel.id,
        "kind": channel.kind,
        "delivered": to_seconds(channel.delivered_at_ns),
        "pending": status.count_pending(channel.id),
        "status": describe_channel(status, channel),
        "offers": [offer_test(channel), removal],
    }


async def add(cluster: Cluster, params: Params) -> Plan:
    """Plan to add a channel."""
    url, name = require_str(params, "url").strip(), str(params.get("name") or "").strip()
    if "/" in name:
        raise BadRequest("invalid name: must not be a URL; enter the URL in the URL field")
    is_heartbeat = bool(params.get("heartbeat"))
    flags = (*(("--name", name) if name else ()), *(("--heartbeat",) if is_heartbeat else ()))

    async def apply() -> Result:
        channel = await cluster.notifications.add(url, name=name, heartbeat=is_heartbeat)
        return Result(notes=(f"added {channel.id}; send a test to verify the delivery",))

    return Plan(
        effects=(
            "the leader will request the URL every minute"
            if is_heartbeat
            else "the channel will receive a message for each failure and recovery",
            "the URL is stored as a secret, and cannot be displayed again",
        ),
        command=shlex.join(("skep", "notify", "add", *flags, "-")),
        apply=apply,
    )


async def send_test(cluster: Cluster, params: Params) -> Plan:
    """Plan to send a test message."""
    _, channel = await _find_channel(cluster, params)
    message = "a heartbeat" if channel.kind == HEARTBEAT else "a test message"

    async def apply() -> Result:
        await cluster.notifications.test(channel.id)
        return Result(notes=(f"{channel.id}: delivered",))

    return Plan(
        effects=(f"the leader will send {message} to {channel.id}",),
        command=f"skep notify test {channel.id}",
        apply=apply,
    )


async def remove(cluster: Cluster, params: Params) -> Plan:
    """Plan the removal of a channel."""
    status, channel = await _find_channel(cluster, params)
    effects = [f"{channel.id} and its URL will be removed"]
    if pending := status.count_pending(channel.id):
        effects.append(f"{pluralize(pending, 'pending notification')} will not be delivered to it")
    if [row for row in status.channels if row.kind != HEARTBEAT] == [channel]:
        effects.append("warning: no other channel receives notifications")
    return Plan(
        effects=tuple(effects),
        command=f"skep notify rm {channel.id}",
        is_dangerous=True,
        apply=lambda: cluster.notifications.remove(channel.id),
    )


async def _find_channel(
    cluster: Cluster, params: Params
) -> tuple[NotificationStatus, NotificationChannel]:
    status, name = await cluster.notifications.status(), require_str(params, "ref")
    for channel in status.channels:
        if channel.id == name:
            return status, channel
    raise BadRequest("channel not found; it may have been removed")


_FIELDS = (
    Field(
        name="url",
        label="URL",
        kind="password",
        help="The https:// URL of a webhook, Slack, Discord or ntfy, or tgram://BOT_TOKEN/CHAT_ID, "
        "or mailtos://USER:PASSWORD@HOST:587?from=ADDRESS&to=ADDRESS.",
        is_required=True,
    ),
    Field(name="name", label="Name", help="Defaults to the kind of channel, such as slack."),
    Field(
        name="heartbeat",
        label="Send heartbeats instead of notifications",
        kind="checkbox",
        help="For an external monitor that alerts you when the whole cluster is down.",
    ),
)

READS = (Read("notifications", "Control/GetNotifications", read_notifications),)
CHANGES = (
    Change("add-channel", "Control/AddChannel", add, _FIELDS, UserRole.ADMIN),
    Change("test-channel", "Control/TestChannel", send_test, role=UserRole.ADMIN),
    Change("remove-channel", "Control/RemoveChannel", remove, role=UserRole.ADMIN),
)
