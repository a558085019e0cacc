"""What Node.js callers and routed streams see while a task drains."""

from __future__ import annotations

import contextlib
import http.client
import io
import itertools
import json
import os
import signal
import socket
import subprocess
import tarfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from skep.worker.core.stopping import DRAIN_DEADLINE_S
from tests.support import conda
from tests.support.dockerd import glibc_files, libraries
from tests.support.local_cluster import eventually
from tests.support.traefik import install_traefik
from tests.traffic.routed import HTTP_PORT, TARGET, WAIT_S, Browser, Site, routed_cluster
from tests.traffic.servers import read_recipe

IMAGE = "skep-test/node:1"
WARNING = "still busy"
EXIT_AT_ONCE = 'process.on("SIGTERM", () => process.exit(0));'


def find_node() -> str:
    return str(conda.install("nodejs", "26", "node") / "bin/node")


def closes_idle_h2c_connections() -> bool:
    output = subprocess.run((install_traefik(), "version"), check=True, capture_output=True).stdout
    return tuple(map(int, output.split()[1].lstrip(b"v").split(b"."))) >= (3, 7, 15)


def pack_node() -> bytes:
    out = io.BytesIO(glibc_files())
    with tarfile.open(fileobj=out, mode="a") as tar:
        existing = set(tar.getnames())
        for path in {os.path.normpath(path) for path in (find_node(), *libraries(find_node()))}:
            if path.lstrip("/") not in existing:
                tar.add(os.path.realpath(path), path.lstrip("/"))
    return out.getvalue()


@pytest.fixture(scope="module", params=["relay", "containers", "kernel-nft"])
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with routed_cluster(request.param, tmp_path_factory.mktemp("callers")) as running:
        if running.net.docker is not None:
            running.net.docker.make_image(IMAGE, pack_node(), 'CMD ["node"]')
        yield running


def node(site: Site, role: str, shutdown: str = EXIT_AT_ONCE, **environment: str) -> dict[str, Any]:
    """Return the stack file definition of a service that runs `callers.js`, then `shutdown`."""
    script = Path(__file__).with_name("callers.js").read_text()
    script = f"{script}{{\n{shutdown}\n}}".replace("$", "$$")
    return {
        "command": [find_node(), "-e", script, role, "{{.Task.Address}}", str(TARGET)],
        "environment": environment,
        "expose": [TARGET],
        "healthcheck": {
            "x-probe": {"tcp": TARGET},
            "start_period": "60s",
            "start_interval": "200ms",
        },
        "deploy": {"update_config": {"monitor": "1s"}},
        **(
            {}
            if site.net.docker is None
            else {"x-engine": "docker", "image": IMAGE, "x-template": True}
        ),
    }


def run(site: Site, *arguments: str) -> str:
    """Run a command that must succeed, and return all of its output."""
    result = site.cluster.run(*arguments, within_s=WAIT_S)
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


class Shop:
    """A stack in which `front` calls `api` in every possible way. `api` follows the recipe."""

    def __init__(self, site: Site, **update: Any) -> None:
        self.name = site.net.name("shop")
        self.api = f"{self.name}_api"
        self.totals = Counter[str]()
        self._site, self._update = site, update
        self._api_port, self._front_port = site.net.port(), site.net.port()

    def deploy(self, version: str, replicas: int) -> None:
        site = self._site
        hosts = ["api", "tasks.api"] if site.net.is_kernel else ['{{vip "api"}}']
        targets = [f"http://{host}:{TARGET}" for host in hosts]
        targets.append(f"http://{site.routers[0]}:{self._api_port}")
        api = node(site, "api", read_recipe(), VERSION=version)
        api["ports"] = [f"{self._api_port}:{TARGET}"]
        api["deploy"]["replicas"] = replicas
        api["deploy"]["update_config"] |= self._update
        front = node(site, "front", TARGETS=" ".join(targets)) | {
            "ports": [f"{self._front_port}:{TARGET}"],
            "depends_on": {"api": {"condition": "service_healthy"}},
        }
        result = site.deploy(self.name, api=api, front=front)
        assert result.returncode == 0, result.stderr
        site.net.settle()

    def take_outcomes(self) -> Counter[str]:
        """Return the outcomes of the calls since the last time, and add them to `totals`."""
        connection = http.client.HTTPConnection(self._site.routers[0], self._front_port, WAIT_S)
        with contextlib.closing(connection):
            connection.request("GET", "/")
            by_target = json.load(connection.getresponse())
        outcomes = sum(map(Counter[str], by_target.values()), Counter[str]())
        self.totals += outcomes
        return outcomes

    def sample(self, count: int = 200) -> Counter[str]:
        """Return the outcomes of at least `count` calls that finish from now on."""
        self.take_outcomes()
        outcomes = Counter[str]()

        def is_complete() -> bool:
            outcomes.update(self.take_outcomes())
            return outcomes.total() >= count

        eventually(is_complete, WAIT_S, "the front end makes calls")
        return outcomes

    def wait_for_slowest_callers(self) -> None:
        """Wait for more calls than the fast callers can make while a connection lasts."""
        # Each target gets at most 65 calls per second. A connection lasts for 2 s and one more
        # pause, which takes at most 3.4 s.
        self.sample(360 * (3 if self._site.net.is_kernel else 2))

    def start_counting(self) -> None:
        self.sample(50)
        self.totals.clear()


def test_posts_survive_a_scale_down_and_two_restarts(site: Site) -> None:
    shop = Shop(site)
    shop.deploy("v1", replicas=3)
    shop.start_counting()
    output = run(site, "service", "scale", f"{shop.api}=2")
    for _ in range(2):
        output += run(site, "restart", shop.api)
    shop.sample()
    print(site.net.plane, "scale-down and restarts:", dict(shop.totals))
    run(site, "stack", "rm", shop.name)
    assert shop.totals.keys() == {"v1"}
    assert WARNING not in output


