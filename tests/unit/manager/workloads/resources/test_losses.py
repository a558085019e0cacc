"""After a cluster restore, tasks wait for a decision about their data."""

from __future__ import annotations

import pytest

from skep.domain.base import ClusterId, VolumeId, replace
from skep.domain.rows.objects import Cluster, Object, Volume
from skep.domain.spec.service import ServiceMode
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.losses import resolve_loss, restore_database
from skep.manager.workloads.resources.core.volumes import describe_usage
from tests.unit.manager.orchestration.scheduler.volumes import (
    NODES,
    SchedulerPass,
    placed_at,
    storage_node,
    volume_mount,
    waiting,
    web,
)

BIND = Mount(kind=MountKind.BIND, source="/srv/pg", target="/data")
NFS = volume_mount(driver_options=(("type", "nfs"),))
BIND_ROW = replace(placed_at("/srv/pg", ("web", 1, "n2")), driver="bind")
SHARED_ROW = Volume(id=VolumeId("data"), name="data", driver=SHARED)


def restored(*rows: Object) -> list[Volume]:
    old = Database()
    for row in (Cluster(id="old"), *NODES, *rows):
        old.tables.put(row)
    return list(restore_database(old, ClusterId("new"), 0, 1).tables.all(Volume))


@pytest.mark.parametrize(
    ("rows", "reason"),
    [
        ((web(volume_mount()), placed_at("data", ("web", 1, "n2"))), "was lost with node n2"),
        ((web(BIND), BIND_ROW), "bind mount /srv/pg was lost with node n2"),
        ((web(volume_mount(driver=SHARED)), SHARED_ROW), "predates the cluster restore"),
        ((web(NFS, stop_after_disconnect_ns=10**10),), "predates the cluster restore"),
    ],
)
def test_task_waits_until_its_data_is_restored(rows: tuple[Object, ...], reason: str) -> None:
    [volume], node = restored(*rows), storage_node("n1", "ready")
    blocked = SchedulerPass(node, rows[0], volume, waiting("a"))
    assert reason in blocked.placements["a"]
    assert describe_usage(blocked.tables, volume) == ""
    resolved = resolve_loss(
        Transaction(blocked.tables, 1), volume, volume.ledger.losses[0].node_name, node
    )
    assert SchedulerPass(node, rows[0], resolved, waiting("a")).placements == {"a": "n1"}


@pytest.mark.parametrize(
    "service", [web(volume_mount(is_movable=True)), web(volume_mount(), mode=ServiceMode.GLOBAL)]
)
def test_volumes_that_may_start_empty_need_no_decision(service: Object) -> None:
    [volume] = restored(service, placed_at("data", ("web", 1, "n2")))
    assert volume.ledger.losses == []


def test_slots_with_separate_copies_are_restored_separately() -> None:
    [volume] = restored(web(volume_mount()), placed_at("data", ("web", 1, "n1"), ("web", 2, "n2")))
    tables = Tables()
    tables.put(volume)
    volume = resolve_loss(Transaction(tables, 1), volume, "n2", NODES[1])
    assert [(place.slot, place.node_id) for place in volume.ledger.usable] == [(2, "n2")]
    assert [place.slot for place in volume.ledger.waiting] == [1]
