"""Ablations of the safeguards of scaling to zero."""

from __future__ import annotations

from skep.manager.controllers.sleep.core import steps
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.sleep import LOST

SLEEP = {
    "a service sleeps only after all nodes hold its connections": Ablation(
        lambda patch: patch.setattr(steps, "is_applied", lambda *_: True),
        "falling-asleep",
        range(4, 16),
        (LOST,),
    ),
    "tasks are measured again before their service sleeps": Ablation(
        lambda patch: patch.setattr(steps, "is_confirmed", lambda *_: True),
        "falling-asleep",
        range(12),
        (LOST,),
    ),
}
