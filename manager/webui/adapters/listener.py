"""Listens for browsers. The page takes memory and a moment to load: a manager does that when the
first browser connects."""

from __future__ import annotations

import asyncio
import importlib
import logging
import socket
import ssl
from typing import Any

from skep.domain import ingress
from skep.domain.base import lookup
from skep.domain.rows.authority import split_pem
from skep.domain.rows.objects import Secret
from skep.identity.adapters.credentials import Credentials, Presented
from skep.identity.adapters.tls import browser_context
from skep.manager.store.store import Store
from skep.manager.webui.context import PageContext

log = logging.getLogger(__name__)


BACKLOG = 128


class PageListener:
    """Listens from `listen` on, and serves from the first connection on. With its `credentials`,
    the manager reads the metrics of nodes."""

    def __init__(self, context: PageContext, credentials: Credentials) -> None:
        self._context = context
        self._credentials = credentials
        self._waiting: socket.socket | None = None
        self._served: Any = None

    def listen(self, address: tuple[str, int], tls: ssl.SSLContext | None) -> int:
        """Listen, by TLS if there is a context for it; returns the port. Raises OSError."""
        sock = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(address)
        except OSError:
            sock.close()
            raise
        sock.listen(BACKLOG)
        sock.setblocking(False)
        loop = asyncio.get_running_loop()

        def connected() -> None:
            loop.remove_reader(sock)
            self._waiting = None
            self._context.env.spawn("page", self._serve(sock, tls))

        loop.add_reader(sock, connected)
        self._waiting = sock
        return int(sock.getsockname()[1])

    async def _serve(self, sock: socket.socket, tls: ssl.SSLContext | None) -> None:
        loop, name = asyncio.get_running_loop(), "skep.manager.webui.adapters.server"
        module = await loop.run_in_executor(None, importlib.import_module, name)
        self._served = module.ServedPage(self._context)
        await self._served.start(sock, tls)

    async def close(self) -> None:
        """Stop listening, and break open connections."""
        if self._waiting is not None:
            asyncio.get_running_loop().remove_reader(self._waiting)
            self._waiting.close()
        if self._served is not None:
            await self._served.close()


class OwnCertificates:
    """Certificates by host name, in secrets that belong to no stack: deployers may be limited to
    some stacks, and must not speak for managers."""

    def __init__(self, store: Store, credentials: Credentials) -> None:
        self._store = store
        self._credentials = credentials
        self._used: tuple[str, int] = ("", 0)
        self._context: ssl.SSLContext | None = None

    def find(self, host: str) -> ssl.SSLContext | None:
        """For a connection to this host; None if there is no certificate for it."""
        names = (host.lower(), f"*.{host.lower().partition('.')[2]}")
        found = {
            name: secret
            for secret in self._store.tables.all(Secret)
            if not secret.stack and (name := lookup(secret.spec.labels, ingress.HOST)) in names
        }
        secret = next((found[name] for name in names if name in found), None)
        if secret is None:
            return None
        if self._used != (secret.id, secret.version):
            self._used = (secret.id, secret.version)
            self._context = self._loaded(secret)
        return self._context

    def _loaded(self, secret: Secret) -> ssl.SSLContext | None:
        chain, key = split_pem(secret.spec.data)
        if not chain or not key:
            return None
        roots = self._credentials.present.roots
        try:
            return browser_context(Presented(key.encode(), chain.encode(), roots))
        except ssl.SSLError as error:
            log.warning("page certificate=%s not used why=%s", secret.name, error)
            return None
