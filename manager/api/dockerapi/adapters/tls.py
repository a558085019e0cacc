"""The server certificate that a manager presents to Docker clients and browsers.

Skep clients verify a name shared by all managers. Other clients verify the hostname they connect
to, so each manager signs a separate certificate for its hostnames.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any

from skep.domain.base import ClusterId
from skep.domain.rows.authority import Authority
from skep.identity import authority, certificates
from skep.identity.adapters.credentials import Credentials, TlsMaterial
from skep.identity.adapters.tls import server_context
from skep.manager.database.store.store import Store
from skep.runtime.env import Env

LIFETIME_S = 30 * certificates.DAY_S
RENEW_AFTER_S = LIFETIME_S / 2


ContextFactory = Callable[[TlsMaterial], ssl.SSLContext]
ContextLookup = Callable[[str], ssl.SSLContext | None]


class ServerCertificate:
    """The current certificate for `hosts`, and the roots used to verify client certificates.

    `make` creates TLS contexts. `find` may return a different context for the client's SNI name.
    """

    def __init__(  # noqa: PLR0913 - what all certificates need, and two ways to differ
        self,
        env: Env,
        store: Store,
        credentials: Credentials,
        hosts: tuple[str, ...],
        *,
        make: ContextFactory = server_context,
        find: ContextLookup = lambda name: None,
    ) -> None:
        self._env = env
        self._store = store
        self._credentials = credentials
        self._hosts = hosts
        self._make = make
        self._find = find
        self._key = b""
        self._issued_with: tuple[object, ...] = ()
        self._renew_at = 0.0
        self._context: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext:
        """Return a TLS context that stays valid for the lifetime of a listener.

        Handshakes fail while the store has no CA.
        """
        context = self._make(self._credentials.tls_material)

        def select_context(
            connection: Any, name: str | None, _context: ssl.SSLContext
        ) -> int | None:
            present = (self._find(name) if name else None) or self._current_context()
            if present is None:
                return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
            connection.context = present
            return None

        context.sni_callback = select_context
        return context

    def _current_context(self) -> ssl.SSLContext | None:
        cluster_id = ClusterId(self._credentials.identity.cluster_id)
        ca = self._store.tables.get(Authority, cluster_id)
        if ca is None:
            return None
        issued_with, now = (ca.certificate, self._credentials.version), self._env.now()
        if self._context is None or issued_with != self._issued_with or now >= self._renew_at:
            self._key = self._key or certificates.new_key()
            public_key = certificates.public_key(self._key)
            chain = authority.issue_server(
                ca, public_key, self._hosts, self._env.wall(), LIFETIME_S
            )
            presented = TlsMaterial(self._key, chain, self._credentials.tls_material.roots)
            self._context, self._issued_with = self._make(presented), issued_with
            self._renew_at = now + RENEW_AFTER_S
        return self._context
