"""A real cluster with a router, and services that scale to zero. Used by tests and benchmarks."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import http.client
import json
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.objects import Service
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.probes import ProbeTarget
from skep.domain.spec.service import (
    HealthCheck,
    HttpRoute,
    Port,
    RouteTls,
    ServiceSpec,
    UpdatePolicy,
)
from tests.support import sleepyweb
from tests.support.local_cluster import eventually
from tests.support.netcluster import TARGET, Net, net_cluster
from tests.support.traefik import install_traefik

ENTRIES = ("host", "port", "name")
HTTP_PORT = 8480
WITHIN_S = 90.0


class Sleepers:
    """Services run on w2. The router and all clients are on w1."""

    def __init__(self, net: Net) -> None:
        self.net, self.sdk = net, net.sdk
        self.address = net.addresses["w1"]
        self.network = net.network()
        self.client = self.start_client(self.network)
        net.keep(self.client.name)

    def start_client(self, network: str) -> ServiceSpec:
        """Start a service that repeats requests on a network."""
        spec = self.spec(
            "client", has_check=True, node="w1", network=network, env={"BACKLOG": "4096"}
        )
        self.net.start(replace(spec, autoscale=None, routes=()))
        return spec

    def spec(
        self,
        stem: str,
        *,
        delay_s: float = 0.0,
        has_check: bool = False,
        idle_s: int = 2,
        wake_s: int = 60,
        node: str = "w2",
        network: str = "",
        env: dict[str, str] | None = None,
    ) -> ServiceSpec:
        """Return the spec of a web server with a route, a published port and a network."""
        port = Port(target=TARGET, published=self.net.port())
        spec = self.net.spec(stem, on=[network or self.network], node=node, publish=[port])
        check = HealthCheck(
            test=ProbeTarget(TARGET, "http", "/").test,
            interval_ns=SECOND_NS,
            start_period_ns=60 * SECOND_NS,
        )
        arguments = ("{{.Task.Address}}", str(TARGET), str(delay_s))
        run = replace(
            spec.task.run,
            command=("python3", "-S", sleepyweb.__file__, *arguments),
            env=pairs(env or {}),
            health=check if has_check else None,
            stop_grace_ns=SECOND_NS,
        )
        return replace(
            spec,
            task=replace(spec.task, run=run),
            exposed=(),
            routes=(HttpRoute(host=f"{spec.name}.test", port=TARGET, tls=RouteTls.NONE),),
            update=UpdatePolicy(monitor_ns=SECOND_NS),
            autoscale=AutoscaleSpec(
                min_replicas=0,
                max_replicas=1,
                idle_timeout_ns=idle_s * SECOND_NS,
                wake_timeout_ns=wake_s * SECOND_NS,
            ),
        )

    def start_asleep(self, *specs: ServiceSpec) -> None:
        """Create services without tasks, and wait until all nodes hold their connections."""
        self.net.start(*(replace(spec, replicas=0) for spec in specs))

    def row(self, spec: ServiceSpec) -> Service:
        """Return a service's current row."""
        return self.sdk.services.get(spec.name).service

    def wait_asleep(self, *specs: ServiceSpec) -> None:
        """Wait until the services have scaled to zero and their tasks have exited."""

        def are_asleep() -> bool:
            views = (self.sdk.services.get(spec.name) for spec in specs)
            return all(view.service.is_sleeping and view.is_converged for view in views)

        eventually(are_asleep, WITHIN_S, f"{[spec.name for spec in specs]} sleep")

    def locate(self, spec: ServiceSpec, entry: str) -> tuple[int, str]:
        """Return the port on w1 and the path with which a request uses one of `ENTRIES`."""
        if entry == "name":
            return self.client.ports[0].published or 0, f"/via/{spec.name}/{TARGET}"
        return HTTP_PORT if entry == "host" else spec.ports[0].published or 0, "/"

    def post(self, spec: ServiceSpec, entry: str, body: bytes = b"") -> dict[str, Any]:
        """Send one request, verify that its body arrived, and return the response."""
        return self.post_to(*self.locate(spec, entry), f"{spec.name}.test", body)

    def post_to(self, port: int, path: str, host: str = "", body: bytes = b"") -> dict[str, Any]:
        """Send one request without retries. Raises ConnectionError unless the status is 200."""
        connection = http.client.HTTPConnection(self.address, port, timeout=WITHIN_S)
        with contextlib.closing(connection):
            connection.request("POST", path, body, {"Host": host})
            response = connection.getresponse()
            text = response.read()
        if response.status != 200:
            raise ConnectionError(f"status {response.status}: {text!r}")
        details: dict[str, Any] = json.loads(text)
        assert details["digest"] == hashlib.sha256(body).hexdigest()
        return details

    def flood(self, spec: ServiceSpec, entry: str, count: int) -> int:
        """Send concurrent requests on separate connections, and return how many succeeded."""
        _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
        port, path = self.locate(spec, entry)

        async def send() -> bool:
            async with asyncio.timeout(WITHIN_S):
                reader, writer = await asyncio.open_connection(self.address, port)
                with contextlib.closing(writer):
                    writer.write(f"GET {path} HTTP/1.0\r\nHost: {spec.name}.test\r\n\r\n".encode())
                    return b"digest" in await reader.read()

        async def send_all() -> int:
            results = await asyncio.gather(*(send() for _ in range(count)), return_exceptions=True)
            return results.count(True)

        return asyncio.run(send_all())


@contextlib.contextmanager
def sleepers(plane: str, home: Path) -> Iterator[Sleepers]:
    """Run a cluster with one manager and two workers."""
    with net_cluster(plane, home, "--managers=1", "--workers=2") as net:
        flags = ("--node=w1", f"--http-port={HTTP_PORT}", f"--https-port={HTTP_PORT + 1}")
        net.cluster.skep("ingress", "enable", "--program", install_traefik(), *flags)
        yield Sleepers(net)
