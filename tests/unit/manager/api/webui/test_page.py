"""Tests for a manager's web UI, from the point of view of a browser."""

from __future__ import annotations

import asyncio
import json
import ssl
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest
import uvloop

from skep.api import codec
from skep.domain import ingress
from skep.domain.identity import Role
from skep.domain.messages.control import RemoveRequest
from skep.domain.messages.files import CreateSecretRequest
from skep.domain.messages.joining import RotateRootRequest
from skep.domain.rows.users import (
    ListAuditEntriesRequest,
    ListAuditEntriesResponse,
    RotateUserRequest,
    UserRole,
)
from skep.domain.spec.storage import SecretSpec
from skep.identity import authority, certificates
from skep.identity.adapters.tls import browser_context
from skep.manager.api.dockerapi.adapters.tls import ServerCertificate
from skep.manager.api.webui.adapters.listener import CustomCertificates, WebUiListener
from skep.runtime.env import Env
from skep.ui.adapters.server import LOGGED_OUT, SUBPROTOCOL
from tests.support.identities import Identities
from tests.support.local_cluster import ROOT
from tests.unit.manager.api.webui.browser import HOST, Browser, visit
from tests.unit.manager.server.stage import USERS_SERVICE, Stage, running_manager
from tests.unit.worker.engine.process.adapters.harness import new_env


def test_link_logs_in_once_and_session_is_limited_to_role(
    tmp_path: Path,
) -> None:
    async def script(browser: Browser) -> None:
        vera = await browser.stage.user("vera", UserRole.VIEWER)
        token = await browser.link(vera)
        assert await browser.log_in("a guess") == 401
        assert (await browser.get("/me"))[0] == 401
        assert await browser.log_in(token) == 200
        assert json.loads((await browser.get("/me"))[1]) == {
            "user": "vera",
            "role": "viewer",
            "hidden_pages": ["/notifications", "/users"],
            "at": "",
        }
        assert await browser.log_in(token) == 401
        assert '"name":"web"' in (await browser.get("/ask/service?ref=web"))[1]
        scaled = {"ref": "web", "replicas": 7, "is_confirmed": True}
        status, message = await browser.post("/do/scale", scaled)
        assert status == 403
        assert "permission denied for viewer vera" in message
        protocols = (SUBPROTOCOL, browser.key)
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await browser.http.ws_connect(
                f"{browser.base}/exec?ref=web.1&command=sh",
                protocols=protocols,
                origin=browser.base,
            )
        assert await browser.log_in(await browser.link(browser.stage.admin)) == 200
        assert (await browser.post("/do/scale", scaled, "http://evil.example"))[0] == 403
        assert (await browser.post("/do/scale", scaled))[0] == 200
        stage = browser.stage
        data = await stage.call(
            stage.admin, f"{USERS_SERVICE}/ListAuditEntries", ListAuditEntriesRequest()
        )
        entries = codec.decode(ListAuditEntriesResponse, data).entries
        assert "127.0.0.1 (web page)" in {
            entry.address for entry in entries if entry.call.endswith("/UpdateService")
        }

    visit(tmp_path, script)


def test_sessions_of_removed_or_rotated_user_end_immediately(tmp_path: Path) -> None:
    async def script(browser: Browser) -> None:
        public = certificates.public_key(certificates.new_key())
        for number, (method, request) in enumerate(
            (
                ("RotateUser", RotateUserRequest(request_id="2", ref="vera0", public_key=public)),
                ("RemoveUser", RemoveRequest(request_id="3", ref="vera1")),
            )
        ):
            vera = await browser.stage.user(f"vera{number}", UserRole.VIEWER)
            await browser.log_in(await browser.link(vera))
            unused = await browser.link(vera)
            async with browser.live() as live:
                await browser.stage.call(browser.stage.admin, f"{USERS_SERVICE}/{method}", request)
                while (await live.receive()).type is aiohttp.WSMsgType.TEXT:
                    pass
                assert live.close_code == LOGGED_OUT
            assert (await browser.get("/ask/service?ref=web"))[0] == 401
            await browser.log_in(unused)
            assert (await browser.get("/ask/service?ref=web"))[0] == 401

    visit(tmp_path, script)


