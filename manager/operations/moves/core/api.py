"""The writes of the Control service that start moves."""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.rows.moves import (
    Evacuation,
    MoveVolumesRequest,
    VolumeMove,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import ListOperationsResponse, Operation, OperationKind
from skep.errors import CallError, invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, create, list_states
from skep.manager.operations.moves.core import creation, evacuation, planning
from skep.manager.workloads.resources.core.find import find


def move_volumes(
    tx: Transaction, request: MoveVolumesRequest, new_id: NewId
) -> ListOperationsResponse:
    """Start moving one volume, or all volumes that services need on the nodes to drain.

    Returns:
        The new moves, and an evacuation for each node that has volumes to move, or that another
        operation is using.

    Raises:
        CallError: A volume or node does not exist, or a volume cannot move. Nothing is started.
        Rejected: The request specifies both a volume and nodes to drain.
    """
    if request.dry_run:
        attempt = Transaction(tx, tx.now_ns)
        attempt.caller = tx.caller
        return move_volumes(attempt, replace(request, dry_run=False), new_id)
    if request.drain_nodes and (request.ref or request.target or request.source):
        raise invalid_field("drain_nodes", "cannot be combined with ref, target or source")
    if request.drain_nodes:
        return ListOperationsResponse(operations=tuple(_evacuate(tx, request, new_id)))
    volume, target = find(tx, Volume, request.ref), find(tx, Node, request.target)
    source_id = _choose_source(tx, volume, request.source)
    if source_id == target.id:
        raise failed_precondition(f"volume {volume.name} is already on node {target.name}")
    move = replace(creation.build_move(tx, volume, source_id, request), target_id=target.id)
    if problem := creation.find_duplicate(tx, move) or planning.find_problem(tx, move):
        raise failed_precondition(f"cannot move {volume.name}: {problem}")
    return ListOperationsResponse(operations=(creation.start_move(tx, move, new_id),))


def _choose_source(tx: Transaction, volume: Volume, ref: str) -> NodeId:
    node_ids = {find(tx, Node, ref).id} if ref else {at.node_id for at in volume.ledger.usable}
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


def _evacuate(tx: Transaction, request: MoveVolumesRequest, new_id: NewId) -> list[Operation]:
    nodes = {node.id: node for node in (find(tx, Node, ref) for ref in request.drain_nodes)}
    excluded = {*nodes, *(state.node_id for _, state in list_states(tx, Evacuation))}
    operations = []
    for node in nodes.values():
        state = Evacuation(
            node_id=node.id,
            overwrite=request.overwrite,
            no_retain=request.no_retain,
            ignore_budget=request.ignore_budget,
        )
        moves = creation.list_needed_moves(tx, node, state)
        if not (moves or claims.is_taken(tx, claims.on_node(node.id, exclusive=True))):
            evacuation.drain(tx, node, ignore_budget=request.ignore_budget)
            continue
        row = Operation(
            id=new_id(), kind=OperationKind.EVACUATION, subject=node.name, evacuation=state
        )
        parent = create(tx, row, new_id)
        parent.claim([claims.on_node(node.id)])
        operations.append(parent.operation)
        for move in moves:
            placed = _choose_target(tx, move, excluded)
            operations.append(creation.start_move(tx, placed, new_id, parent.id))
    return operations


def _choose_target(tx: Transaction, move: VolumeMove, excluded: set[NodeId]) -> VolumeMove:
    try:
        return creation.choose_target(tx, move, excluded)
    except CallError as error:
        raise failed_precondition(
            f"{error.message}. Nothing was moved or drained; to leave this data in place, move the "
            "other volumes with 'skep volume move', and then drain"
        ) from None
