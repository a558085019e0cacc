"""The certificate by which Docker's clients and browsers know a manager.

Skep's own clients ask a manager for a name that all managers have. Others ask for the host in the
address, so the gateway has a certificate of its own, which each manager signs for itself.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any

from skep.domain.base import ClusterId
from skep.domain.rows.authority import Authority
from skep.identity import authority, certificates
from skep.identity.adapters.credentials import Credentials, Presented
from skep.identity.adapters.tls import server_context
from skep.manager.store.store import Store
from skep.runtime.env import Env

LIFE_S = 30 * certificates.DAY_S
RENEWED_AFTER_S = LIFE_S / 2


Make = Callable[[Presented], ssl.SSLContext]
Find = Callable[[str], ssl.SSLContext | None]


class ServerCertificate:
    """The present certificate for `hosts`, with the roots that clients' are checked against.

    `make` makes the contexts. `find` may have another one for the name that a client asks for.
    """

    def __init__(  # noqa: PLR0913 - what all certificates need, and two ways to differ
        self,
        env: Env,
        store: Store,
        credentials: Credentials,
        hosts: tuple[str, ...],
        *,
        make: Make = server_context,
        find: Find = lambda name: None,
    ) -> None:
        self._env = env
        self._store = store
        self._credentials = credentials
        self._hosts = hosts
        self._make = make
        self._find = find
        self._key = b""
        self._used: tuple[object, ...] = ()
        self._renew_at = 0.0
        self._context: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext:
        """For listening, for as long as the process likes. Connections are refused while the
        database has no authority."""
        context = self._make(self._credentials.present)

        def choose(connection: Any, name: str | None, _context: ssl.SSLContext) -> int | None:
            present = (self._find(name) if name else None) or self._present()
            if present is None:
                return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
            connection.context = present
            return None

        context.sni_callback = choose
        return context

    def _present(self) -> ssl.SSLContext | None:
        cluster_id = ClusterId(self._credentials.identity.cluster_id)
        of = self._store.tables.get(Authority, cluster_id)
        if of is None:
            return None
        used, now = (of.certificate, self._credentials.version), self._env.now()
        if self._context is None or used != self._used or now >= self._renew_at:
            self._key = self._key or certificates.new_key()
            public = certificates.public_key(self._key)
            chain = authority.issue_server(of, public, self._hosts, self._env.wall(), LIFE_S)
            presented = Presented(self._key, chain, self._credentials.present.roots)
            self._context, self._used = self._make(presented), used
            self._renew_at = now + RENEWED_AFTER_S
        return self._context
