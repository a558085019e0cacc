"""Rules for operations that take one node at a time out of service."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Node
from skep.domain.rows.operations import OperationWait, WaitReason
from skep.errors import invalid_field
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step
from skep.manager.workloads.resources.core.autolock import unlock_key
from skep.manager.workloads.resources.core.find import find

# Raft assumes that all peers are reachable for `leader_fallback_s` (one second) after an election.
NEW_LEADER_NS = 3 * SECOND_NS
MIN_TIMEOUT_NS, MAX_TIMEOUT_NS = 10 * SECOND_NS, 86_400 * SECOND_NS


def select_nodes(view: View, refs: Sequence[str], *, is_all: bool) -> list[Node]:
    """Return the named nodes in the given order, or all nodes with the workers first.

    Raises:
        CallError: A node does not exist.
        Rejected: Both or neither of `refs` and `is_all` are set.
    """
    if is_all == bool(refs):
        raise invalid_field("nodes", "specify either some nodes or all nodes")
    if is_all:
        return sorted(view.all(Node), key=lambda node: (bool(node.control_address), node.name))
    return list({node.id: node for node in (find(view, Node, ref) for ref in refs)}.values())


def check_timeout(timeout_ns: int) -> None:
    """Raise Rejected if the timeout for each node is out of range."""
    if not MIN_TIMEOUT_NS <= timeout_ns <= MAX_TIMEOUT_NS:
        raise invalid_field("timeout_ns", "must be between 10s and 24h")


def claim_node(step: Step[Any], node_id: str) -> bool:
    """Claim the right to take a node out of service, and return whether it has been granted."""
    exclusive = claims.on_node(node_id, exclusive=True), claims.on_maintenance(exclusive=True)
    return step.claim(exclusive)


def find_election_wait(step: Step[Any], node: Node) -> OperationWait | None:
    """Return a wait if a node is a manager, and the leader cannot judge the quorum yet."""
    if node.control_address and step.leader.leading_ns < NEW_LEADER_NS:
        return OperationWait(reason=WaitReason.ELECTION)
    return None


def wait_for_connection(node: Node) -> OperationWait:
    """Return the wait for a node that has no session."""
    detail = f"{node.name} is not connected"
    return OperationWait(reason=WaitReason.NODE, subject=node.name, detail=detail)


def wait_for_manager(step: Step[Any], node: Node) -> OperationWait:
    """Return the wait for a manager that has not responded since its restart."""
    detail = f"the manager of {node.name} is unreachable"
    if not unlock_key(step.tx).unlock_key:
        return OperationWait(reason=WaitReason.NODE, subject=node.name, detail=detail)
    detail += "; run 'skep unlock' on that node"
    return OperationWait(reason=WaitReason.USER, subject=f"unlock {node.name}", detail=detail)


def is_overdue(step: Step[Any], timeout_ns: int, since_ns: int = 0) -> bool:
    """Return whether a timeout has expired. It starts again with each leader.

    It counts from the instant `since_ns`, or by default from the start of the phase.
    """
    elapsed_ns = step.measure_since(since_ns) if since_ns else step.elapsed_ns
    return min(elapsed_ns, step.leader.leading_ns) >= timeout_ns
