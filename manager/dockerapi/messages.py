"""Requests and answers of the gateway, without HTTP around them."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from skep.domain.options.docker import NEWEST_API
from skep.errors import Rejected
from skep.runtime.env import Stream

JSON = "application/json"
RAW_STREAM = "application/vnd.docker.raw-stream"
TAR = "application/x-tar"
MULTIPLEXED_STREAM = "application/vnd.docker.multiplexed-stream"
VERSION = re.compile(r"\A/v1\.(\d+)(?=/)")
# Of numbers of 64 bits.
_DIGITS_LIMIT = 20
_TRUE = frozenset(("1", "true", "t", "yes"))


@dataclass(frozen=True)
class Request:
    """One request. `path` may begin with a version, as in "/v1.41/services/web"; `registry_login`
    is what the client has sent of its login at a registry. `client` is the name that it gives
    itself. `pieces` are those of a body that is too large to be in memory, as archives may be."""

    method: str
    path: str
    query: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    registry_login: str = ""
    client: str = ""
    pieces: AsyncIterator[bytes] | None = None

    @property
    def api(self) -> int:
        """The N of the client's API version, 1.N; the newest if the path has none."""
        found = VERSION.match(self.path)
        return int(found[1]) if found else NEWEST_API

    @property
    def is_docker_command(self) -> bool:
        """Whether the client is the `docker` command, and not another program."""
        return self.client.startswith("Docker-Client/")

    def flag(self, name: str) -> bool:
        """Whether a parameter is true, in any of the spellings that clients use."""
        return self.query.get(name, "").lower() in _TRUE

    def number(self, name: str) -> int | None:
        """A parameter that is a number; None where it is absent. Raises Rejected."""
        text = self.query.get(name, "")
        if not text:
            return None
        if not text.isdecimal() or len(text) > _DIGITS_LIMIT:
            raise Rejected(f"invalid {name} '{text[:80]}': it must be a number", field=name)
        return int(text)

    def object(self) -> dict[str, Any]:
        """The body, which must be a JSON object. Raises Rejected."""
        try:
            return msgspec.json.decode(self.body, type=dict[str, Any])
        except msgspec.DecodeError as error:
            raise Rejected(f"invalid JSON: {error}") from None


@dataclass(frozen=True)
class Answer:
    """A whole answer, or one that goes on: the `chunks` follow the `body`."""

    status: int = 200
    body: bytes = b""
    kind: str = JSON
    chunks: AsyncGenerator[bytes, None] | None = None
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Upgrade:
    """The connection becomes a stream of bytes in both directions, for as long as `run` takes. On
    that stream, `receive` gives None when the client has closed its end."""

    kind: str
    run: Callable[[Stream], Awaitable[None]]


def answer(value: Any, status: int = 200) -> Answer:
    """An answer with a JSON value."""
    return Answer(status, msgspec.json.encode(value))


def refusal(status: int, message: str) -> Answer:
    """An error in Docker's form."""
    return answer({"message": message}, status)
