"""Ablations of the claims that each kind of operation needs. Each runs one cell of the table."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from skep.domain.rows.moves import Evacuation
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.rows.operations import (
    ClaimResource,
    Operation,
    OperationClaim,
    OperationKind,
    OperationPhase,
)
from skep.manager.api.control.core import services
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step
from skep.manager.operations.moves.core import api
from skep.manager.workloads.resources.core.find import find
from tests.sim.ablations.ablation import Ablation
from tests.sim.environment.world import Scenario, World
from tests.sim.operations.machines import ON_NODE_OUT_OF_SERVICE, TWO_JOBS, TWO_NODES
from tests.sim.operations.scene import FILES, UNDONE, UNTRUTHFUL
from tests.sim.operations.table import FAILED, NO_EFFECT, Cell, Relation, simulate_cells


def _run_cell(name: str) -> Scenario:
    first, phase, second, *relation = name.split("/")
    action = (OperationKind(second), Relation(*relation)) if relation else second
    cell = Cell(OperationKind(first), OperationPhase(phase), FILES, action)

    async def run(world: World) -> None:
        await simulate_cells(world, [cell])

    return run


def _without_claim(kind: OperationKind, resources: str, cell: str, *words: str) -> Ablation:
    omitted = [ClaimResource(name) for name in resources.split(" and ")]

    def remove(patch: pytest.MonkeyPatch) -> None:
        request = claims.request

        def request_less(tx: Transaction, row: Operation, wanted: Iterable[OperationClaim]) -> None:
            kept = (
                claim for claim in wanted if row.kind is not kind or claim.resource not in omitted
            )
            request(tx, row, kept)

        patch.setattr(claims, "request", request_less)

    return Ablation(remove, _run_cell(cell), range(1), words)


def _plan_only_once(patch: pytest.MonkeyPatch) -> None:
    def drain(step: Step[Evacuation]) -> None:
        api.drain(step.tx, find(step.tx, Node, step.state.node_id), ignore_budget=False)
        step.finish()

    patch.setattr(api, "_drain_if_empty", drain)


def _restart_extra_tasks(patch: pytest.MonkeyPatch) -> None:
    def list_all(tx: Transaction, task: Task, _: object) -> list[Task]:
        return [row for row in tx.all(Task) if row.service_id == task.service_id]

    patch.setattr(services, "select_track", list_all)


_NO_LOCK = "no longer has the lock"
_CLAIMS = (
    ("move", "node", "upgrade/installing/move/same-node", ON_NODE_OUT_OF_SERVICE),
    ("move", "volume", "restore/staging/move/same-volume", TWO_JOBS),
    ("evacuation", "node", "reboot/queued/evacuation/same-node", UNDONE),
    ("backup", "node", "upgrade/installing/backup/same-node", ON_NODE_OUT_OF_SERVICE),
    ("backup", "volume", "move/copying/backup/same-volume", _NO_LOCK),
    ("export", "node", "upgrade/installing/export/same-node", ON_NODE_OUT_OF_SERVICE),
    ("export", "volume", "move/copying/export/same-volume", FAILED),
    ("import", "node", "upgrade/installing/import/same-node", ON_NODE_OUT_OF_SERVICE),
    ("import", "volume", "import/staging/move/same-volume", TWO_JOBS),
    ("restore", "node", "upgrade/installing/restore/same-node", ON_NODE_OUT_OF_SERVICE),
    ("restore", "volume", "move/copying/restore/same-volume", TWO_JOBS),
    ("verification", "node", "upgrade/installing/verification/same-node", ON_NODE_OUT_OF_SERVICE),
    ("reboot", "node", "reboot/rebooting/move/same-node", ON_NODE_OUT_OF_SERVICE),
    ("reboot", "maintenance", "upgrade/installing/reboot/peer-node", TWO_NODES),
    ("upgrade", "node", "backup/copying/upgrade/same-node", ON_NODE_OUT_OF_SERVICE),
    ("upgrade", "maintenance", "reboot/rebooting/upgrade/peer-node", TWO_NODES),
    # Either claim is enough to exclude a reboot.
    ("rebalance", "node and maintenance", "rebalance/starting/reboot/same-node", FAILED),
)
OPERATIONS = {
    f"the {resource} claim of the kind {kind}": _without_claim(
        OperationKind(kind), resource, cell, word
    )
    for kind, resource, cell, word in _CLAIMS
} | {
    "a trial task does not count as the replacement of a restarted task": Ablation(
        _restart_extra_tasks, _run_cell("move/preparing/restart-task"), range(1), (NO_EFFECT,)
    ),
    "an evacuation moves the volumes that have arrived": Ablation(
        _plan_only_once,
        _run_cell("move/stopping/evacuation/peer-node"),
        range(1),
        (UNTRUTHFUL, "are running instead of"),
    ),
}
