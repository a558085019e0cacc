"""Composes notifications and tracks their delivery.

A notification is stored in the same transaction as its incidents, so a leader change can neither
lose it nor compose it twice.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.notifications import HEARTBEAT, Incident, Notification, NotificationChannel
from skep.domain.rows.objects import Cluster
from skep.explain.text import format_utc, printable, short_id
from skep.manager.controllers.notifications.core.conditions import CHANGES_LIMIT, Condition, State
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.timeline import read_timeline
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.pause import is_cluster_paused

NOTIFICATIONS_LIMIT = 100
RETRY_PERIOD_NS = 24 * 3600 * SECOND_NS
# Discord accepts 2,000 characters, including the title and the footer.
TITLE_LIMIT, BODY_LIMIT, LINE_LIMIT = 160, 1700, 500
DESCRIBED_LIMIT = 3
_MENTION = re.compile(r"@(?=everyone|here|channel)|<(?=\S)", re.I)


def list_recipients(view: View) -> tuple[str, ...]:
    """Return the names of the channels that receive new notifications."""
    channels = () if is_cluster_paused(view) else view.all(NotificationChannel)
    return tuple(sorted(channel.id for channel in channels if channel.kind != HEARTBEAT))


def list_notifications(view: View) -> list[Notification]:
    """Return the stored notifications, oldest first."""
    return sorted(view.all(Notification), key=lambda row: (row.created_at_ns, row.id))


def find_next(view: View, channel: str) -> Notification | None:
    """Return the oldest notification that a channel has yet to receive."""
    return next((row for row in list_notifications(view) if channel in row.pending), None)


def compose(view: View, id_: str, changes: Sequence[Condition], now_ns: int) -> Notification:
    """Build one message for changed conditions. Failures come first."""
    first, *rest = ordered = sorted(changes, key=lambda change: change.state is State.HEALTHY)
    lines = [f"- {change.title}" for change in ordered] if rest else []
    for change in ordered[:DESCRIBED_LIMIT]:
        if details := change.describe():
            lines += ["", f"{change.title}:", *details] if rest else details
    body = _truncate("\n".join(_sanitize(line, LINE_LIMIT) for line in lines), BODY_LIMIT)
    cluster = "".join(short_id(row.id) for row in view.all(Cluster))
    return Notification(
        id=id_,
        title=_sanitize(first.title, TITLE_LIMIT) + (f" (and {len(rest)} more)" if rest else ""),
        body=f"{body}\n\nSkep cluster {cluster}, {format_utc(now_ns)}".lstrip(),
        is_recovery=first.state is State.HEALTHY,
    )


def enqueue(tx: Transaction, notification: Notification, changes: Sequence[Condition]) -> None:
    """Store a notification for all channels, and open or resolve its incidents."""
    for change in changes:
        title, incident = _sanitize(change.title, TITLE_LIMIT), tx.get(Incident, change.key)
        if change.state is State.HEALTHY:
            tx.remove(Incident, change.key)
        elif incident is None:
            tx.create(Incident(id=change.key, title=title, stage=change.stage))
        else:
            tx.update(replace(incident, title=title, stage=change.stage))
    for oldest in list_notifications(tx)[: 1 - NOTIFICATIONS_LIMIT]:
        tx.remove(Notification, oldest.id)
    tx.create(replace(notification, pending=list_recipients(tx)))


def enqueue_notice(tx: Transaction, id_: str, title: str, details: Sequence[str]) -> None:
    """Store a message about an event that opens no incident, if any channel receives it."""
    if list_recipients(tx) and tx.get(Notification, id_) is None:
        event = Condition(id_, State.FAILING, title, lambda: details)
        enqueue(tx, replace(compose(tx, id_, [event], tx.now_ns), is_notice=True), ())


def record_attempt(
    tx: Transaction, channel: NotificationChannel, notification_id: str, error: str
) -> None:
    """Record the result of a delivery. `error` is "" if it succeeded."""
    current = tx.get(NotificationChannel, channel.id)
    if current is None or current.url != channel.url:
        return
    if error:
        if error != current.error:
            tx.update(replace(current, error=error))
        return
    tx.update(replace(current, error="", delivered_at_ns=tx.now_ns))
    if notification := tx.get(Notification, notification_id):
        pending = tuple(name for name in notification.pending if name != channel.id)
        tx.update(replace(notification, pending=pending))


def abandon(tx: Transaction, notification: Notification, channels: Collection[str]) -> None:
    """Stop retrying a notification for some channels."""
    if dropped := tuple(name for name in notification.pending if name in channels):
        pending = tuple(name for name in notification.pending if name not in channels)
        abandoned = (*notification.abandoned, *dropped)
        tx.update(replace(notification, pending=pending, abandoned=abandoned))


def discard_stale(tx: Transaction) -> None:
    """Abandon expired deliveries, and forget all incidents while there are no recipients.

    In a restored cluster, the incidents and pending messages describe the old cluster.
    """
    is_idle, timeline = not list_recipients(tx), read_timeline(tx)
    for notification in tx.all(Notification):
        if is_idle or timeline.measure(notification.created_at_ns, tx.now_ns) > RETRY_PERIOD_NS:
            abandon(tx, notification, notification.pending)
    for incident in tx.all(Incident)[:CHANGES_LIMIT] if is_idle else ():
        tx.remove(Incident, incident.id)


def _sanitize(text: str, limit: int) -> str:
    """Keep text from workers and deployers from adding lines, markup or chat mentions."""
    return _truncate(_MENTION.sub(r"\g<0> ", printable(text[: limit + 1])), limit)


def _truncate(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[: limit - 1]}…"
