"""What a task requires of its node, read from its service and revision."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest

from skep.domain.base import NetworkId, NodeId, ServiceId, replace
from skep.domain.messages.control import WatchAction
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Network, Object, Revision, Task, Volume, revision_id
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import (
    NetworkSpec,
    NetworkUse,
    Port,
    PortMode,
    Protocol,
    Resources,
    RunSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.system_memory import SYSTEM_MEMORY_LABEL, check_system_memory_label
from skep.errors import Rejected
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.command import Change, Database
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.actor import Scheduler, place_pending
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.task_requirements import HostPort
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.orchestration.scheduler.support import reserving, usage_of

HOST = Port(target=80, published=8080, mode=PortMode.HOST)
DYNAMIC = Port(target=81, mode=PortMode.HOST)
INGRESS = Port(target=82, published=8082)
TCP = Protocol.TCP


def port_requirements(subject: Task, *rows: Object) -> tuple[tuple[HostPort, ...], bool] | None:
    tables = Tables()
    for row in rows:
        tables.put(row)
    requirements = RequirementsReader(tables).read(subject)
    if requirements is None:
        return None
    assert requirements.task is subject
    return requirements.host_ports, requirements.awaits_port


def test_task_on_encrypted_network_requires_encryption() -> None:
    spec = TaskSpec(run=RunSpec(command=("web",)), networks=(NetworkUse(network="back"),))
    web = service(spec=replace(service_spec(), task=spec))
    for is_encrypted in (True, False):
        network_spec = NetworkSpec(name="back", is_encrypted=is_encrypted)
        tables = Tables()
        for row in (web, Network(id=NetworkId("n"), name="back", spec=network_spec)):
            tables.put(row)
        requirements = RequirementsReader(tables).read(task())
        assert requirements is not None
        assert requirements.is_encrypted is is_encrypted


def make_revision(number: int, *ports: Port) -> Revision:
    return Revision(
        id=revision_id(ServiceId("s1"), number),
        service_id=ServiceId("s1"),
        number=number,
        task_revision=number,
        spec=service_spec(ports=ports),
        principal=CLUSTER_PRINCIPAL,
    )


def test_host_ports_are_required_but_ingress_ports_are_not() -> None:
    web = service(spec=service_spec(ports=(HOST, INGRESS)))
    assert port_requirements(task(), web) == (((8080, TCP),), False)


def test_dynamic_host_port_uses_number_allocated_to_service() -> None:
    web = service(spec=service_spec(ports=(HOST, DYNAMIC)))
    assert port_requirements(task(), web) == (((8080, TCP),), True)
    filled = replace(web, ports=(HOST, replace(DYNAMIC, published=30_007)))
    assert port_requirements(task(), filled) == (((8080, TCP), (30_007, TCP)), False)
    other = replace(web, ports=(HOST, replace(DYNAMIC, published=30_007, mode=PortMode.INGRESS)))
    assert port_requirements(task(), other) == (((8080, TCP),), True)


def test_older_task_uses_its_own_revision() -> None:
    web = service(spec=service_spec(ports=(HOST,)), revision=3, task_revision=3)
    moved = replace(HOST, published=9090)
    assert port_requirements(task(revision=2), web, make_revision(2, moved)) == (
        ((9090, TCP),),
        False,
    )
    assert port_requirements(task(revision=3), web, make_revision(3, moved)) == (
        ((8080, TCP),),
        False,
    )
    assert port_requirements(task(revision=2), web) is None
    assert port_requirements(task(revision=2), make_revision(2, moved)) == (((9090, TCP),), False)


def test_tasks_of_one_revision_are_looked_up_once() -> None:
    web = service(spec=service_spec(ports=(HOST,)))
    tables = Tables()
    tables.put(web)
    reader = RequirementsReader(tables)
    first = reader.read(task("a"))
    tables.remove(type(web), web.id)
    second = reader.read(task("b"))
    assert first is not None
    assert second is not None
    assert (second.task.id, second.host_ports) == ("b", first.host_ports)


def run_pass(*rows: Object, suspicious: Collection[str] = ()) -> dict[str, str]:
    """Run one scheduler pass, and return each pending task's node or explanation."""
    tables = Tables()
    for row in rows:
        tables.put(row)
    may_be_lost = frozenset(map(NodeId, suspicious))
    written = place_pending(Transaction(tables, 1), usage_of(tables), lambda: "new", may_be_lost)
    return {placed.task.id: placed.node_id or placed.explanation for placed in written}


def test_a_node_that_may_be_lost_is_used_only_if_no_other_is_suitable() -> None:
    rows = service(), task("a", TaskState.PENDING), node("n1")
    used = task("b", TaskState.RUNNING, slot=2, node_id=NodeId("n2"))
    assert run_pass(*rows, node("n2"), used) == {"a": "n1"}
    assert run_pass(*rows, node("n2"), used, suspicious=["n1"]) == {"a": "n2"}
    assert run_pass(*rows, suspicious=["n1"]) == {"a": "n1"}


