"""Ablation of the safeguard against clock changes."""

from __future__ import annotations

import pytest

from skep.manager.database.store import store
from tests.sim.ablations.ablation import Ablation


def _trusting_wall_clock(patch: pytest.MonkeyPatch) -> None:
    """Count a jump of the leader's clock as elapsed time."""
    patch.setattr(store, "record_jump", lambda *_: None)


CLOCK_JUMPS = {
    "a release's deadlines use elapsed time": Ablation(
        _trusting_wall_clock, "clock-jumps", range(1), ("a clock jump has affected",)
    ),
}
