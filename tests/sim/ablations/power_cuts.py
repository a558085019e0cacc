"""Ablations of the safeguards for power cuts."""

from __future__ import annotations

from skep.manager.operations.rebalance.core.planner import Planner
from skep.manager.orchestration.orchestrator.core import boot_order, failover, snapshot
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.power_cuts import MOVED_TOO_MUCH, SPREAD, STARTED_EARLY

POWER_CUTS = {
    "tasks wait for their dependencies after a boot": Ablation(
        lambda patch: patch.setattr(boot_order, "is_interrupted", lambda *_: False),
        "boot-order",
        range(3),
        (STARTED_EARLY,),
    ),
    "a status from before a power cut meets no dependency": Ablation(
        lambda patch: patch.setattr(snapshot, "_is_current", lambda *_: True),
        "boot-order",
        range(3),
        (STARTED_EARLY,),
    ),
    "a failover onto one node is recorded": Ablation(
        lambda patch: patch.setattr(failover, "find_sole_node", lambda *_: None),
        "spreading",
        range(1),
        (SPREAD,),
    ),
    "only one replica moves after a failover": Ablation(
        lambda patch: patch.setattr(Planner, "plan_after_failover", Planner.plan),
        "spreading",
        range(1),
        (SPREAD, MOVED_TOO_MUCH),
    ),
}
