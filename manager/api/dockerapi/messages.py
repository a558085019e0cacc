"""Docker API requests and responses, independent of the HTTP server."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from skep.domain.options.docker import LATEST_API
from skep.errors import Rejected
from skep.runtime.env import Stream

JSON = "application/json"
RAW_STREAM = "application/vnd.docker.raw-stream"
TAR = "application/x-tar"
MULTIPLEXED_STREAM = "application/vnd.docker.multiplexed-stream"
VERSION = re.compile(r"\A/v1\.(\d+)(?=/)")
# Maximum number of digits in a 64-bit integer.
_DIGITS_LIMIT = 20
_TRUE = frozenset(("1", "true", "t", "yes"))


@dataclass(frozen=True)
class Request:
    """A Docker API request."""

    method: str
    path: str
    """Request path, optionally with a version prefix, such as "/v1.41/services/web"."""
    query: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    registry_auth: str = ""
    """Value of the X-Registry-Auth header."""
    user_agent: str = ""
    """Value of the User-Agent header."""
    body_chunks: AsyncIterator[bytes] | None = None
    """The body as a stream, for archives that may not fit in memory."""

    @property
    def api(self) -> int:
        """The client's minor API version, or the latest if the path has no version prefix."""
        match = VERSION.match(self.path)
        return int(match[1]) if match else LATEST_API

    @property
    def is_docker_cli(self) -> bool:
        """Whether the client is the Docker CLI."""
        return self.user_agent.startswith("Docker-Client/")

    def flag(self, name: str) -> bool:
        """Return whether a query parameter is true, in any spelling that clients use."""
        return self.query.get(name, "").lower() in _TRUE

    def number(self, name: str) -> int | None:
        """Return an integer query parameter, or None if it is missing.

        Raises:
            Rejected: The value is not a non-negative integer.
        """
        text = self.query.get(name, "")
        if not text:
            return None
        if not text.isdecimal() or len(text) > _DIGITS_LIMIT:
            raise Rejected(f"invalid {name} '{text[:80]}': must be a number", field=name)
        return int(text)

    def object(self) -> dict[str, Any]:
        """Return the body as a JSON object, or raise Rejected if it is not one."""
        try:
            return msgspec.json.decode(self.body, type=dict[str, Any])
        except msgspec.DecodeError as error:
            raise Rejected(f"invalid JSON: {error}") from None


@dataclass(frozen=True)
class Response:
    """A Docker API response. In a streaming response, `chunks` follow the `body`."""

    status: int = 200
    body: bytes = b""
    content_type: str = JSON
    chunks: AsyncGenerator[bytes, None] | None = None
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Upgrade:
    """A response that hijacks the connection as a bidirectional byte stream until `run` returns.

    On that stream, `receive` returns None once the client has closed its write side.
    """

    content_type: str
    run: Callable[[Stream], Awaitable[None]]


def json_response(value: Any, status: int = 200) -> Response:
    """Return a response with a JSON body."""
    return Response(status, msgspec.json.encode(value))


def error_response(status: int, message: str) -> Response:
    """Return an error response in Docker's format."""
    return json_response({"message": message}, status)
