"""Tests that the simulator's network checkers detect the violations they are meant to."""

from __future__ import annotations

import dataclasses
from random import Random

import pytest

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.control import WatchAction
from skep.domain.messages.endpoints import (
    Endpoint,
    NetworkAttachment,
    NetworkEntry,
    ServiceEndpoints,
)
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import Attachment, Network, Service, Task, TaskStatus, Vip
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import NetworkSpec, NetworkUse, RunSpec, ServiceSpec, TaskSpec
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.protocol import Listen
from skep.netproxy.dns.core.zones import Scope
from skep.netproxy.kernel.core.plan import Planner
from skep.netproxy.network.core.names import ZoneBuilder
from tests.sim.checkers.connectivity import list_connectivity_problems
from tests.sim.checkers.traffic import MAX_LAG_S, NetworkState, TrafficChecker, shared_addresses
from tests.sim.cluster.plane import FakePlane, Kernel, PlaneBehavior

APP, WEB, HERE = NetworkId("app"), ServiceId("web"), NodeId("w1")
T1, T2 = TaskId("t1"), TaskId("t2")
ON_APP = {each: Attachment(network_id=APP, address=f"10.0.0.{n}") for n, each in ((3, T1), (4, T2))}


def task(task_id: TaskId, state: TaskState = TaskState.RUNNING) -> Task:
    desired = DesiredState.RUNNING if state is TaskState.RUNNING else DesiredState.SHUTDOWN
    return Task(
        id=task_id,
        service_id=WEB,
        service_name="web",
        revision=1,
        slot=1 if task_id == T1 else 2,
        desired_state=desired,
        status=TaskStatus(state=state),
        node_id=HERE,
        attachments=(ON_APP[task_id],),
    )


class Machine:
    """A store and one machine in a consistent state, which tests then break."""

    def __init__(self) -> None:
        uses = (NetworkUse(network="app", aliases=("also",)),)
        spec = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("x",)), networks=uses))
        vip = Vip(network_id=APP, index=1, address="10.0.0.2")
        self.service = Service(
            id=WEB, name="web", spec=spec, vips=(vip,), revision=1, task_revision=1
        )
        self.node = Node(
            id=HERE, name=HERE, role=NodeRole.WORKER, description=NodeDescription(hostname=HERE)
        )
        network = Network(
            id=APP, name="app", spec=NetworkSpec(name="app"), vni=4097, subnet="10.0.0.0/24"
        )
        self.tables, self.faults = Tables(), list[str]()
        self.traffic = TrafficChecker(self.faults.append)
        self.kernel = Kernel()
        self.plane = FakePlane(self.kernel, HERE, PlaneBehavior(), Random(0))
        self.version = 0
        for row in (network, self.node, self.service, task(T1), task(T2)):
            self.commit(row, at=0.0)
        self.apply_state(T1, T2)

    def commit(self, row: Network | Node | Service | Task, at: float) -> None:
        self.version += 1
        self.tables.put(row)
        change = Change(self.version, WatchAction.UPDATE, row, None)
        self.traffic.applied([change], self.tables, at, self.version)

    def apply_state(self, *serving: TaskId) -> None:
        """Apply the managers' state as a netproxy does, with these tasks as the service's
        backends.
        """
        entry = NetworkEntry(network_id=APP, name="app", vni=4097, subnet="10.0.0.0/24")
        endpoints = tuple(
            Endpoint(
                task_id=task_id, node_id=HERE, address="", attachments=(ON_APP[task_id],),
                name=task(task_id).name,
            )
            for task_id in serving
        )  # fmt: skip
        service_endpoints = ServiceEndpoints(
            service_id=WEB,
            name="web",
            endpoints=endpoints,
            networks=(NetworkAttachment(network_id=APP, aliases=("also",)),),
            vips=self.service.vips,
        )
        snapshot = ClusterSnapshot(
            self.version, {WEB: service_endpoints}, {}, {APP: entry}, frozenset({APP})
        )
        kernel = self.kernel
        kernel.zones = ZoneBuilder(KernelAddressing()).zones(snapshot)
        kernel.plan = kernel.before = Planner(HERE).plan(snapshot)
        kernel.attached = {
            task_id: AttachRequest(
                task_id=task_id, service_id=WEB, service_name="web", attachments=(ON_APP[task_id],)
            )
            for task_id in serving
        }
        scopes = {task_id: Scope(scope_id=task_id, networks=(APP,)) for task_id in serving}
        kernel.listens = {
            task_id: Listen(scope=scope, address="127.0.0.11", port=53)
            for task_id, scope in scopes.items()
        }

    def check(self, now: float, *, applied: int = 0, quiet_since: float = 0.0) -> list[str]:
        self.traffic.check([NetworkState("w1", self.kernel, self.plane, applied, quiet_since)], now)
        return self.faults

    def why(self, *running: TaskId) -> list[str]:
        return list_connectivity_problems(self.tables, self.node, self.kernel, set(running))


