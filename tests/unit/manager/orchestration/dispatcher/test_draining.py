"""A routed task is drained only when no router can still have it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from skep.client.router_spec import Router, router_spec
from skep.domain.base import NodeId, replace
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import PROCESS, HttpRoute
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.drain import SILENT_GRACE_S
from skep.manager.orchestration.dispatcher.draining import DrainCoordinator
from tests.unit.manager.build import node, service, service_spec, task

WITH_ROUTER, WITHOUT_ROUTER = NodeId("n1"), NodeId("n2")


def with_netproxy(row: Node) -> Node:
    return replace(row, description=replace(row.description, plane="kernel"), state=NodeState.READY)


@pytest.mark.parametrize(
    ("is_routed", "silent", "is_drained"),
    [(True, WITH_ROUTER, False), (True, WITHOUT_ROUTER, True), (False, WITH_ROUTER, True)],
)
def test_router_without_its_netproxy_delays_only_routed_tasks(
    *, is_routed: bool, silent: NodeId, is_drained: bool
) -> None:
    routes = (HttpRoute(host="example.org", port=80),) if is_routed else ()
    web = service(spec=service_spec(routes=routes))
    router = service(
        "s2", "ingress", spec=router_spec(Router(PROCESS, "traefik"), shares_machine=True)
    )
    stopping = task("t1", TaskState.RUNNING, service_id=web.id, node_id=WITHOUT_ROUTER)
    tx = Transaction(Database().tables, 1)
    for row in (web, router, with_netproxy(node("n1")), with_netproxy(node("n2"))):
        tx.create(row)
    tx.create(replace(stopping, desired_state=DesiredState.SHUTDOWN))
    tx.create(task("t2", TaskState.RUNNING, service_id=router.id, node_id=WITH_ROUTER))
    now = 0.0
    feed = Mock(has_endpoint=lambda _: False, changed_at=lambda _: 7)
    coordinator = DrainCoordinator(lambda: now, Mock(tables=tx), feed)
    now += SILENT_GRACE_S + 1
    (connected,) = {WITH_ROUTER, WITHOUT_ROUTER} - {silent}
    coordinator.reported(NodeId("m1"), (NetproxyProgress(node_id=connected, version=7),))
    assert bool(coordinator.drained(WITHOUT_ROUTER, set()).ready) is is_drained
