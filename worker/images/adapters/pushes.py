"""Takes the images that clients push: `Execution/Push`, as the leader passes it on."""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import cached_property

from skep.domain.base import replace
from skep.domain.digest import Digest
from skep.domain.manifest import config_of, layers_of, references
from skep.domain.messages.images import (
    BlobEnd,
    BlobPart,
    Layer,
    Manifest,
    PushInput,
    PushJob,
    PushOutput,
)
from skep.domain.rows.images import Blob
from skep.errors import Rejected
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import Work
from skep.worker.images.adapters.scoped import NoRoom, ScopedBlobs
from skep.worker.images.adapters.store import BlobStore

log = logging.getLogger(__name__)

Answer = Callable[[PushOutput], Awaitable[None]]
# Docker sends five at a time.
UPLOADS_LIMIT = 100


class Pushes:
    """See the module."""

    def __init__(self, env: Env, store: BlobStore, work: Work) -> None:
        self._env = env
        self._store = store
        self._work = work

    async def serve(self, job: PushJob, inputs: AsyncIterator[PushInput], answer: Answer) -> None:
        """Serve one push until its client closes it."""
        push = _Push(self._store, job, self._env.ids.new_id())
        try:
            async for request in inputs:
                output = await self._answer(push, request)
                if output is not None:
                    await answer(replace(output, number=request.number))
        finally:
            await self._work.in_thread(push.close)

    async def _answer(self, push: _Push, request: PushInput) -> PushOutput | None:
        try:
            return await self._work.in_thread(push.take, request)
        except Rejected as error:
            return PushOutput(problem=str(error))
        except NoRoom as error:
            log.warning("push=%s full=yes why=%s", push.name, error)
            problem = f"node {self._env.node} has no space left for images"
            return PushOutput(problem=problem, is_full=True)


class _Push:
    """The state of one push. Methods block."""

    def __init__(self, store: BlobStore, job: PushJob, id_: str) -> None:
        self.name = job.name
        self._store = store
        self._job = job
        self._id = id_
        self._uploads: dict[str, str] = {}
        self._count = itertools.count()
        self._known: dict[str, Layer] | None = None

    @cached_property
    def _scope(self) -> ScopedBlobs:
        stack, slash, _ = self._job.name.partition("/")
        return self._store.for_stack(stack if slash else "", self._job.readable)

    def take(self, request: PushInput) -> PushOutput | None:
        """The answer to a request; None if it has none. Raises Rejected, NoRoom."""
        if request.part is not None:
            self._append(request.part)
            return None
        if request.end is not None:
            return PushOutput(blobs=(self._finish(request.end),))
        if request.manifest is not None:
            return PushOutput(blobs=self._add(request.manifest))
        if request.layers:
            # The first question of a push: a full node is known before anything is sent.
            self._store.check_room(0)
            self._known = self._layers() if self._known is None else self._known
            known = self._known
            return PushOutput(layers=tuple(known[each] for each in request.layers if each in known))
        found = ((digest, self._scope.size(Digest(digest))) for digest in request.find)
        blobs = tuple(
            Blob(digest=each, size_bytes=size) for each, size in found if size is not None
        )
        return PushOutput(blobs=blobs)

    def close(self) -> None:
        """Delete the blobs that haven't arrived as a whole: no other push goes on with them."""
        for part in self._uploads.values():
            self._scope.part(part).unlink(missing_ok=True)

    def _part(self, upload: str) -> str:
        if upload not in self._uploads:
            if len(self._uploads) >= UPLOADS_LIMIT:
                raise Rejected(f"at most {UPLOADS_LIMIT} blobs can be sent at a time")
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
        """The layers of readable images by their uncompressed digests; those of newer images
        count."""
        found: dict[str, Layer] = {}
        for digest in reversed(self._job.readable):
            with contextlib.suppress(OSError, Rejected):
                for manifest in self._manifests(digest):
                    config = self._scope.read(config_of(manifest))
                    layers = layers_of(manifest, config)
                    found.update((layer.diff_id, layer) for layer in layers)
        return found

    def _manifests(self, digest: str) -> Iterator[bytes]:
        """An image's manifest, or those of its index."""
        data = self._scope.read(digest)
        parts = references(data).manifests
        yield from (self._scope.read(part.digest) for part in parts) if parts else (data,)

    def _add(self, manifest: Manifest) -> tuple[Blob, ...]:
        """Store a manifest; returns all blobs of the image, the manifest first."""
        found = {blob.digest: blob for blob in self._blobs_of(manifest.data)}
        own = self._scope.add(manifest.data)
        blobs = (own, *found.values())
        if manifest.tag:
            self._store.add_pushed_image(self._scope, own.digest, blobs)
        return blobs

    def _blobs_of(self, data: bytes, depth: int = 0) -> list[Blob]:
        """All that a manifest refers to. Raises Rejected unless it is here."""
        parts, found = references(data), list[Blob]()
        for blob in (*parts.blobs, *parts.manifests):
            if self._scope.size(blob.digest) != blob.size_bytes:
                raise Rejected(f"the manifest refers to {blob.digest}, which hasn't been sent")
            found.append(blob)
        for blob in parts.manifests:
            if depth:
                raise Rejected("an index can't refer to another one")
            found += self._blobs_of(self._scope.read(blob.digest), depth + 1)
        return found
