"""Checks the tables and settings of docs/guides/graceful-shutdown.md against the real servers."""

from __future__ import annotations

import contextlib
import http.client
import signal
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests.support.local_cluster import eventually
from tests.support.suite import Unavailable
from tests.traffic.routed import HTTP_PORT, TARGET, WAIT_S, Site, routed_cluster
from tests.traffic.servers import SERVERS, Gate, Server, list_settings, post, read_table

COMMON, LIMITS = read_table("Common servers"), read_table("Connection limits")
STOP_SIGNAL = "stop_signal: "
# How long a request takes after the stop signal: longer than Hypercorn and Tomcat wait by default.
REQUEST_S = 5.0


def install(name: str) -> Server:
    try:
        return Server(name)
    except Unavailable as error:
        pytest.skip(str(error))


def test_every_server_is_documented() -> None:
    assert SERVERS.keys() == COMMON.keys() | LIMITS.keys()


@pytest.mark.parametrize("name", COMMON)
def test_defaults_at_sigterm(name: str, tmp_path: Path) -> None:
    version, outcome, to_finish, _, to_close = COMMON[name]
    server = install(name)
    assert f"{version}." in server.run(server.definition["version"], tmp_path)
    settings = [s for s in list_settings(to_finish + to_close) if not s.startswith(STOP_SIGNAL)]
    fails = outcome.startswith("Fail")
    with (
        ThreadPoolExecutor() as pool,
        Gate() as gate,
        server.start(tmp_path, gate, without=settings) as instance,
        instance.connect() as connection,
    ):
        request = pool.submit(post, connection, "/held")
        assert gate.reached.acquire(timeout=WAIT_S)
        instance.send_signal(signal.SIGTERM)
        # Most servers that wait for a request give up after 30 seconds.
        wait([request], 3 * REQUEST_S if fails else REQUEST_S)
        gate.released.set()
        assert request.result() != fails
        if "ignored" in outcome or "reloads" in outcome:
            eventually(instance.is_ready, WAIT_S, "the server still accepts connections")


@pytest.mark.parametrize("name", COMMON)
def test_settings_finish_requests_and_close_connections(name: str, tmp_path: Path) -> None:
    stop_signal = signal.SIGTERM
    server = install(name)
    for setting in list_settings(COMMON[name][2]):
        if setting.startswith(STOP_SIGNAL):
            stop_signal = signal.Signals[setting.removeprefix(STOP_SIGNAL)]
    with (
        ThreadPoolExecutor() as pool,
        Gate() as gate,
        server.start(tmp_path, gate, without=()) as instance,
        instance.connect() as connection,
    ):
        assert post(connection)
        # The client discards its socket after `Connection: close`.
        assert connection.sock is None or "proxy" in server.definition
        requests = [pool.submit(post, connection, "/held")]
        if server.definition.get("http2"):
            requests.append(pool.submit(post_over_http2, instance.port))
        assert all(gate.reached.acquire(timeout=WAIT_S) for _ in requests)
        instance.send_signal(stop_signal)
        wait(requests, REQUEST_S)
        gate.released.set()
        assert all(request.result() for request in requests)
        instance.parent.wait(WAIT_S)


def post_over_http2(port: int) -> bool:
    command = ("curl", "--http2-prior-knowledge", "--data", "x", f"http://127.0.0.1:{port}/held")
    return subprocess.run(command, capture_output=True, check=False).stdout == b"ok"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with routed_cluster("kernel", tmp_path_factory.mktemp("servers")) as running:
        yield running


@pytest.mark.parametrize("name", LIMITS)
def test_connection_limits_behind_the_router(name: str, site: Site, tmp_path: Path) -> None:
    server, remedy = install(name), LIMITS[name][-1]
    scheme = "h2c" if name.endswith("h2c") else "http"
    # The settings to leave out, before and after the remedy is applied.
    settings = list_settings(remedy)
    before, after = ([], settings) if remedy.startswith("Remove") else (settings, [])
    failed = count_failures(site, server, scheme, tmp_path / "before", without=before)
    print(f"{name}: {failed} requests failed")
    assert failed or not server.definition.get("always_fails")
    assert count_failures(site, server, scheme, tmp_path / "after", without=after) == 0


def count_failures(
    site: Site, server: Server, scheme: str, home: Path, without: Sequence[str]
) -> int:
    """Deploy a server, and send it 2,080 requests while another one is in flight."""
    stack = site.net.name("server")
    host, balancer = f"{stack}.test", "traefik.http.services.web.loadbalancer.server"
    labels = {
        "traefik.http.routers.web.rule": f"Host(`{host}`)",
        f"{balancer}.port": str(TARGET),
        f"{balancer}.scheme": scheme,
    }

    def send(count: int, path: str = "/ok") -> int:
        router = http.client.HTTPConnection(site.routers[0], HTTP_PORT, WAIT_S)
        with contextlib.closing(router):
            return sum(not post(router, path, host) for _ in range(count))

    with ThreadPoolExecutor(9) as pool, Gate(site.net.own_address) as gate:
        script = server.prepare(home, gate, "0.0.0.0", TARGET, without)
        web = {
            "command": [word.replace("$", "$$") for word in server.wrap(script)],
            "working_dir": str(home),
            "environment": server.environment,
            "expose": [TARGET],
            "stop_grace_period": "1s",
            "deploy": {"labels": labels},
        }
        result = site.deploy(stack, web=web)
        assert result.returncode == 0, result.stderr
        eventually(lambda: not send(1), WAIT_S, "the route works")
        held: list[Future[int]] = []

        def hold_request() -> bool:
            # This request can also fail on a closed connection, and then counts like any other.
            if all(request.done() for request in held):
                held.append(pool.submit(send, 1, "/held"))
            return gate.reached.acquire(blocking=False)

        eventually(hold_request, WAIT_S, "a request is in flight")
        failed = sum(pool.map(send, [260] * 8))
        gate.released.set()
        failed += sum(request.result() for request in held)
    site.net.remove(f"{stack}_web")
    return failed
