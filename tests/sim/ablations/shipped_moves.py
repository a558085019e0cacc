"""Ablations of the rules by which unchanged project files stop pinning a service."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from skep.domain.rows.operations import OperationPhase
from skep.manager.operations.moves.core import steps
from skep.manager.operations.moves.driver import Transfer
from skep.manager.workloads.mounts.core import plan, project_mounts
from skep.worker.volumes.inventory import Inventory
from tests.sim.ablations.ablation import Ablation


def compare_only_first(patch: pytest.MonkeyPatch) -> None:
    """Compare the files before they are copied, but not once the services are held."""
    check = Transfer.check_as_shipped

    async def check_early(self: Transfer) -> None:
        if self._job.operation.phase is OperationPhase.CHECKING:
            await check(self)

    patch.setattr(Transfer, "check_as_shipped", check_early)


def keep_old_copy(patch: pytest.MonkeyPatch) -> None:
    """Leave an old copy on the drained node, as other moves do."""
    patch.setattr(steps, "delete_old_copy", lambda *_: None)


def presume_as_shipped(patch: pytest.MonkeyPatch) -> None:
    """Make a copy of any path that is mounted read-only."""
    patch.setattr(project_mounts, "is_as_shipped", lambda _: True)
    # The deploy would otherwise stop, because it notices the new storage.
    patch.setattr(plan, "require_confirmation", lambda *_: None)


def leave_to_engine(patch: pytest.MonkeyPatch) -> None:
    """Keep relative mounts in ordinary volumes."""
    patch.setattr(Inventory, "protect", AsyncMock())


SHIPPED_MOVES = {
    "a relative mount is protected from prunes": Ablation(
        leave_to_engine, "shipped-moves", range(1), ("a prune deleted a relative mount",)
    ),
    "a drain compares files while their services are held": Ablation(
        compare_only_first, "shipped-moves", range(1), ("moved the application's data",)
    ),
    "a drain leaves no old copy of shipped files": Ablation(
        keep_old_copy,
        "shipped-moves",
        range(1),
        ("kept a service on a drained node",),
    ),
    "a read-only path with data stays in its volume": Ablation(
        presume_as_shipped, "shipped-moves", range(1), ("replaced the application's data",)
    ),
}
