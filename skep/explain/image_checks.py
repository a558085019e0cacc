"""Describes how a service's image compares with its registry."""

from __future__ import annotations

from skep.domain.rows.auto_updates import AutoUpdateStatus
from skep.domain.rows.image_checks import CHECKS_OFF, ImageState, ImageStatus
from skep.explain.auto_updates import describe_auto_update

SEVERITIES = {"up to date": "good", "outdated": "busy", "unknown": "bad"}
"""The severity class of each label."""
_LABELS = {
    ImageState.UNKNOWN: "unknown",
    ImageState.UP_TO_DATE: "up to date",
    ImageState.MOVED: "outdated",
    ImageState.NEWER_TAG: "outdated",
}
_NOT_CHECKED = {
    ImageState.PINNED: "pinned to a digest",
    ImageState.BUILT_IN: "in the built-in registry",
    ImageState.LOCAL: "never pulled",
}


def get_label(status: ImageStatus) -> str:
    """Return "up to date", "outdated", "unknown" or "not checked"."""
    return _LABELS.get(status.state, "not checked")


def get_mark(status: ImageStatus) -> str:
    """Return the words that flag a service in a list, or "" if it needs no attention."""
    if status.is_outdated:
        return "newer image"
    is_unknown = status.state is ImageState.UNKNOWN and status.reason != CHECKS_OFF
    return "updates unknown" if is_unknown else ""


def describe_updates(newer_tag: str, newer_major_tag: str, *, is_moved: bool) -> str:
    """Describe the newer images that exist, or return "" if there are none."""
    parts = (
        "the tag has a newer image" if is_moved else "",
        newer_tag and f"newer tag {newer_tag}",
        newer_major_tag and f"new major version {newer_major_tag}",
    )
    return "; ".join(filter(None, parts))


def describe_details(status: ImageStatus, update: AutoUpdateStatus | None = None) -> str:
    """Return the newer images, what is not known, and the pending automatic update."""
    is_moved = status.state is ImageState.MOVED
    updates = describe_updates(status.newer_tag, status.newer_major_tag, is_moved=is_moved)
    # The leader clears the update's status only after it has stored the check.
    pending = describe_auto_update(update) if is_moved or status.reason else ""
    parts = updates, status.reason, _NOT_CHECKED.get(status.state), pending
    return "; ".join(filter(None, parts))


def describe_storage_risk(service: str) -> str:
    """Return the warning for giving a newer image to a service with writable storage."""
    return (
        f"warning: {service} has storage, and a new image can change its data in ways that a "
        "rollback does not undo; back it up first"
    )
