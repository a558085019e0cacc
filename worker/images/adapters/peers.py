"""Transfers image blobs between nodes.

A certificate alone grants no access, because it may have been signed with a stolen root key. The
serving node therefore verifies with a manager that the peer exists and needs the image.
"""

from __future__ import annotations

import asyncio
import contextlib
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
from skep.errors import CallError, Code, StreamBroken, invalid_field
from skep.identity.adapters.credentials import Credentials
from skep.identity.certificates import read_caller
from skep.rpc.peers import CONNECT, PeerStreams
from skep.rpc.tcp import TcpTransport
from skep.runtime.env import Env, Listener, Service, Stream, StreamHandler, Transport
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.images.adapters.scoped import ScopedBlobs
from skep.worker.images.adapters.store import PIECE_BYTES, BlobStore
from skep.worker.images.managers import ManagerClient

READ = "skep.v1.ImageNodes/ReadBlob"
FRAME_LIMIT_BYTES = PIECE_BYTES + 1024
CONNECT_DEADLINE_S = 3.0
REQUEST_DEADLINE_S = 5.0
# The peer may have to wait for a registry.
READ_TIMEOUT_S = 30.0
# Limits concurrent readers to what a node's disk and network can handle; additional readers wait.
# Readers that are waiting for a registry count only toward a per-image limit, so that a slow
# registry does not delay other images.
READERS_LIMIT = 16
# Maximum number of concurrent requests per peer, and separately, of concurrent blob reads.
PEER_READERS_LIMIT = 4
# A reader that consumes nothing for this long is disconnected, and can resume from its offset.
SEND_DEADLINE_S = 30.0

CacheReader = Callable[[ReadBlobRequest, str], AsyncGenerator[bytes, None]]
"""Streams a blob of a registry image to the node with the given ID, fetching it if necessary.
Raises CallError on failure.
"""


def node_links(credentials: Credentials | None) -> TcpTransport:
    """Return a node-to-node transport that uses mutual TLS."""
    return TcpTransport(FRAME_LIMIT_BYTES, credentials, Role.WORKER)


