"""Verifies registry credentials using the OCI distribution API. Nothing is stored."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any

from skep.domain.address import is_unrestricted
from skep.domain.download_limits import LimitExceeded
from skep.errors import Retryable
from skep.manager.api.dockerapi.core.registries import (
    LoginResult,
    RegistryCredentials,
    is_localhost,
)
from skep.rpc.boundedhttp import BoundedHttp, Route
from skep.rpc.registries import create_registry_tls_context, get_authorization_header


async def attempt_login(login: RegistryCredentials, allow_restricted: bool) -> LoginResult:
    """Check whether a registry accepts the credentials.

    Unless `allow_restricted` is set, every connection is limited to unrestricted addresses,
    regardless of where DNS names, redirects or the registry's responses point.
    """
    # Redirects, cookies and proxies are disabled, so that every connection is checked.
    route = Route(tls=await asyncio.to_thread(create_registry_tls_context, login.server))
    http = BoundedHttp(_open_any if allow_restricted else _open_unrestricted)
    problem = ""
    async with contextlib.aclosing(http):
        for scheme in ("https", "http") if is_localhost(login.server) else ("https",):
            url = f"{scheme}://{login.server}/v2/"
            try:
                return LoginResult(await _is_accepted(http, route, url, login))
            except (Retryable, LimitExceeded, ValueError) as error:
                problem = problem or str(error)
    return LoginResult(is_accepted=False, problem=problem)


async def _is_accepted(
    http: BoundedHttp, route: Route, url: str, login: RegistryCredentials
) -> bool:
    async with http.request("GET", url, route) as response:
        if response.status != 401:
            return response.status == 200
        challenge = response.headers.get("WWW-Authenticate", "")
    header = await get_authorization_header(
        http, route, url, challenge, (login.username, login.password)
    )
    if not header:
        return False
    async with http.request("GET", url, route, {"Authorization": header}) as response:
        return response.status == 200


def _open_any(info: tuple[Any, ...]) -> socket.socket:
    return socket.socket(*info[:3])


def _open_unrestricted(info: tuple[Any, ...]) -> socket.socket:
    """Create a socket for a resolved address, or raise OSError if the address is restricted."""
    address = info[4][0]
    if not is_unrestricted(address):
        raise OSError(f"only admins may connect to {address}")
    return socket.socket(*info[:3])
