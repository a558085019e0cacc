"""Accepts or dismisses duplicate nodes: machines that present an existing node's identity."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import matches_id, replace
from skep.domain.messages.control import AcceptDuplicateRequest, DismissDuplicateRequest
from skep.domain.rows.nodes import Duplicate, Node, NodeState
from skep.errors import CallError, Code
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core import machines
from skep.manager.workloads.resources.core.find import find


def accept_duplicate(
    tx: Transaction, request: AcceptDuplicateRequest, new_id: Callable[[], str]
) -> Node:
    """Accept a duplicate as the node's machine, and lock out the previous machine.

    Raises:
        CallError: The node or the duplicate does not exist, the node is not down, an exclusive task
            may still be running on it, or it stores shared volumes and `force` is not set.
    """
    node = find(tx, Node, request.ref)
    duplicate = _select(node, request.duplicate)
    address = node.current_machine.address
    if node.state is not NodeState.DOWN:
        raise failed_precondition(
            f"node {node.name!r} is {node.state.value} at {address}; shut that machine down first, "
            "so that its tasks cannot run on both machines"
        )
    if (task := machines.find_unfenced_task(tx, node)) is not None:
        raise failed_precondition(
            f"exclusive task {task.name} may still be running at {address}; try again once it is "
            f"confirmed stopped (see 'skep why service/{task.service_name}')"
        )
    if node.storage_role and not request.force:
        raise failed_precondition(
            f"node {node.name!r} stores shared volumes, and its peers would not notice that the "
            "duplicate's replica is outdated; remove the node and join the machine again, or use "
            "--force if the copy was made after the node had stopped"
        )
    changed = machines.with_machine(node, duplicate.machine, tx.now_ns, new_id())
    tx.update(changed)
    return changed


def dismiss_duplicate(tx: Transaction, request: DismissDuplicateRequest) -> Node:
    """Delete the record of a duplicate. Raise CallError if the node or record is not found."""
    node = find(tx, Node, request.ref)
    dismissed = _select(node, request.duplicate)
    remaining = tuple(duplicate for duplicate in node.duplicates if duplicate != dismissed)
    changed = replace(node, duplicates=remaining)
    tx.update(changed)
    return changed


def _select(node: Node, ref: str) -> Duplicate:
    """Return the duplicate with this address or ID prefix, or the only one if `ref` is empty."""
    if not node.duplicates:
        raise CallError(Code.NOT_FOUND, f"node {node.name!r} has no duplicate")
    matches = [duplicate for duplicate in node.duplicates if duplicate.machine.address == ref] or [
        duplicate for duplicate in node.duplicates if not ref or matches_id(ref, duplicate.id)
    ]
    if len(matches) == 1:
        return matches[0]
    choices = ", ".join(duplicate.label for duplicate in matches or node.duplicates)
    if matches:
        raise failed_precondition(
            f"node {node.name!r} has several duplicates; specify one by ID: {choices}"
        )
    raise CallError(
        Code.NOT_FOUND,
        f"node {node.name!r} has no duplicate {ref!r}; its duplicates are: {choices}",
    )
