"""The simulator's own checkers of networks: each must find what it is for."""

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
from skep.manager.store.core.command import Change
from skep.manager.store.core.tables import Tables
from skep.netproxy.core.addressing import KernelAddressing
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.protocol import Listen
from skep.netproxy.dns.core.zones import Scope
from skep.netproxy.kernel.core.plan import Planner
from skep.netproxy.network.core.names import ZoneBuilder
from tests.sim.checkers.connectivity import why_not_connected
from tests.sim.checkers.traffic import BEHIND_S, NetworkState, TrafficChecker, shared_addresses
from tests.sim.cluster.plane import FakePlane, Kernel, PlaneBehavior

APP, WEB, HERE = NetworkId("app"), ServiceId("web"), NodeId("w1")
T1, T2 = TaskId("t1"), TaskId("t2")
ON_APP = {each: Attachment(network_id=APP, address=f"10.0.0.{n}") for n, each in ((3, T1), (4, T2))}


def task(task_id: TaskId, state: TaskState = TaskState.RUNNING) -> Task:
    wanted = DesiredState.RUNNING if state is TaskState.RUNNING else DesiredState.SHUTDOWN
    return Task(
        id=task_id,
        service_id=WEB,
        service_name="web",
        revision=1,
        slot=1 if task_id == T1 else 2,
        desired_state=wanted,
        status=TaskStatus(state=state),
        node_id=HERE,
        attachments=(ON_APP[task_id],),
    )


class Machine:
    """A store and one machine, both in order; tests then break one of them."""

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
        self.put_in_force(T1, T2)

    def commit(self, row: Network | Node | Service | Task, at: float) -> None:
        self.version += 1
        self.tables.put(row)
        change = Change(self.version, WatchAction.UPDATE, row, None)
        self.traffic.applied([change], self.tables, at, self.version)

    def put_in_force(self, *serving: TaskId) -> None:
        """Apply the managers' state as a netproxy does, with these tasks behind the service."""
        entry = NetworkEntry(network_id=APP, name="app", vni=4097, subnet="10.0.0.0/24")
        endpoints = tuple(
            Endpoint(
                task_id=each, node_id=HERE, address="", attachments=(ON_APP[each],),
                name=task(each).name,
            )
            for each in serving
        )  # fmt: skip
        word = ServiceEndpoints(
            service_id=WEB,
            name="web",
            endpoints=endpoints,
            networks=(NetworkAttachment(network_id=APP, aliases=("also",)),),
            vips=self.service.vips,
        )
        snapshot = ClusterSnapshot(self.version, {WEB: word}, {}, {APP: entry}, frozenset({APP}))
        kernel = self.kernel
        kernel.zones = ZoneBuilder(KernelAddressing()).zones(snapshot)
        kernel.plan = kernel.before = Planner(HERE).plan(snapshot)
        kernel.attached = {
            each: AttachRequest(
                task_id=each, service_id=WEB, service_name="web", attachments=(ON_APP[each],)
            )
            for each in serving
        }
        scopes = {each: Scope(scope_id=each, networks=(APP,)) for each in serving}
        kernel.listens = {
            each: Listen(scope=scope, address="127.0.0.11", port=53)
            for each, scope in scopes.items()
        }

    def check(self, now: float, *, applied: int = 0, quiet_since: float = 0.0) -> list[str]:
        self.traffic.check([NetworkState("w1", self.kernel, self.plane, applied, quiet_since)], now)
        return self.faults

    def why(self, *running: TaskId) -> list[str]:
        return why_not_connected(self.tables, self.node, self.kernel, set(running))


@pytest.fixture
def machine() -> Machine:
    return Machine()


def test_a_task_that_has_left_may_be_reached_while_a_netproxy_is_behind(
    machine: Machine,
) -> None:
    machine.commit(task(T2, TaskState.SHUTDOWN), at=10.0)
    assert machine.check(10.0 + BEHIND_S) == []
    [fault] = machine.check(10.1 + BEHIND_S)
    assert "w1 has been quiet since 0.000, and leads by" in fault
    assert "to t2, which left at 10.000 by 6" in fault


