"""Ablations of the safeguards of volume moves."""

from __future__ import annotations

from skep.manager.workloads.resources.core import holds
from tests.sim.ablations.ablation import Ablation
from tests.sim.checkers.data import EMPTY_STORAGE

MOVES = {
    "the final pass of a move waits until the old task has exited": Ablation(
        lambda patch: patch.setattr(holds, "running_tasks", lambda *_, **__: []),
        "moves",
        range(3),
        (EMPTY_STORAGE,),
    ),
}
