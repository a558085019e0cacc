"""Tests for which nodes a node probes when it is asked to diagnose the network."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId
from skep.domain.messages.endpoints import Endpoint, NetworkEntry, NodeEntry, ServiceEndpoints
from skep.domain.rows.objects import Attachment
from skep.domain.spec.service import Port
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.network.checks import NODES_LIMIT, select_targets

INGRESS = NetworkId("ingress")


def test_probes_are_spread_evenly_over_many_nodes() -> None:
    numbers = range(3 * NODES_LIMIT)
    nodes = {
        NodeId(f"n{n:02}"): NodeEntry(node_id=NodeId(f"n{n:02}"), name=f"w{n}") for n in numbers
    }
    endpoints = tuple(
        Endpoint(
            task_id=TaskId(node_id),
            node_id=node_id,
            address="",
            attachments=(Attachment(network_id=INGRESS, address=f"10.255.1.{number}"),),
            name=f"web.{number}",
        )
        for number, node_id in enumerate(nodes)
    )
    web = ServiceEndpoints(
        service_id=ServiceId("web"), name="web", ports=(Port(target=80),), endpoints=endpoints
    )
    ingress = NetworkEntry(
        network_id=INGRESS, name="ingress", vni=1, subnet="10.255.0.0/16", is_ingress=True
    )
    snapshot = ClusterSnapshot(1, {web.service_id: web}, nodes, {INGRESS: ingress})
    plane: Any = SimpleNamespace(name="kernel", addressing=KernelAddressing())
    tried = [
        {target.node for target in select_targets(snapshot, node_id, plane)} for node_id in nodes
    ]
    assert {len(probed) for probed in tried} == {NODES_LIMIT}
    assert {sum(f"w{number}" in probed for probed in tried) for number in numbers} == {NODES_LIMIT}
