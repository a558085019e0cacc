"""Tests for finding the tasks whose connections do not delay a task's stop."""

from __future__ import annotations

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.peers import Peers, find_peers
from skep.netproxy.core.snapshot import ClusterSnapshot


def _endpoint(task_id: str, network: str = "back") -> Endpoint:
    attachments = (Attachment(network_id=NetworkId(network), address=f"{task_id}@{network}"),)
    return Endpoint(
        task_id=TaskId(task_id), node_id=NodeId("n1"), address="", attachments=attachments
    )


def _service(name: str, stack: str, group: str, *tasks: Endpoint) -> ServiceEndpoints:
    return ServiceEndpoints(
        service_id=ServiceId(name),
        name=name,
        stack=stack,
        budget_group=group,
        endpoints=tasks[:1],
        inactive_endpoints=tasks[1:],
    )


def _peers(name: str) -> Peers:
    services = (
        _service("a", "shop", "etcd", _endpoint("a1"), _endpoint("a2"), _endpoint("a3")),
        _service("b", "shop", "etcd", _endpoint("b1"), _endpoint("b2", "front")),
        _service("c", "blog", "etcd", _endpoint("c1")),
        _service("d", "shop", "", _endpoint("d1"), _endpoint("d2")),
        _service("e", "shop", "", _endpoint("e1")),
    )
    task = AttachRequest(
        task_id=TaskId(f"{name}2"),
        service_id=ServiceId(name),
        service_name=name,
        attachments=_endpoint(f"{name}2").attachments,
    )
    return find_peers(task, ClusterSnapshot(services={s.service_id: s for s in services}))


def test_peers_are_the_other_tasks_of_the_service() -> None:
    assert _peers("d").addresses == {"d1@back"}


def test_budget_group_adds_the_services_of_the_same_stack() -> None:
    assert _peers("a").task_ids == {"a1", "a3", "b1", "b2"}
    assert _peers("a").addresses == {"a1@back", "a3@back", "b1@back"}
