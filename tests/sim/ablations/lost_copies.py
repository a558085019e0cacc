"""Ablations of what the leader does about copies that are missing, replaced or diverged."""

from __future__ import annotations

from skep.manager.orchestration.dispatcher.core import copies
from skep.manager.orchestration.orchestrator.core import reconcile
from skep.manager.workloads.resources.core import restarts
from tests.sim.ablations.ablation import Ablation

LOST_COPIES = {
    "a copy that is missing or replaced is lost": Ablation(
        lambda patch: patch.setattr(copies, "_lose", lambda view, node, disk, volume: volume),
        "late-disk",
        range(1),
        ("started without its disk",),
    ),
    "a copy that returns is used again": Ablation(
        lambda patch: patch.setattr(copies, "_with_returned_slots", lambda view, disk, row: row),
        "late-disk",
        range(1),
        ("all databases run",),
    ),
    "a request never stops a task on a diverged copy": Ablation(
        lambda patch: patch.setattr(restarts, "check_restarts", lambda tx: None),
        "moved-data-root",
        range(1),
        ("was accepted",),
    ),
    "the orchestrator never stops a task on a diverged copy": Ablation(
        lambda patch: patch.setattr(reconcile, "keep_diverged_tasks", lambda snapshot, plan: plan),
        "moved-data-root",
        range(1),
        ("a diverged task was stopped",),
    ),
}
