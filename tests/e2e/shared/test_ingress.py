"""The ingress router: routing by host name, certificates, and updates without lost requests.

`SKEP_TEST_LONG=1` (or `make test SUITE=long`) sends at least 10,000 requests.
"""

from __future__ import annotations

import asyncio
import http.client
import os
import re
import signal
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from skep.client import Cluster
from skep.domain.base import replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.objects import Task
from skep.domain.spec.service import HttpRoute, RouteTls, ServiceSpec, UpdateOrder
from skep.netproxy.relay.adapters.reserved_ports import PORT_IN_USE, PORT_KEPT
from tests.e2e.steady_service import (
    TARGET,
    UPDATED_S,
    release,
    run_scenario,
    running_service,
    start_update,
    wait_for_first_new_task,
    wait_for_update,
    web,
    with_version,
)
from tests.support import pebble
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.netcluster import unavailable_reason
from tests.support.settings import IS_LONG
from tests.support.traefik import install_traefik
from tests.support.visitors import Visitors, Visits

pytestmark = [
    pytest.mark.skipif(not pebble.IS_INSTALLED, reason=pebble.SKIP_REASON),
]
HTTP_PORT, HTTPS_PORT, OWN_PORT = 8180, 8543, 8181
HOST = "steady.example.org"
PER_S = 200.0 if IS_LONG else 50.0
AT_LEAST = 10_000 if IS_LONG else 50
VERSIONS = 10 if IS_LONG else 1
ISSUED_S = 60.0
# A task that cannot start is retried after up to 8 s.
NOTICED_S = 30.0
# Certificates are renewed after two thirds of their lifetime.
SHORT_LIFETIME_S, LIFETIME_S = 180, 86400


