"""The read of the Control service that plans a drain."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.project import display
from skep.domain.rows.moves import (
    PlanDrainRequest,
    PlanDrainResponse,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.explain.text import join_names
from skep.manager.cluster.context import ApiContext
from skep.manager.database.store.core.tables import View
from skep.manager.operations.moves.core import api
from skep.manager.operations.moves.core.planning import list_volumes, why_unmovable
from skep.manager.workloads.resources.core.drains import list_drain_warnings
from skep.manager.workloads.resources.core.find import find


def plan_drain(context: ApiContext, request: PlanDrainRequest) -> PlanDrainResponse:
    """Return the slots that cannot leave some nodes. Raises CallError for an unknown node."""
    view = context.store.tables
    nodes = [find(view, Node, ref) for ref in request.nodes]
    return PlanDrainResponse(warnings=predict_drain(view, nodes, move_volumes=request.move_volumes))


def predict_drain(
    view: View, nodes: Sequence[Node], *, move_volumes: bool = False
) -> tuple[str, ...]:
    """Return the warnings for a drain of these nodes."""
    volumes = view.all(Volume) if move_volumes else ()
    moved = {row.name for row in volumes for node in nodes if not why_unmovable(view, row, node.id)}
    notes = []
    for move in () if move_volumes else api.plan_shipped_moves(view, nodes):
        moved.update(move.names)
        rows = list_volumes(view, move)
        services = join_names(sorted({at.service_name for row in rows for at in row.ledger.usable}))
        paths = join_names([display(row.project_path) for row in rows])
        notes.append(
            f"{services} can leave {find(view, Node, move.source_id).name} only if the application "
            f"has not written to {paths}; otherwise, it is down until that node is active again"
        )
    return (*list_drain_warnings(view, nodes, moved), *notes)
