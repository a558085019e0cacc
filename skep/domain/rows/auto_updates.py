"""The state of automatic image updates."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct
from skep.domain.identity import Caller

IMAGE_UPDATE = "ImageUpdate"
"""The `Delegation.action` of an automatic image update."""


class AutoUpdateState(enum.Enum):
    """Why a service with `x-auto-update` does not run the image that its tag has moved to."""

    SCHEDULED = "scheduled"
    WAITING = "waiting"
    """The update starts by itself once the reason no longer applies."""
    NOTIFY_ONLY = "notify_only"
    """A bad release would not be detected or rolled back, so a user has to deploy the image."""
    SKIPPED = "skipped"
    """The image has failed or been rolled back before."""


class AutoUpdateStatus(Struct, frozen=True, kw_only=True):
    """The pending automatic update of a service."""

    state: AutoUpdateState
    reason: str = ""
    due_at_ns: int = 0
    """The scheduled time of the update, or 0."""
    error: str = ""
    """Why the last attempt could not start a release."""
    failed_at_ns: int = 0
    """The time of `error`. The next attempt is at the first scheduled time after it."""


class FailedImage(Struct, frozen=True, kw_only=True):
    """An image of an external registry whose release has failed or been rolled back."""

    digest: str
    platforms: Pairs = ()
    """See `RunSpec.image_platforms`."""
    revision: int
    """The revision that was abandoned."""


def is_image_update(caller: Caller | None) -> bool:
    """Return whether the leader is updating images on behalf of a caller."""
    delegation = None if caller is None else caller.delegation
    return delegation is not None and delegation.action == IMAGE_UPDATE
