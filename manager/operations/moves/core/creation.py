"""Creates moves, for requests, evacuations and drains without `--move-volumes`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from skep.domain.base import NodeId, replace
from skep.domain.ingress import survives_drain
from skep.domain.rows.moves import (
    Evacuation,
    MoveVolumesRequest,
    VolumeMove,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.spec.storage import content_of
from skep.errors import CallError
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.step import NewId, Step, create, list_states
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


def start_shipped_moves(tx: Transaction, node: Node, new_id: NewId) -> None:
    """Start the moves for a node that has just been drained, and redirect those that target it."""
    sources = [node]
    for operation, move in list(list_states(tx, VolumeMove)):
        is_incoming = move.is_shipped_only and move.target_id == node.id
        if is_incoming and operation.phase is not OperationPhase.STARTING:
            steps.fail(Step(tx, operation.id, new_id), f"node {node.name} was drained too")
            sources += filter(None, [tx.get(Node, move.source_id)])
    for move in plan_shipped_moves(tx, sources):
        if not find_duplicate(tx, move):
            start_move(tx, move, new_id)


def plan_shipped_moves(view: View, nodes: Sequence[Node]) -> Iterator[VolumeMove]:
    """Yield the moves that a drain of these nodes attempts, with their targets.

    A writable relative mount is storage, so it pins its services. If the application has never
    written to it, as with most configuration files, there is nothing to protect. Only the node can
    tell, and only after the tasks have stopped, so the move itself compares the files.
    """
    excluded = {node.id for node in nodes}
    for node in nodes:
        for move in list_needed_moves(view, node, Evacuation(node_id=node.id)):
            if _may_be_as_shipped(view, move):
                # Without a target, the services wait for their node, as with any other volume.
                with contextlib.suppress(CallError):
                    placed = choose_target(view, move, excluded)
                    yield replace(placed, is_shipped_only=True)


def _may_be_as_shipped(view: View, move: VolumeMove) -> bool:
    """Return whether a move consists of relative mounts, some of which have shipped content."""
    volumes = planning.list_volumes(view, move)
    names = {location.service_name for row in volumes for location in row.ledger.usable}
    specs = [row.spec for name in names if (row := view.named(Service, name)) is not None]
    mounts = (m for spec in specs for m in spec.task.run.mounts if m.source in move.names)
    is_relative = all(row.project_path for row in volumes)
    return is_relative and bool(content_of(mounts)) and not any(map(survives_drain, specs))
