"""The page, from the first connection on."""

from __future__ import annotations

import socket
import ssl

from skep.manager.webui.context import PageContext
from skep.manager.webui.followers import Followers
from skep.manager.webui.login import PageDoor
from skep.ui.adapters.server import Server


class ServedPage:
    """The page's server, and the followers that feed it."""

    def __init__(self, context: PageContext) -> None:
        door = PageDoor(context)
        self._followers = Followers(context, door.own)
        self._server = Server(context.env, self._followers.use, door)

    async def start(self, sock: socket.socket, tls: ssl.SSLContext | None) -> None:
        """Serve on a bound socket, by whatever name users call this host."""
        await self._server.start(sock, None, tls)

    async def close(self) -> None:
        """Break open connections."""
        await self._server.close()
        await self._followers.close()
