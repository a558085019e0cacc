"""A task is drained only when no node or router can still have it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from skep.client.router_spec import Router, router_spec
from skep.domain.base import NodeId, replace
from skep.domain.messages.managers import AppliedVersion, EndpointProgress, NetproxyProgress
from skep.domain.messages.netproxy_errors import ErrorScope, NetproxyError
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import PROCESS, HttpRoute
from skep.manager.database.store.core.command import Database, WireChange
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.netproxies import (
    LATE_S,
    SILENT_GRACE_S,
    NetproxyTracker,
)
from skep.manager.orchestration.dispatcher.draining import DrainCoordinator
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.orchestration.endpoints.feeds import (
    ON_NET1,
    PORTS,
    Manager,
    network,
    on_networks,
    serving_task,
)

WITH_ROUTER, WITHOUT_ROUTER = NodeId("n1"), NodeId("n2")
M1 = NodeId("m1")


def with_netproxy(row: Node) -> Node:
    return replace(row, description=replace(row.description, plane="kernel"), state=NodeState.READY)


def is_drained_with(*netproxies: NetproxyProgress, is_routed: bool) -> bool:
    """Return whether a task that left at version 7 is drained, after the grace period."""
    web = service()
    router = service(
        "s2", "ingress", spec=router_spec(Router(PROCESS, "traefik"), shares_machine=True)
    )
    stopping = task("t1", TaskState.RUNNING, service_id=web.id, node_id=WITHOUT_ROUTER)
    tx = Transaction(Database().tables, 1)
    for row in (web, router, with_netproxy(node("n1")), with_netproxy(node("n2"))):
        tx.create(row)
    tx.create(replace(stopping, desired_state=DesiredState.SHUTDOWN))
    tx.create(task("t2", TaskState.RUNNING, service_id=router.id, node_id=WITH_ROUTER))
    now, tracker = SILENT_GRACE_S + 1, NetproxyTracker(0.0)
    feed = Mock(
        has_endpoint=lambda _: False, changed_at=lambda _: 7, is_routed=lambda *_: is_routed
    )
    coordinator = DrainCoordinator(lambda: now, Mock(tables=tx), feed, tracker)
    tracker.reported(now, M1, None, netproxies, 7)
    return bool(coordinator.drained(WITHOUT_ROUTER, set()).ready)


@pytest.mark.parametrize(
    ("is_routed", "connected", "is_drained"),
    [(True, WITHOUT_ROUTER, False), (True, WITH_ROUTER, True), (False, WITHOUT_ROUTER, True)],
)
def test_router_without_its_netproxy_delays_only_routed_tasks(
    *, is_routed: bool, connected: NodeId, is_drained: bool
) -> None:
    netproxy = NetproxyProgress(node_id=connected, version=7)
    assert is_drained_with(netproxy, is_routed=is_routed) is is_drained


@pytest.mark.parametrize("is_routed", [True, False])
def test_router_that_is_behind_delays_only_routed_tasks(*, is_routed: bool) -> None:
    error = NetproxyError(message="behind", scope=ErrorScope.ROUTER)
    netproxy = NetproxyProgress(node_id=WITH_ROUTER, version=7, errors=(error,))
    assert is_drained_with(netproxy, is_routed=is_routed) is not is_routed


class Drain:
    """A task on n1 whose service also has one on n2. Node n3 is not on their network."""

    def __init__(self, *, is_published: bool = False) -> None:
        self.manager, self.now = Manager(), 0.0
        ports = PORTS if is_published else ()
        self.web = on_networks(service(spec=service_spec(ports=ports), ports=ports), "net1")
        self._nodes = [with_netproxy(node(name)) for name in ("n1", "n2", "n3")]
        self.manager.commit(
            *self._nodes,
            network(1, 4097),
            self.web,
            serving_task("t1", attachments=ON_NET1),
            serving_task("t2", node_id=NodeId("n2"), attachments=ON_NET1),
        )
        self._tracker = NetproxyTracker(self.now)
        store = Mock(tables=self.manager.database.tables)
        self.coordinator = DrainCoordinator(
            lambda: self.now, store, self.manager.feed, self._tracker
        )
        self.report()

    def stop(self) -> None:
        stopping = serving_task("t1", attachments=ON_NET1, desired_state=DesiredState.SHUTDOWN)
        self.manager.commit(stopping)

    def report(self, missing: str = "", plane: int = 0, **behind: int) -> None:
        version = self.manager.feed.version
        versions = tuple(
            AppliedVersion(node_id=NodeId(n), version=v, plane_version=plane)
            for n, v in behind.items()
        )
        listed = (row.id for row in self._nodes if row.id != missing)
        netproxies = tuple(NetproxyProgress(node_id=key, version=0) for key in listed)
        progress = EndpointProgress(version=version, behind=versions)
        self._tracker.reported(self.now, M1, progress, netproxies, version)

    @property
    def is_drained(self) -> bool:
        return bool(self.coordinator.drained(NodeId("n1"), set()).ready)


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize(
    ("slow", "is_published", "is_drained"),
    [("n2", False, False), ("n3", False, True), ("n3", True, False)],
)
def test_drain_awaits_only_the_audience(
    slow: str, *, is_published: bool, is_drained: bool, is_connected: bool
) -> None:
    drain = Drain(is_published=is_published)
    drain.stop()
    assert not drain.is_drained
    drain.report(**{slow: 1}) if is_connected else drain.report(slow)  # type: ignore[arg-type]
    assert drain.is_drained is is_drained


def test_drain_awaits_a_node_until_it_has_applied_that_it_left_the_network() -> None:
    drain = Drain()
    drain.manager.commit(WireChange(kind="task", id="t2"))
    drain.stop()
    drain.report(n2=1)
    assert not drain.is_drained
    drain.report(n2=2)
    assert drain.is_drained


def test_drain_awaits_a_node_until_it_has_applied_that_a_port_was_removed() -> None:
    drain = Drain(is_published=True)
    drain.manager.commit(replace(drain.web, ports=()))
    drain.stop()
    drain.report(n3=1)
    assert not drain.is_drained
    drain.report(n3=2)
    assert drain.is_drained


@pytest.mark.parametrize("is_routed", [True, False])
def test_paused_router_delays_only_routed_tasks(*, is_routed: bool) -> None:
    drain = Drain()
    routes = (HttpRoute(host="example.org", port=80),) if is_routed else ()
    drain.manager.commit(replace(drain.web, spec=replace(drain.web.spec, routes=routes)))
    drain.stop()
    drain.report(n2=2, plane=3)
    assert drain.is_drained is not is_routed


def test_late_node_causes_a_warning_instead_of_delaying_convergence() -> None:
    drain = Drain()
    drain.stop()
    for second in range(int(LATE_S) + 1):
        assert not drain.coordinator.is_applied(drain.web.id)
        assert not drain.coordinator.describe_late_nodes(drain.web.id)
        drain.now = second
        drain.report(n2=1, n3=1)
    assert drain.coordinator.is_applied(drain.web.id)
    assert not drain.is_drained
    (warning,) = drain.coordinator.describe_late_nodes(drain.web.id)
    assert warning == "netproxy has not applied the latest endpoints on n2"
