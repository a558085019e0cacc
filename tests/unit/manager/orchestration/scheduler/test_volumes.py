"""Placement of tasks with node-local volumes."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, VolumeId, pairs, replace
from skep.domain.messages.control import RemoveNodeRequest
from skep.domain.project import PROJECT_ATTRIBUTE, UNPRIVILEGED
from skep.domain.rows.holds import VolumeLock
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service, TaskStatus, Volume
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Placement, ServiceMode
from skep.domain.spec.storage import Mount, MountKind, ProjectMount
from skep.domain.volumes import is_node_local
from skep.errors import CallError
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.requirements import find_rejections
from skep.manager.workloads.nodes.core.nodes import remove_node
from tests.support.ledger import build_ledger, copy_on, lost_with, partial_on, with_copies
from tests.support.restores import recover
from tests.unit.manager.build import service
from tests.unit.manager.orchestration.scheduler import support
from tests.unit.manager.orchestration.scheduler.volumes import (
    NODES,
    SchedulerPass,
    placed_at,
    spec_of,
    storage_node,
    volume_mount,
    waiting,
    web,
)


def test_shared_volume_needs_ready_storage_but_does_not_pin_the_task() -> None:
    nodes = [storage_node("n1", ""), storage_node("n2", "none"), storage_node("n3", "ready")]
    spec = spec_of(volume_mount(driver="shared")).task
    [node_id] = support.schedule(support.waiting("t1"), nodes, [], spec).values()
    assert node_id == "n3"
    [explanation] = support.schedule(support.waiting("t1"), nodes[:2], [], spec).values()
    assert explanation == "no suitable node (shared storage not ready on 2 nodes)"
    assert support.schedule(support.waiting("t1"), nodes[:1], [], spec_of(volume_mount()).task) == {
        "t1": "n1"
    }


def test_a_volume_stays_on_the_first_node_of_its_slot() -> None:
    result = SchedulerPass(*NODES, web(volume_mount()), waiting("a"))
    home = result.placements["a"]
    assert result.volumes == {"data": [("web", 1, home)]}


@pytest.mark.parametrize("mode", [ServiceMode.REPLICATED, ServiceMode.GLOBAL])
@pytest.mark.parametrize(
    "mount", [volume_mount(), volume_mount(is_movable=True), volume_mount(driver="shared")]
)
def test_no_task_gets_a_volume_that_is_being_restored(mount: Mount, mode: ServiceMode) -> None:
    lock = VolumeLock(operation_id="r1", activity="restored", is_held=True)
    locked = replace(placed_at("data", ("web", 1, "n1")), lock=lock)
    pending = replace(waiting("a"), pinned_node_id=None if mode.is_counted else NodeId("n1"))
    result = SchedulerPass(storage_node("n1", "ready"), web(mount, mode=mode), locked, pending)
    assert "volume data is being restored" in result.placements["a"]
    partial = with_copies(replace(locked, lock=None), partial_on("n1"))
    result = SchedulerPass(storage_node("n1", "ready"), web(mount, mode=mode), partial, pending)
    assert "restore of volume data was interrupted" in result.placements["a"]


@pytest.mark.parametrize(
    ("kind", "prefix"), [(MountKind.VOLUME, "data-"), (MountKind.BIND, "/srv/")]
)
def test_storage_named_after_its_node_pins_its_slot(kind: MountKind, prefix: str) -> None:
    db = web(Mount(kind=kind, source=prefix + "{{.Node.ID}}", target="/data"), volume_mount("logs"))
    first = SchedulerPass(*NODES, db, waiting("a"))
    home = first.placements["a"]
    assert first.volumes == {f"{prefix}{home}": [("web", 1, home)], "logs": [("web", 1, home)]}

    used = placed_at(f"{prefix}n3", ("web", 1, "n3"))
    assert SchedulerPass(*NODES, db, used, waiting("a")).placements == {"a": "n3"}
    lost = replace(used, ledger=build_ledger(lost_with("n3", "web", 1)))
    assert (
        f"skep volume recover {prefix}n3"
        in SchedulerPass(*NODES[:2], db, lost, waiting("a")).placements["a"]
    )


def test_volume_bound_to_host_path_is_placed_where_that_path_has_data() -> None:
    options = pairs({"type": "none", "o": "bind", "device": "/srv/pg"})
    db, used = web(volume_mount(driver_options=options)), placed_at("/srv/pg", ("web", 1, "n3"))
    assert SchedulerPass(*NODES, db, used, waiting("a")).placements == {"a": "n3"}


def test_new_service_is_placed_with_writable_copy_not_read_only_copy() -> None:
    def place_reader(volume: Volume, node_id: str) -> Volume:
        location = copy_on(node_id, "all", 0, is_read_only=True)
        return with_copies(volume, location)

    data = place_reader(placed_at("data", ("old", 1, "n3")), "n1")
    assert SchedulerPass(*NODES, web(volume_mount()), data, waiting("a")).placements == {"a": "n3"}
    lost = (lost_with("n3", "old", 1),)
    data = place_reader(replace(placed_at("data"), ledger=build_ledger(*lost)), "n1")
    assert (
        "was lost"
        in SchedulerPass(*NODES[:2], web(volume_mount()), data, waiting("a")).placements["a"]
    )


def test_shared_volume_templates_create_a_row_per_slot() -> None:
    mounts = [
        volume_mount(source, driver="shared")
        for source in ("data-{{.Task.Slot}}", "{{.Service.Name}}", "{{.Node.ID}}", "common")
    ]
    result = SchedulerPass(
        storage_node("n1", "ready"), web(*mounts), waiting("a"), waiting("b", slot=2)
    )
    assert result.placements == {"a": "n1", "b": "n1"}
    # "common" is absent because it is created together with the service.
    assert result.volumes == {"data-1": [], "data-2": [], "web": []}


def test_former_locations_are_recorded_until_the_volume_is_removed() -> None:
    """A movable volume leaves files behind; see `remove_volume`."""
    old = placed_at("data", ("web", 1, "n1"), ("web", 2, "n2"))
    result = SchedulerPass(NODES[2], web(volume_mount(is_movable=True)), old, waiting("a"))
    assert result.volumes == {"data": [("web", 2, "n2"), ("web", 1, "n3")]}
    assert result.former_nodes == {"data": ["n1"]}


@pytest.mark.parametrize("driver", ["", "shared"])
def test_per_slot_volumes_count_toward_service_owner_quota(driver: str) -> None:
    service = replace(web(volume_mount("data-{{.Task.Slot}}", driver=driver)), owner="dora")
    result = SchedulerPass(storage_node("n1", "ready"), service, waiting("a"), waiting("b", slot=2))
    assert list(result.volumes) == ["data-1", "data-2"]
    assert result.owners == {"dora"}


def test_slot_returns_to_its_volume_regardless_of_node_load() -> None:
    other_tasks = [
        replace(waiting(f"o{n}", slot=9 + n, service_name="other"), node_id=NodeId("n2"))
        for n in range(5)
    ]
    busy = [
        replace(row, status=replace(row.status, state=TaskState.RUNNING)) for row in other_tasks
    ]
    other = service("s-other", "other", spec=spec_of(name="other"))
    data = placed_at("data", ("web", 1, "n2"))
    result = SchedulerPass(*NODES, web(volume_mount()), other, data, *busy, waiting("a"))
    assert result.placements == {"a": "n2"}


@pytest.mark.parametrize(
    ("changes", "detail"),
    [
        ({"state": NodeState.DOWN}, "1 node not available for new tasks"),
        ({"availability": Availability.DRAIN}, "1 node not available for new tasks"),
    ],
)
def test_a_slot_waits_for_the_node_of_its_volume_and_reports_it(
    changes: dict[str, Any], detail: str
) -> None:
    nodes = [NODES[0], replace(NODES[1], **changes), NODES[2]]
    data = placed_at("data", ("web", 1, "n2"))
    mounts = volume_mount(), replace(volume_mount(), target="/again")
    result = SchedulerPass(*nodes, web(*mounts), data, waiting("a"))
    reason = f"no suitable node (volume data of this slot is on node n2; {detail})"
    assert result.placements == {"a": reason}


def test_explanation_names_the_volume_and_the_conflicting_constraint() -> None:
    data = placed_at("data", ("web", 1, "n2"))
    rule = Placement(constraints=("node.hostname != n2",))
    result = SchedulerPass(*NODES, web(volume_mount(), placement=rule), data, waiting("a"))
    (reason,) = result.placements.values()
    assert "volume data of this slot is on node n2" in reason
    assert "scheduling constraints not satisfied on 1 node" in reason


def test_volume_on_removed_node_does_not_pin_tasks() -> None:
    result = SchedulerPass(
        NODES[0], web(volume_mount()), placed_at("data", ("web", 1, "n9")), waiting("a")
    )
    assert result.placements == {"a": "n1"}
    assert result.volumes == {"data": [("web", 1, "n1")]}


def test_other_slots_are_placed_freely_and_get_their_own_locations() -> None:
    data = placed_at("data", ("web", 1, "n2"))
    result = SchedulerPass(
        *NODES, web(volume_mount()), data, waiting("a", 1), waiting("b", 2), waiting("c", 3)
    )
    assert result.placements["a"] == "n2"
    assert {result.placements["b"], result.placements["c"]} == {"n1", "n3"}
    assert {slot for _, slot, _ in result.volumes["data"]} == {1, 2, 3}


def test_single_replica_returns_to_its_data_under_another_slot_number() -> None:
    """A service can lose its first slot in a scale-down while it does not mount the volume."""
    data = placed_at("data", ("web", 1, "n2"))
    db, removed = web(volume_mount()), replace(waiting("old"), desired_state=DesiredState.REMOVE)
    assert SchedulerPass(*NODES, db, data, removed, waiting("a", 3)).placements["a"] == "n2"


def test_replicas_share_the_volume_of_a_relative_mount() -> None:
    mount = volume_mount(project=ProjectMount(path="data", root="data"))
    attributes = ((PROJECT_ATTRIBUTE, UNPRIVILEGED),)
    row = Volume(id=VolumeId("v"), name="data", project_path="data")
    tasks = (waiting("a", 1), waiting("b", 2), waiting("c", 3))
    result = SchedulerPass(*NODES, web(mount), row, *tasks)
    assert set(result.placements.values()) in ({"n1"}, {"n2"}, {"n3"})
    # An agent that does not run as root would mount the volume without seeding it.
    nodes = [replace(n, description=replace(n.description, attributes=attributes)) for n in NODES]
    seeded = volume_mount(project=ProjectMount(path="data", root="data"), subpath="a")
    assert "to run as root" in SchedulerPass(*nodes, web(seeded), row, *tasks).placements["a"]


def test_templated_volume_has_a_name_per_slot() -> None:
    mount = volume_mount("data-{{.Task.Slot}}")
    two = placed_at("data-2", ("web", 2, "n3"))
    result = SchedulerPass(*NODES, web(mount), two, waiting("a", 1), waiting("b", 2))
    assert result.placements["b"] == "n3"
    assert result.volumes["data-1"] == [("web", 1, result.placements["a"])]


def test_services_that_share_a_new_volume_end_up_together() -> None:
    backup = service("s-backup", "backup", spec=spec_of(volume_mount(), name="backup"))
    result = SchedulerPass(
        *NODES, web(volume_mount()), backup, waiting("a"), waiting("b", service_name="backup")
    )
    assert result.placements["a"] == result.placements["b"] != ""
    assert len(result.volumes["data"]) == 2


def test_movable_volume_does_not_pin_its_task() -> None:
    data = placed_at("data", ("web", 1, "n2"))
    nodes = [NODES[0], replace(NODES[1], state=NodeState.DOWN)]
    result = SchedulerPass(*nodes, web(volume_mount(is_movable=True)), data, waiting("a"))
    assert result.placements == {"a": "n1"}
    assert result.volumes == {"data": [("web", 1, "n1")]}


@pytest.mark.parametrize(
    ("mount", "is_local"),
    [
        (volume_mount(), True),
        (volume_mount(driver="local"), True),
        (volume_mount(driver="local", driver_options=pairs({"type": "tmpfs"})), True),
        (volume_mount(driver="local", driver_options=pairs({"type": "nfs"})), False),
        (volume_mount(driver_options=pairs({"type": "none", "o": "soft,addr=10.0.0.9"})), False),
        (volume_mount(driver="rexray"), False),
        (volume_mount(""), False),
        (Mount(kind=MountKind.BIND, source="/srv", target="/srv"), False),
    ],
)
def test_which_volumes_are_node_local(mount: Mount, is_local: bool) -> None:
    assert is_node_local(mount) is is_local


def data_volume(tx: Transaction) -> Volume:
    volume = tx.named(Volume, "data")
    assert volume is not None
    return volume


def remove_node_in_tx(tables: Tables, ref: str = "n2", *, force: bool = False) -> Transaction:
    tx = Transaction(tables, 1)
    remove_node(tx, RemoveNodeRequest(request_id="r", ref=ref, force=force))
    return tx


def test_removing_a_node_records_its_lost_volumes() -> None:
    tables = Tables()
    down = replace(NODES[1], state=NodeState.DOWN)
    for row in (NODES[0], down, placed_at("data", ("web", 1, "n2"), ("web", 2, "n1"))):
        tables.put(row)
    [volume] = remove_node_in_tx(tables, force=True).all(Volume)
    assert [location.node_id for location in volume.ledger.usable] == ["n1"]
    assert [
        (lost.service_name, lost.slot, lost.copy.node_name) for lost in volume.ledger.waiting
    ] == [("web", 1, "n2")]


@pytest.mark.parametrize(
    ("owner", "slot", "tasks", "is_refused"),
    [
        (web(volume_mount()), 1, [], True),
        # A scaled-down service may be scaled up again, and a removed service may be recreated.
        (web(volume_mount()), 2, [], True),
        (None, 1, [], True),
        (web(volume_mount("other")), 1, [], True),
        (web(volume_mount(is_movable=True)), 1, [], False),
        # Each node has a separate volume.
        (web(volume_mount(), mode=ServiceMode.GLOBAL), 1, [], False),
        (web(volume_mount(), mode=ServiceMode.REPLICATED_JOB), 1, [], True),
        (web(volume_mount()), 1, [TaskState.RUNNING], True),
        (web(volume_mount()), 1, [TaskState.FAILED], True),
        # The node may have started the task after it was last heard from.
        (web(volume_mount()), 1, [TaskState.REJECTED, TaskState.PREPARING], True),
        # Nothing was ever written there.
        (web(volume_mount()), 1, [TaskState.REJECTED], False),
    ],
)
def test_removing_node_with_only_copy_of_a_volume_requires_force(
    owner: Service | None, slot: int, tasks: list[TaskState], *, is_refused: bool
) -> None:
    tables = Tables()
    on_n2 = (
        replace(waiting(f"t{number}"), node_id=NodeId("n2"), status=TaskStatus(state=state))
        for number, state in enumerate(tasks)
    )
    rows = (NODES[0], replace(NODES[1], state=NodeState.DOWN), owner, *on_n2)
    for row in (*rows, placed_at("data", ("web", slot, "n2"))):
        if row is not None:
            tables.put(row)
    if is_refused:
        with pytest.raises(CallError, match="only copy of volumes data \\(used by web\\)"):
            remove_node_in_tx(tables)
    tx = remove_node_in_tx(tables, force=is_refused)
    assert [row.name for row in tx.all(Node)] == ["n1"]
    assert bool(data_volume(tx).ledger.losses) == is_refused


def test_task_waits_for_lost_volume_until_user_intervenes() -> None:
    lost = lost_with("n9", "web", 1)
    volume = replace(placed_at("data"), ledger=build_ledger(lost))
    explanation = (
        "no suitable node (volume data was lost with node n9: join the machine n9 again; or look "
        "for a backup with 'skep volume recover data'; or import an export with 'skep volume "
        "import data FILE'; or start without the data with 'skep volume recover data --empty')"
    )
    result = SchedulerPass(*NODES, web(volume_mount()), volume, waiting("a"))
    assert result.placements == {"a": explanation}
    # Another service would otherwise start with an empty volume.
    db = service("s-db", "db", spec=spec_of(volume_mount(), name="db"))
    assert SchedulerPass(*NODES, db, volume, waiting("b", service_name="db")).placements == {
        "b": explanation
    }
    # Other slots of the service have separate volumes.
    result = SchedulerPass(*NODES, web(volume_mount()), volume, waiting("a"), waiting("c", slot=2))
    assert result.placements == {"a": explanation, "c": "n1"}
    assert SchedulerPass(
        *NODES, web(volume_mount(is_movable=True)), volume, waiting("a")
    ).placements == {"a": "n1"}


def test_lost_volume_is_restored_on_the_node_of_its_slots_other_volumes() -> None:
    tables = Tables()
    lost = (lost_with("n9", "web", 1),)
    web_service = web(volume_mount(), volume_mount("logs"))
    for row in (*NODES, web_service, replace(placed_at("data"), ledger=build_ledger(*lost))):
        tables.put(row)
    rejections = find_rejections(tables, [waiting("a")])
    assert {node_id for node_id, why in rejections.items() if why is None} == {"n1", "n2", "n3"}
    tables.put(placed_at("logs", ("web", 1, "n2")))
    rejections = find_rejections(tables, [waiting("a")])
    assert {node_id for node_id, why in rejections.items() if why is None} == {"n2"}


@pytest.mark.parametrize(("node", "where"), [("", "n1"), ("n3", "n3")])
def test_lost_volume_can_be_recovered(node: str, where: str) -> None:
    lost = lost_with("n9", "web", 1)
    tables = Tables()
    for row in (*NODES, web(volume_mount()), replace(placed_at("data"), ledger=build_ledger(lost))):
        tables.put(row)
    tx = Transaction(tables, 1)
    recover(tx, "data", "existing" if node else "empty", node)
    volume = data_volume(tx)
    assert SchedulerPass(*NODES, web(volume_mount()), volume, waiting("a")).placements == {
        "a": where
    }
    with pytest.raises(CallError, match="has no data that is lost"):
        recover(tx, "data", "existing" if node else "empty", node)


def test_a_pinned_task_uses_the_volume_of_its_node() -> None:
    data = placed_at("data", ("web", 2, "n1"), ("db", 1, "n3"))
    on_n1 = replace(waiting("a"), pinned_node_id=NodeId("n1"))
    on_n2 = replace(waiting("b", slot=2), pinned_node_id=NodeId("n2"))
    result = SchedulerPass(*NODES, web(volume_mount()), data, on_n1, on_n2)
    assert result.placements == {"a": "n1", "b": "n2"}
    # The volume has one location per node, with the number of the node's current slot.
    assert result.volumes == {"data": [("db", 1, "n3"), ("web", 1, "n1"), ("web", 2, "n2")]}
