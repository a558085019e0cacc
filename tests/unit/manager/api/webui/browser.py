"""Visits a real manager's web UI over HTTP, as a browser does."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import uvloop

from skep.api import codec
from skep.domain.identity import Role
from skep.domain.messages.control import CreateServiceRequest
from skep.domain.rows.users import CreateLoginLinkRequest, LoginLink
from skep.identity.adapters.credentials import Credentials
from skep.manager.api.webui.adapters.listener import WebUiListener
from skep.runtime.env import Sandbox
from skep.ui.adapters.server import SUBPROTOCOL
from tests.unit.manager.build import service_spec
from tests.unit.manager.server.stage import USERS_SERVICE, Stage, running_manager

HOST = "127.0.0.1"


class Browser:
    """A browser, which may be logged in."""

    def __init__(self, stage: Stage, http: aiohttp.ClientSession, base: str) -> None:
        self.stage, self.http, self.base, self.key = stage, http, base, ""

    async def link(self, who: Credentials) -> str:
        data = await self.stage.call(
            who, f"{USERS_SERVICE}/CreateLoginLink", CreateLoginLinkRequest()
        )
        return codec.decode(LoginLink, data).token

    async def log_in(self, token: str) -> int:
        status, body = await self.post("/login", {"token": token})
        self.key = json.loads(body).get("key", self.key)
        return status

    async def get(self, path: str) -> tuple[int, str]:
        headers = {"Authorization": f"Bearer {self.key}"}
        async with self.http.get(self.base + path, headers=headers) as response:
            return response.status, await response.text()

    async def post(self, path: str, payload: object, origin: str = "") -> tuple[int, str]:
        headers = {"Authorization": f"Bearer {self.key}", "Origin": origin or self.base}
        async with self.http.post(self.base + path, json=payload, headers=headers) as response:
            return response.status, await response.text()

    @asynccontextmanager
    async def live(self) -> AsyncIterator[aiohttp.ClientWebSocketResponse]:
        """Open the live WebSocket and yield it once it has delivered the cluster state."""
        protocols = (SUBPROTOCOL, self.key)
        async with self.http.ws_connect(
            f"{self.base}/live", protocols=protocols, origin=self.base
        ) as live:
            while "is_complete" not in await live.receive_str():
                pass
            yield live


def visit(
    directory: Path, script: Callable[[Browser], Awaitable[None]], sandbox: Sandbox | None = None
) -> None:
    """Run a script with a browser and a manager that has one service, "web"."""

    async def run() -> None:
        async with running_manager(directory, sandbox) as stage:
            create = CreateServiceRequest(request_id="1", spec=service_spec(name="web"))
            await stage.call(stage.admin, "skep.v1.Control/CreateService", create)
            credentials = stage.identities.credentials(Role.MANAGER, "n1")
            listener = WebUiListener(stage.node.web_ui_context(credentials.identity), credentials)
            port = listener.listen((HOST, 0), None)
            try:
                async with aiohttp.ClientSession() as http:
                    await script(Browser(stage, http, f"http://{HOST}:{port}"))
            finally:
                await listener.close()

    uvloop.run(run())
