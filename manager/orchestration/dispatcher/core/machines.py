"""Decides which machine represents a node after its state directory has been copied.

A copy has the node's key, so three other signals are compared with the machine on record:

- The address.
- The fingerprint, a hash of the hardware ID and the state directory's inode.
- The lineage. An agent saves a new start ID before it connects, so the state of the machine on
  record contains the recorded start ID. State that was copied before that start does not.

Each signal can change for a legitimate reason: a new address, a new disk, or a restored snapshot. A
machine that differs in two signals is a duplicate. So is a machine that runs concurrently with the
node, which `duplicates.WorkerDuplicates` detects. A recorded duplicate is recognized by its start
ID, so it stays rejected regardless of what else changes, and the node's lineage never matches it.

In a mesh, the address is not a signal: nodes behind NAT share addresses, and DHCP changes them.
"""

from __future__ import annotations

import enum
from collections.abc import Callable

from skep.domain.base import SECOND_NS, NodeId, lookup, replace
from skep.domain.messages.session import START_IDS_LIMIT, MachineClaim, RegisterRequest
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, Duplicate, Machine, Node, NodeState
from skep.domain.rows.objects import Task
from skep.errors import Rejected
from skep.manager.database.rpc.errors import duplicate_error
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.statuses import as_orphaned
from skep.manager.orchestration.services.revisions import spec_of

# Additional duplicates of a node are rejected but not recorded.
DUPLICATES_LIMIT = 16
TEXT_LIMIT = 64
# While the original is offline, an exact copy looks like an address change, so the original
# reclaims the node if it returns within this time. After that, it is more likely to be an old
# snapshot.
RETURN_WITHIN_NS = 3600 * SECOND_NS


class Verdict(enum.Enum):
    """How a registering machine relates to a node's records."""

    SAME = "same"
    """The node's recorded machine."""
    CHANGED = "changed"
    """Presumably the node's recorded machine, but with a different address, fingerprint or
    lineage.
    """
    PREVIOUS = "previous"
    """The node's recorded machine before the last change."""
    DUPLICATE = "duplicate"


def claim_of(request: RegisterRequest) -> MachineClaim:
    """Return the machine identity that a registering agent claims.

    Raises:
        Rejected: The claim is too large.
    """
    description = request.description
    claim = replace(
        request.machine or MachineClaim(),
        address=description.address,
        boot_id=lookup(description.attributes, BOOT_ATTRIBUTE) or "",
    )
    texts = (claim.address, claim.boot_id, claim.fingerprint, request.instance_id, *claim.start_ids)
    if len(claim.start_ids) > START_IDS_LIMIT or any(len(text) > TEXT_LIMIT for text in texts):
        raise Rejected(
            f"invalid machine claim: must have at most {START_IDS_LIMIT} start IDs and "
            f"{TEXT_LIMIT} characters per field"
        )
    return claim


def classify(node: Node, claim: MachineClaim, now_ns: int) -> Verdict:
    """Classify a registering machine by comparing it with the node's records."""
    current = node.current_machine
    if find_duplicate(node, claim) is not None:
        return Verdict.DUPLICATE
    if not _has_had_agent(node):
        return Verdict.SAME
    is_moved = _is_moved(node, claim, current)
    is_copied = _has_other_fingerprint(claim, current)
    if _is_previous(node, claim, now_ns):
        return Verdict.PREVIOUS
    if is_moved + is_copied + _is_forked(claim, current) > 1:
        return Verdict.DUPLICATE
    return Verdict.CHANGED if _has_changed(node, claim, current) else Verdict.SAME


def is_other_computer(claim: MachineClaim, machine: Machine) -> bool:
    """Return whether a claim comes from a different physical or virtual machine.

    This requires both the fingerprint and the boot ID to be known and to differ.
    """
    has_other_boot = bool(claim.boot_id and machine.boot_id) and claim.boot_id != machine.boot_id
    return has_other_boot and _has_other_fingerprint(claim, machine)


def _is_moved(node: Node, claim: MachineClaim, machine: Machine) -> bool:
    return node.description.mesh is None and claim.address != machine.address


def _has_changed(node: Node, claim: MachineClaim, machine: Machine) -> bool:
    return (
        _is_moved(node, claim, machine)
        or _has_other_fingerprint(claim, machine)
        or (_is_forked(claim, machine) and not _is_same_kernel(claim, machine))
    )


def _is_forked(claim: MachineClaim, machine: Machine) -> bool:
    return bool(machine.start_id) and machine.start_id not in claim.start_ids


def _is_same_kernel(claim: MachineClaim, machine: Machine) -> bool:
    return bool(claim.boot_id) and claim.boot_id == machine.boot_id


def _can_previous_return(node: Node, now_ns: int) -> bool:
    is_recent = now_ns - node.machine_changed_at_ns < RETURN_WITHIN_NS
    return node.previous_machine is not None and is_recent


def _has_had_agent(node: Node) -> bool:
    return node.runs_tasks and node.state is not NodeState.UNKNOWN


def _has_other_fingerprint(claim: MachineClaim, machine: Machine) -> bool:
    are_known = bool(claim.fingerprint and machine.fingerprint)
    return are_known and claim.fingerprint != machine.fingerprint


