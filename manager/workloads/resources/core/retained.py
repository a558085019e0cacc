"""Finds, records and removes the retained copies of a volume."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.control import RemoveResponse
from skep.domain.messages.files import RemoveRetainedCopyRequest
from skep.domain.rows.copies import RETAINED_COPIES_LIMIT, RETENTION_NS, RetainedCopy
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.users import User
from skep.domain.volumes import can_use
from skep.errors import CallError, Code
from skep.explain.text import data_size, short_id
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.volumes.copies import locked_reason
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volumes import delete_old_copy, delete_unknown_copy

_DISCARD = ", or pass --no-retain"


def find_unknown(view: View, volume: Volume, ref: str) -> Copy | None:
    """Return the unknown copy on the node with this name or ID, unless slots use that node."""
    copies = (
        copy for copy in volume.ledger.unknown if not volume.ledger.is_usable_on(copy.node_id)
    )
    return next((c for c in copies if ref in (c.node_id, node_name(view, c.node_id))), None)


def find_retained(view: View, volume: Volume, ref: str) -> RetainedCopy:
    """Return the available copy that has this ID, in full or as displayed. Raises CallError.

    An old copy is identified by its node.
    """

    def is_match(copy: RetainedCopy) -> bool:
        if copy.id:
            return ref in (copy.id, short_id(copy.id))
        is_unused = not volume.ledger.is_usable_on(copy.node_id)
        return is_unused and ref in (copy.node_id, node_name(view, copy.node_id))

    matches = [copy for copy in volume.ledger.retained if is_match(copy) and copy.is_available]
    if len(matches) != 1:
        raise CallError(
            Code.NOT_FOUND,
            f"volume {volume.name} has no retained copy {ref[:80]!r}; see 'skep volume ls'",
        )
    return matches[0]


def choose_holder(view: View, volume: Volume, copy: RetainedCopy) -> Node | None:
    """Return a responsive node that can access a copy's files, if there is one."""
    if (node := view.get(Node, copy.node_id)) is not None and node.is_responsive:
        return node
    others = () if volume.is_per_node else view.all(Node)
    usable = (row for row in others if can_use(row.description.attributes, volume.driver))
    return next((row for row in usable if row.runs_tasks and row.is_responsive), None)


def require_holder(view: View, volume: Volume, copy: RetainedCopy) -> Node:
    """Return `choose_holder`, or raise CallError."""
    if (node := choose_holder(view, volume, copy)) is None:
        raise failed_precondition(
            f"the retained copy of {volume.name} is on node {node_name(view, copy.node_id)}, which "
            "is not ready"
        )
    return node


def why_cannot_retain(volume: Volume, *, can_discard: bool = True) -> str:
    """Return why a volume cannot get another retained copy, or "" if it can."""
    if sum(copy.is_available for copy in volume.ledger.retained) < RETAINED_COPIES_LIMIT:
        return ""
    return (
        f"volume {volume.name} already has {RETAINED_COPIES_LIMIT} retained copies; delete one "
        f"with 'skep volume rm {volume.name} --retained ID'{_DISCARD if can_discard else ''}"
    )


def check_retained_quota(view: View, user: User, *, can_discard: bool = True) -> None:
    """Raise CallError if the data that restores have set aside in a user's stacks is over quota."""
    volumes = (row for row in view.all(Volume) if row.ledger.retained and user.covers(row.stack))
    copies = (copy for row in volumes for copy in row.ledger.retained if copy.id)
    own = (copy for copy in copies if not copy.restriction or copy.restriction.allows(user.covers))
    size_bytes = sum(copy.size_bytes or 0 for copy in own if copy.is_available)
    if size_bytes > user.quota.disk_bytes:
        raise CallError(
            Code.PERMISSION_DENIED,
            f"the stacks of {user.role.value} {user.id} have {data_size(size_bytes)} of retained "
            f"copies, but the limit is {data_size(user.quota.disk_bytes)}; delete some with 'skep "
            f"volume rm VOLUME --retained ID'{_DISCARD if can_discard else ''}. An admin can "
            f"change the limit: skep user limit {user.id} --disk N",
        )


def set_expiry(copy: RetainedCopy, now_ns: int, *, expires: bool) -> RetainedCopy:
    """Return a copy that expires after the retention period, or never."""
    if not expires:
        return replace(copy, remaining_ns=None, expires_at_ns=None)
    return replace(copy, remaining_ns=RETENTION_NS, expires_at_ns=now_ns + RETENTION_NS)


def remove_retained_copy(tx: Transaction, request: RemoveRetainedCopyRequest) -> RemoveResponse:
    """Schedule the deletion of a retained copy, or of a node's unknown copy.

    Raises:
        CallError: There is no such copy, or an operation has locked the volume.
    """
    volume = find(tx, Volume, request.ref)
    if reason := locked_reason(volume):
        raise failed_precondition(reason)
    if (unknown := find_unknown(tx, volume, request.copy)) is not None:
        if is_limited(tx.caller):
            raise CallError(Code.PERMISSION_DENIED, "only admins can delete an unknown copy")
        delete_unknown_copy(tx, volume, unknown)
        return RemoveResponse(id=volume.id, name=volume.name, nodes=(unknown.node_id,))
    copy = find_retained(tx, volume, request.copy)
    if copy.id:
        tx.update(ledger.retain(volume, replace(copy, is_deleting=True)))
    else:
        delete_old_copy(tx, volume, copy)
    holder = choose_holder(tx, volume, copy)
    return RemoveResponse(
        id=volume.id, name=volume.name, nodes=(holder.id if holder else copy.node_id,)
    )
