"""The warnings and notes about settings that work differently than on a single machine."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.ingress import ROUTER
from skep.domain.options.option import with_value
from skep.domain.spec.service import ServiceSpec
from skep.manager.workloads.resources.core.consequences import list_consequences
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node
from tests.unit.stackfile.files import container, load

LABELS = "labels: ['traefik.http.routers.a.rule=Host(`a.example.org`)']"
PROXY = "ports: [{target: 80, published: 80, x-proxy-protocol: %s}]"


def read(*lines: str) -> ServiceSpec:
    only = load(container(*lines)).only
    return with_value(only, "task.networks", ())


def cluster(address: str = "192.0.2.1", plane: str = "kernel") -> MemoryStore:
    row = node("n1")
    description = replace(row.description, address=address, plane=plane)
    return MemoryStore(replace(row, description=description))


def enable_ingress(store: MemoryStore) -> None:
    router = with_value(spec("ingress_router"), "task.run.container.network_mode", "host")
    store.deploy(replace(router, labels=((ROUTER, "1"),)), name="ingress")


def notes(store: MemoryStore, new: ServiceSpec, old: ServiceSpec | None = None) -> str:
    store.deploy(new, name="shop")
    return "\n".join(list_consequences(store.tables, {new.name: old}))


@pytest.mark.parametrize(
    "source",
    [
        "/var/run/docker.sock",
        "//var/run/docker.sock",
        "/run/../run/docker.sock",
        "/run/podman/podman.sock",
        "/run/user/1000/docker.sock",
        "/run/user/1000/podman",
        "/var/run/",
        "/run",
        "/",
    ],
)
def test_engine_socket_causes_a_warning_on_every_deploy(source: str) -> None:
    new = read(f"volumes: ['{source}:/host:ro']")
    assert "only one node's containers, without Compose's labels" in notes(cluster(), new, new)


@pytest.mark.parametrize(
    "lines",
    [
        ["volumes: ['/var/lib/skep-manager/docker.sock:/var/run/docker.sock']"],
        ["volumes: ['/run/dbus:/run/dbus:ro']"],
        ["volumes: ['/:/host:ro']", "deploy: {mode: global}"],
        ["command: sh -c 'sleep 2; seed'"],
        ["command: sh -c 'while true; do sleep 60; done'"],
        ["command: sleep 30", "restart: on-failure"],
        [LABELS, "ports: ['192.0.2.1:80:80']"],
    ],
)
def test_harmless_settings_cause_nothing(lines: list[str]) -> None:
    assert notes(cluster(), read(*lines)) == ""


def test_routes_cause_a_warning_until_ingress_is_enabled() -> None:
    store, new = cluster(), read("x-http: a.example.org")
    assert "because ingress is not enabled" in notes(store, new, new)
    enable_ingress(store)
    assert notes(store, new, new) == ""


def test_ignored_traefik_labels_cause_a_warning_once_ingress_is_enabled() -> None:
    store, new = cluster(), read("labels: ['traefik.frontend.rule=Host:a.org']")
    assert notes(store, new, new) == ""
    enable_ingress(store)
    assert "shop_a: Traefik 1 labels are ignored" in notes(store, new, new)


def test_traefik_labels_cause_a_warning_unless_a_proxy_may_read_them() -> None:
    store, new = cluster(), read(LABELS)
    assert "because ingress is not enabled" in notes(store, new, new)
    proxy = read("volumes: ['/var/lib/skep-manager/docker.sock:/var/run/docker.sock']")
    store.deploy(replace(proxy, name="edge_proxy"), name="edge")
    assert notes(store, new, new) == ""


def test_one_shot_service_that_sleeps_past_the_limit_causes_a_warning() -> None:
    assert "shop_a sleeps for 30s" in notes(cluster(), read("command: sh -c 'sleep 30; seed'"))


@pytest.mark.parametrize(
    ("lines", "plane", "clients"),
    [
        (["ports: ['80:80']"], "kernel", "for IPv6 clients of shop_a;"),
        (["ports: [{target: 80, mode: host}]"], "kernel", "for IPv6 clients of shop_a;"),
        (["ports: ['[2001:db8::1]:80:80']"], "kernel", "for IPv6 clients of shop_a;"),
        (["ports: ['80:80']"], "relay", "for all clients of shop_a"),
        (["ports: ['127.0.0.1:80:80']"], "kernel", "loopback ports of shop_a"),
        (["x-http: a.example.org"], "kernel", "X-Forwarded-For"),
        ([PROXY % "v2"], "kernel", "see the header"),
        ([PROXY % "{accept: true}"], "kernel", "accepted but not sent on"),
        (["ports: ['80:80']", "x-autoscale: {min: 0, max: 1}"], "kernel", "clients that wake"),
    ],
)
def test_wrong_client_address_is_named_once(lines: list[str], plane: str, clients: str) -> None:
    store, old = cluster(plane=plane), read(*lines)
    assert clients in notes(store, old)
    assert "node's address" not in notes(store, read(*lines, "user: other"), old)


def test_preserved_client_address_causes_nothing() -> None:
    assert notes(cluster(), read("ports: ['192.0.2.1:80:80']")) == ""
    assert notes(cluster("127.0.0.1", "relay"), read("ports: ['80:80']")) == ""
