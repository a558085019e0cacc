"""Ablations of the safeguards of rebalancing."""

from __future__ import annotations

from skep.manager.operations.rebalance.core import steps
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.rebalance import REPLICA_LOST

REBALANCE = {
    "a rebalanced task stops only after its replacement is ready": Ablation(
        lambda patch: patch.setattr(steps, "is_proven", lambda *_: True),
        "rebalance",
        range(3),
        (REPLICA_LOST, "stops serving"),
    ),
}
