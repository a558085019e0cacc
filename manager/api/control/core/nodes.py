"""Updates a node, and starts the work that its new availability requires."""

from __future__ import annotations

from skep.domain.messages.control import UpdateNodeRequest
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Volume
from skep.manager.api.control.core.services import NewId
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.nodes.core import nodes


def update_node(tx: Transaction, request: UpdateNodeRequest, new_id: NewId) -> Node:
    """Update a node. A drain also moves the relative mounts that still equal what was shipped.

    Raises:
        CallError: The node does not exist, or the request's version is outdated.
        Rejected: A label, the job deadline or the timeout is invalid.
    """
    node = nodes.update_node(tx, request)
    is_drain = request.availability is Availability.DRAIN and node.reboot is None
    if is_drain and any(volume.project_path for volume in tx.all(Volume)):
        # Operations are imported on first use.
        from skep.manager.operations.moves.core import api

        api.start_shipped_moves(tx, node, new_id)
    return node
