"""The attached tasks on disk, so that a netproxy that starts knows what an earlier one has made."""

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
    """The attached tasks. Ignored if they are of another cluster or node. With `is_partial`, the
    node's worker has yet to attach others again, since an earlier file could not be read."""

    format: int
    cluster_id: ClusterId
    node_id: NodeId
    attached: tuple[Attached, ...] = ()
    is_partial: bool = False


_decode = decoder(SavedAttachments)


def load_attachments(
    disk: Disk, node_id: NodeId, cluster_id: ClusterId | None = None
) -> tuple[tuple[Attached, ...], bool]:
    """The tasks of this node that were attached last, in any cluster if none is given; and whether
    these are all. A file that can't be read is set aside."""
    is_there = ATTACHMENTS_FILE in disk.list("")
    saved = quarantine.load(disk, ATTACHMENTS_FILE, _decode)
    if saved is None:
        return (), not is_there
    if saved.node_id != node_id or cluster_id not in (None, saved.cluster_id):
        return (), True
    if saved.format != ATTACHMENTS_FORMAT:
        disk.set_aside(ATTACHMENTS_FILE, f"format {saved.format} is of a newer release")
        return (), False
    log.info("attachments=loaded tasks=%d", len(saved.attached))
    return saved.attached, not saved.is_partial
