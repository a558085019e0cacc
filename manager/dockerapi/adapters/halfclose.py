"""TLS on which a client may end its input and still get the rest of the output.

`docker exec` does that, and asyncio closes such a connection at once. TLS 1.3 allows it (RFC 8446,
section 6.1), and so does OpenSSL.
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
    """One connection: the protocol of the encrypted side, and the transport of the plain one. The
    plain side's protocol is made by `factory` once the handshake is over."""

    def __init__(self, context: ssl.SSLContext, factory: Callable[[], Any]) -> None:
        super().__init__()
        self._factory = factory
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._plain: Any = None
        self._under: asyncio.Transport
        self._deadline: asyncio.TimerHandle
        self._is_ended = False

    # ---------------------------------------------------------------------- the encrypted side

    def connection_made(self, transport: Any) -> None:
        """Wait for the handshake."""
        self._under = transport
        loop = asyncio.get_running_loop()
        self._deadline = loop.call_later(HANDSHAKE_DEADLINE_S, self.abort)

    def data_received(self, data: bytes) -> None:
        """Go on with the handshake, or pass data on."""
        self._incoming.write(data)
        try:
            if self._plain is None:
                self._tls.do_handshake()
                self._deadline.cancel()
                self._plain = self._factory()
                self._plain.connection_made(self)
            while not self._is_ended:
                if data := self._tls.read(_RECORDS_BYTES):
                    self._plain.data_received(data)
                else:
                    self._end_of_input()
        except ssl.SSLWantReadError:
            self._flush()
        except ssl.SSLError:
            # OpenSSL may have an alert for the client.
            self._flush()
            self._under.close()

    def eof_received(self) -> bool:
        """The client has ended its side without a word of TLS."""
        self._end_of_input()
        return not self._under.is_closing()

    def _end_of_input(self) -> None:
        if not self._is_ended:
            self._is_ended = True
            if self._plain is None or not self._plain.eof_received():
                self.close()

    def connection_lost(self, error: Exception | None) -> None:
        """Pass it on to the plain side."""
        self._deadline.cancel()
        if self._plain is not None:
            self._plain.connection_lost(error)

    def pause_writing(self) -> None:
        """Pass it on to the plain side."""
        if self._plain is not None:
            self._plain.pause_writing()

    def resume_writing(self) -> None:
        """Pass it on to the plain side."""
        if self._plain is not None:
            self._plain.resume_writing()

    def _flush(self) -> None:
        if self._outgoing.pending and not self._under.is_closing():
            self._under.write(self._outgoing.read())

    # --------------------------------------------------------------------------- the plain side

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send."""
        if data and not self._under.is_closing():
            self._tls.write(data)
            self._flush()

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Encrypt and send."""
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        """Close it once everything is sent."""
        if self._under.is_closing():
            return
        # The client's answer isn't waited for.
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()
        self._under.close()

    def abort(self) -> None:
        """Close it at once."""
        self._under.abort()

    def is_closing(self) -> bool:
        """Whether it is closed, or about to be."""
        return self._under.is_closing()

    def set_protocol(self, protocol: Any) -> None:
        """Give the plain side another protocol."""
        self._plain = protocol

    def get_protocol(self) -> Any:
        """The plain side's protocol."""
        return self._plain

    def pause_reading(self) -> None:
        """Receive nothing for now."""
        self._under.pause_reading()

    def resume_reading(self) -> None:
        """Receive again."""
        self._under.resume_reading()

    def get_write_buffer_size(self) -> int:
        """The number of bytes that have yet to be sent."""
        return self._under.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """The values that asyncio's own transports for TLS have, too."""
        if name == "sslcontext":
            return self._tls.context
        if name == "ssl_object":
            return self._tls
        return self._under.get_extra_info(name, default)