def with_route(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with an HTTP route instead of published ports."""
    route = HttpRoute(host=HOST, port=TARGET, tls=RouteTls.AUTO)
    return replace(spec, ports=(), routes=(route,))


@pytest.fixture
def authority(
    cluster: LocalCluster, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[pebble.Pebble]:
    """An ACME server that validates challenges against the cluster's router."""
    address = str(cluster.workers()[0]["address"])
    lifetime_s = SHORT_LIFETIME_S if request.node.get_closest_marker("long") else LIFETIME_S
    with pebble.pebble(tmp_path, address, HTTP_PORT, lifetime_s) as acme_server:
        words = ("--certificates", acme_server.directory, "--ca-file", str(acme_server.own_root))
        ports = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
        cluster.skep(
            "ingress", "enable", "--program", install_traefik(), *words, *ports, within_s=60.0
        )
        try:
            yield acme_server
        finally:
            cluster.skep("ingress", "disable", within_s=60.0)
            for secret in cluster.sdk.secrets.list():
                cluster.sdk.secrets.remove(secret.id)


@asynccontextmanager
async def conflicting_service(skep: Cluster, spec: ServiceSpec) -> AsyncIterator[None]:
    """Run a newer service that claims the same host and whose name sorts first."""
    service = await skep.services.create(
        replace(with_version(spec, -1), name="another", replicas=1)
    )
    try:
        await skep.wait_converged([service.id], timeout_s=UPDATED_S)
        yield
    finally:
        await skep.services.remove(service.id)


def visitors(cluster: LocalCluster, authority: pebble.Pebble, retries: int = 0) -> Visitors:
    trusted = ssl.create_default_context(cadata=authority.root)
    return Visitors(nodes(cluster), HOST, per_s=PER_S, trusted=trusted, retries=retries)


def rounds(load: Visitors, is_pending: Callable[[], bool] = lambda: False) -> Iterator[int]:
    """Yield 1, 2, ... until there have been enough updates and requests, and nothing is pending."""
    number = 0
    while number < VERSIONS or load.visits.total < AT_LEAST or is_pending():
        number += 1
        yield number


def nodes(cluster: LocalCluster, port: int = HTTPS_PORT) -> list[str]:
    return [f"{node['address']}:{port}" for node in cluster.workers()]


def certificates(cluster: LocalCluster, authority: pebble.Pebble) -> set[bytes | None]:
    """Return the certificates that the routers present, with None for any that cannot be
    verified.
    """
    presented = set()
    context = ssl.create_default_context(cadata=authority.root)
    for address in nodes(cluster):
        host, _, port = address.partition(":")
        try:
            with (
                socket.create_connection((host, int(port))) as plain,
                context.wrap_socket(plain, server_hostname=HOST) as secured,
            ):
                presented.add(secured.getpeercert(binary_form=True))
        except OSError:
            presented.add(None)
    return presented


async def wait_for_certificate(cluster: LocalCluster, authority: pebble.Pebble) -> bytes:
    """Wait until every router presents the same certificate, and return it."""

    def common_certificate() -> bytes | None:
        presented = certificates(cluster, authority)
        return presented.pop() if len(presented) == 1 else None

    certificate = await asyncio.to_thread(
        eventually, common_certificate, ISSUED_S, "the certificate"
    )
    assert certificate is not None
    return certificate


def check(visits: Visits, versions: int) -> None:
    print(f"{versions} updates under load: {visits}")
    assert visits.failures == [], str(visits)
    assert visits.versions() == {str(version) for version in range(versions + 1)}


def test_updates_behind_router_lose_no_requests(
    cluster: LocalCluster, authority: pebble.Pebble
) -> None:
    """Another service claims the same host, and would respond with a different version.

    The CA then loses the cluster's account, which must not prevent the next order.
    """

    async def scenario() -> None:
        spec = with_route(web(UpdateOrder.START_FIRST))
        async with running_service(cluster, spec) as skep, conflicting_service(skep, spec):
            await wait_for_certificate(cluster, authority)
            async with visitors(cluster, authority) as load:
                for version in rounds(load):
                    await release(skep, version)
            check(load.visits, version)
            await order_after_the_ca_is_reset(skep)

    async def order_after_the_ca_is_reset(skep: Cluster) -> None:
        added = HttpRoute(host="added.example.org", port=TARGET, tls=RouteTls.AUTO)
        with authority.outage():
            await skep.services.change("another", lambda spec: replace(spec, routes=(added,)))
            await asyncio.to_thread(
                eventually, lambda: "cannot reach" in cluster.skep("ingress", "ls"), ISSUED_S
            )
        retried = await asyncio.to_thread(cluster.skep, "ingress", "retry", within_s=ISSUED_S)
        assert retried.split() == [added.host]
        assert None not in certificates(cluster, authority)

    run_scenario(scenario())


def test_port_of_host_process_is_reserved_for_it(cluster: LocalCluster) -> None:
    """The port stays reserved while that process restarts."""
    node = cluster.workers()[0]
    name, address = str(node["name"]), (str(node["address"]), OWN_PORT)
    label, ports = "skep.service-ports", ("--http-port", str(OWN_PORT), "--https-port", "8544")

    def diagnose(reason: str) -> str | None:
        output = cluster.skep("why", "ingress")
        return output if f"port {OWN_PORT}: {reason}" in output else None

    with socket.create_server(address):
        cluster.skep(
            "ingress", "enable", "--program", install_traefik(), "--detach", "--node", name, *ports
        )
        eventually(lambda: diagnose(PORT_IN_USE), NOTICED_S)
    try:
        diagnosis = eventually(lambda: diagnose(PORT_KEPT), NOTICED_S)
        with socket.create_server(address):
            pass
        assert diagnosis is not None
        command = re.search(f"skep (node update {name} --label-add {label}={OWN_PORT})", diagnosis)
        assert command is not None, diagnosis
        cluster.skep(*command[1].split())
        cluster.sdk.wait_converged(["ingress"], timeout_s=UPDATED_S)
        socket.create_connection(address).close()
    finally:
        cluster.skep("ingress", "disable", within_s=60.0)
        cluster.skep("node", "update", name, "--label-rm", label)


def wait_for_replacement(cluster: LocalCluster, router: Task) -> None:
    """Wait until another router serves on the node of a killed one.

    Repeated kills are a restart loop, so the service takes much longer to converge.
    """

    def is_replaced() -> bool:
        serving = filter(is_serving, cluster.sdk.tasks.list(service="ingress"))
        return any(task.node_id == router.node_id and task.id != router.id for task in serving)

    eventually(is_replaced, UPDATED_S, "the router's replacement")


@pytest.mark.long
def test_requests_survive_leader_and_router_kills_and_certificate_renewal(
    cluster: LocalCluster, authority: pebble.Pebble
) -> None:
    """Clients may retry each request once.

    The router that the CA validates is not killed. That can fail an order, and the certificate
    would expire before the next attempt, which is a minute later.
    """
    validated_node = cluster.sdk.nodes.get(str(cluster.workers()[0]["name"])).id

    async def scenario() -> None:
        async with running_service(cluster, with_route(web(UpdateOrder.START_FIRST))) as skep:
            first = await wait_for_certificate(cluster, authority)
            async with visitors(cluster, authority, retries=1) as load:
                for version in rounds(load, lambda: first in certificates(cluster, authority)):
                    await wait_for_first_new_task(skep, await start_update(skep, version))
                    leader = await asyncio.to_thread(cluster.leader)
                    await asyncio.to_thread(cluster.kill, leader)
                    routers = await skep.tasks.list(service="ingress")
                    serving = filter(is_serving, routers)
                    victims = [task for task in serving if task.node_id != validated_node]
                    victim = victims[version % len(victims)]
                    assert victim.status.pid
                    os.kill(victim.status.pid, signal.SIGKILL)
                    await wait_for_update(skep)
                    await asyncio.to_thread(cluster.start, leader)
                    # A single retry does not help if two routers are down.
                    await asyncio.to_thread(wait_for_replacement, cluster, victim)
            check(load.visits, version)
            assert await wait_for_certificate(cluster, authority) != first

    run_scenario(scenario())


@pytest.mark.long
@pytest.mark.skipif(bool(unavailable_reason("kernel")), reason=unavailable_reason("kernel"))
def test_updates_in_the_kernel_plane(tmp_path: Path) -> None:
    """This test uses plain HTTP, because the nodes' network namespaces cannot reach the ACME
    server.
    """

    async def scenario(local: LocalCluster) -> None:
        routes = (HttpRoute(host=HOST, port=TARGET),)
        spec = replace(web(UpdateOrder.START_FIRST), ports=(), routes=routes)
        async with running_service(local, spec) as skep:
            addresses = nodes(local, HTTP_PORT)
            await asyncio.to_thread(eventually, lambda: are_routed(addresses), ISSUED_S)
            async with Visitors(addresses, HOST, per_s=PER_S) as load:
                for version in rounds(load):
                    await release(skep, version)
            check(load.visits, version)

    with local_cluster(tmp_path, "--plane", "kernel", stack=None) as local:
        local.skep(
            "ingress",
            "enable",
            "--program",
            install_traefik(),
            "--http-port",
            str(HTTP_PORT),
            within_s=60.0,
        )
        run_scenario(scenario(local))


def are_routed(addresses: list[str]) -> bool:
    """Return whether all routers serve the service."""
    for address in addresses:
        connection = http.client.HTTPConnection(address, timeout=5.0)
        try:
            connection.request("GET", "/", headers={"Host": HOST})
            if connection.getresponse().status != 200:
                return False
        except OSError:
            return False
        finally:
            connection.close()
    return True
