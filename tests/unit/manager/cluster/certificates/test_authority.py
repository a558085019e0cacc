"""The ACME client, tested against an HTTP server."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from acme import messages

from skep.errors import Retryable
from skep.manager.cluster.certificates.adapters.authority import AcmeAuthority, _client
from skep.manager.cluster.certificates.core.plan import Settings
from tests.support import pebble


class _AcmeHandler(BaseHTTPRequestHandler):
    """A CA that creates accounts after rejecting a number of nonces."""

    rejections = 0

    def do_GET(self) -> None:
        host = self.headers["Host"]
        paths = {"newNonce": "nonce", "newAccount": "account", "newOrder": "order"}
        self._respond(200, {name: f"http://{host}/{path}" for name, path in paths.items()})

    def do_HEAD(self) -> None:
        self._respond(200)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        if type(self).rejections:
            type(self).rejections -= 1
            self._respond(400, {"type": "urn:ietf:params:acme:error:badNonce", "detail": "old"})
        else:
            self._respond(201, {"status": "valid"})

    def log_message(self, format: str, *args: object) -> None:
        pass

    def _respond(self, code: int, content: object = None) -> None:
        body = b"" if content is None else json.dumps(content).encode()
        self.send_response(code)
        self.send_header("Replay-Nonce", "bm9uY2U")
        self.send_header("Location", "http://127.0.0.1/account/1")
        self.send_header(
            "Content-Type", "application/problem+json" if code >= 400 else "application/json"
        )
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def authority() -> Iterator[Settings]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), _AcmeHandler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield Settings(f"http://127.0.0.1:{server.server_port}/")
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def test_rejected_nonces_are_retried_immediately(
    authority: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_AcmeHandler, "rejections", 5)
    account = json.loads(asyncio.run(AcmeAuthority().register(authority, None)))
    assert account["uri"] == "http://127.0.0.1/account/1"
    # The client gives up on a CA that rejects every nonce.
    monkeypatch.setattr(_AcmeHandler, "rejections", 1000)
    with pytest.raises(Retryable, match="badNonce"):
        asyncio.run(AcmeAuthority().register(authority, None))
    assert _AcmeHandler.rejections > 980


@pytest.mark.skipif(not pebble.IS_INSTALLED, reason=pebble.SKIP_REASON)
def test_account_is_replaced_only_if_the_ca_rejects_it(tmp_path: Path) -> None:
    def register(server: pebble.Pebble, account: bytes | None) -> bytes:
        settings = Settings(server.directory, root=server.own_root.read_text())
        account = asyncio.run(AcmeAuthority().register(settings, account))
        asyncio.run(AcmeAuthority().start_order(settings, account, "example.org"))
        return account

    with pebble.pebble(tmp_path, pebble.HOST) as server:
        first = register(server, None)
        assert register(server, first) == first
    # Pebble keeps its accounts in memory.
    with pebble.pebble(tmp_path, pebble.HOST) as server:
        second = register(server, first)
        assert second != first
        with _client(Settings(server.directory, root=server.own_root.read_text()), second) as ca:
            uri = json.loads(second)["uri"]
            account = messages.RegistrationResource(uri=uri, body=messages.Registration())
            ca.deactivate_registration(account)
        assert json.loads(register(server, second))["key"] != json.loads(second)["key"]
