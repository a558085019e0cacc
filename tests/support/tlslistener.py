"""A local server that accepts one TLS connection and presents a certificate."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

ACCEPT_DEADLINE_S = 10.0


@contextmanager
def tls_listener(identity: Path, *protocols: str) -> Iterator[str]:
    """Serve with the identity in a directory and these ALPN protocols, and yield the address."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(identity / "cert.pem", identity / "key.pem")
    context.set_alpn_protocols(protocols)

    def serve() -> None:
        plain, _ = listener.accept()
        # Clients disconnect as soon as they have seen the certificate.
        with plain, suppress(ConnectionError), context.wrap_socket(plain, server_side=True) as tls:
            tls.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(ACCEPT_DEADLINE_S)
        thread = threading.Thread(target=serve)
        thread.start()
        yield "{}:{}".format(*listener.getsockname())
        thread.join()
