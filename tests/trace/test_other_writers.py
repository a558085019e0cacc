"""The storage of a single writer is protected from other services."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.filesystems import MOUNTS_ATTRIBUTE
from skep.domain.rows.nodes import Node
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    FailureAction,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount
from skep.errors import CallError
from skep.explain.services import DiagnosisInput, explain
from skep.manager.api.control.core.lifecycle import start_stack, stop_stack
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.resources.core.status_cache import with_data_problems
from tests.trace.support.events import stage
from tests.trace.support.stacks import (
    DATA,
    START_FIRST,
    UNPULLABLE,
    after,
    commands,
    db,
    deploy,
    exists,
    request,
    run,
    scale,
    service,
    shop,
)
from tests.trace.support.stage import Stage, run_sync
from tests.trace.support.storage import BIND, NFS, PER_SLOT, STORAGE, on, running

__all__ = ["stage"]

SECOND = "'copy' would be a second instance of service 'db'"
PAUSE = UpdatePolicy(failure_action=FailureAction.PAUSE)


def copy(version: int = 1, **changes: Any) -> ServiceSpec:
    return db(version, "copy", **{"mounts": (BIND,), **changes})


def other(*specs: ServiceSpec, **changes: Any) -> StackSpec:
    return StackSpec(name="other", services=specs, **changes)


def warnings(stage: Stage, stack: StackSpec, **options: Any) -> list[str]:
    return [note for note in stage.plan(stack, **options).data_notes if "and so does" in note]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        *((mount, mount) for mount in (*STORAGE.values(), PER_SLOT)),
        (PER_SLOT, replace(DATA, source="data-1")),
        (NFS, replace(NFS, source="alias")),
        (BIND, replace(BIND, source="/srv/pg/base", target="/data/base")),
        (replace(BIND, source="/srv/pg/base", target="/data/base"), BIND),
    ],
)
def test_second_instance_is_rejected(stage: Stage, first: Mount, second: Mount) -> None:
    deploy(stage, db(1, mounts=(first,)))
    with pytest.raises(CallError, match=SECOND):
        stage.deploy(other(copy(2, mounts=(second,), image="db:2")))
    with pytest.raises(CallError, match=SECOND):
        stage.create(copy(mounts=(second,), image="fork", replicas=0))
    stage.create(copy(mounts=()))
    with pytest.raises(CallError, match=SECOND):
        stage.update(copy(mounts=(second,)))


@pytest.mark.parametrize(
    ("first", "second", "is_warned"),
    [
        ({}, {"mounts": (replace(BIND, source="/srv/pg2"),)}, False),
        ({}, {"mounts": (replace(BIND, is_read_only=True),)}, False),
        ({}, {"update": START_FIRST}, True),
        ({"update": START_FIRST}, {}, False),
        ({"replicas": 2}, {}, False),
        ({}, {"image": "shipper"}, True),
        ({}, {"mode": ServiceMode.REPLICATED_JOB}, True),
        ({}, {"mounts": (replace(BIND, target="/source"),)}, True),
        ({}, {"mounts": (replace(BIND, source="/srv"),)}, True),
        ({"mounts": (replace(BIND, is_movable=True),)}, {}, True),
        (*[{"mounts": (replace(BIND, source="/var/run/docker.sock"),)}] * 2, False),
    ],
)
def test_other_arrangements_run(
    stage: Stage, first: dict[str, Any], second: dict[str, Any], *, is_warned: bool
) -> None:
    deploy(stage, db(1, **{"mounts": (BIND,), **first}))
    before, stack = running(stage, "db"), other(copy(2, **second))
    assert ["service 'db'" in note for note in warnings(stage, stack)] == [True] * is_warned
    stage.deploy(stack)
    run(stage)
    assert any(task.node_id for task in stage.tasks("copy"))
    assert running(stage, "db") == before
    assert not warnings(stage, stack)


def test_constraints_separate_only_local_storage(stage: Stage) -> None:
    deploy(stage, db(1, mounts=(BIND,)))
    elsewhere = on(f"node.id != {stage.task('db.1').node_id}")
    assert not warnings(stage, other(copy(placement=elsewhere)))
    stage.create(copy(placement=elsewhere))
    with pytest.raises(CallError, match=SECOND):
        stage.update(copy())
    stage.remove("copy")
    run(stage)
    stage.register("n1", attributes=((MOUNTS_ATTRIBUTE, "network /srv"),))
    with pytest.raises(CallError, match=SECOND):
        stage.create(copy(placement=elsewhere))


def test_storage_is_handed_over_after_a_removal(stage: Stage) -> None:
    deploy(stage, db(1, mounts=(BIND,), placement=on("node.hostname == n2")))
    stage.remove_stack()
    stage.deploy(other(copy(placement=on("node.hostname == n2"))))
    run(stage, stalled=("db",))
    assert not running(stage, "copy")
    run(stage)
    assert [task.node_id for task in running(stage, "db", "copy")] == ["n2"]


def test_waiting_task_does_not_start_because_its_service_gives_up_the_storage(stage: Stage) -> None:
    deploy(stage, db(1, mounts=(BIND,), replicas=2, placement=on("node.hostname == n2")))
    stage.remove_stack()
    stage.create(copy(replicas=2, placement=on("node.hostname == n2")))
    run(stage, stalled=("db",))
    stage.update(copy(2, replicas=2, mounts=(), placement=on("node.hostname == n2")))
    stage.settle()
    waiting = [task for task in stage.tasks("copy") if task.revision == 1 and task.is_wanted]
    assert [task.desired_state for task in waiting] == [DesiredState.READY]
    run(stage, stalled=("db",))
    assert commands(stage, "copy") == {"2"}


@pytest.mark.parametrize("crashed", [("db",), ("db", "worker")])
def test_services_that_failed_to_give_up_shared_storage_are_restarted(
    stage: Stage, crashed: tuple[str, ...]
) -> None:
    deploy(stage, db(1), db(2, "worker"))
    deploy(stage, *(db(UNPULLABLE, name, mounts=(), update=PAUSE) for name in ("db", "worker")))
    for task in running(stage, *crashed):
        stage.report(task, TaskState.FAILED)
    run(stage)
    assert (commands(stage, "db"), commands(stage, "worker")) == ({"1"}, {"2"})


def test_paused_update_does_not_return_to_storage_that_was_taken_over(stage: Stage) -> None:
    here = on("node.hostname == n2")
    deploy(stage, db(1, mounts=(BIND,), placement=here))
    deploy(stage, db(UNPULLABLE, mounts=(), update=PAUSE, placement=here))
    stage.create(copy(placement=here))
    stage.settle()
    stage.report(running(stage, "db")[0], TaskState.FAILED)
    run(stage)
    assert [task.service_name for task in running(stage, "db", "copy")] == ["db"]
    for replicas in (0, 1):
        scale(stage, replicas, "db")
        run(stage)
        assert [task.service_name for task in running(stage, "db", "copy")] == ["copy"]
    stage.remove("copy")
    run(stage)
    assert commands(stage, "db") == {"1"}


def test_why_names_the_service_that_took_over_the_storage(stage: Stage) -> None:
    def why() -> str:
        tables = stage.store.tables
        view = with_data_problems(tables, service_view(tables, stage.service("db")), ())
        inputs = DiagnosisInput(view=view, tasks=stage.tasks("db"), nodes=tuple(tables.all(Node)))
        return " ".join(finding.message for finding in explain(inputs).findings)

    here = on("node.hostname == n2")
    stage.create(db(1, mounts=(BIND,), placement=here))
    run(stage)
    stage.update(db(UNPULLABLE, mounts=(), update=PAUSE, placement=here))
    run(stage)
    scale(stage, 0, "db")
    deploy(stage, copy(placement=here))
    assert "taken over" not in why()
    scale(stage, 1, "db")
    for operation in (start_stack, stop_stack):
        request(stage, operation)
        run(stage)
        assert "revision 1 cannot start because copy has taken over its storage" in why()
    stage.remove("copy")
    run(stage)
    assert "taken over" not in why()
    assert commands(stage, "db") == {"1"}


def test_stopped_service_keeps_storage_that_it_took_over(stage: Stage) -> None:
    here = on("node.hostname == n2")
    stage.create(db(1, mounts=(BIND,), placement=here))
    run(stage)
    stage.update(db(UNPULLABLE, mounts=(), update=PAUSE, placement=here))
    run(stage)
    scale(stage, 0, "db")
    deploy(stage, copy(placement=here))
    scale(stage, 1, "db")
    for operation in (stop_stack, start_stack):
        request(stage, operation)
        run(stage)
    assert [task.service_name for task in running(stage, "db", "copy")] == ["copy"]


def test_old_task_does_not_start_if_its_storage_is_taken_after_planning(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = on("node.hostname == n2")
    deploy(stage, db(1, mounts=(BIND,), placement=here))
    deploy(stage, db(UNPULLABLE, mounts=(), update=PAUSE, placement=here))
    scale(stage, 0, "db")
    run(stage)
    scale(stage, 1, "db")
    successor = stage.create(copy(placement=here))
    orchestrator = stage.actors["orchestrator"]

    async def write_second(*args: Any, **options: Any) -> Any:
        monkeypatch.undo()
        await orchestrator.reconcile(successor.id)
        return await stage.store.update(*args, **options)

    monkeypatch.setattr(stage.store, "update", write_second)
    run_sync(orchestrator.reconcile(stage.service("db").id))
    run(stage)
    assert [task.service_name for task in running(stage, "db", "copy")] == ["copy"]


def test_rollback_keeps_an_arrangement_but_does_not_return_to_one(stage: Stage) -> None:
    stage.create(copy())
    stage.update(copy(mounts=()))
    deploy(stage, db(1, mounts=(BIND,)))
    with pytest.raises(CallError, match=SECOND):
        stage.roll_back("copy")
    notes = stage.update(copy(update=START_FIRST)).notes
    assert any("and so does service 'db'" in note for note in notes)
    stage.update(copy(2))
    stage.update(copy(3, image="shipper"))
    assert stage.roll_back("copy").spec.task.run.image == "db"


def test_waiting_service_does_not_join_a_later_writer(stage: Stage) -> None:
    dependency = after("copy", "cache", Condition.HEALTHY)
    stage.deploy(other(service("cache"), copy(), dependencies=(dependency,)))
    stage.deploy(shop(db(1, mounts=(BIND,))))
    run(stage)
    update = stage.stack("other").update
    assert update is not None
    assert "second instance of another service" in f"{update.reason} {update.message}"
    assert not exists(stage, "copy")


def test_one_file_is_warned_only_about_twins(stage: Stage) -> None:
    assert not warnings(stage, shop(db(1), db(2, "worker")))
    [note] = warnings(stage, shop(db(1), db(1, "twin")))
    assert "two instances" in note
    deploy(stage, db(1))
    assert not warnings(stage, shop(db(1, "postgres")), prune=True)
