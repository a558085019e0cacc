"""Saves the cluster's database and built-in images. Only the leader opens their repository.

The database is one snapshot in the format of `skep cluster export`. Its checksums and end marker
reveal an incomplete snapshot without a catalog. Each image is a separate snapshot that later
backups reuse, so saving the database again transfers no images.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable
from typing import NamedTuple

from skep import __version__
from skep.client.backupfile import BackupWriter
from skep.domain.messages.managers import BackupChunk, BackupHeader
from skep.domain.rows.backups import CLUSTER_FILE, Backup
from skep.domain.rows.images import Image, split_holders
from skep.domain.rows.nodes import Node
from skep.errors import CallError
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.operations.backups.images import archive_name, connect, export_image
from skep.restic.runner import Restic
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# A slow node must not keep the database from being saved. It gets a minute, plus time at this rate.
MIN_BYTES_PER_S = 100_000


class SavedCluster(NamedTuple):
    """The snapshots of one cluster backup."""

    snapshot_id: str
    """The database, which the caller must read back."""
    size_bytes: int
    image_snapshot_ids: tuple[str, ...]
    """The images, which have been read back. They must be retained along with the database."""
    problem: str
    """Names the images that are missing from the backup, if any."""


async def save_cluster(
    execs: ExecProxy, restic: Restic, tag: str, previous: Backup | None
) -> SavedCluster:
    """Save the images that `previous` does not have, and then the database.

    An unavailable image does not prevent the database from being saved.

    Raises:
        ResticError: The repository cannot be written or read.
    """
    store = execs.store
    head = BackupHeader(
        cluster_id=execs.cluster_id,
        version=store.version,
        wall_ns=store.wall_ns,
        release=__version__,
    )
    # Captured together, so that the database refers only to these images.
    chunks, images = store.snapshot(), tuple(store.tables.all(Image))
    verified = () if previous is None else previous.image_snapshot_ids
    snapshots = await restic.snapshots() if verified and images else ()
    existing = {
        path: entry.id for entry in snapshots if entry.id in verified for path in entry.paths
    }
    saved: dict[str, str] = {}
    for image in images:
        saved[image.digest] = (
            saved.get(image.digest)
            or existing.get(f"/{archive_name(image)}")
            or await _save_image(execs, restic, tag, image)
        )
    result = await restic.save_stream(_encode(execs.env, head, chunks), CLUSTER_FILE, tags=(tag,))
    missing = [row for row in images if not saved[row.digest] and store.tables.get(Image, row.id)]
    return SavedCluster(
        result.snapshot_id,
        result.size_bytes,
        tuple(filter(None, saved.values())),
        _describe_missing(missing) if missing else "",
    )


async def _save_image(execs: ExecProxy, restic: Restic, tag: str, image: Image) -> str:
    """Return the ID of a new, verified snapshot, or "" if no node can supply the image."""
    limit_s = 60 + image.size_bytes / MIN_BYTES_PER_S
    for node in split_holders(image, execs.store.tables.all(Node))[0]:
        try:
            async with connect(execs, node.id, image) as connection:
                archive = export_image(connection, image)
                save = restic.save_stream(archive, archive_name(image), tags=(tag,))
                result = await execs.env.clock.within(limit_s, save)
        except (CallError, TimeoutError) as error:
            log.warning("image=%s node=%s saved=no why=%.500r", image.id, node.name, error)
            continue
        await restic.read_back(result.snapshot_id)
        return result.snapshot_id
    return ""


async def _encode(env: Env, head: BackupHeader, chunks: Iterable[bytes]) -> AsyncIterator[bytes]:
    writer = BackupWriter()
    yield writer.add(BackupChunk(head=head))
    for chunk in chunks:
        yield writer.add(BackupChunk(chunk=chunk))
        await env.clock.sleep(0)
    yield writer.add(BackupChunk(is_last=True))


def _describe_missing(images: list[Image]) -> str:
    more = f" and {len(images) - 1} more" if len(images) > 1 else ""
    return (
        f"the database was saved, but no node could supply image {images[0].id}{more}; start or "
        "upgrade the nodes that 'skep image ls' lists, or push the image again"
    )
