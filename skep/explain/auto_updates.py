"""Describes a service's pending automatic update."""

from __future__ import annotations

from datetime import UTC, datetime

from skep.domain.base import SECOND_NS
from skep.domain.rows.auto_updates import AutoUpdateState, AutoUpdateStatus

_LABELS = {
    AutoUpdateState.WAITING: "is waiting",
    AutoUpdateState.NOTIFY_ONLY: "only notifies",
    AutoUpdateState.SKIPPED: "is skipped",
}


def describe_auto_update(status: AutoUpdateStatus | None) -> str:
    """Return when an update starts or why it does not, or "" if none is pending."""
    if status is None:
        return ""
    if status.state is AutoUpdateState.SCHEDULED:
        due = datetime.fromtimestamp(status.due_at_ns // SECOND_NS, UTC)
        text = f"automatic update at {due:%Y-%m-%d %H:%M} UTC"
    else:
        text = f"automatic update {_LABELS[status.state]}: {status.reason}"
    if not status.error:
        return text
    return (
        f"{text}; the last attempt failed: {status.error} (updates run on behalf of whoever last "
        "changed the service; to take over, deploy the new image or, if the stack follows Git, "
        "run 'skep stack follow')"
    )
