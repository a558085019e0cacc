"""Ablations of the safeguards of rolling reboots."""

from __future__ import annotations

from skep.manager.operations.reboots.core import checks
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.reboots import TWO_DOWN

REBOOTS = {
    "a reboot continues only after the previous node's services have recovered": Ablation(
        lambda patch: patch.setattr(checks, "has_recovered", lambda *_: True),
        "reboots",
        range(3),
        (TWO_DOWN,),
    ),
}
