"""The mutation that starts a rolling reboot."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.rows.nodes import Node
from skep.domain.rows.operations import Operation, OperationKind
from skep.domain.rows.reboots import (
    DEFAULT_TIMEOUT_NS,
    InterruptionKind,
    Reboot,
    RebootNodesRequest,
    RebootTarget,
)
from skep.explain.node_removal import advise_removal
from skep.explain.operations import display_id
from skep.explain.text import join_names
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import rolling
from skep.manager.operations.core.step import NewId, create, list_states
from skep.manager.operations.reboots.core import checks
from skep.manager.orchestration.volumes.copies import why_must_stay_up

# Checking a node reads all tasks. Further nodes are checked only when it is their turn.
CHECKED_LIMIT = 10


def select_nodes(view: View, refs: Sequence[str], *, is_all: bool) -> list[Node]:
    """Return the nodes to reboot, in order.

    Raises:
        CallError: A node does not exist or cannot be rebooted, or a reboot is running.
        Rejected: Both or neither of `refs` and `is_all` are set.
    """
    nodes = rolling.select_nodes(view, refs, is_all=is_all)
    for other, _ in list_states(view, Reboot):
        raise failed_precondition(
            f"the {other.title} is already in progress; follow it with 'skep operation wait "
            f"{display_id(other)}'"
        )
    for node in nodes:
        if not node.is_responsive:
            removal = advise_removal(node)
            others = "name the other nodes, " if is_all else ""
            advice = f"start it, {others}or remove it: {removal.render()}"
            raise failed_precondition(f"cannot reboot {node.name}: it is {node.status}; {advice}")
        if reason := checks.why_unsupported(node) or why_must_stay_up(view, node.id):
            raise failed_precondition(f"cannot reboot {node.name}: {reason}")
    return nodes


def reboot_nodes(tx: Transaction, request: RebootNodesRequest, new_id: NewId) -> Operation:
    """Start a rolling reboot.

    Raises:
        CallError: See `select_nodes`. Also raised if an interruption has not been accepted.
        Rejected: The selection or the timeout is invalid.
    """
    timeout_ns = DEFAULT_TIMEOUT_NS if request.timeout_ns is None else request.timeout_ns
    rolling.check_timeout(timeout_ns)
    nodes = select_nodes(tx, request.nodes, is_all=request.all)
    accepted = {(item.node_id, item.kind) for item in request.accepted}
    for node in nodes[:CHECKED_LIMIT]:
        for item in checks.list_interruptions(tx, node, unreachable=()):
            if (item.node_id, item.kind) not in accepted:
                raise failed_precondition(f"this interruption was not confirmed: {item.message}")
    targets = tuple(
        RebootTarget(
            id=node.id,
            name=node.name,
            accepted=tuple(kind for kind in InterruptionKind if (node.id, kind) in accepted),
        )
        for node in nodes
    )
    operation = Operation(
        id=new_id(),
        kind=OperationKind.REBOOT,
        subject="all nodes" if request.all else join_names([node.name for node in nodes]),
        reboot=Reboot(pending=targets, timeout_ns=timeout_ns),
    )
    return create(tx, operation, new_id).operation
