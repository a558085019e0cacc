"""Starts the moves of relative mounts that a drain takes along without `--move-volumes`.

A writable relative mount is storage, so it pins its services. If the application has never written
to it, as with most configuration files, there is nothing to protect. Only the node can tell, and
only after the tasks have stopped, so the move itself compares the files.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from skep.domain.base import replace
from skep.domain.ingress import survives_drain
from skep.domain.rows.moves import Evacuation, VolumeMove
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.operations import OperationPhase
from skep.domain.spec.storage import content_of
from skep.errors import CallError
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.step import NewId, Step, list_states
from skep.manager.operations.moves.core import creation, planning, steps


def start_moves(tx: Transaction, node: Node, new_id: NewId) -> None:
    """Start the moves for a node that has just been drained, and redirect those that target it."""
    sources = [node]
    for operation, move in list(list_states(tx, VolumeMove)):
        is_incoming = move.is_shipped_only and move.target_id == node.id
        if is_incoming and operation.phase is not OperationPhase.STARTING:
            steps.fail(Step(tx, operation.id, new_id), f"node {node.name} was drained too")
            sources += filter(None, [tx.get(Node, move.source_id)])
    for move in plan_moves(tx, sources):
        if not creation.find_duplicate(tx, move):
            creation.start_move(tx, move, new_id)


def plan_moves(view: View, nodes: Sequence[Node]) -> Iterator[VolumeMove]:
    """Yield the moves that a drain of these nodes attempts, with their targets."""
    excluded = {node.id for node in nodes}
    for node in nodes:
        for move in creation.list_needed_moves(view, node, Evacuation(node_id=node.id)):
            if _may_be_as_shipped(view, move):
                # Without a target, the services wait for their node, as with any other volume.
                with contextlib.suppress(CallError):
                    placed = creation.choose_target(view, move, excluded)
                    yield replace(placed, is_shipped_only=True)


def _may_be_as_shipped(view: View, move: VolumeMove) -> bool:
    """Return whether a move consists of relative mounts, some of which have shipped content."""
    volumes = planning.list_volumes(view, move)
    names = {location.service_name for row in volumes for location in row.ledger.usable}
    specs = [row.spec for name in names if (row := view.named(Service, name)) is not None]
    mounts = (m for spec in specs for m in spec.task.run.mounts if m.source in move.names)
    is_relative = all(row.project_path for row in volumes)
    return is_relative and bool(content_of(mounts)) and not any(map(survives_drain, specs))
