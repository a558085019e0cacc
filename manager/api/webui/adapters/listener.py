"""The web UI's listener.

Loading the web UI costs time and memory, so it is deferred until the first browser connects.
"""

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
from skep.identity.adapters.credentials import Credentials, TlsMaterial
from skep.identity.adapters.tls import browser_context
from skep.manager.api.webui.context import WebUiContext
from skep.manager.database.store.store import Store

log = logging.getLogger(__name__)


BACKLOG = 128


class WebUiListener:
    """Binds the web UI's socket eagerly and starts the server on the first connection."""

    def __init__(self, context: WebUiContext, credentials: Credentials) -> None:
        self._context = context
        self._credentials = credentials
        self._idle_socket: socket.socket | None = None
        self._starting: asyncio.Task[None] | None = None
        self._server: Any = None

    def listen(self, address: tuple[str, int], tls: ssl.SSLContext | None) -> int:
        """Listen on `address`, with TLS if a context is given, and return the bound port.

        Raises:
            OSError: The address cannot be bound.
        """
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

        def on_connection() -> None:
            loop.remove_reader(sock)
            self._idle_socket = None
            self._starting = self._context.env.spawn("page", self._serve(sock, tls))

        loop.add_reader(sock, on_connection)
        self._idle_socket = sock
        return int(sock.getsockname()[1])

    async def _serve(self, sock: socket.socket, tls: ssl.SSLContext | None) -> None:
        loop, name = asyncio.get_running_loop(), "skep.manager.api.webui.adapters.server"
        module = await loop.run_in_executor(None, importlib.import_module, name)
        self._server = module.ServedPage(self._context)
        await self._server.start(sock, tls)

    async def close(self) -> None:
        """Stop listening and close all open connections."""
        if self._idle_socket is not None:
            asyncio.get_running_loop().remove_reader(self._idle_socket)
            self._idle_socket.close()
        if self._starting is not None:
            await asyncio.wait((self._starting,))
        if self._server is not None:
            await self._server.close()


class CustomCertificates:
    """User-provided certificates for the web UI, looked up by hostname.

    Only secrets that belong to no stack are used, so that a stack-scoped deployer cannot
    impersonate a manager.
    """

    def __init__(self, store: Store, credentials: Credentials) -> None:
        self._store = store
        self._credentials = credentials
        self._loaded_secret: tuple[str, int] = ("", 0)
        self._context: ssl.SSLContext | None = None

    def find(self, host: str) -> ssl.SSLContext | None:
        """Return the TLS context for a host, or None if it has no certificate."""
        names = ingress.list_subjects(host.lower())
        secrets_by_host = {
            name: secret
            for secret in self._store.tables.all(Secret)
            if secret.spec.data
            and not secret.stack
            and (name := lookup(secret.spec.labels, ingress.HOST)) in names
        }
        secret = next((secrets_by_host[name] for name in names if name in secrets_by_host), None)
        if secret is None:
            return None
        if self._loaded_secret != (secret.id, secret.version):
            self._loaded_secret = (secret.id, secret.version)
            self._context = self._load_context(secret)
        return self._context

    def _load_context(self, secret: Secret) -> ssl.SSLContext | None:
        chain, key = split_pem(secret.spec.data)
        if not chain or not key:
            return None
        roots = self._credentials.tls_material.roots
        try:
            return browser_context(TlsMaterial(key.encode(), chain.encode(), roots))
        except ssl.SSLError as error:
            log.warning("web UI certificate=%s ignored why=%s", secret.name, error)
            return None