def test_placed_task_awaiting_a_port_still_holds_its_resources() -> None:
    big = TaskSpec(run=RunSpec(command=("serve",)), reservations=Resources(cpu_nano=3_000_000_000))
    grown = replace(service_spec(), task=big, ports=(DYNAMIC,))
    first, second = (
        service("s1", "web", spec=grown),
        service("s2", "api", spec=replace(grown, name="api", ports=())),
    )
    running = task("a", TaskState.RUNNING, node_id=NodeId("n1"))
    pending = task("b", TaskState.PENDING, service_id=ServiceId("s2"))
    assert run_pass(first, second, running, pending, node()) == {
        "b": "no suitable node (insufficient resources on 1 node)"
    }


def test_pending_task_with_desired_state_shutdown_is_skipped() -> None:
    unwanted = task("a", TaskState.PENDING, DesiredState.SHUTDOWN)
    wanted = task("b", TaskState.PENDING, slot=2)
    assert run_pass(service(), unwanted, wanted, node()) == {"b": "n1"}


def test_services_with_same_host_port_never_share_a_node() -> None:
    specs = [service_spec(name, ports=(HOST,)) for name in ("web", "api")]
    services = [service(f"s{n}", spec.name, spec=spec) for n, spec in enumerate(specs, start=1)]
    running = task("a", TaskState.RUNNING, node_id=NodeId("n1"))
    pending = [
        task(id_, TaskState.PENDING, service_id=ServiceId("s2"), slot=slot)
        for slot, id_ in enumerate("bc", start=1)
    ]
    assert run_pass(*services, running, *pending, node("n1"), node("n2")) == {
        "b": "n2",
        "c": "no suitable node (host-mode port already in use on 2 nodes)",
    }


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (task(state=TaskState.NEW), False),
        (task(state=TaskState.PENDING), True),
        (task(state=TaskState.RUNNING), False),
        # It still holds its resources and ports, but no longer counts as a replica on its node.
        (task(state=TaskState.RUNNING, desired=DesiredState.SHUTDOWN), True),
        (task(state=TaskState.FAILED), True),
        (service(), True),
        (node(), True),
        (make_revision(1), False),
    ],
    ids=("new", "waits", "runs", "is stopped", "has ended", "service", "node", "revision"),
)
def test_changes_that_may_free_capacity_start_a_pass(row: Object, expected: bool) -> None:
    nothing: Any = None
    store: Any = Database()
    scheduler = Scheduler(nothing, key_queue("scheduler"), store, 1)
    change = Change(version=2, action=WatchAction.UPDATE, row=row, old=None)
    starts = type(row) in scheduler.kinds and bool(scheduler.keys_for(change))
    assert starts == expected


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ('shop_{{"data"}}', ["shop_data"]),
        ('shop_x{{"/../bank_data"}}', []),
        ('{{"/srv"}}', []),
        ('{{"/srv/"}}{{.Node.ID}}', []),
    ],
)
def test_a_template_creates_a_row_only_for_a_valid_volume_name(
    source: str, names: list[str]
) -> None:
    mount = Mount(kind=MountKind.VOLUME, source=source, target="/v")
    spec = replace(service_spec(), task=TaskSpec(run=RunSpec(command=("web",), mounts=(mount,))))
    tables = Tables()
    for row in (service(spec=spec), task("a", TaskState.PENDING), node("n1")):
        tables.put(row)
    tx = Transaction(tables, 1)
    [placed] = place_pending(tx, usage_of(tables), lambda: "new", frozenset())
    assert placed.node_id == "n1"
    assert [volume.name for volume in tx.all(Volume)] == names


@pytest.mark.parametrize(("old_bytes", "is_placed"), [(99, False), (100, True), (101, True)])
def test_only_replacements_may_use_system_memory(old_bytes: int, is_placed: bool) -> None:
    old, new = (
        replace(service_spec(), task=reserving(memory_bytes=size)) for size in (old_bytes, 100)
    )
    placed = run_pass(
        node("n1", labels=((SYSTEM_MEMORY_LABEL, "999G"),)),
        service(spec=new),
        replace(make_revision(7), spec=old),
        task("old", TaskState.FAILED, slot=2, revision=7, node_id=NodeId("lost")),
        *(task(f"t{slot}", TaskState.PENDING, slot=slot) for slot in (1, 2, 3)),
    )
    blocked = "no suitable node (remaining memory is reserved for the system on 1 node)"
    assert placed == {"t1": blocked, "t2": "n1" if is_placed else blocked, "t3": blocked}


@pytest.mark.parametrize("text", ["", "512", "-1M", "much"])
def test_invalid_system_memory_is_rejected(text: str) -> None:
    with pytest.raises(Rejected, match="such as 512M"):
        check_system_memory_label(((SYSTEM_MEMORY_LABEL, text),), "labels")
