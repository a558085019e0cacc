"""Safeguards of the history."""

from __future__ import annotations

import pytest

from skep.manager.timeseries.core.backlog import Backlog
from skep.worker.adapters import recorder
from tests.sim.ablations.ablation import Ablation


def _no_copies(patch: pytest.MonkeyPatch) -> None:
    """A manager has only the reports that it received as the leader."""
    patch.setattr(Backlog, "add", lambda *_: None)


def _no_repeats(patch: pytest.MonkeyPatch) -> None:
    """A node forgets the readings that no manager has received."""
    patch.setattr(recorder, "MAX_BUFFERED_BATCHES", recorder.MIN_BATCHES_PER_REPORT)


HISTORY = {
    "managers copy the history": Ablation(_no_copies, "history", range(2), ("lacks the history",)),
    "nodes report readings later": Ablation(
        _no_repeats, "history", range(2), ("lacks the history",)
    ),
}
