"""The read of the Control service that plans a drain."""

from __future__ import annotations

from skep.domain.rows.moves import (
    PlanDrainRequest,
    PlanDrainResponse,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.manager.cluster.context import ApiContext
from skep.manager.operations.moves.core.planning import why_unmovable
from skep.manager.workloads.resources.core.drains import list_drain_warnings
from skep.manager.workloads.resources.core.find import find


def plan_drain(context: ApiContext, request: PlanDrainRequest) -> PlanDrainResponse:
    """Return the slots that cannot leave some nodes. Raises CallError for an unknown node."""
    view = context.store.tables
    nodes = [find(view, Node, ref) for ref in request.nodes]
    volumes = view.all(Volume) if request.move_volumes else ()
    moved = {row.name for row in volumes for node in nodes if not why_unmovable(view, row, node.id)}
    return PlanDrainResponse(warnings=tuple(list_drain_warnings(view, nodes, moved)))
