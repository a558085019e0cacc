"""Sends an image of the user's engine to the cluster.

The engine pushes to an endpoint on the loopback address, which hands on what the cluster lacks. An
engine asks for layers by their compressed digests. One that has never pushed a layer doesn't know
that digest, and neither does one that compresses in another way than the engine that pushed it
first. Such an engine would send everything, and one on another machine can't reach the address. In
both cases the image is read as an archive instead, and its layers are found by their uncompressed
digests.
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
from skep.domain.rows.images import Blob
from skep.errors import OperationError
from skep.explain.text import data_size
from skep.rpc.registry import RegistryEndpoint, RegistryError
from skep.runtime.env import RandomIds

# After a broken connection. Complete layers aren't sent again.
TRIES = 5
RETRY_S = 1.0
# Configurations and notes on how an image was built are smaller; they're always sent.
SMALL_BYTES = 64 * 1024
_PIECE_BYTES = 1 << 20
_GZIP, _ZSTD = b"\x1f\x8b", b"\x28\xb5\x2f\xfd"
_GZIP_WBITS = 31


class Sent(NamedTuple):
    """An image that the cluster has now, the compressed size of all of it, and what was sent."""

    image: str
    size_bytes: int
    sent_bytes: int


class _Target(PushTarget):
    """Takes the engine's push. `is_reached`: the engine has asked for something. With a limit, it
    `has_given_up` once the engine sends more layers than the cluster lacks. `is_over` waits for
    that, and for an error: engines go on for a while."""

    def __init__(self, push: ImagePush, layers_limit: int | None, say: Callable[[str], None]):
        super().__init__(push)
        self._layers_limit = layers_limit
        self._say = say
        self._upload_bytes: dict[str, int] = {}
        self.is_reached = False
        self.has_given_up = False
        self.is_over = asyncio.Event()
        self.size_bytes = 0

    async def size(self, name: str, digest: str) -> int | None:
        self.is_reached = True
        return await super().size(name, digest)

    async def write(self, name: str, upload: str, data: bytes) -> None:
        self.is_reached = True
        self._upload_bytes[upload] = self._upload_bytes.get(upload, 0) + len(data)
        large = sum(size > SMALL_BYTES for size in self._upload_bytes.values())
        if self._layers_limit is not None and large > self._layers_limit:
            self.has_given_up = True
            self.is_over.set()
            raise RegistryError(403, "DENIED", "this engine sends layers that the cluster has")
        await super().write(name, upload, data)
        self._say(_progress(self.sent_bytes))

    async def put_manifest(self, name: str, reference: str, data: bytes) -> str:
        self.size_bytes += _size_of(data)
        return await super().put_manifest(name, reference, data)

    def _refusal(self, error: client.ClientError) -> RegistryError:
        self.is_over.set()
        return super()._refusal(error)


async def send(
    images: Images, engine: Engine, image: LocalImage, name: str, say: Callable[[str], None]
) -> Sent:
    """Send an image of the engine, which becomes `name` ("shop/web:1") in the cluster. `say` gets
    lines of progress. Raises OperationError, and ClientError."""
    repository = name.rpartition(":")[0]
    tries, full, node = 1, list[str](), ""
    while True:
        try:
            async with images.push(repository, full, node) as push:
                try:
                    return await _Job(push, engine, image, name, say).run()
                finally:
                    node = push.node or node
        except NoSpace as error:
            if not error.node or error.node in full:
                raise
            full.append(error.node)
            say(f"{error}; asking another one")
        except (client.OutcomeUnknown, client.Unavailable) as error:
            if tries == TRIES:
                raise
            tries += 1
            say(f"{error}; going on")
            await asyncio.sleep(RETRY_S)


class _Job(NamedTuple):
    """One try to send an image."""

    push: ImagePush
    engine: Engine
    image: LocalImage
    name: str
    say: Callable[[str], None]

    async def run(self) -> Sent:
        """Send it in the way that costs least."""
        known = await self.push.layers(self.image.layers)
        sent = await self._by_engine(known) if self.engine.is_near else None
        return sent or await self._by_archive(known)

    async def _by_engine(self, known: Mapping[str, Blob]) -> Sent | None:
        """Have the engine push it. None if its archive is the better way."""
        lacking = sum(layer not in known for layer in self.image.layers)
        target = _Target(self.push, lacking if known else None, self.say)
        password = secrets.token_urlsafe(24)
        async with _listening(target, password) as port:
            server = f"127.0.0.1:{port}"
            pushing = asyncio.create_task(
                self.engine.push(self.image.id, server, self.name, password)
            )
            ending = asyncio.create_task(target.is_over.wait())
            try:
                await asyncio.wait((pushing, ending), return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in (pushing, ending):
                    task.cancel()
                results = await asyncio.gather(pushing, ending, return_exceptions=True)
        if target.error is not None:
            raise target.error
        if target.has_given_up:
            return None
        if isinstance(results[0], CommandError):
            if not target.is_reached:
                return None
            raise OperationError(f"{self.engine.program} can't push the image: {results[0]}")
        if isinstance(results[0], BaseException):
            raise results[0]
        pushed = target.pushed[self.name.rpartition(":")[2]]
        return Sent(pushed.image, target.size_bytes, target.sent_bytes)

    async def _by_archive(self, known: Mapping[str, Blob]) -> Sent:
        """Read it as an archive, and send the layers that the cluster lacks."""
        self.say("reading the image")
        unwanted = {*known, *(blob.digest for blob in known.values())}
        try:
            saved = await self.engine.save(
                self.image.id, lambda stream: archive.read(stream, unwanted)
            )
        except (CommandError, archive.BrokenArchive) as error:
            raise OperationError(f"{self.engine.program} can't save the image: {error}") from None
        blobs, sent_bytes = dict(known), 0
        with contextlib.ExitStack() as stack:
            for file in saved.files.values():
                stack.callback(file.close)
            for digest, file in saved.files.items():
                blobs[digest] = await self._upload(digest, file, sent_bytes)
                sent_bytes += blobs[digest].size_bytes
        config = await self._config(saved.config)
        layers = [blobs[digest] for digest in saved.layers]
        data = archive.manifest(config, layers)
        pushed: PushedImage = await self.push.manifest(data, self.name.rpartition(":")[2])
        sent_bytes += config.size_bytes
        return Sent(pushed.image, _size_of(data), sent_bytes)

    async def _upload(self, digest: str, file: IO[bytes], before_bytes: int) -> Blob:
        """Send a layer, compressed if it isn't yet."""
        found, size, pieces = hashlib.sha256(), before_bytes, _compressed(file)
        while piece := await asyncio.to_thread(next, pieces, b""):
            found.update(piece)
            await self.push.write(digest, piece)
            size += len(piece)
            self.say(_progress(size))
        return await self.push.finish(digest, f"sha256:{found.hexdigest()}")

    async def _config(self, data: bytes) -> Blob:
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        if digest not in await self.push.find((digest,)):
            await self.push.write("config", data)
            return await self.push.finish("config", digest)
        return Blob(digest=digest, size_bytes=len(data))


