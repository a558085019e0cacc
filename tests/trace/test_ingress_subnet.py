"""Traces of moving the ingress network to another subnet."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network

import pytest

from skep.domain.host_networks import ROUTES_ATTRIBUTE
from skep.domain.messages.control import UpdateClusterRequest
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import Port
from skep.errors import CallError, Rejected
from skep.manager.orchestration.allocator import actor
from skep.manager.workloads.nodes.core.cluster import update_cluster
from tests.trace.support.networks import addresses, net, row, stage_with
from tests.trace.support.stage import Stage, spec


def move(stage: Stage, subnet: str) -> None:
    request = UpdateClusterRequest(request_id="r", ingress_subnet=subnet)
    stage.store.commit(lambda tx: update_cluster(tx, request))


def published(replicas: int) -> Stage:
    stage = stage_with(net(subnet="10.1.0.0/24"))
    stage.register("n1", attributes=((ROUTES_ATTRIBUTE, "10.79.3.0/24"),))
    stage.create(spec(replicas=replicas, ports=(Port(target=80, published=80),)))
    stage.run()
    return stage


def test_addresses_move_in_batches_without_replacing_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = published(6)
    task_ids = [task.id for task in stage.tasks()]
    monkeypatch.setattr(actor, "CHANGES_LIMIT", 3)
    for requested, subnet in (("auto", "10.78.0.0/16"), ("10.255.0.0/27", "10.255.0.0/27")):
        move(stage, requested)
        stage.run()
        ingress = row(stage, "ingress")
        assert (ingress.subnets, ingress.is_renumbering) == ((subnet,), False)
        nodes = [node.ingress_address for node in stage.store.tables.all(Node)]
        held = {ingress.gateway, *nodes, *addresses(stage, "ingress")}
        assert sum(IPv4Address(address) in IPv4Network(subnet) for address in held) == 9
    assert [task.id for task in stage.tasks()] == task_ids


@pytest.mark.parametrize(
    ("subnet", "problem"),
    [
        ("10.79.0.0/16", r"a network of node n1 \(10.79.3.0/24\)"),
        ("10.1.0.0/16", "network back"),
        ("10.255.0.0/17", "network ingress"),
        ("10.2.0.0/29", "has 8 addresses"),
        ("100.64.0.0/16", "not a private range"),
    ],
)
def test_unusable_subnet_is_rejected_with_an_alternative(subnet: str, problem: str) -> None:
    stage = published(3)
    with pytest.raises((CallError, Rejected), match=f"{problem}.*--ingress-subnet 10.78.0.0/16"):
        move(stage, subnet)
    assert row(stage, "ingress").subnet == "10.255.0.0/16"
