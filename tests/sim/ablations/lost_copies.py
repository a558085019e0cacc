"""Ablations of what the leader does about copies that are missing, replaced or diverged."""

from __future__ import annotations

from skep.domain.rows.copies import Handover, LocalCopy
from skep.manager.orchestration.ledger import reports
from skep.manager.orchestration.orchestrator.core import reconcile
from skep.manager.workloads.resources.core import restarts
from tests.sim.ablations.ablation import Ablation
from tests.sim.checkers.data import EMPTY_STORAGE
from tests.sim.scenarios.older_copies import STARTED

LOST_COPIES = {
    "a copy that is missing or replaced is lost": Ablation(
        lambda patch: patch.setattr(reports, "_lose", lambda *_: None),
        "late-disk",
        range(1),
        ("started without its disk",),
    ),
    "a copy that returns is used again": Ablation(
        lambda patch: patch.setattr(reports, "_observe_lost", lambda view, volume, *_: volume),
        "late-disk",
        range(1),
        ("all databases run",),
    ),
    "a copy that was reverted is lost": Ablation(
        lambda patch: patch.setattr(LocalCopy, "is_behind", lambda *_: False),
        "reverted-worker",
        range(1),
        (STARTED,),
    ),
    "the source of a move that the managers do not know is not used": Ablation(
        lambda patch: patch.setattr(Handover, "is_after", lambda *_: False),
        "forgotten-move",
        range(1),
        (STARTED, EMPTY_STORAGE),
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
