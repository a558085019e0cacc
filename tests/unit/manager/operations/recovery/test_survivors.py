"""Which copies on rejoined machines a restored cluster uses, and when it asks."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, ClusterId, NodeId, ServiceId, VolumeId, replace
from skep.domain.messages.restores import PlanRecoveryRequest
from skep.domain.rows.copies import CopyReport, CopyWriter, Handover, LocalCopy, RetainedCopy
from skep.domain.rows.objects import Object, Volume
from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.restores import Restore
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations import transitions
from skep.manager.operations.core.step import LeaderFacts, Step, list_states
from skep.manager.operations.recovery.core.database import (
    OPERATION_ID,
    ClusterBackup,
    build_database,
)
from skep.manager.operations.recovery.core.progress import list_bypassed_copies
from skep.manager.operations.restores.core.recovery import build_plan
from skep.manager.orchestration.volumes.copies import read_report, record_comparison
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.losses import resolve_loss
from tests.support.ledger import build_ledger, copy_on, with_copies
from tests.unit.manager.build import node
from tests.unit.manager.operations.recovery import lost_cluster
from tests.unit.manager.operations.recovery.lost_cluster import (
    PLACE,
    S3,
    SERIES,
    WEB,
    advance,
    describe,
    get_step,
)

RECORD = copy_on("n1", "web", engine="process", id="c1", starts=2)
VOLUME = replace(lost_cluster.VOLUME, ledger=build_ledger(RECORD))
BACKUP = replace(lost_cluster.BACKUP, snapshot_id="snap", copy_id="c1")
WRITER = CopyWriter(service_id=WEB.id, service_name="web", revision=1)
COPY = LocalCopy(name="data", engine="process", id="c1", last_writer=WRITER, backup_ids=("snap",))


def restore(*rows: Object, **changes: Any) -> Transaction:
    saved = lost_cluster.save(node(), node("n2"), WEB, VOLUME, SERIES, BACKUP, *rows)
    saved.wall_ns = 5
    backup = ClusterBackup(saved, S3, "cluster", 1)._replace(**changes)
    return Transaction(build_database(backup, ClusterId("new"), 0, 9).tables, 9)


def report(tx: Transaction, name: str, copy: LocalCopy = COPY) -> None:
    tx.create(node(name))
    disk = read_report(NodeId(name), CopyReport(engine="process", copies=(copy,)))
    record_comparison(tx, disk, copy.name, is_new_report=True)


def list_nodes(tx: Transaction) -> list[str]:
    return [place.node_id for place in find(tx, Volume, "data").ledger.usable]


@pytest.mark.parametrize("name", ["n1", "renamed"])
@pytest.mark.parametrize("destination", [S3, None])
def test_the_copy_that_the_backup_came_from_is_used(name: str, destination: object) -> None:
    tx = restore(destination=destination)
    report(tx, name)
    advance(tx)
    assert (list_nodes(tx), find(tx, Volume, "data").ledger.losses) == ([name], [])
    assert not list(list_states(tx, Restore))


@pytest.mark.parametrize(
    ("changes", "doubt"),
    [
        ({"backup_ids": ("earlier",)}, "may be older than its latest backup"),
        ({"last_writer": replace(WRITER, revision=2)}, "state does not know"),
        ({"last_writer": replace(WRITER, service_id=ServiceId("new"))}, "state does not know"),
        ({"foreign_user": "web.1.old"}, "container web.1.old is using it"),
        ({"handover": Handover(at_ns=1, node_name="n2")}, "later moved to node n2"),
        ({"starts": 1}, "reverted to an earlier state"),
        ({"id": "other"}, "not the copy that the cluster had recorded"),
    ],
)
def test_a_doubtful_copy_is_neither_used_nor_replaced(changes: dict[str, Any], doubt: str) -> None:
    tx = restore()
    report(tx, "renamed", replace(COPY, **changes))
    advance(tx)
    assert not list_nodes(tx)
    assert not list(list_states(tx, Restore))
    (problem,) = get_step(tx).state.problems
    assert doubt in problem
    assert "'skep volume recover data --existing'" in problem
    plan = build_plan(tx, PlanRecoveryRequest(ref="web"), None)
    assert plan.notes[0].startswith("node renamed has a copy")
    assert doubt in plan.notes[0]


@pytest.mark.parametrize("was_known", [False, True])
def test_another_copy_may_be_the_result_of_a_later_move(was_known: bool) -> None:
    old_copy = RetainedCopy(node_id=NodeId("n2"), engine="process", retained_at_ns=1)
    tx = restore(with_copies(VOLUME, old_copy) if was_known else VOLUME)
    report(tx, "n1")
    report(tx, "n2", replace(COPY, id="c2"))
    advance(tx)
    assert list_nodes(tx) == (["n1"] if was_known else [])


def test_a_chosen_time_wins_over_a_surviving_copy() -> None:
    tx = restore(is_time_chosen=True)
    report(tx, "n1")
    advance(tx)
    assert not list_nodes(tx)
    assert [state.parts[0].backup_id for _, state in list_states(tx, Restore)] == ["b1"]


def test_nothing_is_restored_before_a_node_has_reported() -> None:
    tx = restore()
    tx.create(node())
    facts = LeaderFacts(has_reported=lambda _: False)
    transitions.advance(Step(tx, OPERATION_ID, str, facts))
    assert get_step(tx).phase is OperationPhase.QUEUED
    assert "n1 to report its volumes" in describe(tx)


def test_a_late_copy_cancels_the_restore_of_its_backup() -> None:
    tx = restore()
    advance(tx, "new")
    assert list(list_states(tx, Restore))
    report(tx, "n1")
    advance(tx)
    assert not list(list_states(tx, Restore))
    assert list_nodes(tx) == ["n1"]


def test_the_copy_that_a_restore_creates_is_not_a_survivor() -> None:
    tx = restore()
    advance(tx, "new")
    ((child, state),) = list_states(tx, Restore)
    tx.update(replace(child, restore=replace(state, node_id=NodeId("n1"))))
    report(tx, "n1", LocalCopy(name="data", engine="process", id="fresh"))
    assert not find(tx, Volume, "data").ledger.survivors


def test_a_copy_that_is_too_late_is_reported() -> None:
    tx = restore(destination=None)
    tx.create(node("new"))
    resolve_loss(tx, find(tx, Volume, "data"), "n1", node("new"))
    report(tx, "n1")
    (warning,) = list_bypassed_copies(tx)
    assert "node n1 has the original copy of volume data" in warning


def test_the_late_target_of_a_move_is_reported() -> None:
    tx = restore(destination=None)
    report(tx, "n1", replace(COPY, handover=Handover(at_ns=1, node_name="n2")))
    resolve_loss(tx, find(tx, Volume, "data"), "n1", node())
    report(tx, "n2", replace(COPY, id="c2"))
    (warning,) = list_bypassed_copies(tx)
    assert "node n2 has another copy of volume data" in warning


def test_one_survivor_makes_the_recovery_wait_for_other_machines() -> None:
    place = replace(PLACE, node_id=NodeId("n2"))
    tx = restore(Volume(id=VolumeId("v2"), name="logs", ledger=build_ledger(place)))
    report(tx, "n1")
    advance(tx)
    assert "for n2 to rejoin" in describe(tx)
    tx.now_ns += 60 * SECOND_NS
    advance(tx)
    assert list_nodes(tx) == ["n1"]


def test_bind_mounts_of_removed_stacks_are_only_a_warning() -> None:
    place = copy_on("n1", "gone")
    tx = restore(Volume(id=VolumeId("v2"), name="/srv/gone", ledger=build_ledger(place)))
    report(tx, "n1")
    advance(tx)
    operation = get_step(tx).operation
    assert operation.phase is OperationPhase.COMPLETED
    assert "/srv/gone" in operation.warning
    assert find(tx, Volume, "/srv/gone").ledger.losses
