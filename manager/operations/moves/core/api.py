"""The writes of the Control service that start and cancel moves, and delete old copies."""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.rows.moves import (
    MovePhase,
    MoveVolumesRequest,
    RemoveOldCopyRequest,
    VolumeMove,
    VolumeMovesResponse,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.errors import CallError, Code, invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.moves.core import planning, steps
from skep.manager.orchestration.volumes.restores import locked_reason
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import delete_old_copy

# Number of finished moves that remain listed.
HISTORY_LIMIT = 20
# Maximum number of rejected targets that an error explains.
EXPLAINED_LIMIT = 3


def move_volumes(
    tx: Transaction, request: MoveVolumesRequest, new_id: steps.NewId
) -> VolumeMovesResponse:
    """Start moving one volume, or all volumes that services need on the nodes to drain.

    Raises:
        CallError: A volume or node does not exist, or a volume cannot move. Nothing is started.
        Rejected: The request specifies both a volume and nodes to drain.
    """
    if request.drain_nodes and (request.ref or request.target or request.source):
        raise invalid_field("drain_nodes", "cannot be combined with ref, target or source")
    _trim_history(tx)
    if request.drain_nodes:
        return VolumeMovesResponse(moves=tuple(_move_for_drain(tx, request, new_id)))
    volume, target = find(tx, Volume, request.ref), find(tx, Node, request.target)
    source_id = _choose_source(tx, volume, request.source)
    if source_id == target.id:
        raise failed_precondition(f"volume {volume.name} is already on node {target.name}")
    move = replace(_build_move(tx, volume, source_id, request, new_id), target_id=target.id)
    if problem := locked_reason(volume) or planning.find_problem(tx, move):
        raise failed_precondition(f"cannot move {volume.name}: {problem}")
    return VolumeMovesResponse(moves=(_start(tx, move),))


def _choose_source(tx: Transaction, volume: Volume, ref: str) -> NodeId:
    node_ids = {find(tx, Node, ref).id} if ref else {at.node_id for at in volume.locations}
    if not node_ids and not (volume.driver or volume.driver_options):
        raise failed_precondition(f"volume {volume.name} has no data on any node")
    if problem := planning.why_unmovable(tx, volume, min(node_ids, default=NodeId(""))):
        raise failed_precondition(f"cannot move {volume.name}: {problem}")
    if len(node_ids) > 1:
        names = ", ".join(sorted(node.name for node in tx.all(Node) if node.id in node_ids))
        raise failed_precondition(
            f"nodes {names} each have separate data in volume {volume.name}; select one with "
            "--from",
            "source",
        )
    return min(node_ids)


def _build_move(
    tx: Transaction,
    volume: Volume,
    source_id: NodeId,
    request: MoveVolumesRequest,
    new_id: steps.NewId,
) -> VolumeMove:
    return VolumeMove(
        id=new_id(),
        volumes=planning.find_group(tx, volume, source_id),
        source_id=source_id,
        target_id=NodeId(""),
        overwrite=request.overwrite,
        ignore_budget=request.ignore_budget,
    )


def _start(tx: Transaction, move: VolumeMove) -> VolumeMove:
    if reason := steps.find_hold_blocker(tx, move):
        raise failed_precondition(f"cannot move {', '.join(move.names)}: {reason}")
    for volume in planning.list_volumes(tx, move):
        holds.lock_volume(tx, volume.id, move.id, "moved")
    tx.create(move)
    return move


def _move_for_drain(
    tx: Transaction, request: MoveVolumesRequest, new_id: steps.NewId
) -> list[VolumeMove]:
    nodes = {node.id: node for node in (find(tx, Node, ref) for ref in request.drain_nodes)}
    draining = {row.source_id for row in tx.all(VolumeMove) if row.drain_id and not row.is_finished}
    drain_id, moves = new_id(), list[VolumeMove]()
    for node in nodes.values():
        seen: set[str] = set()
        for volume in tuple(tx.all(Volume)):
            if volume.name in seen or planning.why_unmovable(tx, volume, node.id):
                continue
            move = replace(_build_move(tx, volume, node.id, request, new_id), drain_id=drain_id)
            seen.update(move.names)
            if planning.is_in_use(tx, move):
                moves.append(_start(tx, _choose_target(tx, move, {*nodes, *draining})))
        if all(move.source_id != node.id for move in moves):
            steps.drain(tx, node, ignore_budget=request.ignore_budget)
    return moves


def _choose_target(tx: Transaction, move: VolumeMove, excluded: set[NodeId]) -> VolumeMove:
    problems: dict[str, None] = {}
    for node in planning.rank_targets(tx, move, excluded):
        candidate = replace(move, target_id=node.id)
        if not (problem := planning.find_problem(tx, candidate)):
            return candidate
        problems[problem] = None
    reasons = "; ".join([*problems][:EXPLAINED_LIMIT]) or "there is no other node"
    raise failed_precondition(
        f"cannot move {', '.join(move.names)}: {reasons}. Nothing was moved or drained; to leave "
        "this data in place, move the other volumes with 'skep volume move', and then drain"
    )


def _trim_history(tx: Transaction) -> None:
    moves = sorted(tx.all(VolumeMove), key=lambda move: move.updated_at_ns)
    drains = {move.drain_id for move in moves if move.drain_id and not move.is_finished}
    finished = [move for move in moves if move.is_finished and move.drain_id not in drains]
    for move in finished[:-HISTORY_LIMIT]:
        tx.remove(VolumeMove, move.id)


def cancel_volume_move(tx: Transaction, request: RemoveRequest) -> VolumeMovesResponse:
    """Cancel the move of the volume `ref`, and restart its services on the source.

    Raises:
        CallError: The volume is not being moved, or its services are already starting.
    """
    volume = find(tx, Volume, request.ref)
    move = tx.get(VolumeMove, volume.lock.operation_id) if volume.lock else None
    if move is None:
        raise failed_precondition(f"volume {volume.name} is not being moved")
    if move.phase is MovePhase.STARTING:
        raise failed_precondition(
            f"tasks may already be using the new copy of {volume.name}; move it back afterward"
        )
    steps.fail(tx, move, "canceled")
    return VolumeMovesResponse(moves=(tx.get(VolumeMove, move.id) or move,))


def remove_old_copy(tx: Transaction, request: RemoveOldCopyRequest) -> RemoveResponse:
    """Schedule the deletion of the files that a move has left on a node.

    Raises:
        CallError: There is no such copy, or an operation has locked the volume.
    """
    volume, node = find(tx, Volume, request.ref), find(tx, Node, request.node)
    if reason := locked_reason(volume):
        raise failed_precondition(reason)
    if (copy := volume.old_copy_on(node.id)) is None:
        raise CallError(Code.NOT_FOUND, f"volume {volume.name} has no old copy on node {node.name}")
    delete_old_copy(tx, volume, copy)
    return RemoveResponse(id=volume.id, name=volume.name, nodes=(node.id,))
