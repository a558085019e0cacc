"""Ablations of the checks for newer images."""

from __future__ import annotations

import pytest

from skep.manager.controllers.image_checks.core import limits
from skep.manager.controllers.notifications.core import images
from tests.sim.ablations.ablation import Ablation


def _fetch_without_charge(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(limits, "charge_fetch", lambda tx, check, principal: "")


def _ignore_retry_after(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(limits, "record_backoff", lambda tx, check, principal, retry_after_s: None)


def _forget_notifications(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(images, "_is_notified", lambda view, service, check: False)


IMAGE_CHECKS = {
    "image checks have a budget": Ablation(
        _fetch_without_charge, "image-checks", range(1), ("exceed the rate limit",)
    ),
    "image checks honor Retry-After": Ablation(
        _ignore_retry_after, "image-checks", range(1), ("Retry-After was ignored",)
    ),
    "a newer image is reported once": Ablation(
        _forget_notifications, "image-checks", range(1), ("reported once",)
    ),
}
