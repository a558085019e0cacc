"""Removes a volume for a client."""

from __future__ import annotations

from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core import volumes


def remove_volume(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a volume. Raises CallError if it is in use, or has data that the request spares.

    The CLI of 0.4.0 cannot read the ledger, so it would delete data without a prompt.
    """
    removed = volumes.remove_volume(tx, request)
    if removed.nodes and not request.delete_data:
        raise failed_precondition(
            f"volume {removed.name!r} was not removed, because this client may be too old to see "
            "its data; upgrade the client, or set delete_data in the API request"
        )
    return removed
