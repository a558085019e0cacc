"""Ablations of the limits on an agent's time."""

from __future__ import annotations

import pytest

from skep.worker.engine.adapters import pacing
from tests.sim.ablations.ablation import Ablation


def _charge_nobody(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pacing, "account_of", lambda _: "")


AGENT_TIME = {
    "checks are paced per account": Ablation(
        _charge_nobody, "eager-checks", range(1), ("more than its share",)
    ),
}
