"""An HTTP client for untrusted, user-specified servers. Responses are limited in size and time.

Responses are never decompressed, and the bodies of errors and redirects are not read. aiohttp
limits the length and number of headers.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from skep.domain.download_limits import (
    RESPONSE_DEADLINE_S,
    RESPONSE_LIMIT_BYTES,
    StallDetector,
    check_size,
    read_limited,
)
from skep.errors import Retryable

if TYPE_CHECKING:
    import aiohttp

CONNECT_DEADLINE_S = 5.0
READ_TIMEOUT_S = 20.0
CHUNK_BYTES = 256 * 1024
# The same limit as in Go, and therefore in Docker.
REDIRECTS_LIMIT = 10
# aiohttp's errors can quote a whole header.
ERROR_LIMIT = 300


class HttpFailed(Retryable):
    """A request failed to receive a complete, valid response before its deadline."""


class NotConnected(HttpFailed):
    """A request was not sent: its URL is invalid, or no connection could be established."""


@dataclass(frozen=True, kw_only=True)
class Route:
    """Connection options for a server.

    `tls` controls certificate verification: True uses the system CAs, and False disables it.
    """

    tls: ssl.SSLContext | bool = True
    proxy: str | None = None
    follow_redirects: bool = False


class Response:
    """A response with an unread body. `deadline` is in event loop time."""

    def __init__(self, response: aiohttp.ClientResponse, deadline: float) -> None:
        self.status = response.status
        self.headers: Mapping[str, str] = response.headers
        self._response = response
        self._deadline = deadline

    @property
    def is_rate_limited(self) -> bool:
        """Whether the server demands a pause before the next request."""
        return self.status == 429 or (self.status == 503 and "Retry-After" in self.headers)

    async def read(self, description: str, limit_bytes: int = RESPONSE_LIMIT_BYTES) -> bytes:
        """Read the whole body. `description` identifies it in error messages.

        Raises:
            LimitExceeded: The body is longer than `limit_bytes`.
            HttpFailed: The body is not complete by the request's deadline.
        """
        with _convert_errors():
            async with asyncio.timeout_at(self._deadline):
                return await read_limited(
                    description, self.stream(description, limit_bytes), limit_bytes
                )

    async def stream(self, description: str, limit_bytes: int) -> AsyncIterator[bytes]:
        """Yield the body in chunks.

        Raises:
            LimitExceeded: The body is longer than `limit_bytes`.
            TooSlow: The transfer falls below the minimum rate set by `StallDetector`.
            HttpFailed: The connection fails or stalls.
        """
        check_size(description, self._response.content_length or 0, limit_bytes)
        now = asyncio.get_running_loop().time
        pace, size_bytes = StallDetector(description, now()), 0
        while True:
            with _convert_errors():
                # Chunked encoding can keep a connection busy without any content.
                async with asyncio.timeout(READ_TIMEOUT_S):
                    chunk = await self._response.content.read(CHUNK_BYTES)
            if not chunk:
                return
            size_bytes += len(chunk)
            check_size(description, size_bytes, limit_bytes)
            pace.add(len(chunk), now())
            yield chunk


class BoundedHttp:
    """An HTTP connection pool.

    `open_socket` creates the socket for a `getaddrinfo` result, and raises OSError if the address
    is not allowed.
    """

    def __init__(self, open_socket: Callable[[Any], socket.socket] | None = None) -> None:
        self._open_socket = open_socket
        self._session: aiohttp.ClientSession | None = None

    @contextlib.asynccontextmanager
    async def request(
        self,
        method: str,
        url: str,
        route: Route,
        headers: Mapping[str, str] | None = None,
        query: Mapping[str, str] | None = None,
    ) -> AsyncIterator[Response]:
        """Send a request and yield the response. Raise HttpFailed if the request fails."""
        deadline = asyncio.get_running_loop().time() + RESPONSE_DEADLINE_S
        with _convert_errors():
            async with asyncio.timeout_at(deadline):
                response = await self._connect().request(
                    method,
                    url,
                    headers=headers,
                    params=query,
                    ssl=route.tls,
                    proxy=route.proxy,
                    allow_redirects=route.follow_redirects,
                    max_redirects=REDIRECTS_LIMIT,
                )
        async with response:
            yield Response(response, deadline)

    async def aclose(self) -> None:
        """Close all connections."""
        if self._session is not None:
            await self._session.close()

    def _connect(self) -> aiohttp.ClientSession:
        import aiohttp

        if self._session is None:
            self._session = aiohttp.ClientSession(
                # With a shared limit, one slow server could use up all connections.
                connector=aiohttp.TCPConnector(limit=0, socket_factory=self._open_socket),
                timeout=aiohttp.ClientTimeout(
                    sock_connect=CONNECT_DEADLINE_S, sock_read=READ_TIMEOUT_S
                ),
                headers={"Accept-Encoding": "identity"},
                auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        return self._session


@contextlib.contextmanager
def _convert_errors() -> Iterator[None]:
    import aiohttp
    from aiohttp.http import HttpProcessingError

    try:
        yield
    except aiohttp.TooManyRedirects as error:
        raise HttpFailed(f"more than {REDIRECTS_LIMIT} redirects") from error
    except (aiohttp.ClientConnectorError, ValueError) as error:
        raise NotConnected(_describe(error)) from error
    except TimeoutError as error:
        raise HttpFailed("the request timed out") from error
    except (aiohttp.ClientError, HttpProcessingError, OSError) as error:
        raise HttpFailed(_describe(error)) from error


def _describe(error: Exception) -> str:
    return " ".join(str(error).split())[:ERROR_LIMIT] or type(error).__name__