def test_callers_follow_a_promotion_and_an_abort(site: Site) -> None:
    shop = Shop(site, **{"x-strategy": "blue-green", "x-canary": {"keep_old": "10m"}})
    shop.deploy("blue", replicas=2)
    shop.start_counting()
    shop.deploy("green", replicas=2)
    assert shop.sample().keys() == {"blue"}
    versions = []
    for command in ("approve", "rollback"):
        run(site, "service", command, "--detach", shop.api)
        site.net.settle()
        shop.wait_for_slowest_callers()
        versions.append(shop.sample())
    print(site.net.plane, "after promote and abort:", versions, dict(shop.totals))
    run(site, "stack", "rm", shop.name)
    assert [set(outcomes) for outcomes in versions] == [{"green"}, {"blue"}]
    assert shop.totals.keys() == {"blue", "green"}


def test_responses_pass_unchanged_while_a_task_drains(site: Site) -> None:
    name, port = site.net.name("echo"), site.net.port()
    api = node(site, "echo") | {"ports": [f"{port}:{TARGET}"], "x-drain-timeout": "5s"}
    assert site.deploy(name, api=api).returncode == 0
    site.net.settle()
    responses = (
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nConnection: keep-alive\r\nContent-Length: 2\r\n\r\nok",
    )
    client = socket.create_connection((site.routers[0], port), WAIT_S)
    with client, client.makefile("rb") as stream, ThreadPoolExecutor() as pool:
        received: set[bytes] = set()
        restart = pool.submit(run, site, "restart", f"{name}_api")
        with contextlib.suppress(ConnectionError):
            for response in itertools.cycle(responses):
                client.sendall(b"GET /%b HTTP/1.1\r\n\r\n" % response.hex().encode())
                if restart.done() or not (data := stream.read(len(response))):
                    break
                received.add(data)
    run(site, "stack", "rm", name)
    assert received == set(responses)
    # The warning also proves that the exchanges lasted for the whole drain.
    assert f"1 connection was {WARNING}" in restart.result()


def test_routed_streams_finish_before_their_tasks_stop(site: Site) -> None:
    name = site.net.name("streams")
    services = {role: node(site, role, VERSION="last") for role in ("api", "h2c")}
    services["api"]["x-http"] = "api.test"
    services["h2c"]["deploy"]["labels"] = {
        "traefik.http.routers.h2c.rule": "Host(`h2c.test`)",
        "traefik.http.routers.h2c.entrypoints": "http",
        "traefik.http.services.h2c.loadbalancer.server.scheme": "h2c",
        "traefik.http.services.h2c.loadbalancer.server.port": str(TARGET),
    }
    assert site.deploy(name, **services).returncode == 0
    site.net.settle()
    with contextlib.ExitStack() as stack:
        responses = []
        for role in services:
            for router in site.routers:
                connection = http.client.HTTPConnection(router, HTTP_PORT, WAIT_S)
                stack.callback(connection.close)
                connection.request("GET", "/stream", headers={"Host": f"{role}.test"})
                responses.append(connection.getresponse())
        for role in services:
            site.sdk.services.scale(f"{name}_{role}", 0)
        assert [response.read() for response in responses] == [b"first last"] * 4
    # The routers close their connections, so no task waits for its drain timeout.
    roles = ("api", "h2c") if closes_idle_h2c_connections() else ("api",)
    for view in site.sdk.wait_converged([f"{name}_{role}" for role in roles], timeout_s=WAIT_S):
        assert view.service.busy_stops is None


def test_task_waits_for_a_router_that_is_frozen(site: Site) -> None:
    name = site.net.name("frozen")
    api = node(site, "api", VERSION="v1") | {"x-http": "frozen.test", "x-drain-timeout": "1m"}
    assert site.deploy(name, api=api).returncode == 0
    site.net.settle()
    old = site.net.pids(f"{name}_api")[f"{name}_api.1"]
    router = next(iter(site.net.pids("ingress").values()))
    os.kill(router, signal.SIGSTOP)
    try:
        run(site, "restart", "--detach", f"{name}_api")
        eventually(lambda: "ingress router" in str(site.net.problems()), WAIT_S, "it is reported")
        deadline = time.monotonic() + 1.5 * DRAIN_DEADLINE_S
        while time.monotonic() < deadline:
            assert Path(f"/proc/{old}").exists()
            site.net.problems()
    finally:
        os.kill(router, signal.SIGCONT)
    assert [Browser("frozen.test").get(at).status for at in site.routers] == [200, 200]
    eventually(lambda: not Path(f"/proc/{old}").exists(), 30.0, "the old task stops")


def test_connection_that_stays_busy_is_reported_once(site: Site) -> None:
    name, port = site.net.name("upload"), site.net.port()
    api = node(site, "api", VERSION="v1") | {"ports": [f"{port}:{TARGET}"], "x-drain-timeout": "2s"}
    assert site.deploy(name, api=api).returncode == 0
    site.net.settle()
    for command in (("restart", f"{name}_api"), ("service", "scale", f"{name}_api=0")):
        with socket.create_connection((site.routers[0], port), WAIT_S) as upload:
            upload.sendall(b"POST / HTTP/1.1\r\nHost: api\r\nContent-Length: 9\r\n\r\n")
            output = run(site, *command)
        assert output.count(WARNING) == 1, output
        assert f"stopped {name}_api.1 while 1 connection was {WARNING}" in output
    assert WARNING not in run(site, "service", "scale", f"{name}_api=0")
