"""A node that stores backups, and peers that reach its REST server through real tunnels."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
from yarl import URL

from skep.domain.base import replace
from skep.domain.identity import Role
from skep.domain.messages.backups import Repository
from skep.domain.messages.peers import PeerLink, StoreJob
from skep.rpc.tunnel import open_tunnel
from skep.worker.engine.protocol import Execution
from skep.worker.volumes.adapters.backups.store_jobs import StoreJobs
from tests.support.peers import PeerNetwork, run_with_peers

SHOP, BLOG, WIKI = "volumes/shop/db", "volumes/blog/db", "volumes/wiki/db"


def name_of(kind: str, data: bytes) -> str:
    return f"{kind}/{hashlib.sha256(data).hexdigest()}"


class Client(NamedTuple):
    """A peer with access to one repository."""

    session: aiohttp.ClientSession
    url: str
    job: Execution
    repository: Repository

    async def status(self, method: str, path: str, data: bytes | None = None) -> int:
        """Send a request without normalizing its path."""
        url = URL(self.url + path, encoded=True)
        async with self.session.request(method, url, data=data) as response:
            return response.status

    async def save(self, kind: str, data: bytes) -> int:
        """Upload a file under its correct name."""
        return await self.status("POST", name_of(kind, data), data)

    async def read(self, path: str, **headers: str) -> bytes:
        """Return a file or a listing."""
        async with self.session.get(self.url + path, headers=headers) as response:
            return await response.read()


class StoreNode:
    """A node that stores up to 1 MiB of backups."""

    def __init__(self, network: PeerNetwork, root: Path) -> None:
        self.network = network
        self.root = root
        self.jobs = StoreJobs(network.env, network.server, root)

    @contextlib.asynccontextmanager
    async def open(self, path: str, node_id: str = "w2", **fields: Any) -> AsyncIterator[Client]:
        """Connect as a worker, or as a manager if `node_id` is empty."""
        network = self.network
        link = PeerLink(token=network.env.ids.new_id(), node_id=node_id)
        job = await self.jobs.start(StoreJob(path=path, link=link, limit_bytes=1 << 20, **fields))
        await job.receive()
        peer = network.peer(node_id) if node_id else network.peer("m1", Role.MANAGER)
        dialed = replace(network.link, token=link.token)
        try:
            async with (
                open_tunnel(
                    network.env, peer, dialed, Repository(path=path, password="secret")
                ) as local,
                aiohttp.ClientSession() as session,
            ):
                assert local.endpoint is not None
                url = URL(local.endpoint.url.removeprefix("rest:"))
                url = url.with_user(local.credentials.user).with_password(local.credentials.secret)
                yield Client(session, f"{url}/{path}/", job, local)
        finally:
            await job.close()

    async def create(self, *paths: str) -> None:
        """Initialize repositories."""
        for path in paths:
            async with self.open(path, "") as manager:
                assert await manager.status("POST", "?create=true") == 200
                assert await manager.status("POST", "config", path.encode()) == 200

    def read_files(self) -> dict[Path, bytes]:
        """Return everything that is on disk."""
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}


def run(directory: Path, test: Callable[[StoreNode], Awaitable[None]]) -> None:
    run_with_peers(directory, lambda network: test(StoreNode(network, directory / "backups")))
