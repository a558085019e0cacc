"""Authentication and TLS trust for image registry clients, per the Distribution specification."""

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
from skep.runtime.confinement.grant import CA_BUNDLES

HUB_SERVER = "registry-1.docker.io"
"""The host name of the Docker Hub registry."""
# Where Docker Engine looks for the CA certificates of private registries, by registry name.
DOCKER_CERTS_DIR = Path("/etc/docker/certs.d")
_PARAMETER = re.compile(r'\b([A-Za-z]{1,32})="([^"]*)"')


class _TokenResponse(msgspec.Struct, frozen=True):
    token: str | None = None
    access_token: str | None = None


class Challenge(NamedTuple):
    """A registry's authentication challenge: "basic", or "bearer" with the token server's URL."""

    scheme: str
    parameters: Mapping[str, str]


def parse_challenge(header: str) -> Challenge:
    """Parse a `WWW-Authenticate` header."""
    scheme, _, rest = header.partition(" ")
    parameters = {name.lower(): value for name, value in _PARAMETER.findall(rest)}
    return Challenge(scheme.lower(), parameters)


async def get_authorization_header(  # noqa: PLR0913 - one argument per part of the request
    http: BoundedHttp,
    route: Route,
    url: str,
    www_authenticate: str,
    credentials: tuple[str, str] | None,
    scope: str = "",
) -> str:
    """Return the `Authorization` header that satisfies a registry's challenge.

    Args:
        http: The client used to request a bearer token.
        route: Connection options for the token request.
        url: The URL that returned the challenge.
        www_authenticate: The `WWW-Authenticate` header of that response.
        credentials: The username and password, or None for anonymous access.
        scope: The requested access, such as "repository:team/web:pull".

    Returns:
        The header value, or "" if the registry denies access.

    Raises:
        ValueError: The token response is malformed.
        LimitExceeded: The token response is too large.
        HttpFailed: The token request failed.
    """
    challenge = parse_challenge(www_authenticate)
    basic = "" if credentials is None else base64.b64encode(":".join(credentials).encode()).decode()
    if challenge.scheme == "basic":
        return basic and f"Basic {basic}"
    realm = urlsplit(challenge.parameters.get("realm", ""))
    # Never send a password over a less secure scheme than the registry itself uses.
    if challenge.scheme != "bearer" or realm.scheme not in ("https", urlsplit(url).scheme):
        return ""
    query = {"client_id": "docker"} | ({"account": credentials[0]} if credentials else {})
    optional_params = {"service": challenge.parameters.get("service", ""), "scope": scope}
    query |= {name: value for name, value in optional_params.items() if value}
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


def create_registry_tls_context(server: str) -> ssl.SSLContext:
    """Create a TLS context that trusts the system CAs and Docker's CAs for this registry.

    This function does blocking file I/O.
    """
    context = ssl.create_default_context()
    # Unlike Docker, Python 3.13 and later reject a CA without the key usage extension.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # Python's default may be a bundle of its own.
    for path in (*map(Path, CA_BUNDLES), *(DOCKER_CERTS_DIR / server).glob("*.crt")):
        try:
            context.load_verify_locations(path)
        except (OSError, ssl.SSLError):
            continue
    return context
