"""The URLs that the manager reports for routes and published ports."""

from __future__ import annotations

from typing import Any

import pytest

from skep.client.router_spec import Router, router_spec
from skep.domain.base import NodeId, pairs, replace
from skep.domain.mesh import MeshLocation
from skep.domain.rows.nodes import Node, NodeRole, NodeState
from skep.domain.rows.objects import Object
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import PROCESS, HttpRoute, Port, PortMode, Protocol, RouteTls
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.urls import UrlFinder
from tests.unit.manager.build import node, service, service_spec, task

WEB = Port(target=80, published=8080)


def machine(number: int, mesh: MeshLocation | None = None, **changes: Any) -> Node:
    row = node(f"n{number}", **changes)
    description = replace(row.description, address=f"10.0.0.{number}", mesh=mesh)
    return replace(row, description=description)


def find(*rows: Object, dialed: str = "", **fields: Any) -> list[str]:
    web = service(spec=service_spec(**fields))
    view = Transaction(Tables(), 0)
    for row in (web, *rows):
        view.create(row)
    urls = UrlFinder(view, dialed).list_urls([web])
    return [" ".join(filter(None, (item.url, item.caveat))) for item in urls]


@pytest.mark.parametrize(
    ("dialed", "runs_tasks", "host"),
    [
        ("10.0.0.3", True, "10.0.0.3"),
        ("203.0.113.7", True, "203.0.113.7"),  # Through NAT.
        ("203.0.113.7", False, "10.0.0.2"),
        ("127.0.0.1", True, "10.0.0.2"),  # Through a tunnel.
    ],
)
def test_port_is_at_an_address_that_the_client_reaches(
    dialed: str, runs_tasks: bool, host: str
) -> None:
    manager = machine(3, role=NodeRole.MANAGER, runs_tasks=runs_tasks)
    nodes = machine(1, state=NodeState.DOWN), machine(2), manager
    assert find(*nodes, dialed=dialed, ports=(WEB,)) == [f"http://{host}:8080/"]


def test_mesh_prefers_a_public_node() -> None:
    public = machine(2, MeshLocation(public_addresses=("[2001:db8::1]",)))
    assert find(machine(1, MeshLocation()), public, ports=(WEB,)) == ["http://[2001:db8::1]:8080/"]


def test_port_options_select_the_scheme_and_the_host() -> None:
    running = task("t1", TaskState.RUNNING, node_id=NodeId("n2"))
    running = replace(running, status=replace(running.status, is_healthy=True))
    ports = (
        replace(WEB, mode=PortMode.HOST),
        Port(target=443, published=443),
        Port(target=5432, published=5432, host_ip="127.0.0.1"),
        Port(target=53, published=53, protocol=Protocol.UDP),
        Port(target=81),
    )
    assert find(machine(1), machine(2), running, ports=ports) == [
        "http://10.0.0.2:8080/",
        "https://10.0.0.1:443/",
        "tcp://127.0.0.1:5432 only from a node",
        "udp://10.0.0.1:53",
    ]
    assert not find(machine(1), ports=(WEB,), replicas=0)


def test_routes_have_their_scheme_path_and_the_routers_port() -> None:
    spec = router_spec(Router(PROCESS, "traefik", http_port=8000), shares_machine=False)
    router = service("r", "ingress", spec=spec)
    routes = (HttpRoute(host="a.org", tls=RouteTls.AUTO), HttpRoute(host="b.org", path="/api"))
    labels = pairs({"traefik.http.routers.c.rule": "Host(`c.org`) || HostRegexp(`.+`)"})
    assert find(router, routes=routes, labels=labels) == [
        "http://c.org:8000/",
        "https://a.org/",
        "http://b.org:8000/api",
    ]
    assert not find(labels=labels)
