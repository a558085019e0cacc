"""A TLS transport that supports half-close.

`docker exec` closes its write side and then reads the remaining output, but asyncio closes such a
connection immediately. TLS 1.3 (RFC 8446, section 6.1) and OpenSSL both allow half-close.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Iterable
from typing import Any

HANDSHAKE_DEADLINE_S = 5.0
_RECORDS_BYTES = 64 * 1024


class HalfClosingTls(asyncio.Protocol, asyncio.Transport):
    """A TLS connection that acts as protocol for ciphertext and as transport for plaintext.

    `factory` creates the plaintext protocol once the handshake completes.
    """

    def __init__(self, context: ssl.SSLContext, factory: Callable[[], Any]) -> None:
        super().__init__()
        self._factory = factory
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._plain: Any = None
        self._transport: asyncio.Transport
        self._deadline: asyncio.TimerHandle
        self._at_eof = False

    # ---------------------------------------------------------------------------- ciphertext side

    def connection_made(self, transport: Any) -> None:
        """Start the handshake timeout."""
        self._transport = transport
        loop = asyncio.get_running_loop()
        self._deadline = loop.call_later(HANDSHAKE_DEADLINE_S, self.abort)

    def data_received(self, data: bytes) -> None:
        """Continue the handshake, or decrypt the data and forward it."""
        self._incoming.write(data)
        try:
            if self._plain is None:
                self._tls.do_handshake()
                self._deadline.cancel()
                self._plain = self._factory()
                self._plain.connection_made(self)
            while not self._at_eof:
                if data := self._tls.read(_RECORDS_BYTES):
                    self._plain.data_received(data)
                else:
                    self._handle_eof()
        except ssl.SSLWantReadError:
            self._flush()
        except ssl.SSLError:
            # OpenSSL may have an alert for the client.
            self._flush()
            self._transport.close()

    def eof_received(self) -> bool:
        """Handle a client that closed its write side without sending close_notify."""
        self._handle_eof()
        return not self._transport.is_closing()

    def _handle_eof(self) -> None:
        if not self._at_eof:
            self._at_eof = True
            if self._plain is None or not self._plain.eof_received():
                self.close()

    def connection_lost(self, error: Exception | None) -> None:
        """Notify the plaintext protocol that the connection was lost."""
        self._deadline.cancel()
        if self._plain is not None:
            self._plain.connection_lost(error)

    def pause_writing(self) -> None:
        """Tell the plaintext protocol to pause writing."""
        if self._plain is not None:
            self._plain.pause_writing()

    def resume_writing(self) -> None:
        """Tell the plaintext protocol to resume writing."""
        if self._plain is not None:
            self._plain.resume_writing()

    def _flush(self) -> None:
        if self._outgoing.pending and not self._transport.is_closing():
            self._transport.write(self._outgoing.read())

    # ----------------------------------------------------------------------------- plaintext side

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send data."""
        if data and not self._transport.is_closing():
            self._tls.write(data)
            self._flush()

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Encrypt and send a sequence of buffers."""
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        """Close the connection after flushing buffered data."""
        if self._transport.is_closing():
            return
        # Do not wait for the client's close_notify.
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()
        self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._transport.abort()

    def is_closing(self) -> bool:
        """Return whether the connection is closing or closed."""
        return self._transport.is_closing()

    def set_protocol(self, protocol: Any) -> None:
        """Replace the plaintext protocol."""
        self._plain = protocol

    def get_protocol(self) -> Any:
        """Return the plaintext protocol."""
        return self._plain

    def pause_reading(self) -> None:
        """Pause receiving data."""
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume receiving data."""
        self._transport.resume_reading()

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes waiting to be sent."""
        return self._transport.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return transport information, using the same keys as asyncio's TLS transports."""
        if name == "sslcontext":
            return self._tls.context
        if name == "ssl_object":
            return self._tls
        return self._transport.get_extra_info(name, default)
