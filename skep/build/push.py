"""Push an image from the user's engine to the cluster.

The engine pushes to a registry endpoint on the loopback address, which forwards the layers that the
cluster is missing. Engines look layers up by compressed digest. An engine does not know that digest
if it has never pushed the layer, or if it compresses differently from the engine that pushed it
first, and it would then upload every layer. A remote engine cannot reach the loopback address at
all. In both cases the image is exported as an archive instead, and its layers are matched by
uncompressed digest.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import random
import secrets
import socket
import zlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import IO, NamedTuple

from skep import client
from skep.build import archive
from skep.build.engine import CommandError, Engine, LocalImage
from skep.client.images import ImagePush, Images, NoSpace, PushedImage
from skep.client.pushtarget import PushTarget
from skep.domain.messages.images import Manifest
from skep.domain.rows.images import Blob
from skep.errors import OperationError
from skep.explain.text import data_size
from skep.rpc.registry import RegistryEndpoint, RegistryError
from skep.runtime.env import RandomIds

# Attempts when the connection breaks. Completed layers are not uploaded again.
MAX_ATTEMPTS = 5
RETRY_S = 1.0
# Image configurations and attestations are smaller than this, and are always uploaded.
SMALL_BYTES = 64 * 1024
_CHUNK_BYTES = 1 << 20
_GZIP, _ZSTD = b"\x1f\x8b", b"\x28\xb5\x2f\xfd"
_GZIP_WBITS = 31


class PushResult(NamedTuple):
    """The result of pushing an image to the cluster."""

    image: str
    """Reference to the image in the cluster."""
    size_bytes: int
    """Compressed size of the whole image."""
    sent_bytes: int
    """Number of bytes that were uploaded."""
    node: str = ""
    """ID of the node that received the image."""
    manifests: tuple[Manifest, ...] = ()


class _Target(PushTarget):
    """Receives the engine's push and forwards it to the cluster.

    `was_contacted` is set by the engine's first request. If there is a layer limit, `is_aborted` is
    set once the engine uploads more layers than the cluster is missing. The `stopped` event signals
    an abort or an error right away, because engines take a while to give up.
    """

    def __init__(self, push: ImagePush, layers_limit: int | None, report: Callable[[str], None]):
        super().__init__(push)
        self._layers_limit = layers_limit
        self._report = report
        self._upload_bytes: dict[str, int] = {}
        self.was_contacted = False
        self.is_aborted = False
        self.stopped = asyncio.Event()
        self.size_bytes = 0

    async def size(self, name: str, digest: str) -> int | None:
        self.was_contacted = True
        return await super().size(name, digest)

    async def write(self, name: str, upload: str, data: bytes) -> None:
        self.was_contacted = True
        self._upload_bytes[upload] = self._upload_bytes.get(upload, 0) + len(data)
        layer_count = sum(size > SMALL_BYTES for size in self._upload_bytes.values())
        if self._layers_limit is not None and layer_count > self._layers_limit:
            self.is_aborted = True
            self.stopped.set()
            raise RegistryError(
                403, "DENIED", "the engine is uploading layers that the cluster already has"
            )
        await super().write(name, upload, data)
        self._report(_progress(self.sent_bytes))

    async def put_manifest(self, name: str, reference: str, data: bytes) -> str:
        self.size_bytes += _size_of(data)
        return await super().put_manifest(name, reference, data)

    def _to_registry_error(self, error: client.ClientError) -> RegistryError:
        self.stopped.set()
        return super()._to_registry_error(error)


async def push_image(
    images: Images, engine: Engine, image: LocalImage, name: str, report: Callable[[str], None]
) -> PushResult:
    """Push a local image to the cluster, retrying if the connection breaks or a node is full.

    Args:
        images: The cluster's image API.
        engine: The engine that has the image.
        image: The image to push.
        name: Repository and tag in the cluster, such as "shop/web:1".
        report: Called with progress messages.

    Raises:
        OperationError: The engine failed to push or export the image.
        ClientError: The cluster rejected the image or remained unreachable.
    """
    repository = name.rpartition(":")[0]
    attempt, full_nodes, node = 1, list[str](), ""
    while True:
        try:
            async with images.push(repository, full_nodes, node) as push:
                try:
                    result = await _PushAttempt(push, engine, image, name, report).run()
                    return result._replace(node=push.node, manifests=tuple(push.manifests))
                finally:
                    node = push.node or node
        except NoSpace as error:
            if not error.node or error.node in full_nodes:
                raise
            full_nodes.append(error.node)
            report(f"{error}; trying another node")
        except (client.OutcomeUnknown, client.Unavailable) as error:
            if attempt == MAX_ATTEMPTS:
                raise
            attempt += 1
            report(f"{error}; retrying")
            await asyncio.sleep(RETRY_S)


async def push_alias(images: Images, pushed: PushResult, name: str) -> str:
    """Store a pushed image under another name, such as "shop/worker:1", without sending its blobs.

    Returns:
        The image's reference, or "" if the node that has the blobs did not accept it.
    """
    repository, _, tag = name.rpartition(":")
    reference = ""
    try:
        async with images.push(repository, node=pushed.node) as push:
            for manifest in pushed.manifests:
                stored = await push.manifest(manifest.data, manifest.tag and tag)
                reference = stored.image or reference
    except client.ClientError:
        return ""
    return reference


class _PushAttempt(NamedTuple):
    """A single attempt to push an image."""

    push: ImagePush
    engine: Engine
    image: LocalImage
    name: str
    report: Callable[[str], None]

    async def run(self) -> PushResult:
        """Push the image using the cheapest available method."""
        existing = await self.push.layers(self.image.layers)
        result = await self._push_from_engine(existing) if self.engine.is_local else None
        return result or await self._push_from_archive(existing)

    async def _push_from_engine(self, existing: Mapping[str, Blob]) -> PushResult | None:
        """Push directly from the engine. Return None to fall back to an archive."""
        missing_count = sum(layer not in existing for layer in self.image.layers)
        target = _Target(self.push, missing_count if existing else None, self.report)
        password = secrets.token_urlsafe(24)
        async with _serve_registry(target, password) as port:
            server = f"127.0.0.1:{port}"
            push_task = asyncio.create_task(
                self.engine.push(self.image.id, server, self.name, password)
            )
            stop_task = asyncio.create_task(target.stopped.wait())
            try:
                await asyncio.wait((push_task, stop_task), return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in (push_task, stop_task):
                    task.cancel()
                results = await asyncio.gather(push_task, stop_task, return_exceptions=True)
        if target.error is not None:
            raise target.error
        if target.is_aborted:
            return None
        if isinstance(results[0], CommandError):
            if not target.was_contacted:
                return None
            raise OperationError(f"{self.engine.program} failed to push the image: {results[0]}")
        if isinstance(results[0], BaseException):
            raise results[0]
        pushed = target.pushed[self.name.rpartition(":")[2]]
        return PushResult(pushed.image, target.size_bytes, target.sent_bytes)

    async def _push_from_archive(self, existing: Mapping[str, Blob]) -> PushResult:
        """Export the image as an archive and upload the layers that the cluster is missing."""
        self.report("exporting the image")
        skip = {*existing, *(blob.digest for blob in existing.values())}
        try:
            saved = await self.engine.save(self.image.id, lambda stream: archive.read(stream, skip))
        except (CommandError, archive.IncompleteArchiveError) as error:
            raise OperationError(
                f"{self.engine.program} failed to save the image: {error}"
            ) from None
        blobs, sent_bytes = dict(existing), 0
        with contextlib.ExitStack() as stack:
            for file in saved.files.values():
                stack.callback(file.close)
            for digest, file in saved.files.items():
                blobs[digest] = await self._upload(digest, file, sent_bytes)
                sent_bytes += blobs[digest].size_bytes
        config = await self._upload_config(saved.config)
        layers = [blobs[digest] for digest in saved.layers]
        data = archive.build_manifest(config, layers)
        pushed: PushedImage = await self.push.manifest(data, self.name.rpartition(":")[2])
        sent_bytes += config.size_bytes
        return PushResult(pushed.image, _size_of(data), sent_bytes)

    async def _upload(self, digest: str, file: IO[bytes], before_bytes: int) -> Blob:
        """Upload a layer, compressing it if needed."""
        hasher, size, chunks = hashlib.sha256(), before_bytes, _gzip_chunks(file)
        while chunk := await asyncio.to_thread(next, chunks, b""):
            hasher.update(chunk)
            await self.push.write(digest, chunk)
            size += len(chunk)
            self.report(_progress(size))
        return await self.push.finish(digest, f"sha256:{hasher.hexdigest()}")

    async def _upload_config(self, data: bytes) -> Blob:
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        if digest not in await self.push.find((digest,)):
            await self.push.write("config", data)
            return await self.push.finish("config", digest)
        return Blob(digest=digest, size_bytes=len(data))


def _gzip_chunks(file: IO[bytes]) -> Iterator[bytes]:
    """Yield a layer's gzip-compressed content in non-empty chunks.

    Raises:
        OperationError: The layer uses zstd, which not all engines support.
    """
    data = file.read(_CHUNK_BYTES)
    if data.startswith(_ZSTD):
        raise OperationError("the image has a zstd-compressed layer, which not all nodes support")
    compressor = None if data.startswith(_GZIP) else zlib.compressobj(wbits=_GZIP_WBITS)
    while data:
        if chunk := data if compressor is None else compressor.compress(data):
            yield chunk
        data = file.read(_CHUNK_BYTES)
    if compressor is not None:
        yield compressor.flush()


@contextlib.asynccontextmanager
async def _serve_registry(target: PushTarget, password: str) -> AsyncIterator[int]:
    """Serve a registry endpoint on the loopback address and yield its port."""
    sock = socket.socket()
    sock.bind(("127.0.0.1", 0))
    endpoint = RegistryEndpoint(RandomIds(random.SystemRandom()), target, password)
    port = await endpoint.listen(sock)
    try:
        yield port
    finally:
        await endpoint.close()


def _size_of(manifest: bytes) -> int:
    """Return the total compressed size of a manifest's blobs."""
    document = json.loads(manifest)
    descriptors = (document.get("config"), *document.get("layers", ()))
    return sum(int(descriptor["size"]) for descriptor in descriptors if descriptor)


def _progress(sent_bytes: int) -> str:
    return f"{data_size(sent_bytes)} uploaded"
