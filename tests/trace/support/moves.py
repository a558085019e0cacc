"""Starts and advances volume moves. The work of the nodes always succeeds."""

from __future__ import annotations

from typing import Any

from skep.domain.base import replace
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.rows.moves import MoveVolumesRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.operations import Operation, OperationPhase
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.moves.core import steps
from skep.manager.operations.moves.core.api import move_volumes
from tests.trace.support.members import serving
from tests.trace.support.operations import IDS, advance_operations, get_latest
from tests.trace.support.stacks import run
from tests.trace.support.stage import Stage


def start(stage: Stage, ref: str = "data", target: str = "n2", **options: Any) -> None:
    def write(tx: Transaction) -> None:
        for node in tuple(tx.all(Node)):
            attributes = (*node.description.attributes, (PEER_PORT_ATTRIBUTE, "7400"))
            description = replace(node.description, attributes=attributes, address="10.0.0.1")
            tx.update(replace(node, description=description))
        request = MoveVolumesRequest(request_id="r", ref=ref, target=target, **options)
        move_volumes(tx, request, IDS.__next__)

    stage.store.commit(write)


def advance_moves(stage: Stage) -> None:
    """Take one step of each active move."""
    advance_operations(stage, lambda step: steps.finish_job(step, size_bytes=0))


def run_until(stage: Stage, phase: OperationPhase = OperationPhase.COMPLETED) -> Operation:
    """Advance all moves until the latest one is in a phase."""
    for _ in range(50):
        advance_moves(stage)
        stage.advance(0.5)
        move = get_latest(stage)
        if move.phase is phase:
            return move
        stage.run()
    raise AssertionError(move)


def nodes(stage: Stage, *names: str) -> set[str | None]:
    run(stage, 6)
    return {task.node_id for task in serving(stage, *names).values()}
