"""Persisted task attachments, used to recover state after netproxy restarts."""

from __future__ import annotations

import logging

from skep.domain.base import ClusterId, NodeId, Struct, decoder
from skep.netproxy.network.core.attachments import Attached
from skep.runtime import quarantine
from skep.runtime.env import Disk

log = logging.getLogger(__name__)

ATTACHMENTS_FILE = "attachments"
ATTACHMENTS_FORMAT = 1


class SavedAttachments(Struct, frozen=True, kw_only=True):
    """The saved attachments. They are ignored if they belong to a different cluster or node.

    `is_partial` means that an earlier file was unreadable and the worker has not yet reattached all
    tasks.
    """

    format: int
    cluster_id: ClusterId
    node_id: NodeId
    attached: tuple[Attached, ...] = ()
    is_partial: bool = False


_decode = decoder(SavedAttachments)


def load_attachments(
    disk: Disk, node_id: NodeId, cluster_id: ClusterId | None = None
) -> tuple[tuple[Attached, ...], bool]:
    """Return this node's saved attachments, and whether the list is complete.

    If `cluster_id` is None, attachments from any cluster are returned. An unreadable file is
    quarantined.
    """
    exists = ATTACHMENTS_FILE in disk.list("")
    saved = quarantine.load(disk, ATTACHMENTS_FILE, _decode)
    if saved is None:
        return (), not exists
    if saved.node_id != node_id or cluster_id not in (None, saved.cluster_id):
        return (), True
    if saved.format != ATTACHMENTS_FORMAT:
        disk.quarantine_file(
            ATTACHMENTS_FILE, f"format {saved.format} was written by a newer release"
        )
        return (), False
    log.info("attachments=loaded tasks=%d", len(saved.attached))
    return saved.attached, not saved.is_partial
