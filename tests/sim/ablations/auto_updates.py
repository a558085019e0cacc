"""Ablations of the safeguards of automatic image updates."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.manager.controllers.auto_update.core import blockers, failures
from tests.sim.ablations.ablation import Ablation


def _rely_on_history(patch: pytest.MonkeyPatch) -> None:
    """Know only the failures that the history still has."""
    list_failed = failures.list_failed
    patch.setattr(
        failures,
        "list_failed",
        lambda view, stack, services: list_failed(view, replace(stack, failed_images=()), services),
    )


AUTO_UPDATES = {
    "an image update waits for an undecided release": Ablation(
        lambda patch: patch.setattr(blockers, "find_blocker", lambda *_: ""),
        "auto-updates",
        range(1),
        ("interrupts an undecided release",),
    ),
    "a failed image is remembered after the history is pruned": Ablation(
        _rely_on_history, "auto-updates", range(1), ("repeats an image that was rolled back",)
    ),
}
