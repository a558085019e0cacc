"""Safeguards of updates of whole stacks."""

from __future__ import annotations

import pytest

from skep.manager.control.core import gates, previews, stackupdates
from tests.sim.ablations.ablation import Ablation


def _open(patch: pytest.MonkeyPatch) -> None:
    """Services don't wait for others."""
    patch.setattr(gates.Progress, "obstacle", lambda *_: "")


def _mixed(patch: pytest.MonkeyPatch) -> None:
    """After a failure, only the service that failed returns to its earlier release."""
    patch.setattr(stackupdates, "_taken_back", lambda *_: None)


def _unchecked_previews(patch: pytest.MonkeyPatch) -> None:
    """Writes to a preview are not checked."""
    patch.setattr(previews, "check_writes", lambda _: None)


STACKS = {
    "previews cannot reach production": Ablation(
        _unchecked_previews, "previews", range(1), ("has production's alias",)
    ),
    "services wait for what they need": Ablation(
        _open, "stacks", range(1), ("is released before",)
    ),
    "a failed release is taken back as a whole": Ablation(
        _mixed, "stacks", range(4), ("doesn't run what its stack says",)
    ),
}
