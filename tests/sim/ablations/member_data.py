"""Ablations of the safeguards that keep members with their data."""

from __future__ import annotations

from skep.manager.orchestration.orchestrator.core import downgrades
from skep.manager.orchestration.volumes.member_data import DataGuard
from skep.manager.workloads.mounts.core import plan
from tests.sim.ablations.ablation import Ablation

LEFT = ("has left its data",)

MEMBER_DATA = {
    "adding members never switches to empty volumes": Ablation(
        lambda patch: patch.setattr(plan, "require_confirmation", lambda *_: None),
        "member-data",
        range(1),
        LEFT,
    ),
    "new members start only after the replica with the data has become a member": Ablation(
        lambda patch: patch.setattr(DataGuard, "find_early_growth", lambda *_: ""),
        "member-data",
        range(1),
        ("an empty member started",),
    ),
    "a requested rollback never switches members to empty volumes": Ablation(
        lambda patch: patch.setattr(downgrades, "separates_from_data", lambda *_: False),
        "failed-members",
        range(2),
        LEFT,
    ),
}
