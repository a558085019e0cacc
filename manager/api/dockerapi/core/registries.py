"""Registry credential checks for `docker login`: server names and results."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from skep.manager.api.dockerapi.core.bodies import get_str, invalid_field
from skep.rpc.registries import HUB_SERVER

# The names that Docker clients use for Docker Hub, and the host that serves its API.
_HUB = frozenset(("", "docker.io", "index.docker.io", HUB_SERVER))
_SERVER = re.compile(
    r"(\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?)(:\d{1,5})?"
)


class RegistryCredentials(NamedTuple):
    """A username and password for a registry. `server` is its host, with an optional port."""

    server: str
    username: str
    password: str


class LoginResult(NamedTuple):
    """The result of a registry login.

    `problem` explains why the registry was not contacted or did not respond, and is "" if it
    responded.
    """

    is_accepted: bool
    problem: str = ""


LoginAttempt = Callable[[RegistryCredentials, bool], Awaitable[LoginResult]]
"""Attempts a registry login. The second argument allows connecting to restricted addresses."""


def parse_credentials(body: Mapping[str, Any]) -> RegistryCredentials:
    """Parse the credentials in a login request, or raise Rejected if they are invalid."""
    address = get_str(body, "serveraddress")
    # Clients send either a URL such as "https://index.docker.io/v1/" or a bare host.
    server = address.partition("://")[2] or address
    server = server.partition("/")[0]
    if server in _HUB:
        server = HUB_SERVER
    if not _SERVER.fullmatch(server) or ".." in server:
        reason = (
            f"invalid registry address '{address[:80]}'; expected a host such as "
            "'registry.example.com:5000'"
        )
        raise invalid_field("serveraddress", reason)
    username = get_str(body, "username")
    if not username or ":" in username:
        raise invalid_field("username", "must not be empty or contain ':'")
    return RegistryCredentials(server, username, get_str(body, "password"))


def is_localhost(server: str) -> bool:
    """Return whether a server is on localhost, where Docker does not require TLS either."""
    host = server.rpartition(":")[0] or server
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"
