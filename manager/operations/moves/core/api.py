"""The writes of the Control service that start moves, and delete old copies."""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import RemoveResponse
from skep.domain.rows.moves import (
    Evacuation,
    MoveVolumesRequest,
    RemoveOldCopyRequest,
    VolumeMove,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import ListOperationsResponse, Operation, OperationKind
from skep.errors import CallError, Code, invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, create, list_states
from skep.manager.operations.moves.core import evacuation, planning, steps
from skep.manager.orchestration.volumes.restores import locked_reason
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import delete_old_copy

# Maximum number of rejected targets that an error explains.
EXPLAINED_LIMIT = 3


def move_volumes(
    tx: Transaction, request: MoveVolumesRequest, new_id: NewId
) -> ListOperationsResponse:
    """Start moving one volume, or all volumes that services need on the nodes to drain.

    Returns:
        The new moves, and an evacuation for each node that has volumes to move.

    Raises:
        CallError: A volume or node does not exist, or a volume cannot move. Nothing is started.
        Rejected: The request specifies both a volume and nodes to drain.
    """
    if request.drain_nodes and (request.ref or request.target or request.source):
        raise invalid_field("drain_nodes", "cannot be combined with ref, target or source")
    if request.drain_nodes:
        return ListOperationsResponse(operations=tuple(_evacuate(tx, request, new_id)))
    volume, target = find(tx, Volume, request.ref), find(tx, Node, request.target)
    source_id = _choose_source(tx, volume, request.source)
    if source_id == target.id:
        raise failed_precondition(f"volume {volume.name} is already on node {target.name}")
    move = replace(_build_move(tx, volume, source_id, request), target_id=target.id)
    if problem := _find_duplicate(tx, move) or planning.find_problem(tx, move):
        raise failed_precondition(f"cannot move {volume.name}: {problem}")
    return ListOperationsResponse(operations=(_start(tx, move, new_id),))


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
    tx: Transaction, volume: Volume, source_id: NodeId, request: MoveVolumesRequest
) -> VolumeMove:
    return VolumeMove(
        volumes=planning.find_group(tx, volume, source_id),
        source_id=source_id,
        target_id=NodeId(""),
        overwrite=request.overwrite,
        ignore_budget=request.ignore_budget,
    )


def _find_duplicate(tx: Transaction, move: VolumeMove) -> str:
    """Return why a move would start from files that an earlier move is about to take away."""
    for operation, other in list_states(tx, VolumeMove):
        is_related = move.source_id in (other.source_id, other.target_id)
        if is_related and (names := set(move.names) & set(other.names)):
            return f"volume {min(names)} is being moved (operation {operation.id})"
    return ""


def _start(tx: Transaction, move: VolumeMove, new_id: NewId, parent_id: str = "") -> Operation:
    names, blocker = ", ".join(move.names), steps.find_hold_blocker(tx, move)
    if problem := _find_duplicate(tx, move) or (blocker and blocker.detail):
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
    step.claim(steps.list_claims(tx, move))
    return step.operation


def _evacuate(tx: Transaction, request: MoveVolumesRequest, new_id: NewId) -> list[Operation]:
    nodes = {node.id: node for node in (find(tx, Node, ref) for ref in request.drain_nodes)}
    excluded = {*nodes, *(state.node_id for _, state in list_states(tx, Evacuation))}
    operations = []
    for node in nodes.values():
        if not (moves := _list_needed_moves(tx, node, request)):
            evacuation.drain(tx, node, ignore_budget=request.ignore_budget)
            continue
        state = Evacuation(node_id=node.id, ignore_budget=request.ignore_budget)
        row = Operation(
            id=new_id(), kind=OperationKind.EVACUATION, subject=node.name, evacuation=state
        )
        parent = create(tx, row, new_id)
        parent.claim([claims.on_node(node.id)])
        operations.append(parent.operation)
        for move in moves:
            operations.append(_start(tx, _choose_target(tx, move, excluded), new_id, parent.id))
    return operations


def _list_needed_moves(
    tx: Transaction, node: Node, request: MoveVolumesRequest
) -> list[VolumeMove]:
    moves, seen = [], set[str]()
    for volume in tx.all(Volume):
        if volume.name not in seen and not planning.why_unmovable(tx, volume, node.id):
            moves.append(_build_move(tx, volume, node.id, request))
            seen.update(moves[-1].names)
    return [move for move in moves if planning.is_in_use(tx, move)]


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
