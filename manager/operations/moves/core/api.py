"""Starts moves, for requests and drains. An evacuation drains a node once its moves complete."""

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
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.operations import (
    ListOperationsResponse,
    Operation,
    OperationKind,
    OperationPhase,
)
from skep.domain.spec.storage import content_of
from skep.domain.tasktext import Text
from skep.errors import CallError, invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId, Step, create, list_children, list_states
from skep.manager.operations.moves.core import planning, steps
from skep.manager.workloads.authorization.core.data import restriction_of_volume
from skep.manager.workloads.nodes.core.nodes import with_availability
from skep.manager.workloads.resources.core.find import find

# Maximum number of rejected targets that an error explains.
EXPLAINED_LIMIT = 3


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
    move = replace(build_move(tx, volume, source_id, request), target_id=target.id)
    if problem := _find_duplicate(tx, move) or planning.find_problem(tx, move):
        raise failed_precondition(f"cannot move {volume.name}: {problem}")
    return ListOperationsResponse(operations=(start_move(tx, move, new_id),))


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
        moves = list_needed_moves(tx, node, state)
        if not (moves or claims.is_taken(tx, claims.on_node(node.id, exclusive=True))):
            drain(tx, node, ignore_budget=request.ignore_budget)
            continue
        row = Operation(
            id=new_id(), kind=OperationKind.EVACUATION, subject=node.name, evacuation=state
        )
        parent = create(tx, row, new_id)
        parent.claim([claims.on_node(node.id)])
        operations.append(parent.operation)
        for move in moves:
            placed = _choose_target(tx, move, excluded)
            operations.append(start_move(tx, placed, new_id, parent.id))
    return operations


def _choose_target(tx: Transaction, move: VolumeMove, excluded: set[NodeId]) -> VolumeMove:
    try:
        return choose_target(tx, move, excluded)
    except CallError as error:
        raise failed_precondition(
            f"{error.message}. Nothing was moved or drained; to leave this data in place, move the "
            "other volumes with 'skep volume move', and then drain"
        ) from None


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


def _find_duplicate(view: View, move: VolumeMove) -> str:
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
        if not _find_duplicate(tx, move):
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


def advance_evacuation(step: Step[Evacuation]) -> None:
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
        fail_evacuation(step, f"the {failed[0].title} did not complete")
    elif step.claim([claims.on_node(step.state.node_id, exclusive=True)]):
        # No other operation relies on the node now, or is bringing a volume to it.
        _drain_if_empty(step)


def _drain_if_empty(step: Step[Evacuation]) -> None:
    tx, node = step.tx, find(step.tx, Node, step.state.node_id)
    excluded = {state.node_id for _, state in list_states(tx, Evacuation)}
    moves = list_needed_moves(tx, node, step.state)
    if moves:
        step.claim([claims.on_node(node.id)])
    for move in moves:
        start_move(tx, choose_target(tx, move, excluded), step.new_id, step.id)
    if not moves:
        drain(tx, node, ignore_budget=step.state.ignore_budget)
        step.finish()


def fail_evacuation(step: Step[Evacuation], reason: Text) -> None:
    """End an evacuation without draining its node."""
    step.finish(reason + ", so the node was not drained")


def cancel_evacuation(step: Step[Evacuation], force: bool) -> None:
    """Cancel an evacuation, and each of its moves that can still be canceled."""
    for child in list_children(step.tx, step.id):
        if not child.is_finished and child.phase is not OperationPhase.STARTING:
            move = step.for_other(child.id)
            move.write(canceled_by=step.operation.canceled_by)
            steps.cancel(move, force)
    fail_evacuation(step, f"it was canceled by {step.operation.canceled_by}")


def drain(tx: Transaction, node: Node, *, ignore_budget: bool) -> None:
    """Drain a node that has no volumes left to move."""
    if node.availability is not Availability.DRAIN:
        drained = with_availability(node, Availability.DRAIN, tx.now_ns)
        tx.update(replace(drained, ignores_budget=ignore_budget))
