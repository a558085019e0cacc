"""Ablations of the safeguards that keep tasks away from a volume during a restore."""

from __future__ import annotations

from skep.domain.rows.restores import Restore
from skep.manager.operations.restores.core import steps
from tests.sim.ablations.ablation import Ablation

RESTORES = {
    "a restore replaces files only after their tasks have exited": Ablation(
        lambda patch: patch.setattr(steps, "_find_writer", lambda *_: ""),
        "restores",
        range(3),
        ("replaced under a running task",),
    ),
    "a failed restore keeps services stopped until the previous data is back": Ablation(
        lambda patch: patch.setattr(Restore, "has_displaced_data", False),
        "restores",
        range(3),
        ("started without complete data",),
    ),
}