def _compressed(file: IO[bytes]) -> Iterator[bytes]:
    """A layer's content as gzip, in pieces that aren't empty. Raises OperationError for a
    compression that not all engines can read."""
    data = file.read(_PIECE_BYTES)
    if data.startswith(_ZSTD):
        raise OperationError(
            "a layer of the image is compressed by zstd, which not all nodes can read"
        )
    packer = None if data.startswith(_GZIP) else zlib.compressobj(wbits=_GZIP_WBITS)
    while data:
        if piece := data if packer is None else packer.compress(data):
            yield piece
        data = file.read(_PIECE_BYTES)
    if packer is not None:
        yield packer.flush()


@contextlib.asynccontextmanager
async def _listening(target: PushTarget, password: str) -> AsyncIterator[int]:
    """Serves the engine on this machine's loopback address, at the port that it yields."""
    sock = socket.socket()
    sock.bind(("127.0.0.1", 0))
    endpoint = RegistryEndpoint(RandomIds(random.SystemRandom()), target, password)
    port = await endpoint.listen(sock)
    try:
        yield port
    finally:
        await endpoint.close()


def _size_of(manifest: bytes) -> int:
    """The compressed size of what a manifest refers to."""
    found = json.loads(manifest)
    parts = (found.get("config"), *found.get("layers", ()))
    return sum(int(part["size"]) for part in parts if part)


def _progress(sent_bytes: int) -> str:
    return f"{data_size(sent_bytes)} sent"
