"""Who gets in by the links of `skep ui`."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Any, cast

import pytest

from skep.cli.commands.ui import HOST, _Links, _LocalAuthenticator
from skep.domain.rows.users import UserRole
from skep.ui.users import User

LINKS = _Links("printed", "browser")
ANNA = User(name="anna", role=UserRole.ADMIN)
NOBODY = 65534


def logged_in(door: _LocalAuthenticator, token: str, server: socket.socket) -> str | None:
    with socket.create_connection(server.getsockname()) as client:
        return asyncio.run(door.log_in(token, client.getsockname()[1]))


def test_the_browser_s_link_is_good_once_and_the_printed_one_as_long_as_the_page() -> None:
    with socket.create_server((HOST, 0)) as server:
        door = _LocalAuthenticator(LINKS, server.getsockname()[1], ANNA, cast(Any, None))
        key = logged_in(door, "browser", server)
        assert key is not None
        assert door.user_of(key, HOST) == ANNA
        assert logged_in(door, "browser", server) is None
        assert logged_in(door, "printed", server) == logged_in(door, "printed", server) == key
        # What is in the links is no key.
        assert door.user_of("browser", HOST) is door.user_of("printed", HOST) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_another_user_of_the_machine_can_t_use_the_link_in_the_browser_s_arguments() -> None:
    with socket.create_server((HOST, 0)) as server:
        door = _LocalAuthenticator(LINKS, server.getsockname()[1], ANNA, cast(Any, None))
        os.seteuid(NOBODY)
        try:
            client = socket.create_connection(server.getsockname())
        finally:
            os.seteuid(0)
        with client:
            assert asyncio.run(door.log_in("browser", client.getsockname()[1])) is None
        assert logged_in(door, "browser", server) is not None
