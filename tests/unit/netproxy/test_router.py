"""Tests for the Docker API responses that the node's ingress router reads."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, pairs, replace
from skep.domain.ingress import APPLIED_PATH, PING_PORT
from skep.domain.messages.attach import ROUTER_FILE
from skep.domain.messages.endpoints import (
    Endpoint,
    NetworkEntry,
    RouterCertificate,
    RouterFiles,
    ServiceEndpoints,
)
from skep.domain.rows.objects import Attachment
from skep.domain.system_users import ROUTER_UID
from skep.netproxy.core.addressing import Addressing, KernelAddressing, RelayAddressing
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.adapters import server as module
from skep.netproxy.router.core.services import (
    LocalPorts,
    Target,
    build_listing,
    certificates_file,
    has_routes,
    targets,
)
from tests.unit.netproxy.routing import connect_as_router, http_get, serving

REDIRECT = "traefik.http.middlewares.{}.redirectscheme.scheme"
ROUTER, SERVICE = "traefik.http.routers.a", "traefik.http.services.a"
BALANCED = ".loadbalancer.server.port"
LABELS = {f"{ROUTER}.rule": "x", f"{ROUTER}.entrypoints": "web", f"{SERVICE}{BALANCED}": "80"}
INGRESS, HERE = NetworkId("ingress"), NodeId("here")
RESPONDER, CLOSED = 4711, 4712


def service(name: str, labels: dict[str, str], *ports: int) -> ServiceEndpoints:
    return ServiceEndpoints(
        service_id=ServiceId(name), name=name, router_labels=pairs(labels), routed=ports
    )


def list_services(*routed: Target, tokens: tuple[str, ...] = ()) -> dict[str, Any]:
    """Return the labels of the services that Traefik reads, keyed by name and address."""
    result = build_listing(routed, LocalPorts(RESPONDER, CLOSED), tokens)
    return {
        f"{entry['Spec']['Name']} {entry['Endpoint']['VirtualIPs'][0]['Addr']}": entry["Spec"][
            "Labels"
        ]
        for entry in json.loads(result.responses["/services"])
    }


def skep_labels(*routed: Target, tokens: tuple[str, ...] = ()) -> Any:
    return list_services(*routed, tokens=tokens)["skep 127.0.0.1/32"]


def snapshot(*tasks: str, version: int = 1) -> ClusterSnapshot:
    """Return a snapshot of one service with a task on each of these nodes."""
    endpoints = (
        Endpoint(
            task_id=TaskId(f"t{number}"),
            node_id=NodeId(node),
            address=f"127.32.16.{number}",
            attachments=(Attachment(network_id=INGRESS, address=f"10.255.0.{number}"),),
        )
        for number, node in enumerate(tasks)
    )
    web = ServiceEndpoints(
        service_id=ServiceId("web"),
        name="web",
        endpoints=tuple(endpoints),
        router_labels=pairs(LABELS),
        routed=(80,),
    )
    network = NetworkEntry(
        network_id=INGRESS, name="ingress", vni=1, subnet="10.255.0.0/16", is_ingress=True
    )
    return ClusterSnapshot(version, {web.service_id: web}, networks={INGRESS: network})


@pytest.mark.parametrize(
    ("addressing", "addresses"),
    [
        (RelayAddressing(32, 1), ("127.32.16.0", "127.32.16.1")),
        (KernelAddressing(), ("10.255.0.0", "10.255.0.1")),
    ],
)
def test_router_connects_to_tasks_on_all_nodes(
    addressing: Addressing, addresses: tuple[str, ...]
) -> None:
    (target,) = targets(snapshot("here", "there"), addressing)
    assert target.addresses == addresses


def test_each_task_is_listed_and_another_is_tried_if_one_refuses() -> None:
    web = service("web", LABELS, 80)
    one_task = list_services(Target(web, ("10.255.0.1",)))
    assert one_task["web 10.255.0.1/32"] == {
        f"{ROUTER}-web.rule": "x",
        f"{ROUTER}-web.entrypoints": "web",
        f"{SERVICE}-web{BALANCED}": "80",
        "traefik.swarm.lbswarm": "true",
    }
    two_tasks = list_services(Target(web, ("10.255.0.1", "10.255.0.2")))
    assert two_tasks["web 10.255.0.1/32"] == two_tasks["web 10.255.0.2/32"]
    assert two_tasks["web 10.255.0.1/32"][f"{ROUTER}-web.middlewares"] == "skep-retry"
    auth = service("web", {**LABELS, f"{ROUTER}.middlewares": "auth"}, 80)
    with_auth = list_services(Target(auth, ("10.255.0.1", "10.255.0.2")))
    assert with_auth["web 10.255.0.1/32"][f"{ROUTER}-web.middlewares"] == "auth,skep-retry"


def test_service_without_tasks_is_still_listed() -> None:
    services = list_services(Target(service("web", LABELS, 80)))
    assert services["web 127.0.0.1/32"][f"{SERVICE}-web{BALANCED}"] == str(CLOSED)


def test_two_services_never_share_requests() -> None:
    """This holds both for the same host and for identical router and service names in labels."""
    shop = replace(service("shop", LABELS, 80), created_at_ns=1)
    same = replace(service("again", LABELS, 80), created_at_ns=2)
    blog = replace(service("blog", {**LABELS, f"{ROUTER}.rule": "Host(`b`)"}, 80), created_at_ns=3)
    services = list_services(
        *(Target(entry, (f"10.0.0.{n}",)) for n, entry in enumerate((shop, same, blog)))
    )
    assert f"{ROUTER}-shop.rule" in services["shop 10.0.0.0/32"]
    assert "again 10.0.0.1/32" not in services
    labels = services["blog 10.0.0.2/32"]
    assert labels[f"{ROUTER}-blog.rule"] == "Host(`b`)"
    assert f"{SERVICE}{BALANCED}" not in labels


def test_middlewares_without_a_route_are_listed_for_other_services() -> None:
    """They get a separate entry, because Traefik ignores any entry with an invalid label."""
    labels = list_services(Target(service("proxy", {REDIRECT.format("secure"): "https"})))
    assert labels["proxy 127.0.0.1/32"][REDIRECT.format("secure-proxy")] == "https"
    assert not any("secure" in label for label in labels["skep 127.0.0.1/32"])


def test_services_cannot_override_built_in_middlewares() -> None:
    names = [REDIRECT.format(name) for name in ("https-redirect", "skep-to-https")]
    labels = {**LABELS, **dict.fromkeys(names, "http")}
    built_in = skep_labels(Target(service("web", labels, 80), ("127.33.0.5",)))
    assert [built_in[name] for name in names] == ["https", "https"]


def test_acme_challenges_are_routed_to_the_responder() -> None:
    labels = skep_labels(tokens=("b", "a"))
    path = "/.well-known/acme-challenge"
    assert labels["traefik.http.routers.skep.rule"] == f"Path(`{path}/a`) || Path(`{path}/b`)"
    assert labels["traefik.http.services.skep.loadbalancer.server.port"] == "4711"


def test_traefik_config_file_is_never_empty() -> None:
    tls = json.loads(certificates_file(()))["tls"]
    assert tls == {"options": {"default": {"minVersion": "VersionTLS12"}}}
    config = json.loads(certificates_file((("chain", "key"),)))
    assert config["tls"]["certificates"] == [{"certFile": "chain", "keyFile": "key"}]


@pytest.mark.process
def test_router_reads_from_a_dedicated_directory(tmp_path: Path) -> None:
    async def scenario(directory: Path) -> None:
        async with serving(directory) as (server, _):
            assert "certificates" not in (directory / ROUTER_FILE).read_text()
            await server.update(snapshot("here"))
            certificate = RouterCertificate(chain="chain", key="key")
            server.set_files(
                RouterFiles(certificates=(certificate,), challenges=(("token", "answer"),))
            )
            tls = json.loads((directory / ROUTER_FILE).read_text())["tls"]
            assert tls["certificates"] == [{"certFile": "chain", "keyFile": "key"}]
            assert "PRIVATE KEY" in tls["stores"]["default"]["defaultCertificate"]["keyFile"]
            # The router may be restarting.
            server.set_files(RouterFiles(is_local=False))
            assert json.loads((directory / ROUTER_FILE).read_text())["tls"] == tls
            status = (directory / ROUTER_FILE).stat()
            expected = (ROUTER_UID, 0o640) if os.geteuid() == 0 else (os.getegid(), 0o600)
            assert (status.st_gid, status.st_mode & 0o777) == expected
            connection = await connect_as_router(directory)
            assert await http_get(*connection, "/_ping") == "OK"
            services = json.loads(await http_get(*connection, "/v1.44/services"))
            assert services[0]["Endpoint"]["VirtualIPs"][0]["Addr"] == "127.32.16.0/32"
            connection[1].close()
            label = "traefik.http.services.skep.loadbalancer.server.port"
            port = int(services[1]["Spec"]["Labels"][label])
            connection = await asyncio.open_connection("127.0.0.1", port)
            assert await http_get(*connection, "/.well-known/acme-challenge/token") == "answer"
            assert await http_get(*connection, "/.well-known/acme-challenge/other") == "not found"
            connection[1].close()

    # The directory's path exceeds the length limit for socket paths.
    directory = tmp_path / ("x" * 120)
    directory.mkdir()
    asyncio.run(scenario(directory / "router"))


def test_change_is_applied_once_the_router_confirms_it(tmp_path: Path) -> None:
    """Managers stop a task only after all netproxies have stopped routing requests to it."""

    async def scenario() -> None:
        applied = ""

        async def ping(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            line = (await reader.readline()).decode()
            writer.write(f"HTTP/1.1 {200 if applied and applied in line else 404} -\r\n".encode())
            writer.close()

        async with serving(tmp_path) as (server, host):
            await server.update(snapshot("here", "here"))  # no router to wait for yet
            async with await asyncio.start_server(ping, host, PING_PORT):
                router = await connect_as_router(tmp_path)
                assert "127.32.16.1/32" in await http_get(*router, "/services")
                # The next response is delayed until the next change.
                waiting = asyncio.create_task(http_get(*router, "/services"))
                updating = asyncio.create_task(server.update(snapshot("here", version=2)))
                listed = await waiting
                assert "127.32.16.1/32" not in listed
                assert not updating.done()
                applied = listed.partition(APPLIED_PATH)[2].partition("`")[0]
                await updating
                router[1].close()

    asyncio.run(asyncio.wait_for(scenario(), 30.0))


def test_repeated_listing_gets_a_new_applied_path() -> None:
    """The router may still have the first listing after the second has been sent."""
    first_target, second_target = (
        Target(service("web", LABELS, 80), (f"10.255.0.{n}",)) for n in (1, 2)
    )
    ports = LocalPorts(RESPONDER, CLOSED)
    first = build_listing([first_target], ports)
    assert build_listing([first_target], ports, before=first) is first
    second = build_listing([second_target], ports, before=first)
    assert build_listing([first_target], ports, before=second).applied_path != first.applied_path


def test_hung_router_is_waited_for_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "APPLY_TIMEOUT_S", 0.01)

    async def scenario() -> None:
        async with serving(tmp_path) as (server, _):
            await server.update(ClusterSnapshot(1))
            router = await connect_as_router(tmp_path)
            await http_get(*router, "/services")
            await server.update(snapshot("here"))
            monkeypatch.setattr(module, "APPLY_TIMEOUT_S", 3600.0)
            await server.update(snapshot("here", "here", version=2))
            router[1].close()

    asyncio.run(asyncio.wait_for(scenario(), 30.0))


@pytest.mark.parametrize("is_connected", [True, False])
def test_running_router_is_behind_until_it_applies_a_removal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_connected: bool
) -> None:
    monkeypatch.setattr(module, "APPLY_TIMEOUT_S", 0.01)

    async def scenario() -> None:
        status = 404

        async def ping(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readline()
            writer.write(f"HTTP/1.1 {status} -\r\n".encode())
            writer.close()

        async with serving(tmp_path) as (server, host):
            assert await server.update(snapshot("here", "here")) == ()
            router = await connect_as_router(tmp_path) if is_connected else None
            if router is not None:
                await http_get(*router, "/services")
            async with await asyncio.start_server(ping, host, PING_PORT):
                smaller = snapshot("here", version=2)
                assert [await server.update(smaller) for _ in range(2)] == [(module.BEHIND,)] * 2
                status = 200
                monkeypatch.setattr(module, "RECHECK_TIMEOUT_S", 30.0)
                assert await server.update(smaller) == ()
            # A router that has exited sends no requests.
            assert await server.update(snapshot(version=3)) == ()
            if router is not None:
                router[1].close()

    asyncio.run(asyncio.wait_for(scenario(), 30.0))


def test_missing_routes_are_distinguished_from_no_routes() -> None:
    assert has_routes(snapshot("here"), is_router_node=False)
    assert has_routes(ClusterSnapshot(1), is_router_node=True)
    assert not has_routes(ClusterSnapshot(1), is_router_node=False)
    assert not has_routes(ClusterSnapshot(), is_router_node=True)


def test_restarted_netproxy_does_not_clear_the_routes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path) as (server, _):
            router = await connect_as_router(tmp_path)
            listing = asyncio.create_task(http_get(*router, "/services"))
            # A round trip on a later connection ensures that the request has been read.
            other = await connect_as_router(tmp_path)
            await http_get(*other, "/_ping")
            other[1].close()
            updating = asyncio.create_task(server.update(snapshot("here")))
            listed = await listing
            router[1].close()
            await updating
            assert "127.32.16.0/32" in listed

    asyncio.run(asyncio.wait_for(scenario(), 30.0))


def test_challenge_responder_closes_its_oldest_connection_at_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.netproxy.router.adapters.server.CHALLENGE_CONNECTIONS_LIMIT", 2)

    async def scenario() -> None:
        async with serving(tmp_path) as (server, _), asyncio.timeout(10):
            clients = []
            for _number in range(3):
                reader, writer = await asyncio.open_connection("127.0.0.1", server._ports.responder)
                writer.write(b"GET / HTTP/1.1\r\n\r\n")
                await reader.readuntil(b"not found")
                clients.append((reader, writer))
            assert await clients[0][0].read() == b""
            for _reader, writer in clients:
                writer.close()

    asyncio.run(scenario())
