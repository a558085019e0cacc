"""Receives images that clients push through `Execution/Push`, as forwarded by the leader."""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import cached_property

from skep.domain.base import replace
from skep.domain.digest import Digest
from skep.domain.manifest import config_of, layers_of, parse_architectures, parse_references
from skep.domain.messages.images import (
    READ_BYTES,
    BlobEnd,
    BlobPart,
    Layer,
    Manifest,
    PushInput,
    PushJob,
    PushOutput,
    ReadBlobRequest,
)
from skep.domain.node_limits import PAGE_BYTES
from skep.domain.rows.images import Blob
from skep.errors import Rejected
from skep.explain.text import data_size
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.images.adapters.scoped import NoSpace, ScopedBlobs
from skep.worker.images.adapters.store import UNUSED_S, BlobStore

log = logging.getLogger(__name__)

Respond = Callable[[PushOutput], Awaitable[None]]
# Docker uploads five blobs at a time.
UPLOADS_LIMIT = 100


class PushServer:
    """Server that writes pushed images to the node's blob store."""

    def __init__(self, env: Env, store: BlobStore, work: BackgroundWork) -> None:
        self._env = env
        self._store = store
        self._work = work
        # By user: when the current period started, and the bytes that were uploaded in it.
        self._uploaded: dict[str, tuple[float, int]] = {}

    async def serve(self, job: PushJob, inputs: AsyncIterator[PushInput], respond: Respond) -> None:
        """Serve one push until its client closes it."""
        push = _Push(self._store, job, self._env.ids.new_id())
        try:
            async for request in inputs:
                output = await self._handle(job, push, request)
                if output is not None:
                    await respond(replace(output, number=request.number))
        finally:
            await self._work.in_thread(push.close)

    def _charge(self, job: PushJob, size_bytes: int) -> None:
        """Charge for uploaded data, which stays for `UNUSED_S` even if the push never finishes."""
        now = self._env.now()
        started_at, total = self._uploaded.get(job.user, (now, 0))
        if now >= started_at + UNUSED_S:
            started_at, total = now, 0
        if total + size_bytes > job.limit_bytes:
            raise Rejected(
                f"deployer {job.user} can upload {data_size(job.limit_bytes)} per hour to node "
                f"{self._env.node}; an admin can change the limit: skep user limit {job.user} "
                "--disk N"
            )
        self._uploaded[job.user] = started_at, total + size_bytes

    async def _handle(self, job: PushJob, push: _Push, request: PushInput) -> PushOutput | None:
        try:
            if job.user and (content := request.part or request.manifest):
                self._charge(job, max(len(content.data), PAGE_BYTES))
            return await self._work.in_thread(push.handle, request)
        except Rejected as error:
            return PushOutput(problem=str(error))
        except NoSpace as error:
            log.warning("push=%s full=yes why=%s", push.name, error)
            problem = f"node {self._env.node} has no space left for images"
            return PushOutput(problem=problem, is_full=True)


