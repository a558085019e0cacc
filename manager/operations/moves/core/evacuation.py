"""The steps of an evacuation, which drains a node once all of its child moves have completed."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.moves import Evacuation
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.operations import OperationPhase
from skep.domain.tasktext import Text
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step, list_children, list_states
from skep.manager.operations.moves.core import creation, steps
from skep.manager.workloads.nodes.core.nodes import with_availability
from skep.manager.workloads.resources.core.find import find


def advance(step: Step[Evacuation]) -> None:
    """Wait for the moves, move the volumes that have arrived since, and then drain the node.

    Raises:
        CallError: The node was removed, or a volume that has arrived cannot move.
    """
    moves = list_children(step.tx, step.id)
    if step.phase is OperationPhase.QUEUED:
        step.enter(OperationPhase.RUNNING)
    if unfinished := [move for move in moves if not move.is_finished]:
        current = min(unfinished, key=lambda move: (move.phase is OperationPhase.QUEUED, move.id))
        step.wait(claims.wait_for(current, step.operation))
    elif failed := [move for move in moves if move.phase is not OperationPhase.COMPLETED]:
        fail(step, f"the {failed[0].title} did not complete")
    elif step.claim([claims.on_node(step.state.node_id, exclusive=True)]):
        # No other operation relies on the node now, or is bringing a volume to it.
        _drain_if_empty(step)


def _drain_if_empty(step: Step[Evacuation]) -> None:
    tx, node = step.tx, find(step.tx, Node, step.state.node_id)
    excluded = {state.node_id for _, state in list_states(tx, Evacuation)}
    moves = creation.list_needed_moves(tx, node, step.state)
    if moves:
        step.claim([claims.on_node(node.id)])
    for move in moves:
        creation.start_move(tx, creation.choose_target(tx, move, excluded), step.new_id, step.id)
    if not moves:
        drain(tx, node, ignore_budget=step.state.ignore_budget)
        step.finish()


def fail(step: Step[Evacuation], reason: Text) -> None:
    """End an evacuation without draining its node."""
    step.finish(reason + ", so the node was not drained")


def cancel(step: Step[Evacuation], force: bool) -> None:
    """Cancel an evacuation, and each of its moves that can still be canceled."""
    for child in list_children(step.tx, step.id):
        if not child.is_finished and child.phase is not OperationPhase.STARTING:
            move = step.for_other(child.id)
            move.write(canceled_by=step.operation.canceled_by)
            steps.cancel(move, force)
    fail(step, f"it was canceled by {step.operation.canceled_by}")


def drain(tx: Transaction, node: Node, *, ignore_budget: bool) -> None:
    """Drain a node that has no volumes left to move."""
    if node.availability is not Availability.DRAIN:
        drained = with_availability(node, Availability.DRAIN, tx.now_ns)
        tx.update(replace(drained, ignores_budget=ignore_budget))
