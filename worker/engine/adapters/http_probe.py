"""Sends the request of a built-in HTTP probe.

As in Kubernetes, the probe passes with a status from 200 to 399, reads at most 10 KiB of the body,
and does not verify certificates. It follows no redirects and uses no proxy.
"""

from __future__ import annotations

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

from skep.domain.spec.probes import ProbeTarget
from skep.worker.engine.adapters.probe_sockets import RECEIVE_LIMIT_BYTES, BoundedSocket

BODY_LIMIT_BYTES = 10 * 1024
# The start of a failed response's body usually contains the error and is shown to users.
OUTPUT_LIMIT = 200


async def get(client: BoundedSocket, address: str, target: ProbeTarget) -> str | None:
    """Connect a socket and send a GET request. Return None on success, and the reason otherwise.

    The caller sets the deadline. Raises OSError if the connection is not accepted.
    """
    host = f"[{address}]" if ":" in address else address
    url = URL(f"{target.scheme}://{host}:{target.port}{target.path}", encoded=True)
    headers = {
        "Host": f"localhost:{target.port}",
        "User-Agent": "skep-probe",
        "Accept-Encoding": "identity",
    }
    session = aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(socket_factory=lambda _: client, force_close=True),
        timeout=aiohttp.ClientTimeout(),
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        trust_env=False,
        # The default of 8 KiB is too small for some Content-Security-Policy and Link headers.
        max_field_size=RECEIVE_LIMIT_BYTES,
    )
    try:
        async with (
            session,
            session.get(
                url,
                headers=headers,
                allow_redirects=False,
                ssl=False,
                server_hostname="localhost" if target.scheme == "https" else None,
                middlewares=(_send_once,),
            ) as response,
        ):
            body = await _read_body(client, response)
    except _RequestFailed as failure:
        return _printable(str(failure))
    except (aiohttp.ClientError, HttpProcessingError) as error:
        return _printable(f"invalid response: {error}")
    except _NotConnected as failure:
        raise OSError(*failure.args) from None
    if 200 <= response.status < 400:
        return None
    text = _printable(body.decode(errors="replace"))
    return f"HTTP status {response.status}" + (f": {text}" if text else "")


class _NotConnected(Exception):
    """The connection was not accepted. The argument is the errno."""


class _RequestFailed(Exception):
    """The connection was accepted, but no valid response headers arrived."""


async def _send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Convert errors, so that aiohttp does not repeat the request after a disconnect."""
    try:
        return await send(request)
    except aiohttp.ClientSSLError as error:
        raise _RequestFailed(f"TLS handshake failed: {error.os_error}") from None
    except aiohttp.ClientConnectorError as error:
        if error.errno is None:
            raise _RequestFailed("the task closed the connection") from None
        raise _NotConnected(error.errno, error.strerror) from None
    except aiohttp.ClientResponseError as error:
        raise _RequestFailed(f"invalid response: {error.message}") from None
    except aiohttp.ServerDisconnectedError:
        raise _RequestFailed("the task closed the connection without a response") from None
    except (aiohttp.ClientError, OSError) as error:
        raise _RequestFailed(f"request failed: {error}") from None


async def _read_body(client: BoundedSocket, response: aiohttp.ClientResponse) -> bytes:
    body = b""
    try:
        while chunk := await response.content.read(BODY_LIMIT_BYTES - len(body)):
            body += chunk
    except aiohttp.ClientError:
        if not client.is_exhausted:
            raise
    return body


def _printable(text: str) -> str:
    visible = "".join(char if char.isprintable() else " " for char in text[: 2 * OUTPUT_LIMIT])
    return " ".join(visible.split())[:OUTPUT_LIMIT]
