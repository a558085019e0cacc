"""Tests for the login links of `skep ui`."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Any, cast

import pytest

from skep.cli.commands.ui import HOST, _ClusterInfo, _Links, _LocalAuthenticator
from skep.domain.rows.users import UserRole
from skep.ui.users import User

INFO = _ClusterInfo("lab", "", ())
LINKS = _Links("printed", "browser")
ANNA = User(name="anna", role=UserRole.ADMIN)
NOBODY = 65534


def log_in(authenticator: _LocalAuthenticator, token: str, server: socket.socket) -> str | None:
    with socket.create_connection(server.getsockname()) as client:
        return asyncio.run(authenticator.log_in(token, client.getsockname()[1]))


def test_browser_link_works_once_and_printed_link_is_reusable() -> None:
    with socket.create_server((HOST, 0)) as server:
        authenticator = _LocalAuthenticator(
            LINKS, server.getsockname()[1], ANNA, cast(Any, None), INFO
        )
        key = log_in(authenticator, "browser", server)
        assert key is not None
        assert authenticator.user_of(key, HOST) == ANNA
        assert log_in(authenticator, "browser", server) is None
        assert (
            log_in(authenticator, "printed", server)
            == log_in(authenticator, "printed", server)
            == key
        )
        # The tokens in the links are not session keys.
        assert (
            authenticator.user_of("browser", HOST) is authenticator.user_of("printed", HOST) is None
        )


@pytest.mark.host("root")
def test_other_local_users_cannot_use_the_browser_link() -> None:
    with socket.create_server((HOST, 0)) as server:
        authenticator = _LocalAuthenticator(
            LINKS, server.getsockname()[1], ANNA, cast(Any, None), INFO
        )
        os.seteuid(NOBODY)
        try:
            client = socket.create_connection(server.getsockname())
        finally:
            os.seteuid(0)
        with client:
            assert asyncio.run(authenticator.log_in("browser", client.getsockname()[1])) is None
        assert log_in(authenticator, "browser", server) is not None
