"""Ablations of the safeguards for metrics history."""

from __future__ import annotations

import pytest

from skep.manager.cluster.timeseries.core.backlog import Backlog
from skep.worker.adapters import recorder
from tests.sim.ablations.ablation import Ablation


def _disable_replication(patch: pytest.MonkeyPatch) -> None:
    """Keep only the reports that a manager received while it was the leader."""
    patch.setattr(Backlog, "add", lambda *_: None)


def _disable_buffering(patch: pytest.MonkeyPatch) -> None:
    """Make nodes drop the samples that no manager has received."""
    patch.setattr(recorder, "MAX_BUFFERED_BATCHES", recorder.MIN_BATCHES_PER_REPORT)


HISTORY = {
    "managers replicate the history": Ablation(
        _disable_replication, "history", range(2), ("is missing the history",)
    ),
    "nodes resend samples": Ablation(
        _disable_buffering, "history", range(2), ("is missing the history",)
    ),
}
