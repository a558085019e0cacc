"""TLS for sockets that gRPC does not serve, such as Raft connections and metrics.

All connections use mutual TLS 1.3. A server context picks up renewed certificates and roots
automatically, because it switches each new connection to the current ones.
"""

from __future__ import annotations

import os
import ssl
from pathlib import Path
from typing import Any

from skep.domain.base import replace
from skep.domain.identity import Caller, Identity
from skep.errors import Locked, Rejected
from skep.identity.adapters.credentials import Credentials, TlsMaterial
from skep.identity.certificates import read_caller
from skep.runtime import syscalls

HANDSHAKE_DEADLINE_S = 5.0
# X509_V_FLAG_NO_CHECK_TIME, which the ssl module does not expose.
_NO_CHECK_TIME = 0x200000


def open_identity(directory: Path) -> Credentials:
    """Load and validate a node's identity.

    Raises:
        Rejected: A file is missing or corrupt. The message explains how to recover.
        Locked: The private key is encrypted and the manager is locked.
    """
    try:
        credentials = Credentials(directory)
        client_context(credentials.tls_material)
    except Locked:
        raise
    except (Rejected, ssl.SSLError, ValueError) as error:
        raise Rejected(
            f"cannot load the node identity from {directory}: {error}. Restore the directory from "
            "a backup, or rejoin the cluster: skep leave --force, then skep join"
        ) from None
    return credentials


class TlsContexts:
    """The TLS contexts of a process, rebuilt whenever its credentials change.

    With `allow_expired`, they accept expired certificates.
    """

    def __init__(self, credentials: Credentials, *, allow_expired: bool = False) -> None:
        self._credentials = credentials
        self._flags = _NO_CHECK_TIME if allow_expired else 0
        self._version = 0
        self._client: ssl.SSLContext
        self._server: ssl.SSLContext
        self._refresh()

    @property
    def identity(self) -> Identity:
        """The identity that these contexts present."""
        return self._credentials.identity

    def client(self) -> ssl.SSLContext:
        """Return the client context. It verifies the server name if the caller passes one."""
        self._refresh()
        return self._client

    def server(self) -> ssl.SSLContext:
        """Return a server context that always uses the current credentials."""
        self._refresh()
        context = server_context(self._credentials.tls_material, self._flags)

        def select_context(connection: Any, _name: str | None, _context: ssl.SSLContext) -> None:
            self._refresh()
            connection.context = self._server

        # The callback also runs for clients that do not send a server name.
        context.sni_callback = select_context
        return context

    def _refresh(self) -> None:
        if self._version != self._credentials.version:
            self._version = self._credentials.version
            self._client = client_context(self._credentials.tls_material, self._flags)
            self._server = server_context(self._credentials.tls_material, self._flags)


def identify_peer(certificate: bytes | None, address: str = "") -> Caller:
    """Return the caller identified by the result of `getpeercert(True)`.

    Raises:
        Rejected: The certificate is missing or does not contain an identity.
    """
    if certificate is None:
        raise Rejected("the peer did not present a certificate")
    return replace(read_caller(ssl.DER_cert_to_PEM_cert(certificate).encode()), address=address)


def client_context(material: TlsMaterial, flags: int = 0) -> ssl.SSLContext:
    """Create a client context with fixed certificates. `flags` are extra `ssl.VerifyFlags`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= flags
    _load(context, material)
    return context


def server_context(material: TlsMaterial, flags: int = 0) -> ssl.SSLContext:
    """Create a server context with fixed certificates. `flags` are extra `ssl.VerifyFlags`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= flags
    context.verify_mode = ssl.CERT_REQUIRED
    # Disable session resumption so that every connection presents its certificate.
    context.num_tickets = 0
    _load(context, material)
    return context


def browser_context(material: TlsMaterial) -> ssl.SSLContext:
    """Create a server context for browsers, which do not present a client certificate."""
    context = server_context(material)
    context.verify_mode = ssl.CERT_NONE
    return context


def _load(context: ssl.SSLContext, material: TlsMaterial) -> None:
    context.load_verify_locations(cadata=material.roots.decode())
    # The ssl module only loads files. A memfd stays in memory and disappears when it is closed.
    descriptor = syscalls.memfd_create("skep-identity")
    try:
        os.write(descriptor, material.key + material.chain)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