@pytest.fixture
def machine() -> Machine:
    return Machine()


def test_departed_task_may_be_reachable_while_netproxy_lags(
    machine: Machine,
) -> None:
    machine.commit(task(T2, TaskState.SHUTDOWN), at=10.0)
    assert machine.check(10.0 + MAX_LAG_S) == []
    [fault] = machine.check(10.1 + MAX_LAG_S)
    assert "w1 has been fault-free since 0.000, but still routes via" in fault
    assert "to t2, which left at 10.000 in version 6" in fault


def test_allowed_lag_counts_from_healing(
    machine: Machine,
) -> None:
    machine.commit(task(T2, TaskState.SHUTDOWN), at=10.0)
    assert machine.check(100.0, quiet_since=90.0) == []
    assert machine.check(90.1 + MAX_LAG_S, quiet_since=90.0) != []


def test_acknowledged_version_must_be_in_effect(machine: Machine) -> None:
    machine.commit(task(T2, TaskState.SHUTDOWN), at=10.0)
    assert machine.check(10.0, applied=5) == []
    [fault] = machine.check(10.0, applied=6)
    assert "w1 acknowledged 6, but still routes via" in fault
    machine.faults.clear()
    machine.apply_state(T1)
    assert machine.check(100.0, applied=6) == []


def test_names_and_virtual_ips_both_count_as_routes(machine: Machine) -> None:
    network_state = NetworkState("w1", machine.kernel, machine.plane, 0, 0.0)
    machine.kernel.plan = machine.kernel.before = Kernel().plan
    assert machine.traffic.routes_to(task(T2), network_state) == ["a name"]
    machine.apply_state(T1, T2)
    machine.kernel.zones = {}
    routes = machine.traffic.routes_to(task(T2), network_state)
    assert routes == ["a virtual address or an ingress port"]
    machine.apply_state(T1)
    assert machine.traffic.routes_to(task(T2), network_state) == []


def test_reused_address_is_not_a_stale_route(machine: Machine) -> None:
    machine.commit(task(T2, TaskState.SHUTDOWN), at=10.0)
    vip = replace(machine.service.vips[0], address=ON_APP[T2].address)
    machine.commit(replace(machine.service, vips=(vip,)), at=20.0)
    assert machine.check(100.0, applied=10) == []


def test_consistent_machine_has_no_violations(machine: Machine) -> None:
    assert machine.why(T1, T2) == []


def test_machine_violations_are_detected(machine: Machine) -> None:
    kernel = machine.kernel
    del kernel.attached[T2]
    assert machine.why(T1, T2) == [
        "w1: running tasks not attached ['t2']",
        "w1: DNS listeners without a task ['t2']",
    ]
    machine.apply_state(T1, T2)
    del kernel.listens[T1]
    assert machine.why(T1, T2) == ["w1: tasks without DNS ['t1']"]
    machine.apply_state(T1)
    [names, backends] = machine.why(T1)
    assert names.startswith("w1: names app:")
    assert backends.startswith("w1: backends (4097, '10.0.0.2'):")
    machine.apply_state(T1, T2)
    machine.commit(task(T2, TaskState.SHUTDOWN), at=1.0)
    assert "w1: unexpectedly attached tasks ['t2']" in machine.why(T1)


def test_network_without_tasks_is_detected(machine: Machine) -> None:
    plan = machine.kernel.plan
    leftover = replace(plan.networks[0], network_id=NetworkId("left"))
    machine.kernel.plan = dataclasses.replace(plan, networks=(*plan.networks, leftover))
    assert machine.why(T1, T2) == ["w1: networks are ['app', 'left'], expected ['app']"]


def test_scope_without_its_network_resolves_nothing(machine: Machine) -> None:
    listen = machine.kernel.listens[T1]
    machine.kernel.listens[T1] = replace(listen, scope=Scope(scope_id=T1))
    assert machine.why(T1, T2) == ["w1: web resolves for t1 to []"]


def test_duplicate_address_is_detected(machine: Machine) -> None:
    attached = machine.kernel.attached
    duplicate = replace(attached[T1], task_id=TaskId("t3"))
    assert shared_addresses(attached, duplicate) == [T1]
    assert shared_addresses(attached, attached[T1]) == []
