"""Persisted endpoints, applied at startup before any manager responds."""

from __future__ import annotations

import logging

from skep.domain.base import ClusterId, NodeId, Struct, decoder
from skep.domain.messages.endpoints import NetworkEntry, NodeEntry, ServiceEndpoints
from skep.domain.rows.objects import Attachment
from skep.domain.rows.positions import StatePosition
from skep.runtime import quarantine
from skep.runtime.env import Disk

log = logging.getLogger(__name__)

STATE_FILE = "endpoints"
STATE_FORMAT = 2


class SavedState(Struct, frozen=True, kw_only=True):
    """The saved endpoints and last known manager addresses.

    The state is ignored if it belongs to a different cluster or node.
    """

    format: int
    cluster_id: ClusterId
    node_id: NodeId
    version: int
    services: tuple[ServiceEndpoints, ...] = ()
    nodes: tuple[NodeEntry, ...] = ()
    networks: tuple[NetworkEntry, ...] = ()
    managers: tuple[str, ...] = ()
    position: StatePosition = StatePosition()
    departed: tuple[Attachment, ...] = ()
    """The addresses of tasks that are gone, and may still have connections."""
    has_readiness: bool = False
    """Whether `nodes` has the fields that readiness depends on. Release 0.4.0 drops them."""


_decode = decoder(SavedState)


def load(disk: Disk, cluster_id: ClusterId, node_id: NodeId) -> SavedState | None:
    """Return the saved state, or None if there is none for this node."""
    saved = quarantine.load(disk, STATE_FILE, _decode)
    if saved is None:
        return None
    if (saved.format, saved.cluster_id, saved.node_id) != (STATE_FORMAT, cluster_id, node_id):
        log.error(
            "state=unusable why='saved state (format %d) has a different format, cluster or node'",
            saved.format,
        )
        return None
    log.info("state=loaded version=%d services=%d", saved.version, len(saved.services))
    return saved
