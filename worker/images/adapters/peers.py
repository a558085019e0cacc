"""Gives other nodes the blobs of images, and gets them from there.

A certificate alone opens nothing, since its signature may come from a stolen key of the root. So a
manager is asked whether the other node exists, and needs the image.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from skep.api import codec
from skep.domain.digest import Digest
from skep.domain.identity import Role
from skep.domain.messages.images import (
    BlobData,
    CheckReaderRequest,
    CheckReaderResponse,
    ImageSources,
    LocateImageRequest,
    ReadBlobRequest,
)
from skep.domain.rows.images import BLOB_LIMIT_BYTES
from skep.domain.spec.imagename import registry_of
from skep.errors import CallError, Code, StreamBroken, refuse
from skep.identity.adapters.credentials import Credentials
from skep.identity.certificates import read_caller
from skep.rpc.tcp import TcpTransport
from skep.runtime.env import Env, Listener, Service, Stream, Transport
from skep.worker.engine.adapters.work import Work
from skep.worker.images.adapters.scoped import ScopedBlobs
from skep.worker.images.adapters.store import PIECE_BYTES, BlobStore
from skep.worker.images.managers import ManagerCalls

log = logging.getLogger(__name__)

READ = "skep.v1.ImageNodes/Read"
FRAME_LIMIT_BYTES = PIECE_BYTES + 1024
CONNECT_DEADLINE_S = 3.0
REQUEST_DEADLINE_S = 5.0
# The other node may have to wait for a registry.
SILENCE_S = 30.0
# As many as a node's disk and link serve well; others wait. Readers that wait for a registry count
# only toward their image, so that a slow registry does not delay other images.
READERS_LIMIT = 16
# How many of one node's streams can hold a place for a request, and as many for a blob.
PEER_READERS_LIMIT = 4
# A reader that takes nothing for this long loses its stream, and can resume at its offset.
SEND_DEADLINE_S = 30.0

Pulled = Callable[[ReadBlobRequest, str], AsyncGenerator[bytes, None]]
"""A part of an image of a registry, which this node has or gets, for the node with this ID. Raises
CallError."""


def node_links(credentials: Credentials | None) -> TcpTransport:
    """Connects nodes with each other, by mutual TLS."""
    return TcpTransport(FRAME_LIMIT_BYTES, credentials, Role.WORKER)


class Peers:
    """See the module. `links` connects nodes with each other; `pulled` has the images of
    registries."""

    pulled: Pulled | None = None

    def __init__(
        self, env: Env, store: BlobStore, work: Work, managers: ManagerCalls, links: Transport
    ) -> None:
        self._env = env
        self._store = store
        self._work = work
        self._managers = managers
        self._links = links
        self._places = asyncio.Semaphore(READERS_LIMIT)
        self._shares = weakref.WeakValueDictionary[tuple[str, str], asyncio.Semaphore]()
        self._rng = env.fork_rng("images")
        self.sent_bytes = self.received_bytes = 0

    async def listen(self, address: str) -> Listener:
        """Serve other nodes. Raises OSError."""
        return await self._links.listen(address, Service(streams={READ: self._serve}))

    def get_share(self, reader: str, pool: str) -> asyncio.Semaphore:
        """Return a node's share of a pool of places, which it acquires before a place."""
        return self._shares.setdefault((reader, pool), asyncio.Semaphore(PEER_READERS_LIMIT))

    async def _serve(self, stream: Stream) -> None:
        reader = read_caller(stream.certificate).identity.name if stream.certificate else ""
        async with self.get_share(reader, "requests"), self._places:
            frame = await self._env.clock.within(REQUEST_DEADLINE_S, stream.receive())
            if frame is None:
                return
            request = codec.decode(ReadBlobRequest, frame)
            if not 0 <= request.offset <= BLOB_LIMIT_BYTES:
                raise refuse("offset", f"{request.offset} is outside the blob")
            Digest(request.image)
            Digest(request.digest)
            check = CheckReaderRequest(
                certificate=stream.certificate,
                digest=request.image,
                repository=request.repository,
                login=request.login,
            )
            await self._managers.call("Images/CheckReader", check, CheckReaderResponse)
        read = self.pulled if request.repository and self.pulled else self.stored
        found = read(request, reader)
        async with contextlib.aclosing(found) as pieces:
            async for data in pieces:
                frame = codec.encode(BlobData(data=data))
                await self._env.clock.within(SEND_DEADLINE_S, stream.send(frame))
                self.sent_bytes += len(data)

    async def stored(self, request: ReadBlobRequest, reader: str) -> AsyncGenerator[bytes, None]:
        """A blob that is on this node as a whole, for the node with the ID `reader`. Raises
        CallError, and Rejected for an offset beyond its end."""
        scope = await self._work.in_thread(self.find_scope, request)
        size = None if scope is None else await self._work.in_thread(scope.size, request.digest)
        if scope is None or size is None:
            raise CallError(Code.NOT_FOUND, f"{request.digest} isn't on this node")
        if request.offset > size:
            raise refuse("offset", f"{request.offset} is outside the blob of {size} bytes")
        async with self.get_share(reader, "blobs"), self._places:
            with await self._work.in_thread(scope.open, request.digest) as file:
                file.seek(request.offset)
                while data := await self._work.in_thread(file.read, PIECE_BYTES):
                    yield data

    def find_scope(self, request: ReadBlobRequest) -> ScopedBlobs | None:
        """Return the scope in which an authorized request reads; None if the image of a registry
        does not list the blob. Blocks."""
        if not request.repository:
            return self._store.for_image(request.image)
        if all(blob.digest != request.digest for blob in self._store.pulled(request.image)):
            return None
        return self._store.for_login(registry_of(request.repository), request.login)

    async def locate(self, image: str) -> ImageSources:
        """An image's blobs, and the nodes that have it. Raises CallError."""
        return await self._managers.call(
            "Images/Locate", LocateImageRequest(digest=image), ImageSources
        )

    async def read(self, image: str, digest: str, offset: int) -> AsyncIterator[bytes]:
        """A blob of one of the cluster's own images; see `transfers.Source`. Any node is as good as
        another, which spreads the work."""
        addresses = list((await self.locate(image)).addresses)
        if not addresses:
            raise CallError(Code.UNAVAILABLE, "no other node that has the image is ready")
        request = ReadBlobRequest(image=image, digest=digest, offset=offset)
        async with contextlib.aclosing(self.ask(self._rng.choice(addresses), request)) as pieces:
            async for data in pieces:
                yield data

    async def ask(self, address: str, request: ReadBlobRequest) -> AsyncGenerator[bytes, None]:
        """A blob as the node at this address gives it. Raises CallError and StreamBroken."""
        channel = self._links.channel(address)
        stream = await channel.open(READ, deadline_s=CONNECT_DEADLINE_S)
        try:
            await stream.send(codec.encode(request))
            while frame := await self._env.clock.within(SILENCE_S, stream.receive()):
                data = codec.decode(BlobData, frame).data
                self.received_bytes += len(data)
                yield data
        except TimeoutError:
            raise StreamBroken(f"{address} was silent for {SILENCE_S:g} s") from None
        finally:
            await stream.close()
            await channel.close()