class Peers:
    """Client and server for node-to-node blob transfers.

    `links` is the node-to-node transport. `read_cached` serves images from external registries.
    """

    read_cached: CacheReader | None = None

    def __init__(
        self,
        env: Env,
        store: BlobStore,
        work: BackgroundWork,
        managers: ManagerClient,
        links: Transport,
    ) -> None:
        self._env = env
        self._store = store
        self._work = work
        self._managers = managers
        self._links = links
        self.streams = PeerStreams(env, links)
        self._slots = asyncio.Semaphore(READERS_LIMIT)
        self._shares = weakref.WeakValueDictionary[tuple[str, str], asyncio.Semaphore]()
        self._rng = env.fork_rng("images")
        self.sent_bytes = self.received_bytes = 0

    async def listen(self, address: str, *, serve_images: bool = True) -> Listener:
        """Start serving other nodes. Raises OSError if the address cannot be bound."""
        streams: dict[str, StreamHandler] = {CONNECT: self.streams.serve}
        if serve_images:
            streams[READ] = self._serve
        return await self._links.listen(address, Service(streams=streams))

    def get_share(self, reader: str, pool: str) -> asyncio.Semaphore:
        """Return the semaphore that limits a peer's concurrency in `pool`.

        The peer must acquire it before acquiring a slot in the pool.
        """
        return self._shares.setdefault((reader, pool), asyncio.Semaphore(PEER_READERS_LIMIT))

    async def _serve(self, stream: Stream) -> None:
        identity = read_caller(stream.certificate).identity if stream.certificate else None
        if identity is not None and identity.role is not Role.WORKER:
            raise CallError(Code.PERMISSION_DENIED, "only nodes may read images")
        reader = "" if identity is None else identity.name
        async with self.get_share(reader, "requests"), self._slots:
            frame = await self._env.clock.within(REQUEST_DEADLINE_S, stream.receive())
            if frame is None:
                return
            request = codec.decode(ReadBlobRequest, frame)
            if not 0 <= request.offset <= BLOB_LIMIT_BYTES:
                raise invalid_field("offset", f"{request.offset} is out of range")
            Digest(request.image)
            Digest(request.digest)
            check = CheckReaderRequest(
                certificate=stream.certificate,
                digest=request.image,
                repository=request.repository,
                credentials_name=request.credentials_name,
            )
            await self._managers.call("Images/CheckReader", check, CheckReaderResponse)
        read = self.read_cached if request.repository and self.read_cached else self.read_stored
        content = read(request, reader)
        async with contextlib.aclosing(content) as chunks:
            async for data in chunks:
                frame = codec.encode(BlobData(data=data))
                await self._env.clock.within(SEND_DEADLINE_S, stream.send(frame))
                self.sent_bytes += len(data)

    async def read_stored(
        self, request: ReadBlobRequest, reader: str
    ) -> AsyncGenerator[bytes, None]:
        """Stream a fully stored blob to the node with ID `reader`.

        Raises:
            CallError: The blob is not on this node.
            Rejected: The offset is past the end of the blob.
        """
        scope = await self._work.in_thread(self.find_scope, request)
        size = None if scope is None else await self._work.in_thread(scope.size, request.digest)
        if scope is None or size is None:
            raise CallError(Code.NOT_FOUND, f"blob {request.digest} not found on this node")
        if request.offset > size:
            raise invalid_field("offset", f"{request.offset} is out of range (blob size: {size})")
        async with self.get_share(reader, "blobs"), self._slots:
            with await self._work.in_thread(scope.open, request.digest) as file:
                file.seek(request.offset)
                while data := await self._work.in_thread(file.read, PIECE_BYTES):
                    yield data

    def find_scope(self, request: ReadBlobRequest) -> ScopedBlobs | None:
        """Return the access scope for an authorized blob request. Blocks.

        Returns None if the request is for a registry image that does not list the blob.
        """
        if not request.repository:
            return self._store.for_image(request.image)
        if all(blob.digest != request.digest for blob in self._store.pulled(request.image)):
            return None
        return self._store.for_login(registry_of(request.repository), request.credentials_name)

    async def locate(self, image: str) -> ImageSources:
        """Return an image's blobs and the nodes that have it. Raises CallError on failure."""
        return await self._managers.call(
            "Images/LocateImage", LocateImageRequest(digest=image), ImageSources
        )

    async def read(self, image: str, digest: str, offset: int) -> AsyncIterator[bytes]:
        """Stream a blob of an image in the built-in registry; see `transfers.Source`.

        The source node is chosen at random to spread the load.
        """
        addresses = list((await self.locate(image)).addresses)
        if not addresses:
            raise CallError(Code.UNAVAILABLE, "no other node that has the image is ready")
        request = ReadBlobRequest(image=image, digest=digest, offset=offset)
        async with contextlib.aclosing(self.fetch(self._rng.choice(addresses), request)) as chunks:
            async for data in chunks:
                yield data

    async def fetch(self, address: str, request: ReadBlobRequest) -> AsyncGenerator[bytes, None]:
        """Stream a blob from the node at `address`. Raises CallError or StreamBroken on failure."""
        channel = self._links.channel(address)
        stream = await channel.open(READ, deadline_s=CONNECT_DEADLINE_S)
        try:
            await stream.send(codec.encode(request))
            while frame := await self._env.clock.within(READ_TIMEOUT_S, stream.receive()):
                data = codec.decode(BlobData, frame).data
                self.received_bytes += len(data)
                yield data
        except TimeoutError:
            raise StreamBroken(f"no data from {address} for {READ_TIMEOUT_S:g} s") from None
        finally:
            await stream.close()
            await channel.close()
