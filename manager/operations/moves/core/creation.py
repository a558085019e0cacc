"""Creates moves, for requests and for evacuations."""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.rows.moves import (
    Evacuation,
    MoveVolumesRequest,
    VolumeMove,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation, OperationKind
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.step import NewId, create, list_states
from skep.manager.operations.moves.core import planning, steps
from skep.manager.workloads.authorization.core.data import restriction_of_volume
from skep.manager.workloads.resources.core.find import find

# Maximum number of rejected targets that an error explains.
EXPLAINED_LIMIT = 3


def build_move(
    view: View, volume: Volume, source_id: NodeId, request: MoveVolumesRequest | Evacuation
) -> VolumeMove:
    """Return the move of a volume and its group, without a target."""
    return VolumeMove(
        volumes=planning.find_group(view, volume, source_id),
        source_id=source_id,
        target_id=NodeId(""),
        overwrite=request.overwrite,
        no_retain=request.no_retain,
        ignore_budget=request.ignore_budget,
    )


def find_duplicate(view: View, move: VolumeMove) -> str:
    """Return why a move would start from files that an earlier move is about to take away."""
    for operation, other in list_states(view, VolumeMove):
        is_related = move.source_id in (other.source_id, other.target_id)
        if is_related and (names := set(move.names) & set(other.names)):
            return f"volume {min(names)} is being moved (operation {operation.id})"
    return ""


def start_move(tx: Transaction, move: VolumeMove, new_id: NewId, parent_id: str = "") -> Operation:
    """Store a move and request its claims. Raises CallError if it cannot start."""
    names, blocker = ", ".join(move.names), steps.find_hold_blocker(tx, move)
    # A drain is never rejected because of its moves, so they wait instead.
    blocker = None if move.is_shipped_only else blocker
    if problem := find_duplicate(tx, move) or (blocker and blocker.detail):
        raise failed_precondition(f"cannot move {names}: {problem}")
    stack, *other_stacks = {volume.stack for volume in planning.list_volumes(tx, move)}
    operation = Operation(
        id=new_id(),
        kind=OperationKind.MOVE,
        subject=f"{names} to {find(tx, Node, move.target_id).name}",
        stack="" if other_stacks else stack,
        parent_id=parent_id,
        move=move,
    )
    step = create(tx, operation, new_id)
    step.restrict(*(restriction_of_volume(tx, row) for row in planning.list_volumes(tx, move)))
    step.claim(steps.list_claims(tx, move))
    return step.operation


def list_needed_moves(view: View, node: Node, request: Evacuation) -> list[VolumeMove]:
    """Return the moves, without targets, of the volumes that services need on a node."""
    moves, seen = [], set[str]()
    for volume in view.all(Volume):
        if volume.name not in seen and not planning.why_unmovable(view, volume, node.id):
            moves.append(build_move(view, volume, node.id, request))
            seen.update(moves[-1].names)
    return [move for move in moves if planning.is_in_use(view, move)]


def choose_target(view: View, move: VolumeMove, excluded: set[NodeId]) -> VolumeMove:
    """Return a move with the best target. Raises CallError if no node can take it."""
    problems: dict[str, None] = {}
    # Only a user who names the target may replace an unknown copy.
    volumes = planning.list_volumes(view, move)
    excluded = excluded.union(copy.node_id for row in volumes for copy in row.ledger.unknown)
    for node in planning.rank_targets(view, move, excluded):
        candidate = replace(move, target_id=node.id)
        if not (problem := planning.find_problem(view, candidate)):
            return candidate
        problems[problem] = None
    reasons = "; ".join([*problems][:EXPLAINED_LIMIT]) or "there is no other node"
    raise failed_precondition(f"cannot move {', '.join(move.names)}: {reasons}")
