"""The probe process, which sends the requests of built-in HTTP probes without privileges.

Its stdin is a socket on which the agent sends a request, a connection to the task, and a socket for
the result. It exits when stdin is closed. It imports neither asyncio nor aiohttp, to save memory.

As in Kubernetes, a probe passes with a status from 200 to 399, reads at most 10 KiB of the body,
and does not verify certificates. It follows no redirects and uses no proxy.
"""

from __future__ import annotations

import codecs
import contextlib
import http.client
import io
import json
import signal
import socket
import ssl
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

from skep.domain.system_users import PROBE_UID
from skep.runtime.memlock import lock_code
from skep.runtime.privileges import drop_privileges
from skep.runtime.processlog import configure_logging
from skep.worker.engine.core.probe_results import (
    FAILED,
    MESSAGE_LIMIT_BYTES,
    PASSED,
    TIMED_OUT,
    to_printable,
)

T = TypeVar("T")

BODY_LIMIT_BYTES = 10 * 1024
# A task cannot make this process read more than this per connection, including headers and TLS.
RECEIVE_LIMIT_BYTES = 128 * 1024
# Responses such as 103 Early Hints may precede the final response.
INTERIM_LIMIT = 16
_READ_BYTES = 16 * 1024


class _TooLarge(Exception):
    """The response exceeds a limit."""


class _Connection(io.RawIOBase):
    """A connection with a deadline, a limit on received bytes, and optional TLS."""

    def __init__(self, client: socket.socket, timeout_s: float) -> None:
        self._client = client
        self._deadline = time.monotonic() + timeout_s
        self._received_bytes = 0
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None

    def start_tls(self) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(("http/1.1",))
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname="localhost")
        self._drive(self._tls.do_handshake)

    def send(self, data: bytes) -> None:
        if (tls := self._tls) is None:
            self._send(data)
        else:
            self._drive(lambda: tls.write(data))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if (tls := self._tls) is None:
            data = self._receive(len(buffer))
        else:
            try:
                data = self._drive(lambda: tls.read(len(buffer)))
            except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
                return 0  # Many servers close without a TLS alert.
        buffer[: len(data)] = data
        return len(data)

    def _drive(self, operation: Callable[[], T]) -> T:
        while True:
            try:
                result = operation()
            except ssl.SSLWantReadError:
                self._send(self._outgoing.read())
                if data := self._receive(_READ_BYTES):
                    self._incoming.write(data)
                else:
                    self._incoming.write_eof()
            else:
                self._send(self._outgoing.read())
                return result

    def _send(self, data: bytes) -> None:
        if data:
            self._set_timeout()
            self._client.sendall(data)

    def _receive(self, size: int) -> bytes:
        if self._received_bytes >= RECEIVE_LIMIT_BYTES:
            raise _TooLarge
        self._set_timeout()
        data = self._client.recv(min(size, _READ_BYTES))
        self._received_bytes += len(data)
        return data

    def _set_timeout(self) -> None:
        # After the deadline, data that has arrived is still read: this process may be the slow one.
        self._client.settimeout(max(self._deadline - time.monotonic(), 0.0))


class _Reader(io.BufferedReader):
    """Stands in for the socket of each `HTTPResponse` on a connection, which share one buffer."""

    def makefile(self, _mode: str) -> _Reader:
        return self

    def close(self) -> None:
        """Do nothing, because a response closes its file when it is discarded."""


def _get(connection: _Connection, scheme: str, port: int, path: str) -> str | None:
    """Send a GET request. Return None on success, and the reason otherwise."""
    if scheme == "https":
        try:
            connection.start_tls()
        except (ssl.SSLError, ConnectionError) as error:
            return f"TLS handshake failed: {error}"
    connection.send(
        f"GET {path} HTTP/1.1\r\nHost: localhost:{port}\r\nUser-Agent: skep-probe\r\n"
        "Accept: */*\r\nAccept-Encoding: identity\r\nConnection: close\r\n\r\n".encode()
    )
    reader: Any = _Reader(connection)
    for _ in range(INTERIM_LIMIT):
        response = http.client.HTTPResponse(reader)
        response.begin()
        if response.status >= 200 or response.status == http.client.SWITCHING_PROTOCOLS:
            break
    else:
        raise _TooLarge
    body = b""
    with contextlib.suppress(_TooLarge):
        body = response.read(BODY_LIMIT_BYTES)
        if response.length and len(body) < BODY_LIMIT_BYTES:
            return "invalid response: the body is incomplete"
    if 200 <= response.status < 400:
        return None
    text = to_printable(body.decode(errors="replace"))
    return f"HTTP status {response.status}" + (f": {text}" if text else "")


def _run_probe(request: bytes, client: socket.socket) -> bytes:
    scheme, port, path, timeout_s = json.loads(request)
    try:
        failure = _get(_Connection(client, timeout_s), scheme, port, path)
    except (TimeoutError, BlockingIOError):
        return TIMED_OUT
    except _TooLarge:
        failure = "the response is too large"
    except ConnectionError:
        failure = "the task closed the connection without a response"
    except OSError as error:
        failure = f"request failed: {error}"
    except Exception as error:
        # Whatever a response provokes must fail the probe. Without a result, it would not count.
        failure = f"invalid response: {error}"
    return PASSED if failure is None else FAILED + to_printable(failure).encode()


def _serve(request: bytes, client: socket.socket, results: socket.socket) -> None:
    with client, results, contextlib.suppress(OSError):  # The agent may have stopped waiting.
        results.send(_run_probe(request, client))


def main() -> None:
    """Run each probe in a thread, until the agent closes stdin."""
    configure_logging()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    codecs.lookup("idna")  # It loads lazily, and the new user may be unable to read it.
    lock_code()
    drop_privileges(PROBE_UID)
    with socket.socket(fileno=0) as agent:
        while (message := socket.recv_fds(agent, MESSAGE_LIMIT_BYTES, 2))[0]:
            sockets = (socket.socket(fileno=fd) for fd in message[1])
            threading.Thread(target=_serve, args=(message[0], *sockets), daemon=True).start()


if __name__ == "__main__":
    main()
