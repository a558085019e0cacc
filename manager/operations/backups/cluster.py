"""Saves the cluster's database and built-in images. Only the leader opens their repository.

The database is one snapshot in the format of `skep cluster export`. Its checksums and end marker
reveal an incomplete snapshot without a catalog. Each image is a separate snapshot that later
backups reuse, so saving the database again transfers no images.

Nodes never see the repository or its key, and the leader never writes an image to its disk. An
archive has one file per blob, named `blobs/sha256/HASH` as in an OCI image layout.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import tarfile
from collections.abc import AsyncIterator, Awaitable, Iterable
from typing import TypeVar

from skep import __version__
from skep.api import codec
from skep.client.backupfile import BackupWriter
from skep.domain.base import NodeId
from skep.domain.messages.execution import (
    ExecInput,
    ExecMessage,
    ExecOutput,
    ExecStreamRequest,
)
from skep.domain.messages.images import (
    READ_BYTES,
    BlobEnd,
    BlobPart,
    Manifest,
    PushInput,
    PushJob,
    PushOutput,
    ReadBlobRequest,
)
from skep.domain.messages.managers import BackupChunk, BackupHeader
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.backups import CLUSTER_FILE, Backup
from skep.domain.rows.images import Blob, Image, split_holders
from skep.domain.rows.nodes import Node
from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.volumes import NullStream
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.operations.backups.context import SavedSnapshot
from skep.restic.runner import Restic
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# A slow node must not keep the database from being saved. It gets a minute, plus time at this rate.
MIN_BYTES_PER_S = 100_000

T = TypeVar("T")

# A node hashes and syncs a whole layer before it confirms the upload.
RESPONSE_TIMEOUT_S = 300.0


async def save_cluster(
    execs: ExecProxy, restic: Restic, tag: str, previous: Backup | None
) -> SavedSnapshot:
    """Save the images that `previous` does not have, and then the database.

    An unavailable image does not prevent the database from being saved. The images have been read
    back, but the database has not.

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
    return SavedSnapshot(
        result.snapshot_id,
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


def archive_name(image: Image) -> str:
    """Return the file name of an image's archive."""
    return f"image-{image.digest.partition(':')[2]}.tar"


class ImageConnection(NullStream):
    """The leader's end of a push. `ExecProxy` uses it in place of a client's stream."""

    peer = "leader"

    def __init__(self, execs: ExecProxy) -> None:
        self._execs = execs
        self._requests: asyncio.Queue[bytes] = asyncio.Queue(1)
        self._responses: asyncio.Queue[PushOutput] = asyncio.Queue(1)
        self._problem = ""

    async def run(self, node_id: NodeId, job: PushJob) -> None:
        """Forward requests to a node until canceled. After a failure, reject every request."""
        stream_id, sessions = self._execs.env.ids.new_id(), self._execs.leader.dispatcher
        message = ExecStreamRequest(stream_id=stream_id, principal=CLUSTER_PRINCIPAL, push=job)
        try:
            if sessions is not None:
                await self._execs.run_on_node(self, node_id, message, sessions)
            self._problem = "the connection to the node was closed"
        except (CallError, StreamBroken, Rejected) as error:
            self._problem = str(error) or "the connection to the node was lost"
        # Wake the caller, whichever queue it is waiting on.
        with contextlib.suppress(asyncio.QueueFull):
            self._responses.put_nowait(PushOutput())
        with contextlib.suppress(asyncio.QueueEmpty):
            self._requests.get_nowait()

    async def post(self, request: PushInput) -> None:
        """Send a request that has no response. Raises CallError if the push has failed."""
        self._check()
        frame = codec.encode(ExecMessage(input=ExecInput(push=request)))
        await self._wait(self._requests.put(frame))

    async def call(self, request: PushInput) -> PushOutput:
        """Send a request and return its response. Raises CallError if the push has failed."""
        await self.post(request)
        return await self._wait(self._responses.get())

    async def _wait(self, step: Awaitable[T]) -> T:
        try:
            result = await self._execs.env.clock.within(RESPONSE_TIMEOUT_S, step)
        except TimeoutError:
            raise CallError(Code.UNAVAILABLE, "the node is not responding") from None
        self._check()
        return result

    def _check(self) -> None:
        if self._problem:
            raise failed_precondition(self._problem)

    async def send(self, frame: bytes) -> None:
        """Accept a response from the node."""
        if (output := codec.decode(ExecOutput, frame).push) is not None:
            if output.problem:
                raise failed_precondition(output.problem)
            await self._responses.put(output)

    async def receive(self) -> bytes | None:
        """Return the next request for the node."""
        return await self._requests.get()


@contextlib.asynccontextmanager
async def connect(
    execs: ExecProxy, node_id: NodeId, image: Image
) -> AsyncIterator[ImageConnection]:
    """Open a connection for reading or storing an image on a node."""
    connection = ImageConnection(execs)
    job = PushJob(name=image.name, readable=(image.digest,), allow_reads=True)
    task = execs.env.spawn("backups/image", connection.run(node_id, job))
    try:
        yield connection
    finally:
        task.cancel()
        await asyncio.wait([task])


async def export_image(node: ImageConnection, image: Image) -> AsyncIterator[bytes]:
    """Yield an image's archive. Raises CallError if the node fails or sends incorrect data."""
    for blob in _list_blobs(image):
        yield _build_header(blob)
        digest = hashlib.sha256()
        for offset in range(0, blob.size_bytes, READ_BYTES):
            request = ReadBlobRequest(image=image.digest, digest=blob.digest, offset=offset)
            data = (await node.call(PushInput(read=request))).data
            if len(data) != min(READ_BYTES, blob.size_bytes - offset):
                raise failed_precondition(f"blob {blob.digest} is truncated")
            digest.update(data)
            yield data
        if f"sha256:{digest.hexdigest()}" != blob.digest:
            raise failed_precondition(f"blob {blob.digest} is corrupt")
        if padding := -blob.size_bytes % tarfile.BLOCKSIZE:
            yield bytes(padding)
    yield bytes(2 * tarfile.BLOCKSIZE)


async def import_image(node: ImageConnection, image: Image, archive: AsyncIterator[bytes]) -> None:
    """Store an image on a node, which verifies the digests.

    Raises:
        CallError: The archive is incomplete or corrupt, or the node fails.
    """
    buffer, manifest = bytearray(), b""

    async def read(size: int) -> bytes:
        while len(buffer) < size:
            if (chunk := await anext(archive, None)) is None:
                raise failed_precondition("its backup is incomplete")
            buffer.extend(chunk)
        data = bytes(buffer[:size])
        del buffer[:size]
        return data

    for blob in _list_blobs(image):
        await read(tarfile.BLOCKSIZE)
        for offset in range(0, blob.size_bytes, READ_BYTES):
            data = await read(min(READ_BYTES, blob.size_bytes - offset))
            manifest += data if blob.digest == image.digest else b""
            await node.post(PushInput(part=BlobPart(upload=blob.digest, data=data)))
        await node.call(PushInput(end=BlobEnd(upload=blob.digest, digest=blob.digest)))
        await read(-blob.size_bytes % tarfile.BLOCKSIZE)
    await node.call(PushInput(manifest=Manifest(data=manifest, tag=image.tag or "latest")))


def _list_blobs(image: Image) -> list[Blob]:
    """Return the blobs in archive order, which lets the row serve as the archive's index."""
    if not all(blob.is_valid for blob in image.blobs):
        raise failed_precondition("it has invalid blobs; push it again")
    return sorted(set(image.blobs), key=lambda blob: blob.digest)


def _build_header(blob: Blob) -> bytes:
    entry = tarfile.TarInfo(f"blobs/{blob.digest.replace(':', '/')}")
    entry.size = blob.size_bytes
    return entry.tobuf(tarfile.GNU_FORMAT)
