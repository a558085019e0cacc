"""Logins and trust for clients of image registries, by the specifications of the distribution
project."""

from __future__ import annotations

import base64
import re
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from skep.domain.download_limits import TOKEN_LIMIT, check_size
from skep.rpc.boundedhttp import BoundedHttp, Route

HUB_SERVER = "registry-1.docker.io"
"""Where the Docker Hub answers."""
# Where Docker engines find the authorities of private registries, by their names.
AUTHORITIES = Path("/etc/docker/certs.d")
_PARAMETER = re.compile(r'\b([A-Za-z]{1,32})="([^"]*)"')


class _TokenResponse(msgspec.Struct, frozen=True):
    token: str | None = None
    access_token: str | None = None


class Challenge(NamedTuple):
    """A registry's question for a login: "basic", or "bearer" with the address of its tokens."""

    scheme: str
    parameters: Mapping[str, str]


def challenge_of(header: str) -> Challenge:
    """Read a header `WWW-Authenticate`."""
    scheme, _, rest = header.partition(" ")
    found = {name.lower(): value for name, value in _PARAMETER.findall(rest)}
    return Challenge(scheme.lower(), found)


async def authorization(  # noqa: PLR0913 - a request has so many parts
    http: BoundedHttp,
    route: Route,
    url: str,
    question: str,
    login: tuple[str, str] | None,
    scope: str = "",
) -> str:
    """The header `Authorization` that answers a registry's `question`, its `WWW-Authenticate` at
    this address, for a user's name and password, or for anyone. "" if the registry refuses that.
    `scope` is what it is for, such as "repository:team/web:pull". Raises ValueError for an answer
    that can't be read, LimitExceeded for one that is too long, and HttpFailed."""
    asked = challenge_of(question)
    basic = "" if login is None else base64.b64encode(":".join(login).encode()).decode()
    if asked.scheme == "basic":
        return basic and f"Basic {basic}"
    realm = urlsplit(asked.parameters.get("realm", ""))
    # A password never travels less safely than to the registry itself.
    if asked.scheme != "bearer" or realm.scheme not in ("https", urlsplit(url).scheme):
        return ""
    query = {"client_id": "docker"} | ({"account": login[0]} if login else {})
    known = {"service": asked.parameters.get("service", ""), "scope": scope}
    query |= {name: value for name, value in known.items() if value}
    headers = {"Authorization": f"Basic {basic}"} if basic else {}
    async with http.request("GET", realm.geturl(), route, headers, query) as response:
        if response.status != 200:
            return ""
        body = await response.read("the registry's token response")
    try:
        tokens = msgspec.json.decode(body, type=_TokenResponse)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"invalid token response: {error}") from None
    token = tokens.token or tokens.access_token or ""
    check_size("the registry's token", len(token), TOKEN_LIMIT)
    return token and f"Bearer {token}"


def trusted(server: str) -> ssl.SSLContext:
    """The machine's authorities, and those that its Docker engine has for this registry. Reads
    files."""
    found = ssl.create_default_context()
    for path in (AUTHORITIES / server).glob("*.crt"):
        try:
            found.load_verify_locations(path)
        except (OSError, ssl.SSLError):
            continue
    return found
