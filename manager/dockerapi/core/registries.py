"""Logins at registries, as `docker login` has them checked: the server that is meant, and the
addresses that a manager connects to for anyone."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from skep.manager.dockerapi.core.bodies import refuse, text_at
from skep.rpc.registries import HUB_SERVER

# What Docker's clients call the Docker Hub, and where that answers.
_HUB = frozenset(("", "docker.io", "index.docker.io", HUB_SERVER))
_SERVER = re.compile(
    r"(\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?)(:\d{1,5})?"
)


class Login(NamedTuple):
    """A user's name and password at a registry. `server` is its host, with a port if that isn't the
    usual one."""

    server: str
    username: str
    password: str


class Outcome(NamedTuple):
    """Whether a registry has accepted a login. `problem` says why it wasn't asked, or gave no
    answer; "" if it did."""

    is_accepted: bool
    problem: str = ""


Attempt = Callable[[Login, bool], Awaitable[Outcome]]
"""Tries a login at its registry; with True, also at addresses that aren't `is_for_all`."""


def login_of(body: Mapping[str, Any]) -> Login:
    """The login that a client wants to be checked. Raises Rejected."""
    address = text_at(body, "serveraddress")
    # Clients write "https://index.docker.io/v1/", or just a host.
    server = address.partition("://")[2] or address
    server = server.partition("/")[0]
    if server in _HUB:
        server = HUB_SERVER
    if not _SERVER.fullmatch(server) or ".." in server:
        why = f"'{address[:80]}' is no registry; write one like 'registry.example.com:5000'"
        raise refuse("serveraddress", why)
    username = text_at(body, "username")
    if not username or ":" in username:
        raise refuse("username", "it must be a name without ':'")
    return Login(server, username, text_at(body, "password"))


def is_for_all(address: str) -> bool:
    """Whether anyone may have the manager connect to an address. Others are its own machine, whose
    programs may trust each client there, and services that give machines their secrets."""
    found = ipaddress.ip_address(address.partition("%")[0])
    if isinstance(found, ipaddress.IPv6Address):
        found = found.ipv4_mapped or found.sixtofour or found
    return not (
        found.is_loopback
        or found.is_link_local
        or found.is_multicast
        or found.is_unspecified
        or found.is_reserved
    )


def is_own(server: str) -> bool:
    """Whether a server's name means the machine itself, where engines need no TLS either."""
    host = server.rpartition(":")[0] or server
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"
