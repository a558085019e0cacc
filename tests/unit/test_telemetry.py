"""Tests for the metrics endpoint that every process serves."""

from __future__ import annotations

import http.client
import socket
import urllib.request
from pathlib import Path

import pytest

from skep import telemetry
from skep.domain.identity import Role
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.tls import TlsContexts
from tests.support.identities import Identities
from tests.support.ports import find_free_port
from tests.support.silent_clients import overfill


def credentials(directory: Path) -> Credentials:
    return Identities(directory).credentials(Role.WORKER, "w1")


def test_metrics_are_served_without_dns_lookup(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def fail_lookup(*_: object) -> str:
        raise AssertionError("unexpected DNS lookup, which can take ten seconds to time out")

    monkeypatch.setattr(socket, "getfqdn", fail_lookup)
    monkeypatch.setattr(socket, "gethostbyaddr", fail_lookup)
    port = find_free_port()
    telemetry.serve(f"127.0.0.1:{port}", credentials(tmp_path))
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as response:
        assert response.headers["Content-Type"].startswith("text/plain")
        assert b"python_info" in response.read()


def test_address_in_use_raises(tmp_path: Path) -> None:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        with pytest.raises(OSError, match="in use"):
            telemetry.serve(f"127.0.0.1:{holder.getsockname()[1]}", credentials(tmp_path))


@pytest.mark.parametrize(
    ("role", "status"),
    [(Role.VIEWER, 200), (Role.WORKER, 200), (Role.JOIN_WORKER, 403), (Role.RENEW_MANAGER, 403)],
)
def test_non_loopback_metrics_require_node_or_user_certificate(
    tmp_path: Path, role: Role, status: int
) -> None:
    identities = Identities(tmp_path)
    port = find_free_port()
    telemetry.serve(f"0.0.0.0:{port}", identities.credentials(Role.MANAGER, "m1"))
    context = TlsContexts(identities.credentials(role, "anybody")).client()
    context.check_hostname = False
    connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=60, context=context)
    try:
        connection.request("GET", "/metrics")
        response = connection.getresponse()
        assert response.status == status
        assert (b"python_info" in response.read()) is (status == 200)
    finally:
        connection.close()


def test_silent_connections_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(telemetry._Handler, "timeout", None)
    port = find_free_port()
    assert telemetry.serve(f"127.0.0.1:{port}", None)
    overfill(port, telemetry.CONNECTIONS_LIMIT)
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
        assert response.status == 200