def test_root_rotation_ends_sessions(tmp_path: Path) -> None:
    async def script(browser: Browser) -> None:
        await browser.log_in(await browser.link(browser.stage.admin))
        async with browser.live() as live:
            rotate = RotateRootRequest()
            await browser.stage.call(browser.stage.admin, "skep.v1.Identity/RotateRoot", rotate)
            while (await live.receive()).type is aiohttp.WSMsgType.TEXT:
                pass
            assert live.close_code == LOGGED_OUT

    visit(tmp_path, script)


def test_listener_serves_cluster_or_custom_certificate(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_manager(tmp_path) as stage:
            env, store = new_env(), stage.node.store
            credentials = stage.identities.credentials(Role.MANAGER, "n1")
            find = CustomCertificates(store, credentials).find
            certificate = ServerCertificate(
                env, store, credentials, (HOST,), make=browser_context, find=find
            )
            listener = WebUiListener(stage.node.web_ui_context(credentials.identity), credentials)
            port = listener.listen((HOST, 0), certificate.context())
            roots = stage.identities.authority.roots.decode()
            other = Identities(tmp_path / "other")
            await _add_certificate(stage, env, other, "*.example.org")
            try:
                for host, trusted in (
                    (HOST, roots),
                    ("skep.example.org", other.authority.roots.decode()),
                ):
                    context = ssl.create_default_context(cadata=trusted)
                    _, writer = await asyncio.open_connection(
                        HOST, port, ssl=context, server_hostname=host
                    )
                    writer.close()
            finally:
                await listener.close()

    uvloop.run(run())


async def _add_certificate(stage: Stage, env: Env, issuer: Identities, host: str) -> None:
    """Store a custom certificate and its key in a secret, as a user would."""
    key = certificates.new_key()
    public = certificates.public_key(key)
    chain = authority.issue_server(issuer.authority, public, (host,), env.wall(), 3600)
    spec = SecretSpec(name="own", data=key + chain, labels=((ingress.HOST, host),))
    request = CreateSecretRequest(request_id="9", spec=spec)
    await stage.call(stage.admin, "skep.v1.Control/CreateSecret", request)


@pytest.mark.slow
def test_manager_does_not_import_optional_features_at_startup() -> None:
    code = "import sys, skep.manager.main; print([m for m in sys.modules if m in sys.argv[1:]])"
    command = (
        sys.executable,
        "-c",
        code,
        "skep.ui",
        "skep.client",
        "aiohttp",
        "skep.manager.api.dockerapi.context",
        "skep.manager.controllers.sleep",
        "skep.manager.operations.core.step",
    )
    assert subprocess.check_output(command, cwd=ROOT) == b"[]\n"


def test_a_new_user_logs_in_with_the_link_and_sees_only_their_actions(tmp_path: Path) -> None:
    async def script(browser: Browser) -> None:
        await browser.log_in(await browser.link(browser.stage.admin))
        assert "add-host" in (await browser.get("/ask/hosts"))[1]
        user = {"name": "anna", "role": "deployer", "stacks": "shop", "is_confirmed": True}
        link = json.loads((await browser.post("/do/create-user", user))[1])["link"]
        assert await browser.log_in(link.removeprefix("/#login=")) == 200
        assert json.loads((await browser.get("/me"))[1])["user"] == "anna"
        status, page = await browser.get("/ask/hosts")
        assert (status, '"change"' in page) == (200, False)
        for name in ("users", "setup", "notifications"):
            assert (await browser.get(f"/ask/{name}"))[0] == 403
        for name in ("create-user", "join-command", "enable-ingress", "add-channel"):
            assert (await browser.post(f"/do/{name}", user))[0] == 403
        route = {"ref": "web", "host": "shop.org", "is_confirmed": True}
        assert (await browser.post("/do/add-host", route))[0] == 403

    visit(tmp_path, script)
