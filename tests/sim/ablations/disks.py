"""Ablations of the safeguards against full disks."""

from __future__ import annotations

import pytest

from skep.worker.adapters import reclaimer
from skep.worker.adapters.reclaimer import Reclaimer
from tests.sim.ablations.ablation import Ablation


def _nothing_reclaimed(patch: pytest.MonkeyPatch) -> None:
    """Keep finished tasks until they leave the task history."""
    patch.setattr(reclaimer, "finished_tasks", lambda *_: [])


def _only_after_a_save(patch: pytest.MonkeyPatch) -> None:
    """Free space only after the agent has saved its state, which a full disk prevents."""
    reclaim = Reclaimer.reclaim

    async def reclaim_once_saved(self: Reclaimer) -> None:
        core = self._leftovers.core()
        if core is not None and core._is_durable:
            await reclaim(self)

    patch.setattr(Reclaimer, "reclaim", reclaim_once_saved)


DISKS = {
    "finished tasks are reclaimed": Ablation(
        _nothing_reclaimed, "disk-pressure", range(2), ("filled the disk",)
    ),
    "reclaiming needs no free space": Ablation(
        _only_after_a_save, "disk-pressure", range(2), ("web starts again",)
    ),
}
