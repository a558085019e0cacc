"""Placement of groups of services that share namespaces."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from skep.domain.base import NodeId, ServiceId, StackId, TaskId, VolumeId, pairs, replace
from skep.domain.rows.holds import ServiceHold, VolumeLock
from skep.domain.rows.objects import Object, Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    Placement,
    Port,
    PortMode,
    Resources,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.actor import place_pending
from skep.manager.orchestration.scheduler.core.filters import excludes_successor, incompatibility
from skep.manager.orchestration.scheduler.core.requirements import (
    RequirementsReader,
    has_capacity,
    is_pinned,
)
from skep.manager.orchestration.scheduler.core.usage import Usage
from skep.manager.workloads.resources.core.drains import list_drain_warnings
from tests.support.ledger import build_ledger, copy_on, lost_with
from tests.unit.manager.build import GIB, node, task
from tests.unit.manager.orchestration.scheduler.support import labeled

STACK_ID = StackId("shop")
FULL = "insufficient resources on 1 node"


def member(name: str, owner: str = "", gib: int = 0, volume: str = "", **fields: Any) -> Service:
    """Return a service that joins the PID namespace of `owner`. Other fields set its placement."""
    run = RunSpec(
        command=("serve",),
        container=ContainerSpec(pid=owner and f"service:{owner}"),
        mounts=(Mount(kind=MountKind.VOLUME, source=volume, target="/data"),) if volume else (),
    )
    counts = {key: fields.pop(key) for key in ("ports", "replicas") if key in fields}
    reservations = Resources(memory_bytes=gib * GIB or None)
    spec = TaskSpec(run=run, reservations=reservations, placement=Placement(**fields))
    return Service(
        id=ServiceId(name),
        name=name,
        spec=ServiceSpec(name=name, task=spec, **counts),
        stack_id=STACK_ID,
    )


def pending(id_: str, *owners: str, **changes: Any) -> Task:
    """Return a task with an ID such as "app.2" or "app.2.next"."""
    name, slot, *_ = id_.split(".")
    row = task(id_, TaskState.PENDING, service_id=name, service_name=name, slot=int(slot))
    return replace(row, owner_task_ids=tuple(map(TaskId, owners)), **changes)


def stored(name: str, service: str, node_id: str, slot: int = 1) -> Volume:
    location = copy_on(node_id, service, slot)
    return Volume(id=VolumeId(name), name=name, ledger=build_ledger(location))


def deploying(*services: Service, waiting: tuple[str, ...] = ()) -> Stack:
    changes = tuple(ServiceChange(name=s.name, is_waiting=s.name in waiting) for s in services)
    return Stack(
        id=STACK_ID,
        name="shop",
        spec=StackSpec(name="shop", services=tuple(service.spec for service in services)),
        update=StackUpdate(state=UpdateState.UPDATING, revision=1, services=changes),
    )


class Cluster:
    """Tables with a scheduler whose index is maintained incrementally, and verified."""

    def __init__(self, *rows: Object) -> None:
        self.tables, self._usage = Tables(), Usage()
        self.put(*rows)

    def put(self, *rows: Object) -> dict[str, str]:
        """Write rows, run the scheduler, and return the node or error of each changed task."""
        steps = [(self.tables.get(type(row), row.id), row) for row in rows]
        for row in rows:
            self.tables.put(row)
        for old, row in steps:
            self._usage.change(self.tables, old, row)
        self._usage.settle(self.tables)
        self._usage.retry_at_ns = 0
        index = SimpleNamespace(at=lambda _: self._usage, record_write=lambda _: None)
        tx = Transaction(self.tables, 1)
        written = place_pending(tx, cast("LiveIndex[Usage]", index), lambda: "new")
        for _, after in list(tx.rows()):
            assert after is not None
            self.tables.put(after)
        self._usage.check(self.tables)
        return {result.task.id: result.node_id or result.explanation for result in written}

    def task(self, id_: str) -> Task:
        row = self.tables.get(Task, id_)
        assert row is not None
        return row

    def failed(self, id_: str) -> Task:
        row = self.task(id_)
        status = replace(row.status, state=TaskState.FAILED)
        return replace(row, desired_state=DesiredState.SHUTDOWN, status=status)


def test_chain_follows_its_root_regardless_of_age() -> None:
    cluster = Cluster(node("n1"), node("n2"), member("z"), member("b", "z"), member("a", "b"))
    placed = cluster.put(pending("a.1", "b.1"), pending("b.1", "z.1"), pending("z.1"))
    assert placed == {"z.1": "n1", "b.1": "n1", "a.1": "n1"}


def test_dependent_waits_for_its_owner() -> None:
    cluster = Cluster(member("vpn"), member("app", "vpn"))
    assert cluster.put(pending("app.1", "vpn.1")) == {}
    assert cluster.put(pending("vpn.1")) == {"vpn.1": "no suitable node"}
    assert cluster.put() == {"app.1": "waiting for vpn.1: no suitable node"}
    assert cluster.put(node("n1")) == {"vpn.1": "n1", "app.1": "n1"}


def test_dependent_names_the_operation_that_holds_its_owner() -> None:
    vpn, hold = member("vpn"), ServiceHold(operation_id="move", reason="volume data is being moved")
    cluster = Cluster(node("n1"), replace(vpn, holds=(hold,)), member("app", "vpn"))
    placed = cluster.put(pending("vpn.1"), pending("app.1", "vpn.1"))
    assert placed == {"app.1": "waiting for its owner: volume data is being moved"}
    assert cluster.put(vpn) | cluster.put() == {"vpn.1": "n1", "app.1": "n1"}


def test_reservations_are_summed_and_the_blocking_member_is_named() -> None:
    cluster = Cluster(node("n1"), member("vpn", gib=2), member("app", "vpn", gib=3))
    assert cluster.put(pending("vpn.1")) == {"vpn.1": f"no suitable node (app: {FULL})"}
    assert cluster.put(member("app", "vpn", gib=2)) == {"vpn.1": "n1"}


def test_constraints_of_all_members_apply() -> None:
    cluster = Cluster(
        labeled("n1", a="1"),
        labeled("n2", b="1"),
        member("vpn", constraints=("node.labels.a==1",)),
        member("app", "vpn", constraints=("node.labels.b==1",)),
    )
    unmet = "scheduling constraints not satisfied on 1 node"
    assert cluster.put(pending("vpn.1")) == {"vpn.1": f"no suitable node ({unmet}; app: {unmet})"}
    root = RequirementsReader(cluster.tables).without_storage(pending("vpn.1"))
    assert root is not None
    assert incompatibility(labeled("n1", a="1"), root) == f"app: {unmet}"
    assert cluster.put(labeled("n3", a="1", b="1")) == {"vpn.1": "n3"}


@pytest.mark.parametrize(
    "fields",
    [
        {"max_replicas_per_node": 1},
        {"ports": (Port(target=80, published=80, mode=PortMode.HOST),)},
        {"gib": 3},
    ],
)
def test_limits_of_a_dependent_apply_before_its_tasks_exist(fields: dict[str, Any]) -> None:
    cluster = Cluster(node("n1"), member("vpn"), member("app", "vpn", **fields))
    placed = cluster.put(pending("vpn.1"), pending("vpn.2"))
    assert placed["vpn.1"] == "n1"
    assert placed["vpn.2"].startswith("no suitable node (app: ")
    assert cluster.put(pending("app.1", "vpn.1")) == {"app.1": "n1"}
    root = RequirementsReader(cluster.tables).without_storage(pending("vpn.1"))
    assert root is not None
    assert excludes_successor(root) == ("ports" in fields)


def test_capacity_is_kept_for_a_dependent_that_restarts() -> None:
    cluster = Cluster(node("n1"), member("vpn"), member("app", "vpn", gib=3), member("x", gib=2))
    cluster.put(pending("vpn.1"), pending("app.1", "vpn.1"))
    placed = cluster.put(cluster.failed("app.1"), pending("x.1"))
    assert placed == {"x.1": f"no suitable node ({FULL})"}
    assert cluster.put(pending("app.1.next", "vpn.1")) == {"app.1.next": "n1"}


def test_stopped_dependent_frees_its_capacity() -> None:
    app = member("app", "vpn", gib=3)
    cluster = Cluster(node("n1"), member("vpn"), app, member("x", gib=2), pending("vpn.1"))
    assert cluster.put(pending("x.1")) == {"x.1": f"no suitable node ({FULL})"}
    assert cluster.put(replace(app, is_stopped=True)) == {"x.1": "n1"}


def test_capacity_is_kept_for_a_dependent_that_a_deploy_has_yet_to_create() -> None:
    vpn, app = member("vpn"), member("app", "vpn", gib=3, constraints=("node.hostname==n2",))
    other = member("x", gib=2, constraints=("node.hostname==n2",))
    cluster = Cluster(node("n1"), node("n2"), vpn, other, deploying(vpn, app, waiting=("app",)))
    assert cluster.put(pending("vpn.1")) == {"vpn.1": "n2"}
    assert FULL in cluster.put(pending("x.1"))["x.1"]
    assert cluster.put(app, deploying(vpn, app), pending("app.1", "vpn.1")) == {"app.1": "n2"}


@pytest.mark.parametrize(("owner", "expected"), [("", "n2"), ("vpn", "n1")])
def test_root_is_placed_by_the_spec_with_which_a_waiting_service_joins_it(
    owner: str, expected: str
) -> None:
    old = member("app", owner, constraints=("node.hostname==n1",))
    vpn, new = member("vpn"), member("app", "vpn", constraints=("node.hostname==n2",))
    cluster = Cluster(node("n1"), node("n2"), vpn, old, deploying(vpn, new, waiting=("app",)))
    assert cluster.put(pending("vpn.1")) == {"vpn.1": expected}


def test_oversized_dependent_does_not_block_the_others() -> None:
    cluster = Cluster(node("n1"), member("vpn"), member("app", "vpn", gib=1), pending("vpn.1"))
    placed = cluster.put(
        member("big", "vpn", gib=5), pending("big.1", "vpn.1"), pending("app.1", "vpn.1")
    )
    assert placed == {
        "app.1": "n1",
        "big.1": f"no suitable node (it must run with vpn.1 on node n1; {FULL})",
    }


def full_node() -> Cluster:
    rows = node("n1"), member("vpn", gib=1), member("a", "vpn", gib=1), member("b", "a", gib=2)
    return Cluster(*rows, pending("vpn.1"), pending("a.1", "vpn.1"), pending("b.1", "a.1"))


def test_restarted_root_takes_over_the_capacity_of_the_old_dependents() -> None:
    cluster = full_node()
    assert cluster.put(cluster.failed("vpn.1"), pending("vpn.1.next")) == {"vpn.1.next": "n1"}


def test_instance_is_replaced_in_place_on_a_full_node() -> None:
    cluster = full_node()
    assert has_capacity(cluster.tables, NodeId("n1"), pending("vpn.1.next"))
    assert has_capacity(cluster.tables, NodeId("n1"), pending("b.1.next", "a.1"))
    assert not has_capacity(cluster.tables, NodeId("n1"), pending("vpn.2"))
    placed = cluster.put(
        pending("vpn.1.next", desired_state=DesiredState.READY),
        pending("a.1.next", "vpn.1.next"),
        pending("b.1.next", "a.1.next"),
    )
    assert placed == {"vpn.1.next": "n1", "a.1.next": "n1", "b.1.next": "n1"}


def test_root_follows_the_data_of_a_dependent() -> None:
    rows = node("n1"), node("n2"), member("vpn"), member("app", "vpn", volume="data")
    cluster = Cluster(*rows, stored("data", "app", "n2"))
    assert cluster.put(pending("vpn.1")) == {"vpn.1": "n2"}
    assert is_pinned(cluster.tables, RequirementsReader(cluster.tables).read(pending("vpn.1")))


def test_locked_volume_delays_a_dependent_without_moving_its_group() -> None:
    lock = VolumeLock(operation_id="backup", activity="backed up", is_held=True)
    volume = replace(stored("data", "app", "n2"), lock=lock)
    cluster = Cluster(node("n1"), node("n2"), member("vpn"), member("app", "vpn", volume="data"))
    placed = cluster.put(volume, pending("vpn.1"), pending("app.1", "vpn.1"))
    assert placed["vpn.1"] == "n2"
    assert "is being backed up" in placed["app.1"]
    assert has_capacity(cluster.tables, NodeId("n2"), cluster.task("app.1"))
    assert not has_capacity(cluster.tables, NodeId("n1"), cluster.task("app.1"))


def test_drain_names_the_members_that_stay_with_the_data_of_another() -> None:
    rows = node("n1"), node("n2"), member("vpn"), member("app", "vpn", volume="data")
    cluster = Cluster(*rows, stored("data", "app", "n1"))
    cluster.put(pending("vpn.1"), pending("app.1", "vpn.1"))
    assert list_drain_warnings(cluster.tables, [node("n1")]) == [
        "app.1 is down until n1 is active again, because data exists only on that node",
        "vpn.1 cannot run elsewhere either: the group includes app.1",
    ]
    assert list_drain_warnings(cluster.tables, [node("n1")], moved={"data"}) == []


def test_dependent_never_starts_away_from_its_data() -> None:
    cluster = Cluster(node("n1"), node("n2"), member("vpn"), pending("vpn.1"))
    rows = member("app", "vpn", volume="data"), stored("data", "app", "n2")
    assert cluster.put(*rows, pending("app.1", "vpn.1")) == {
        "app.1": "no suitable node (it must run with vpn.1 on node n1; "
        "volume data of this slot is on node n2)"
    }


def test_root_waits_for_the_lost_data_of_a_dependent() -> None:
    lost = lost_with("gone", "app", 1)
    volume = Volume(id=VolumeId("data"), name="data", ledger=build_ledger(lost))
    cluster = Cluster(node("n1"), member("vpn"), member("app", "vpn", volume="data"), volume)
    assert cluster.put(pending("vpn.1"))["vpn.1"].startswith("no suitable node (app: volume data")
    cause = cluster.task("vpn.1").status.cause
    assert cause is not None
    assert cause.is_data_lost


def test_global_dependent_keeps_its_capacity_under_another_slot_number() -> None:
    cluster = Cluster(node("n1"), member("vpn"), member("app", "vpn", gib=2), member("x", gib=2))
    root, app = (
        pending("vpn.1", pinned_node_id="n1"),
        pending("app.7", "vpn.1", pinned_node_id="n1"),
    )
    assert set(cluster.put(root, app, pending("x.1")).values()) == {"n1"}


def test_spread_preferences_of_a_dependent_apply() -> None:
    zones = (node(f"n{n}", labels=pairs({"zone": zone})) for n, zone in enumerate("aab", start=1))
    app = member("app", "vpn", preferences=("node.labels.zone",))
    placed = Cluster(*zones, member("vpn"), app).put(pending("vpn.1"), pending("vpn.2"))
    assert sorted(placed.values()) == ["n1", "n3"]
