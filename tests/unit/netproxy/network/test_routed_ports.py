"""Tests for finding the routers' connections."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId, ServiceId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import Endpoint, NodeEntry, ServiceEndpoints
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.network.core.routed_ports import RoutedPorts

API, NODE = ServiceId("api"), NodeId("n1")
TASK = AttachRequest(task_id=TaskId("local"), service_id=API, service_name="api")


def serving(*names: str, **fields: Any) -> dict[ServiceId, ServiceEndpoints]:
    endpoints = tuple(Endpoint(task_id=TaskId(name), node_id=NODE, address="") for name in names)
    return {API: ServiceEndpoints(service_id=API, name="api", endpoints=endpoints, **fields)}


def test_routed_ports_are_remembered_until_the_task_is_detached() -> None:
    ports, services = RoutedPorts(), serving(is_removing=True)
    nodes = {NODE: NodeEntry(node_id=NODE, ingress_address="10.255.0.2")}
    ports.update([TASK], serving("local", routed=(80,)))
    ports.update([TASK], services)
    callers = ports.find_callers(TASK, ClusterSnapshot(1, services, nodes))
    assert [port for port in (80, 81) if port in callers.routed_ports] == [80]
    assert callers.router_addresses == {"10.255.0.2"}
    ports.update([], services)
    assert 80 not in ports.find_callers(TASK, ClusterSnapshot(1, services)).routed_ports


def test_any_port_may_be_routed_if_the_node_does_not_know_the_service() -> None:
    assert 80 in RoutedPorts().find_callers(TASK, ClusterSnapshot()).routed_ports