def _is_previous(node: Node, claim: MachineClaim, now_ns: int) -> bool:
    previous, current = node.previous_machine, node.current_machine
    return (
        previous is not None
        and _can_previous_return(node, now_ns)
        and not _is_moved(node, claim, previous)
        and not _has_other_fingerprint(claim, previous)
        and not (current.start_id and current.start_id in claim.start_ids)
        and (not previous.start_id or previous.start_id in claim.start_ids)
    )


def find_duplicate(node: Node, claim: MachineClaim) -> Duplicate | None:
    """Return the duplicate record for a machine or its copy source, if any."""
    current, machine = node.current_machine, claim.machine
    for duplicate in node.duplicates:
        if duplicate.machine == machine != current:
            return duplicate
    # Use the most recent known start ID, because an accepted copy shares its earlier lineage with
    # the machine that it replaced.
    by_start_id = {duplicate.machine.start_id: duplicate for duplicate in node.duplicates}
    for start_id in filter(None, reversed(claim.start_ids)):
        if start_id == current.start_id:
            break
        if start_id in by_start_id:
            return by_start_id[start_id]
    return next(
        (record for record in node.duplicates if _resembles(claim, record.machine, current)), None
    )


def _resembles(claim: MachineClaim, duplicate: Machine, current: Machine) -> bool:
    """Return whether a machine of unknown lineage matches `duplicate` rather than `current`."""
    if claim.fingerprint and current.fingerprint:
        return claim.fingerprint == duplicate.fingerprint != current.fingerprint
    return claim.address == duplicate.address != current.address


def wait_reason(view: View, node: Node, claim: MachineClaim, verdict: Verdict) -> str:
    """Return why a machine cannot register as the node yet, or "" if it can.

    A machine other than the one that last ran the node's tasks would report them as lost, and they
    would be replaced while still running. It must therefore wait as long as a replacement task on
    another node would.
    """
    is_same_kernel = _is_same_kernel(claim, node.current_machine)
    if not node.is_changing_machine and (verdict is Verdict.SAME or is_same_kernel):
        return ""
    if node.state is NodeState.READY:
        return f"node {node.name} was recently active on another machine or address"
    if (task := find_unfenced_task(view, node)) is not None:
        return f"{task.name} is exclusive and may still be running on the node's previous machine"
    return ""


def find_unfenced_task(view: View, node: Node) -> Task | None:
    """Return an exclusive task that may still be running on the node, if any."""
    for task in view.tasks_of_node(node.id):
        if task.is_terminal:
            continue
        spec = spec_of(view, task.service_id, task.revision)
        if spec is not None and spec.task.is_exclusive:
            return task
    return None


def record_machine(tx: Transaction, node_id: NodeId, claim: MachineClaim) -> None:
    """Record the machine of an admitted agent. Call it before the node's description is updated."""
    node = tx.get(Node, node_id)
    if node is None:
        return
    current = node.current_machine
    changed = replace(
        node, machine=claim.machine if claim.fingerprint else None, is_changing_machine=False
    )
    if _is_previous(node, claim, tx.now_ns):
        changed = replace(changed, previous_machine=None)
    # If the kernel is the same, there is no other machine that could return. After several changes,
    # keep the oldest machine, which is the original: a copy must not be able to erase that record
    # by changing again.
    is_replaced = _has_changed(node, claim, current) and not _is_same_kernel(claim, current)
    if is_replaced and _has_had_agent(node) and not _can_previous_return(changed, tx.now_ns):
        changed = replace(changed, previous_machine=current, machine_changed_at_ns=tx.now_ns)
    if node.is_changing_machine:
        for task in tx.tasks_of_node(node.id):
            if not task.is_terminal:
                tx.update(
                    as_orphaned(
                        task, f"node {node.name} has been taken over by another machine", tx.now_ns
                    )
                )
    if changed != node:
        tx.update(changed)


def with_duplicate(node: Node, claim: MachineClaim, now_ns: int, new_id: Callable[[], str]) -> Node:
    """Return the node with a duplicate record added or updated for this machine."""
    existing = find_duplicate(node, claim)
    if existing is not None and not _has_other_fingerprint(claim, existing.machine):
        updated = replace(existing, machine=claim.machine)
        duplicates = tuple(updated if record is existing else record for record in node.duplicates)
        return replace(node, duplicates=duplicates)
    if len(node.duplicates) >= DUPLICATES_LIMIT:
        return node
    new = Duplicate(id=new_id(), machine=claim.machine, seen_at_ns=now_ns)
    return replace(node, duplicates=(*node.duplicates, new))


def with_machine(node: Node, machine: Machine, now_ns: int, duplicate_id: str) -> Node:
    """Return the node reassigned to `machine`. Its current machine is recorded as a duplicate."""
    former = Duplicate(
        id=duplicate_id, machine=node.current_machine, seen_at_ns=now_ns, was_node=True
    )
    others = [duplicate for duplicate in node.duplicates if duplicate.machine != machine]
    return replace(
        node,
        machine=machine,
        duplicates=(*others[: DUPLICATES_LIMIT - 1], former),
        previous_machine=None,
        is_changing_machine=True,
    )


def check_is_node(node: Node, claim: MachineClaim | None, now_ns: int) -> None:
    """Raise CallError if a sessionless call does not come from the node's recorded machine."""
    if claim is None:
        return
    if claim.fingerprint and not claim.start_ids:
        # The lineage is lost, or the state was copied before the agent first saved one.
        if _has_other_fingerprint(claim, node.current_machine):
            raise duplicate_error(node)
    elif classify(node, claim, now_ns) is not Verdict.SAME:
        raise duplicate_error(node)