class _Push:
    """The state of one push. All methods block."""

    def __init__(self, store: BlobStore, job: PushJob, id_: str) -> None:
        self.name = job.name
        self._store = store
        self._job = job
        self._id = id_
        self._uploads: dict[str, str] = {}
        self._count = itertools.count()
        self._known_layers: dict[str, Layer] | None = None

    @cached_property
    def _scope(self) -> ScopedBlobs:
        stack, slash, _ = self._job.name.partition("/")
        return self._store.for_stack(stack if slash else "", self._job.readable)

    def handle(self, request: PushInput) -> PushOutput | None:
        """Handle a request and return its response, or None if it has no response.

        Raises:
            Rejected: The request is invalid.
            NoSpace: The disk is full.
        """
        if request.part is not None:
            self._append(request.part)
            return None
        if request.end is not None:
            return PushOutput(blobs=(self._finish(request.end),))
        if request.manifest is not None:
            blobs = self._add(request.manifest)
            return PushOutput(blobs=blobs, architectures=self._architectures(request.manifest.data))
        if request.read is not None:
            return PushOutput(data=self._read(request.read))
        if request.layers:
            # This is the first request of a push, so a full node is detected before any data is
            # sent.
            self._store.check_space(0)
            self._known_layers = (
                self._layers() if self._known_layers is None else self._known_layers
            )
            layers = self._known_layers
            return PushOutput(
                layers=tuple(
                    layers[blob_digest] for blob_digest in request.layers if blob_digest in layers
                )
            )
        sizes = ((digest, self._scope.size(Digest(digest))) for digest in request.find)
        blobs = tuple(
            Blob(digest=blob_digest, size_bytes=size)
            for blob_digest, size in sizes
            if size is not None
        )
        return PushOutput(blobs=blobs)

    def close(self) -> None:
        """Delete incomplete uploads, which no other push can resume."""
        for part in self._uploads.values():
            self._scope.part(part).unlink(missing_ok=True)

    def _read(self, request: ReadBlobRequest) -> bytes:
        if not self._job.allow_reads:
            raise Rejected("a push cannot read blobs")
        try:
            with self._scope.open(Digest(request.digest)) as file:
                file.seek(request.offset)
                return file.read(READ_BYTES)
        except OSError as error:
            raise Rejected(f"cannot read blob {request.digest}: {error}") from None

    def _part(self, upload: str) -> str:
        if upload not in self._uploads:
            if len(self._uploads) >= UPLOADS_LIMIT:
                raise Rejected(f"too many concurrent uploads: the limit is {UPLOADS_LIMIT}")
            self._uploads[upload] = f"{self._id}.{next(self._count)}"
        return self._uploads[upload]

    def _append(self, part: BlobPart) -> None:
        self._scope.append(self._scope.part(self._part(part.upload)), part.data)

    def _finish(self, end: BlobEnd) -> Blob:
        part = self._scope.part(self._part(end.upload))
        part.touch()  # A blob may be empty.
        del self._uploads[end.upload]
        size = self._scope.complete(part, Digest(end.digest))
        return Blob(digest=end.digest, size_bytes=size)

    def _layers(self) -> dict[str, Layer]:
        """Return the layers of readable images, keyed by uncompressed digest.

        Newer images take precedence.
        """
        by_diff_id: dict[str, Layer] = {}
        for digest in reversed(self._job.readable):
            with contextlib.suppress(OSError, Rejected):
                for manifest in self._manifests(digest):
                    config = self._scope.read(config_of(manifest))
                    layers = layers_of(manifest, config)
                    by_diff_id.update((layer.diff_id, layer) for layer in layers)
        return by_diff_id

    def _manifests(self, digest: str) -> Iterator[bytes]:
        """Yield an image's manifest, or the manifests in its index."""
        data = self._scope.read(digest)
        parts = parse_references(data).manifests
        yield from (self._scope.read(part.digest) for part in parts) if parts else (data,)

    def _add(self, manifest: Manifest) -> tuple[Blob, ...]:
        """Store a manifest and return all blobs of the image, with the manifest first."""
        referenced = {blob.digest: blob for blob in self._blobs_of(manifest.data)}
        manifest_blob = self._scope.add(manifest.data)
        blobs = (manifest_blob, *referenced.values())
        if manifest.tag:
            self._store.add_pushed_image(self._scope, manifest_blob.digest, blobs)
        return blobs

    def _architectures(self, manifest: bytes) -> tuple[str, ...]:
        config = config_of(manifest)
        return parse_architectures(self._scope.read(config) if config else manifest)

    def _blobs_of(self, data: bytes, depth: int = 0) -> list[Blob]:
        """Return every blob that a manifest references. Raises Rejected if any is missing."""
        parts, blobs = parse_references(data), list[Blob]()
        for blob in (*parts.blobs, *parts.manifests):
            if self._scope.size(blob.digest) != blob.size_bytes:
                raise Rejected(
                    f"the manifest references {blob.digest}, which has not been uploaded"
                )
            blobs.append(blob)
        for blob in parts.manifests:
            if depth:
                raise Rejected("nested image indexes are not supported")
            blobs += self._blobs_of(self._scope.read(blob.digest), depth + 1)
        return blobs
