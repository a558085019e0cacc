"""Nodes that share a pull-through cache in front of one registry."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest import mock

from skep.domain.identity import Role
from skep.domain.manifest import parse_references
from skep.domain.messages.images import (
    CheckReaderRequest,
    CheckReaderResponse,
    ImageReport,
    LocatePulledRequest,
    PulledSources,
)
from skep.domain.messages.session import RegistryCredentials
from skep.domain.spec.imagename import ImageName, parse_image
from skep.runtime.env import Listener, real_env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.images.adapters.copies import CopyKeeper
from skep.worker.images.adapters.peers import Peers, node_links
from skep.worker.images.adapters.pull_cache import PullCache
from skep.worker.images.adapters.store import BlobStore
from skep.worker.images.adapters.transfers import Transfers
from tests.support.identities import Identities
from tests.support.images import Image
from tests.support.registry import Registry, serving

DEADLINE_S = 60.0
LOGIN = "keeper", "honey"


class Node:
    """The image-related parts of one node's agent."""

    def __init__(self, cluster: Cluster, index: int) -> None:
        self.cluster, self.index = cluster, index
        name = f"w{index}"
        env, managers = real_env(name, mock.Mock(), mock.Mock()), Managers(cluster, index)
        store, self.work = BlobStore(cluster.directory / name), BackgroundWork(env, name, 4)
        store.prepare()
        links = node_links(cluster.identities.credentials(Role.WORKER, name))
        calls: Any = managers
        self.peers = Peers(env, store, self.work, calls, links)
        transfers = self.transfers = Transfers(env, self.work)
        self.images = PullCache(env, store, self.work, self.peers, transfers, calls, "")
        self.images.info = self._info
        self.copies = CopyKeeper(env, store, self.work, self.images, calls)
        self.reports = managers.reports
        self.listener: Listener | None = None

    async def _info(self) -> dict[str, Any]:
        return {}

    async def start(self) -> None:
        self.listener = await self.peers.listen("127.0.0.1:0")

    async def close(self) -> None:
        if self.listener is not None:
            await self.listener.close()
            self.listener = None
        self.copies.assign(())
        await self.images.close()

    async def pull(self, name: ImageName, login: RegistryCredentials | None = None) -> int:
        """Read a whole image as an engine does, and return the total size of its blobs."""
        offer = await self.images.offer(name, login)
        assert offer is not None
        manifest = await self.images.manifest(offer.repository, name.digest)
        assert manifest is not None
        return sum(
            await asyncio.gather(
                *(
                    self._read(offer.repository, blob.digest, blob.size_bytes)
                    for blob in parse_references(manifest).blobs
                )
            )
        )

    async def _read(self, repository: str, digest: str, size: int) -> int:
        assert await self.images.size(repository, digest) == size
        chunks = [data async for data in self.images.read(repository, digest, 0)]
        assert sum(map(len, chunks)) == size
        return size


class Managers:
    """Fake managers for one node. Nodes are ranked by index for every image."""

    def __init__(self, cluster: Cluster, index: int) -> None:
        self.cluster, self.index = cluster, index
        self.reports = asyncio.Queue[str]()

    async def call(self, method: str, request: Any, response_type: Any) -> Any:
        if isinstance(request, ImageReport):
            self.reports.put_nowait(request.problem)
            return response_type()
        if isinstance(request, CheckReaderRequest):
            return CheckReaderResponse()
        assert isinstance(request, LocatePulledRequest)
        parent, first = self.index, []
        while parent:
            parent = (parent - 1) // 2
            first.append(parent)
        others = [index for index in range(3) if index not in (*first, self.index)]
        return PulledSources(
            preferred=self.cluster.addresses(first),
            fallbacks=self.cluster.addresses(others),
            last_resort=self.cluster.addresses([*range(max(self.index + 1, 3), 9)]),
            has_fallbacks=True,
        )


class Cluster:
    """A set of nodes and a registry."""

    def __init__(self, directory: Path, registry: Registry, count: int) -> None:
        self.directory, self.registry = directory, registry
        self.identities = Identities(directory / "identities")
        self.nodes = [Node(self, index) for index in range(count)]

    def addresses(self, indexes: list[int]) -> tuple[str, ...]:
        nodes = (self.nodes[index] for index in indexes if index < len(self.nodes))
        return tuple(node.listener.address for node in nodes if node.listener is not None)

    def put(self, image: Image) -> ImageName:
        name = parse_image(self.registry.put("team/web", "1", image))
        return parse_image(f"{name.name}@{image.digest}")

    def login(self) -> RegistryCredentials:
        return RegistryCredentials(
            server=self.registry.server, username=LOGIN[0], password=LOGIN[1]
        )


def run(
    directory: Path, registry: Registry, count: int, test: Callable[[Cluster], Awaitable[None]]
) -> None:
    @contextlib.asynccontextmanager
    async def start_cluster() -> AsyncIterator[Cluster]:
        cluster = Cluster(directory, registry, count)
        try:
            for node in cluster.nodes:
                await node.start()
            yield cluster
        finally:
            for node in cluster.nodes:
                await node.close()
                await node.work.close(1.0)

    async def main() -> None:
        async with asyncio.timeout(DEADLINE_S), serving(registry), start_cluster() as cluster:
            await test(cluster)

    asyncio.run(main())
