"""Ablations of the safeguards for metrics history."""

from __future__ import annotations

import pytest

from skep.manager.timeseries.core.backlog import Backlog
from skep.worker.adapters import recorder
from tests.sim.ablations.ablation import Ablation


def _no_copies(patch: pytest.MonkeyPatch) -> None:
    """Keep only the reports that a manager received while it was the leader."""
    patch.setattr(Backlog, "add", lambda *_: None)


def _no_repeats(patch: pytest.MonkeyPatch) -> None:
    """Make nodes drop the samples that no manager has received."""
    patch.setattr(recorder, "MAX_BUFFERED_BATCHES", recorder.MIN_BATCHES_PER_REPORT)


HISTORY = {
    "managers replicate the history": Ablation(
        _no_copies, "history", range(2), ("is missing the history",)
    ),
    "nodes resend samples": Ablation(_no_repeats, "history", range(2), ("is missing the history",)),
}
