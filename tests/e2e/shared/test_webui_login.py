"""The managers' web UI, and the login links that `skep ui --link` creates."""

from __future__ import annotations

import asyncio
import json
from urllib.error import HTTPError
from urllib.parse import urldefrag
from urllib.request import Request, urlopen

import aiohttp

from tests.support.local_cluster import LocalCluster


def call(base: str, path: str, body: object = None, key: str = "") -> tuple[int, dict[str, str]]:
    """Send a request as the web UI does, and return the response's status and body."""
    headers = {"Origin": base, "Authorization": f"Bearer {key}"}
    data = None if body is None else json.dumps(body).encode()
    try:
        with urlopen(Request(base + path, data, headers), timeout=30) as response:
            return response.status, json.load(response)
    except HTTPError as error:
        with error:
            return error.code, json.load(error)


def test_login_link_is_single_use_and_session_works_on_all_managers(cluster: LocalCluster) -> None:
    address, fragment = urldefrag(cluster.skep("ui", "--link").strip())
    token = {"token": fragment.removeprefix("login=")}
    first, *other_managers = [
        address.replace(".1:", f".{number}:").rstrip("/") for number in (3, 2, 1)
    ]
    status, login = call(first, "/login", token)
    assert status == 200
    for base in other_managers:
        assert call(base, "/login", token)[0] == 401
        assert call(base, "/me", key=login["key"]) == (
            200,
            call(first, "/me", key=login["key"])[1],
        )


def test_web_terminal_runs_command_in_task(cluster: LocalCluster) -> None:
    address, fragment = urldefrag(cluster.skep("ui", "--link").strip())
    base = address.rstrip("/")
    _, login = call(base, "/login", {"token": fragment.removeprefix("login=")})

    async def use_terminal() -> tuple[bytes, str]:
        query = "ref=demo_web.1&command=sh%20-c%20'stty%20size;%20read%20code;%20exit%20$code'"
        received = bytearray()
        async with (
            aiohttp.ClientSession() as http,
            http.ws_connect(
                f"{base}/exec?{query}&rows=33&columns=77",
                protocols=("skep", login["key"]),
                origin=base,
            ) as terminal,
        ):
            async for message in terminal:
                if message.type is aiohttp.WSMsgType.TEXT:
                    return bytes(received), message.data
                received += message.data
                if received.endswith(b"33 77\r\n"):
                    await terminal.send_bytes(b"3\n")
        raise AssertionError(f"no exit message after {received!r}")

    output, end = asyncio.run(use_terminal())
    assert output == b"33 77\r\n3\r\n"
    assert json.loads(end) == {"exit_code": 3}
