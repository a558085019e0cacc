"""Traces of volume moves. The work of the nodes always succeeds."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.moves import VolumeMove
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import Placement, ServiceMode, ServiceSpec
from skep.errors import CallError
from skep.manager.api.control.core.lifecycle import stop_stack
from skep.manager.workloads.nodes.core.nodes import delete_node
from skep.manager.workloads.resources.core.drains import list_drain_warnings
from skep.manager.workloads.resources.core.find import find
from tests.support.restores import recover
from tests.trace.support.events import stage
from tests.trace.support.members import members, node_of, serving
from tests.trace.support.moves import advance_moves, nodes, run_until, start
from tests.trace.support.stacks import DATA, ONCE, START_FIRST, db, deploy, request, run, service
from tests.trace.support.stage import Stage
from tests.trace.support.storage import BIND

__all__ = ["stage"]

WAL = replace(DATA, source="wal", target="/wal")
ON_N1 = Placement(constraints=("node.id==n1",))


def state_of(operation: Operation) -> VolumeMove:
    assert operation.move is not None
    return operation.move


def test_volumes_and_services_that_belong_together_move_together(stage: Stage) -> None:
    deploy(stage, db(1, mounts=(DATA, WAL)), db(1, "archiver", mounts=(WAL,)))
    start(stage)
    assert state_of(run_until(stage)).names == ("data", "wal")
    assert nodes(stage, "db") == nodes(stage, "archiver") == {"n2"}


def test_the_old_copy_is_never_used_automatically(stage: Stage) -> None:
    deploy(stage, db(1))
    deploy(stage, db(2))
    start(stage)
    run_until(stage)
    stage.roll_back("db")
    assert nodes(stage) == {"n2"}
    deploy(stage, db(1, replicas=4, update=START_FIRST))
    assert "n1" not in nodes(stage)
    stage.remove_stack()
    run(stage)
    deploy(stage, db(1))
    assert nodes(stage) == {"n2"}
    del stage.workers[stage.node("n2").id]
    stage.store.commit(lambda tx: delete_node(tx, stage.node("n2"), "was removed"))
    assert not nodes(stage)
    stage.store.commit(lambda tx: recover(tx, "data", "existing", "n1"))
    assert nodes(stage) == {"n1"}


def test_a_new_replica_stays_off_the_incomplete_copy(stage: Stage) -> None:
    deploy(stage, db(1))
    start(stage)
    run_until(stage, OperationPhase.COPYING)
    deploy(stage, db(1, replicas=4, update=START_FIRST))
    assert "n2" not in nodes(stage)


def test_a_move_does_not_replace_files_that_a_leaving_task_still_uses(stage: Stage) -> None:
    def cache(node: str) -> ServiceSpec:
        placement = Placement(constraints=(f"node.id=={node}",))
        return db(1, "cache", mounts=(replace(DATA, is_movable=True),), placement=placement)

    stage.register("n3")
    deploy(stage, db(1), cache("n2"))
    stage.update(cache("n3"))
    stage.settle()
    with pytest.raises(CallError, match=r"cache\.1 still uses volume data on node n2"):
        start(stage, source="n1")
    run(stage)
    start(stage, source="n1")
    run_until(stage)
    assert nodes(stage) == {"n2"}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"placement": ON_N1}, "constraints"),
        ({"mounts": (DATA, replace(BIND, target="/pg"))}, "/srv/pg is a bind mount"),
        ({"mounts": (replace(DATA, is_movable=True),)}, "x-movable"),
        ({"mode": ServiceMode.GLOBAL}, "on each node"),
        ({"replicas": 2}, "db.2 has separate data"),
    ],
)
def test_impossible_moves_are_rejected(stage: Stage, changes: dict[str, Any], message: str) -> None:
    deploy(stage, db(1, **changes))
    with pytest.raises(CallError, match=message):
        start(stage, source="n1")


@pytest.mark.parametrize("phase", [OperationPhase.PREPARING, OperationPhase.STARTING])
def test_a_rejected_task_leaves_the_service_where_it_was(
    stage: Stage, phase: OperationPhase
) -> None:
    deploy(stage, db(1, restart=ONCE))
    start(stage)
    run_until(stage, phase)
    (task,) = (task for task in stage.tasks("db") if task.node_id == "n2")
    stage.report(task, TaskState.REJECTED, "no such image")
    move = run_until(stage, OperationPhase.FAILED)
    assert ("no such image" in move.error, state_of(move).is_committed) == (True, False)
    assert nodes(stage) == {"n1"}
    assert [removed.name for removed in stage.node("n2").removed_volumes] == ["data"]


def test_a_task_that_may_have_started_makes_the_move_final(stage: Stage) -> None:
    deploy(stage, db(1))
    start(stage)
    run_until(stage, OperationPhase.STARTING)
    stage.mark_down("n2")
    assert state_of(run_until(stage, OperationPhase.FAILED)).is_committed
    assert "n1" not in nodes(stage)


def test_a_volume_that_is_added_during_the_copy_fails_the_move(stage: Stage) -> None:
    deploy(stage, db(1))
    start(stage)
    run_until(stage, OperationPhase.COPYING)
    deploy(stage, db(1, mounts=(DATA, WAL)))
    assert "have changed" in run_until(stage, OperationPhase.FAILED).error
    assert nodes(stage) == {"n1"}


def test_a_drain_moves_a_member_to_a_free_node_and_keeps_its_address(stage: Stage) -> None:
    stage.register("n3")
    stage.create(members())
    stage.run()
    source, before = node_of(stage, "db.1"), serving(stage)
    with pytest.raises(CallError, match="Nothing was moved"):
        start(stage, "", "", drain_nodes=(source,))
    stage.register("n4")
    start(stage, "", "", drain_nodes=(source,))
    assert stage.node(source).availability is Availability.ACTIVE
    run_until(stage)
    advance_moves(stage)
    after = serving(stage)
    assert (after["db.1"].node_id, after["db.1"].address) == ("n4", before["db.1"].address)
    assert after["db.2"].id == before["db.2"].id
    assert stage.node(source).availability is Availability.DRAIN


def test_a_volume_that_moved_while_stopped_is_lost_with_its_new_node(stage: Stage) -> None:
    deploy(stage, db(1))
    request(stage, stop_stack)
    run(stage, 4)
    start(stage)
    run_until(stage)
    assert not nodes(stage)
    stage.store.commit(lambda tx: delete_node(tx, stage.node("n2"), "was removed"))
    assert find(stage.store.tables, Volume, "data").ledger.losses


def test_a_drain_warns_about_data_and_constraints(stage: Stage) -> None:
    stage.create(db(1))
    stage.run()
    deploy(stage, service("fixed", placement=ON_N1), service("web", replicas=4))
    warnings = list_drain_warnings(stage.store.tables, [stage.node("n1")])
    assert [warning.split()[0] for warning in warnings] == ["db.1", "fixed.1"]
