"""The web UI server, created on the first connection."""

from __future__ import annotations

import socket
import ssl

from skep.manager.api.webui.adapters.webhook import ROUTE, Webhook
from skep.manager.api.webui.context import WebUiContext
from skep.manager.api.webui.followers import Followers
from skep.manager.api.webui.login import ManagerAuthenticator
from skep.ui.adapters.server import Server


class ServedPage:
    """The web UI's HTTP server, and the `Follower` instances that watch the cluster for it."""

    def __init__(self, context: WebUiContext) -> None:
        authenticator = ManagerAuthenticator(context)
        self._followers = Followers(context, authenticator.manager_caller)
        self._webhook = Webhook(context, authenticator.manager_caller)
        self._server = Server(context.env, self._followers.use, authenticator)

    async def start(self, sock: socket.socket, tls: ssl.SSLContext | None) -> None:
        """Serve on a bound socket, accepting any hostname."""
        await self._server.start(sock, None, tls, {ROUTE: self._webhook.handle})

    async def close(self) -> None:
        """Close all open connections and stop the cluster watchers."""
        await self._server.close()
        self._webhook.close()
        await self._followers.close()
