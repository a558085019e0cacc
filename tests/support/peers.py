"""Peer streams over mutual TLS between nodes that run in the test's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest import mock

from skep.domain.identity import Role
from skep.domain.messages.peers import PeerLink
from skep.rpc.peers import CONNECT, PeerStreams
from skep.runtime.env import Service, real_env
from skep.worker.images.adapters.peers import node_links
from tests.support.identities import Identities

DEADLINE_S = 300.0
FROM_W2 = PeerLink(token="token", node_id="w2")


class PeerNetwork:
    """Node w1, which is the `server`, and the peers that connect to it through `link`."""

    link: PeerLink

    def __init__(self, directory: Path) -> None:
        self.env = real_env("w1", mock.Mock(), mock.Mock())
        self._identities = Identities(directory / "identities")
        self.transport = node_links(self._identities.credentials(Role.WORKER, "w1"))
        self.server = PeerStreams(self.env, self.transport)

    def peer(self, name: str, role: Role = Role.WORKER) -> PeerStreams:
        """Return the streams of another member of the cluster."""
        return PeerStreams(self.env, node_links(self._identities.credentials(role, name)))


def run_with_peers(directory: Path, test: Callable[[PeerNetwork], Awaitable[None]]) -> None:
    """Run a test while w1 is listening."""

    async def main() -> None:
        network = PeerNetwork(directory)
        service = Service(streams={CONNECT: network.server.serve})
        listener = await network.transport.listen("127.0.0.1:0", service)
        network.link = PeerLink(token=FROM_W2.token, node_id="w1", address=listener.address)
        try:
            async with asyncio.timeout(DEADLINE_S):
                await test(network)
        finally:
            await listener.close()

    asyncio.run(main())