def test_a_netproxy_that_was_cut_off_gets_its_time_after_healing(
    machine: Machine,
) -> None:
    machine.commit(task(T2, TaskState.SHUTDOWN), at=10.0)
    assert machine.check(100.0, quiet_since=90.0) == []
    assert machine.check(90.1 + BEHIND_S, quiet_since=90.0) != []


def test_what_is_acknowledged_is_so_at_once(machine: Machine) -> None:
    machine.commit(task(T2, TaskState.SHUTDOWN), at=10.0)
    assert machine.check(10.0, applied=5) == []
    [fault] = machine.check(10.0, applied=6)
    assert "w1 acknowledged 6, and leads by" in fault
    machine.faults.clear()
    machine.put_in_force(T1)
    assert machine.check(100.0, applied=6) == []


def test_names_and_virtual_addresses_each_lead_to_a_task(machine: Machine) -> None:
    network_state = NetworkState("w1", machine.kernel, machine.plane, 0, 0.0)
    machine.kernel.plan = machine.kernel.before = Kernel().plan
    assert machine.traffic.ways_to(task(T2), network_state) == ["a name"]
    machine.put_in_force(T1, T2)
    machine.kernel.zones = {}
    ways = machine.traffic.ways_to(task(T2), network_state)
    assert ways == ["a virtual address or an ingress port"]
    machine.put_in_force(T1)
    assert machine.traffic.ways_to(task(T2), network_state) == []


def test_a_reused_address_belongs_to_the_new_task(machine: Machine) -> None:
    machine.commit(task(T2, TaskState.SHUTDOWN), at=10.0)
    vip = replace(machine.service.vips[0], address=ON_APP[T2].address)
    machine.commit(replace(machine.service, vips=(vip,)), at=20.0)
    assert machine.check(100.0, applied=10) == []


def test_a_correct_machine_has_no_violation(machine: Machine) -> None:
    assert machine.why(T1, T2) == []


def test_a_violation_on_a_machine_is_found(machine: Machine) -> None:
    kernel = machine.kernel
    del kernel.attached[T2]
    assert machine.why(T1, T2) == [
        "w1: not attached are ['t2']",
        "w1: names are answered for no task at ['t2']",
    ]
    machine.put_in_force(T1, T2)
    del kernel.listens[T1]
    assert machine.why(T1, T2) == ["w1: names are not answered for ['t1']"]
    machine.put_in_force(T1)
    [names, leads] = machine.why(T1)
    assert names.startswith("w1: names app:")
    assert leads.startswith("w1: leads (4097, '10.0.0.2'):")
    machine.put_in_force(T1, T2)
    machine.commit(task(T2, TaskState.SHUTDOWN), at=1.0)
    assert "w1: attached are, and should not be, ['t2']" in machine.why(T1)


def test_a_network_without_tasks_is_found(machine: Machine) -> None:
    plan = machine.kernel.plan
    left = replace(plan.networks[0], network_id=NetworkId("left"))
    machine.kernel.plan = dataclasses.replace(plan, networks=(*plan.networks, left))
    assert machine.why(T1, T2) == ["w1: networks ['app', 'left'] are there, not ['app']"]


def test_a_scope_without_its_network_resolves_nothing(machine: Machine) -> None:
    listen = machine.kernel.listens[T1]
    machine.kernel.listens[T1] = replace(listen, scope=Scope(scope_id=T1))
    assert machine.why(T1, T2) == ["w1: web leads t1 to []"]


def test_two_tasks_with_one_address_are_found(machine: Machine) -> None:
    attached = machine.kernel.attached
    heir = replace(attached[T1], task_id=TaskId("t3"))
    assert shared_addresses(attached, heir) == [T1]
    assert shared_addresses(attached, attached[T1]) == []
