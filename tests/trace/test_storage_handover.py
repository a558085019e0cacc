"""Storage is handed over between tasks or services without ever having two writers."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.fencing import DEFAULT_STOP_AFTER_NS
from skep.domain.filesystems import MOUNTS_ATTRIBUTE
from skep.domain.messages.oneoffs import StartOneOffRequest
from skep.domain.rows.ledger import Binding
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    PROCESS,
    FailureAction,
    Fencing,
    Port,
    Resources,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import REVISION_HISTORY_LIMIT
from skep.manager.orchestration.volumes.writers import previous_writers
from skep.manager.workloads.stacks.core.oneoffs import start_one_off
from tests.support.ledger import build_ledger
from tests.trace.support.events import stage
from tests.trace.support.members import set_status
from tests.trace.support.stacks import (
    CRASHING,
    DATA,
    OPT_IN,
    START_FIRST,
    UNPULLABLE,
    after,
    db,
    deploy,
    exists,
    run,
    scale,
    service,
    shop,
    stack_update,
    version_of,
    workers,
)
from tests.trace.support.stage import Stage
from tests.trace.support.storage import BIND, nodes_of, on, running, with_retained_volume

__all__ = ["stage"]

NFS = Mount(kind=MountKind.VOLUME, source="nfs", target="/d", driver_options=(("type", "nfs"),))
PORT = (Port(target=5432, published=5432),)


# Single writer


@pytest.mark.parametrize(
    "spec",
    [
        db(1, mounts=(NFS,), fencing=Fencing.KEEP),
        service("db", update=UpdatePolicy(order=UpdateOrder.STOP_FIRST)),
    ],
)
def test_a_drain_waits_for_the_old_task_however_long_it_takes(
    stage: Stage, spec: ServiceSpec
) -> None:
    deploy(stage, spec)
    [old] = stage.tasks("db")
    stage.set_availability(str(old.node_id), Availability.DRAIN)
    for _ in range(10):
        stage.settle()
        stage.work(lambda task, state: None if task.id == old.id else state)
        stage.advance(60.0)
    stopping, new = stage.tasks("db")
    assert (stopping.desired_state, new.desired_state) == (
        DesiredState.SHUTDOWN,
        DesiredState.READY,
    )
    run(stage)
    assert [task.id for task in running(stage, "db")] == [new.id]


@pytest.mark.parametrize("version", [1, 2])
def test_the_last_replica_waits_for_a_slot_that_the_same_pass_removes(
    stage: Stage, version: int
) -> None:
    build = partial(db, mounts=(BIND,), restart=RestartPolicy(delay_ns=0))
    deploy(stage, build(1, replicas=2))
    stage.report(stage.task("db.1"), TaskState.FAILED, "crashed")
    stage.deploy(shop(build(version)))
    stage.settle()
    assert stage.task("db.1").desired_state is DesiredState.READY
    run(stage)
    assert [task.name for task in running(stage, "db")] == ["db.1"]


def test_a_new_service_waits_for_a_removed_writer(stage: Stage) -> None:
    stage.create(db(1, mounts=(NFS,)))
    run(stage)
    stage.remove("db")
    stage.create(db(1, "postgres", mounts=(NFS,)))
    run(stage, 120, stalled=("db",))
    assert stage.task("postgres.1").desired_state is DesiredState.READY
    run(stage)
    assert len(running(stage, "postgres")) == 1


@pytest.mark.parametrize("outage_s", [10, 700])
def test_a_service_waits_for_a_run_on_the_lost_node_that_has_its_data(
    stage: Stage, outage_s: int
) -> None:
    deploy(stage, db(1))
    deploy(stage, db(1, replicas=0))
    request = StartOneOffRequest(request_id="r", ref="db")
    stage.store.commit(lambda tx: start_one_off(tx, request, stage.env.ids.new_id))
    stage.run()
    [one_off] = (task for task in stage.store.tables.all(Task) if task.origin)
    stage.deploy(shop(db(1, update=UpdatePolicy(healthy_deadline_ns=3600 * SECOND_NS))))
    stage.run()
    _check_wait_for_lost_writer(stage, one_off, "db", outage_s)


def test_a_new_writer_waits_for_the_old_one_on_a_lost_node(stage: Stage) -> None:
    deploy(stage, db(1))
    [old] = stage.tasks("db")
    stage.deploy(shop(db(2, mounts=()), db(1, "postgres")))
    while stage.tasks("db")[0].is_wanted:
        stage.settle()
        stage.work(lambda task, state: None if task.id == old.id else state)
    _check_wait_for_lost_writer(stage, old, "postgres", 10)


def test_a_writer_on_a_lost_node_does_not_delay_tasks_on_other_nodes(stage: Stage) -> None:
    deploy(stage, db(1, replicas=2))
    lost, healthy = (task.node_id for task in stage.tasks("db"))
    stage.kill_node(str(lost))
    deploy(stage, db(2, replicas=2, mounts=()), db(1, "postgres", replicas=2))
    run(stage, 100)
    assert nodes_of(stage, "postgres") == {healthy}


def _check_wait_for_lost_writer(stage: Stage, writer: Task, name: str, outage_s: int) -> None:
    def keep_writing(seconds: int) -> None:
        for _ in range(0, seconds, 5):
            while stage.work(lambda task, state: None if task.id == writer.id else state):
                stage.settle()
            stage.advance(5.0)

    stage.mark_down(str(writer.node_id))
    keep_writing(outage_s)
    stage.register(str(writer.node_id))
    keep_writing(10)
    assert running(stage, name) == []
    stage.report(writer, TaskState.COMPLETE)
    run(stage)
    assert nodes_of(stage, name) == {writer.node_id}


# Renames


def test_a_rename_without_prune_is_rejected(stage: Stage) -> None:
    deploy(stage, db(1))
    with pytest.raises(CallError, match=r"both would write to it.*--prune"):
        stage.deploy(shop(db(1, "postgres")))
    assert not exists(stage, "postgres")


def test_omitted_services_are_not_treated_as_renamed(stage: Stage) -> None:
    deploy(stage, db(1), db(1, "worker"))
    deploy(stage, db(2, "worker"))
    deploy(stage, db(1, "tools"), omitted=("db", "worker"))
    assert len(running(stage, "db", "worker", "tools")) == 3


@pytest.mark.parametrize(
    "more", [{}, {"ports": PORT}, {"reservations": Resources(cpu_nano=5 * SECOND_NS)}]
)
def test_a_successor_starts_on_the_same_data_after_the_old_service(
    stage: Stage, more: dict[str, Any]
) -> None:
    deploy(stage, db(1, **more))
    original_nodes = nodes_of(stage, "db")
    stage.deploy(shop(db(1, "postgres", **more)), prune=True)
    run(stage, stalled=("db",))
    assert stage.service("db").is_removing
    assert running(stage, "postgres") == []
    run(stage)
    assert (exists(stage, "db"), nodes_of(stage, "postgres")) == (False, original_nodes)
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert stage.service("postgres").ports == more.get("ports", ())


@pytest.mark.parametrize("ports", [(), PORT])
def test_a_successor_that_cannot_be_prepared_leaves_the_old_task_running(
    stage: Stage, ports: tuple[Port, ...]
) -> None:
    deploy(stage, db(1, ports=ports))
    before = running(stage, "db")
    stage.deploy(shop(db(UNPULLABLE, "postgres", ports=ports)), prune=True)
    run(stage, 400)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert (running(stage, "db"), stage.service("db").ports) == (before, ports)


def test_a_service_that_is_scaled_to_zero_must_be_pruned_too(stage: Stage) -> None:
    deploy(stage, db(1, replicas=0))
    with pytest.raises(CallError, match="--prune"):
        stage.deploy(shop(db(1, "postgres")))


def test_a_finished_job_need_not_be_pruned(stage: Stage) -> None:
    deploy(stage, db(1, "init", mode=ServiceMode.REPLICATED_JOB))
    deploy(stage, db(1, "setup", mode=ServiceMode.REPLICATED_JOB))
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_an_abandoned_successor_never_starts(stage: Stage) -> None:
    deploy(stage, db(1), service("web"))
    stage.deploy(shop(db(1, "postgres"), service("web")), prune=True)
    run(stage, stalled=("postgres",))
    with pytest.raises(CallError, match="to undo the rename, deploy with --prune"):
        stage.deploy(shop(db(1), service("web", 2)))
    stage.deploy(shop(db(1), service("web", 2)), prune=True)
    run(stage, stalled=("web",))
    assert [task.name for task in running(stage, "db", "postgres")] == ["db.1"]


def test_a_deploy_during_a_rename_keeps_the_locations_of_additional_slots(stage: Stage) -> None:
    def list_slots() -> list[int]:
        places = (at for row in stage.store.tables.all(Volume) for at in row.ledger.usable)
        return sorted(at.slot for at in places if at.service_name == "postgres")

    deploy(stage, db(1, update=START_FIRST))
    renamed = db(1, "postgres", replicas=3, update=START_FIRST)
    stage.deploy(shop(renamed), prune=True)
    run(stage, 5, stalled=("postgres",))
    assert list_slots() == [1, 2, 3]
    stage.deploy(shop(renamed, service("web")), prune=True)
    assert list_slots() == [1, 2, 3]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_heir_is_not_started_without_its_other_volume(stage: Stage, is_deleted: bool) -> None:
    def locate(name: str) -> set[str]:
        (volume,) = (row for row in stage.store.tables.all(Volume) if row.name == name)
        return {at.node_id for at in volume.ledger.usable if at.service_name == "wiki"}

    first, second = (Mount(kind=MountKind.VOLUME, source=n, target=f"/{n}") for n in "ab")
    deploy(stage, db(1, mounts=(first,)), db(1, "wiki", mounts=(second,)))
    homes = locate("b")
    assert homes.isdisjoint(nodes_of(stage, "db"))
    if is_deleted:
        stage.deploy(shop(db(1, mounts=(first,))), prune=True)
        run(stage)
    stage.deploy(shop(db(2, "wiki", mounts=(first, second))), prune=True)
    run(stage)
    assert locate("b") == homes
    assert nodes_of(stage, "wiki") <= homes
    assert running(stage, "db")


def test_an_existing_heir_keeps_the_locations_of_additional_slots(stage: Stage) -> None:
    def list_slots() -> list[int]:
        places = (at for row in stage.store.tables.all(Volume) for at in row.ledger.usable)
        return sorted(at.slot for at in places if at.service_name == "wiki")

    first, second = (
        Mount(kind=MountKind.VOLUME, source="data", subpath=n, target=f"/{n}") for n in "ab"
    )
    wiki = partial(db, 1, "wiki", replicas=3, update=START_FIRST)
    deploy(stage, db(1, mounts=(first,), update=START_FIRST), wiki(mounts=(second,)))
    assert list_slots() == [1, 2, 3]
    stage.deploy(shop(wiki(mounts=(first, second))), prune=True)
    assert list_slots() == [1, 2, 3]


def test_an_heir_waits_for_a_predecessor_that_is_between_two_tasks(stage: Stage) -> None:
    """A rollback gives up a failed task before the orchestrator creates the next one."""
    deploy(stage, db(1))
    stage.deploy(shop(db(1, "postgres")), prune=True)
    stage.settle()
    tx, old = Transaction(stage.store.tables, stage.clock.wall()), stage.task("db.1")
    failed = replace(old.status, state=TaskState.FAILED)
    tx.update(replace(old, desired_state=DesiredState.SHUTDOWN, status=failed))
    assert previous_writers(tx, stage.service("postgres"))


@pytest.mark.parametrize("is_anonymous", [False, True])
def test_a_predecessor_without_tasks_does_not_start_next_to_its_heir(
    stage: Stage, is_anonymous: bool
) -> None:
    build = partial(db, 1, mounts=() if is_anonymous else (DATA,))
    if is_anonymous:
        with_retained_volume(stage, 1)
    else:
        deploy(stage, build(replicas=0))
    stage.deploy(shop(build("postgres")), prune=True)
    stage.settle()
    scale(stage, 1, "db")
    stage.settle()
    states = [stage.task(name).desired_state for name in ("db.1", "postgres.1")]
    assert states == [DesiredState.READY, DesiredState.RUNNING]
    run(stage)
    assert [task.name for task in running(stage, "db", "postgres")] == ["postgres.1"]


@pytest.mark.parametrize("is_anonymous", [False, True])
def test_an_heir_waits_for_its_predecessor_after_the_rename_has_completed(
    stage: Stage, is_anonymous: bool
) -> None:
    """An heir without replicas converges while the old task is still stopping."""
    build = partial(db, 1, mounts=() if is_anonymous else (DATA,))
    if is_anonymous:
        with_retained_volume(stage, 1)
    deploy(stage, build(replicas=1))
    stage.deploy(shop(build("postgres", replicas=0)), prune=True)
    run(stage, stalled=("db",))
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert stage.task("db.1").status.state is TaskState.RUNNING
    stage.deploy(shop(build("postgres", replicas=1)))
    run(stage, stalled=("db",))
    assert stage.task("postgres.1").desired_state is DesiredState.READY
    run(stage)
    assert [task.name for task in running(stage, "db", "postgres")] == ["postgres.1"]


def test_an_unrelated_service_with_a_former_name_does_not_delay_the_heir(stage: Stage) -> None:
    with_retained_volume(stage, 1)
    heir = db(1, "postgres", mounts=())
    deploy(stage, heir, prune=True)
    deploy(stage, heir, service("db"))
    stage.remove("db")
    stage.fail("postgres.1")
    run(stage, stalled=("db",))
    assert [task.name for task in running(stage, "db", "postgres")] == ["db.1", "postgres.1"]


UPLOADS = replace(DATA, source="uploads", target="/uploads")


def start_run_of_db(stage: Stage, mounts: tuple[Mount, ...], *others: ServiceSpec) -> Task:
    """Stop `db`, and run its default command. Without mounts, it has an anonymous volume."""
    if not mounts:
        with_retained_volume(stage, 1)
    deploy(stage, db(1, mounts=mounts), *others)
    deploy(stage, db(1, mounts=mounts, replicas=0), *others)
    request = StartOneOffRequest(request_id="r", ref="db")
    stage.store.commit(lambda tx: start_one_off(tx, request, stage.env.ids.new_id))
    stage.run()
    runs: list[Task] = [task for task in stage.store.tables.all(Task) if task.origin]
    [one_off] = runs
    return one_off


@pytest.mark.parametrize(
    ("old_mounts", "new_mounts"),
    [
        ((), ()),
        ((DATA,), (DATA,)),
        ((), (DATA,)),
        ((), (replace(DATA, source="data-{{.Task.Slot}}"),)),
    ],
)
def test_an_heir_waits_for_a_run_of_its_predecessor_on_the_same_volume(
    stage: Stage, old_mounts: tuple[Mount, ...], new_mounts: tuple[Mount, ...]
) -> None:
    one_off = start_run_of_db(stage, old_mounts)
    stage.deploy(shop(db(1, "postgres", mounts=new_mounts)), prune=True)
    run(stage, stalled=(one_off.service_name,))
    is_waiting = stage.task("postgres.1").desired_state is DesiredState.READY
    assert is_waiting == (old_mounts == new_mounts)
    stage.report(stage.task(one_off.name), TaskState.COMPLETE)
    run(stage)
    assert [task.name for task in running(stage, "db", "postgres")] == ["postgres.1"]


@pytest.mark.parametrize("mounts", [(), (DATA,)])
def test_an_heir_still_waits_for_a_run_once_the_former_name_is_reused(
    stage: Stage, mounts: tuple[Mount, ...]
) -> None:
    one_off = start_run_of_db(stage, mounts)
    heir = partial(db, 1, "postgres", mounts=mounts)
    for services in (
        [heir(replicas=0)],
        [heir(replicas=0), service("db")],
        [heir(), service("db")],
    ):
        stage.deploy(shop(*services), prune=True)
        run(stage, stalled=(one_off.service_name,))
    assert stage.task("postgres.1").desired_state is DesiredState.READY
    stage.report(stage.task(one_off.name), TaskState.COMPLETE)
    run(stage)
    assert running(stage, "postgres")


@pytest.mark.parametrize("is_ordered", [False, True])
@pytest.mark.parametrize(("kept", "shared"), [((), ()), ((UPLOADS,), ()), ((UPLOADS,), (UPLOADS,))])
def test_a_service_waits_for_a_run_whose_volume_it_takes_over(
    stage: Stage, kept: tuple[Mount, ...], shared: tuple[Mount, ...], is_ordered: bool
) -> None:
    one_off = start_run_of_db(stage, (DATA, *kept), db(1, "postgres", mounts=shared))
    services = db(1, mounts=kept, replicas=0), db(2, "postgres", mounts=(DATA, *shared))
    # With this edge, `db` keeps its old spec.
    edges = (after("db", "cache", Condition.HEALTHY),) if is_ordered else ()
    stage.deploy(shop(*services, service("cache"), dependencies=edges))
    run(stage, 60, stalled=(one_off.service_name, "cache"))
    assert 2 not in [version_of(stage, task) for task in running(stage, "postgres")]
    stage.report(stage.task(one_off.name), TaskState.COMPLETE)
    run(stage)
    assert [version_of(stage, task) for task in running(stage, "postgres")] == [2]


@pytest.mark.parametrize("how", ["removed", "pruned", "unmounted"])
def test_a_service_that_shares_one_volume_of_a_run_waits_for_another(
    stage: Stage, how: str
) -> None:
    one_off = start_run_of_db(stage, (DATA, UPLOADS), db(1, "web", mounts=(UPLOADS,)))
    if how == "removed":
        stage.remove("db")
        run(stage, 60, stalled=(one_off.service_name,))
    others = [db(1, mounts=(), replicas=0)] if how == "unmounted" else []
    stage.deploy(shop(db(2, "web", mounts=(DATA, UPLOADS)), *others), prune=True)
    run(stage, 60, stalled=(one_off.service_name,))
    assert 2 not in [version_of(stage, task) for task in running(stage, "web")]
    stage.report(stage.task(one_off.name), TaskState.COMPLETE)
    run(stage)
    assert [version_of(stage, task) for task in running(stage, "web")] == [2]


def test_a_service_still_waits_for_a_run_while_its_takeover_is_being_undone(stage: Stage) -> None:
    old = db(1, "web", mounts=()), service("cache")
    one_off = start_run_of_db(stage, (DATA,), *old)
    edges = (after("web", "cache", Condition.HEALTHY),)
    stage.deploy(shop(db(2, "web"), service("cache", 2), dependencies=edges), prune=True)
    run(stage, 20, stalled=(one_off.service_name,))
    stage.deploy(shop(db(1, replicas=0), *old, dependencies=edges), prune=True)
    run(stage, 10, stalled=(one_off.service_name, "cache"))
    assert 2 not in [version_of(stage, task) for task in running(stage, "web")]


def check_unaffected_by_run(stage: Stage, one_off: Task, *others: ServiceSpec) -> None:
    """Check that `web` restarts, and is updated until its first revision has been deleted."""
    stage.fail("web.1")
    run(stage, 60, stalled=(one_off.service_name,))
    assert running(stage, "web")
    for version in range(2, REVISION_HISTORY_LIMIT + 4):
        stage.deploy(shop(db(version, "web", mounts=(UPLOADS,)), *others), prune=True)
        run(stage, 60, stalled=(one_off.service_name,))
        assert [version_of(stage, task) for task in running(stage, "web")] == [version]
    assert stage.task(one_off.name).status.state is TaskState.RUNNING


@pytest.mark.parametrize("kept", [(DATA, UPLOADS), (DATA,)])
def test_a_run_does_not_delay_a_service_that_has_shared_its_volume(
    stage: Stage, kept: tuple[Mount, ...]
) -> None:
    one_off = start_run_of_db(stage, (DATA, UPLOADS), db(1, "web", mounts=(UPLOADS,)))
    check_unaffected_by_run(stage, one_off, db(1, mounts=kept, replicas=0))


def test_a_run_does_not_delay_a_service_that_starts_to_share_its_volume(stage: Stage) -> None:
    one_off = start_run_of_db(stage, (UPLOADS,), db(1, "web", mounts=()))
    stage.deploy(shop(db(1, mounts=(UPLOADS,), replicas=0), db(2, "web", mounts=(UPLOADS,))))
    run(stage, 60, stalled=(one_off.service_name,))
    assert [version_of(stage, task) for task in running(stage, "web")] == [2]


@pytest.mark.parametrize("is_deployed", [False, True])
def test_a_run_does_not_delay_a_service_whose_volume_it_borrows(
    stage: Stage, is_deployed: bool
) -> None:
    others = [db(1, "tool", mounts=(), replicas=0)] if is_deployed else []
    deploy(stage, db(1, "web", mounts=(UPLOADS,), replicas=0), *others)
    request = StartOneOffRequest(request_id="", ref="tool")
    stage.deploy(shop(db(1, "tool", mounts=(UPLOADS,))), partial=True, run=request)
    stage.run()
    [one_off] = (task for task in stage.store.tables.all(Task) if task.origin)
    scale(stage, 1, "web")
    run(stage, 60, stalled=(one_off.service_name,))
    assert running(stage, "web")
    check_unaffected_by_run(stage, one_off, *others)


def test_a_repeated_rename_does_not_move_an_heir_that_has_started(stage: Stage) -> None:
    """Its predecessor may have left for another node, where it started with an empty volume."""
    deploy(stage, db(1, mounts=(replace(DATA, is_movable=True),), update=START_FIRST))
    [home] = nodes_of(stage, "db")
    renamed = shop(db(1, "postgres", update=START_FIRST))
    stage.deploy(renamed, prune=True)
    stage.run()
    stage.set_availability(str(home), Availability.DRAIN)
    stage.run()
    assert nodes_of(stage, "db") - {home}
    stage.deploy(renamed, prune=True)
    stage.set_availability(str(home), Availability.ACTIVE)
    run(stage)
    assert nodes_of(stage, "postgres") == {home}


def test_the_rollback_of_a_rename_follows_a_slot_that_only_the_heir_has_located(
    stage: Stage,
) -> None:
    deploy(stage, db(1, replicas=2))
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    stage.deploy(shop(db(CRASHING, "postgres", replicas=2, update=policy)), prune=True)
    volume = stage.store.tables.named(Volume, "data")
    assert volume is not None
    # Slot 2 has lost its data, and the heir has started again next to slot 1.
    [first] = {at.copy for at in volume.ledger.usable if at.slot == 1}
    locations = first, replace(first, bindings=(Binding(service_name="postgres", slot=2),))
    stage.store.commit(lambda tx: tx.update(replace(volume, ledger=build_ledger(*locations))))
    while exists(stage, "db"):
        stage.work()
        stage.settle()
    run(stage, 400)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert [task.node_id for task in running(stage, "db")] == [first.node_id] * 2


def test_a_successor_follows_a_host_path_into_a_subdirectory(stage: Stage) -> None:
    deploy(stage, db(1, mounts=(BIND,)))
    original_nodes = nodes_of(stage, "db")
    deploy(stage, db(1, "postgres", mounts=(replace(BIND, source="/srv/pg/data"),)), prune=True)
    assert nodes_of(stage, "postgres") == original_nodes


def test_new_writer_waits_until_old_service_releases_volume(stage: Stage) -> None:
    deploy(stage, db(1))
    services = (db(2, mounts=()), db(1, "postgres"), service("cache"))
    with pytest.raises(CallError, match="takes over storage from 'db', which depends on it"):
        stage.deploy(shop(*services, dependencies=(after("db", "postgres", Condition.HEALTHY),)))
    stage.deploy(shop(*services, dependencies=(after("db", "cache", Condition.HEALTHY),)))
    run(stage, stalled=("cache",))
    assert running(stage, "postgres") == []
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_scaling_after_a_failed_update_does_not_downgrade_the_data(stage: Stage) -> None:
    deploy(stage, db(1))
    deploy(stage, db(CRASHING))
    for replicas in (0, 1):
        stage.update(replace(stage.service("db").spec, replicas=replicas))
        run(stage)
    assert {version_of(stage, task) for task in stage.tasks("db")} == {CRASHING}


# Anonymous volumes


def holders(stage: Stage, *names: str) -> list[tuple[str, str | None]]:
    return [(task.name, task.node_id) for task in running(stage, *names) if task.volumes]


@pytest.mark.parametrize(("slot", "counts"), [(2, (1, 2)), (3, (2, 1))])
def test_retained_volume_has_one_holder_at_any_scale(
    stage: Stage, slot: int, counts: tuple[int, ...]
) -> None:
    with_retained_volume(stage, slot)
    for replicas in counts:
        deploy(stage, db(1, mounts=(), replicas=replicas, update=START_FIRST))
        assert holders(stage, "db") == [("db.1", "n2")]


def test_a_replacement_that_was_placed_before_a_scale_down_does_not_start_empty() -> None:
    stage = Stage()
    stage.register("n1")
    deploy(stage, db(1, mounts=(), replicas=2))
    for task in stage.tasks("db"):
        status = replace(task.status, volumes=(("/data", str(task.slot) * 64),))
        stage.store.commit(partial(Transaction.update, row=replace(task, status=status)))
    stage.register("n2")
    stage.set_availability("n1", Availability.DRAIN)
    stage.settle()
    deploy(stage, db(1, mounts=()))
    assert "n2" not in nodes_of(stage, "db")
    stage.set_availability("n1", Availability.ACTIVE)
    run(stage)
    assert [node for _, node in holders(stage, "db")] == ["n1"]


def test_a_replacement_that_is_placed_after_a_scale_down_is_no_second_writer(stage: Stage) -> None:
    deploy(stage, db(1, mounts=(), replicas=2))
    for task in stage.tasks("db"):
        set_status(stage, task, volumes=(("/data", str(task.slot) * 64),))
    stage.deploy(shop(db(2, mounts=())))
    while stage.step("orchestrator"):
        pass
    for _ in range(10):
        stage.advance(1)
        stage.work()
        assert len(holders(stage, "db")) <= 1
    assert [(task.revision, bool(task.volumes)) for task in running(stage, "db")] == [(2, True)]


def test_the_old_name_loses_an_inherited_volume(stage: Stage) -> None:
    with_retained_volume(stage, 1)
    deploy(stage, db(1, "postgres", mounts=()), prune=True)
    stage.remove_stack()
    run(stage)
    deploy(stage, db(1, mounts=()), db(1, "postgres", mounts=()))
    assert holders(stage, "db", "postgres") == [("postgres.1", "n2")]


def test_a_former_name_gets_its_volume_back_even_with_more_replicas(stage: Stage) -> None:
    with_retained_volume(stage, 1)
    deploy(stage, db(1, "postgres", mounts=()), prune=True)
    deploy(stage, db(1, mounts=(), replicas=2, update=START_FIRST), prune=True)
    assert holders(stage, "db") == [("db.1", "n2")]


# Fencing


def fenced_after(stage: Stage) -> int | None:
    return stage.service("db").spec.task.stop_after_disconnect_ns


@pytest.mark.parametrize(
    ("changes", "is_fenced"),
    [
        ({}, True),
        ({"replicas": 2}, False),
        ({"replicas": 2, "mounts": (replace(NFS, source="nfs-{{.Task.Slot}}"),)}, True),
        ({"fencing": Fencing.KEEP}, False),
        ({"update": UpdatePolicy(order=UpdateOrder.START_FIRST)}, False),
        ({"mode": ServiceMode.GLOBAL}, False),
        ({"mounts": (replace(NFS, is_read_only=True),)}, False),
        ({"mounts": (BIND,)}, False),
    ],
)
def test_a_single_writer_of_shared_storage_is_fenced(
    stage: Stage, changes: dict[str, Any], is_fenced: bool
) -> None:
    deploy(stage, db(1, **{"mounts": (NFS,), **changes}))
    assert fenced_after(stage) == (DEFAULT_STOP_AFTER_NS if is_fenced else None)


def test_possible_network_mount_is_fenced(stage: Stage) -> None:
    stage.register("n1", attributes=((MOUNTS_ATTRIBUTE, "automount /srv"),))
    deploy(stage, db(1, mounts=(BIND,)))
    assert fenced_after(stage) == DEFAULT_STOP_AFTER_NS


def test_scaling_keeps_the_fencing_and_the_task(stage: Stage) -> None:
    deploy(stage, db(1, mounts=(NFS,)))
    [task] = running(stage, "db")
    for replicas in (0, 1):
        stage.update(replace(stage.service("db").spec, replicas=replicas))
        assert fenced_after(stage) is not None
    run(stage)
    assert task in running(stage, "db")
    stage.update(
        replace(stage.service("db").spec, fencing=Fencing.KEEP, task=db(1, mounts=(NFS,)).task)
    )
    assert fenced_after(stage) is None


# Placement


def test_a_network_mount_fails_over_only_to_nodes_that_have_it(stage: Stage) -> None:
    for name in ("n1", "n3"):
        stage.register(name, attributes=((MOUNTS_ATTRIBUTE, "network /srv"),))
    stage.register("n2", attributes=())
    deploy(stage, db(1, mounts=(BIND,), placement=on("node.hostname == n1"), fencing=Fencing.KEEP))
    deploy(stage, db(1, mounts=(BIND,), fencing=Fencing.KEEP))
    stage.kill_node("n1")
    run(stage)
    assert stage.task("db.1").node_id == "n3"
    stage.remove_node("n1")


def test_a_stack_is_placed_as_a_whole(stage: Stage) -> None:
    """Only the last service is constrained, and the first shares nothing with it."""
    logs = Mount(kind=MountKind.BIND, source="/srv/logs", target="/logs")
    read_logs = replace(logs, source="/srv/logs/web", is_read_only=True)
    services = (
        db(1),
        db(1, "web", replicas=2, mounts=(*db(1).task.run.mounts, logs)),
        db(1, "shipper", mounts=(read_logs,), placement=on("node.hostname == n2")),
    )
    stage.deploy(StackSpec(name="shop", services=services))
    run(stage)
    assert len(running(stage, "db", "web", "shipper")) == 4
    assert nodes_of(stage, "db", "web", "shipper") == {"n2"}


@pytest.mark.parametrize("source", ["data", "data-{{.Task.Slot}}", "{{.Service.Name}}"])
def test_engine_change_is_rejected_if_it_would_strand_volume(stage: Stage, source: str) -> None:
    mounts = (Mount(kind=MountKind.VOLUME, source=source, target="/data"),)
    deploy(stage, db(1, mounts=mounts))
    with pytest.raises(CallError, match="was created by engine 'docker'"):
        stage.update(db(2, engine=PROCESS, image="", mounts=mounts))


def test_services_on_different_nodes_may_use_the_same_host_path(stage: Stage) -> None:
    specs = (
        db(1, node, mounts=(BIND,), placement=on(f"node.hostname == {node}"))
        for node in ("n1", "n2")
    )
    deploy(stage, *specs)
    assert nodes_of(stage, "n1", "n2") == {"n1", "n2"}


def test_a_scale_down_keeps_the_slot_that_a_scale_up_would_restart(stage: Stage) -> None:
    deploy(stage, db(1, replicas=2))
    node = stage.task("db.1").node_id
    stage.fail("db.1")
    stage.settle()
    deploy(stage, db(1, replicas=1))
    assert [(task.slot, task.node_id) for task in running(stage, "db")] == [(1, node)]


def start_rollback_of_rename(stage: Stage) -> None:
    """Fail a rename of db after db has been removed, and stop before the rollback recreates it."""
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    deploy(stage, db(1, update=policy, ports=PORT))
    stage.deploy(shop(db(CRASHING, "second", update=policy)), prune=True)
    while not stack_update(stage).state.is_rollback:
        is_busy = any(stage.step(name) for name in stage.actors)
        if not (is_busy or stage.work(workers(stage))):
            stage.clock.advance(2.0)
    assert not exists(stage, "db")


def test_a_rollback_pauses_if_it_cannot_recreate_a_service(stage: Stage) -> None:
    start_rollback_of_rename(stage)
    stage.create(service("other", ports=PORT))
    run(stage)
    assert stack_update(stage).state is UpdateState.ROLLBACK_PAUSED
    assert "failed to roll back db: " in stack_update(stage).message
    assert "5432" in stack_update(stage).message


def test_a_rollback_does_not_recreate_a_service_next_to_a_leftover_copy(stage: Stage) -> None:
    start_rollback_of_rename(stage)
    stage.create(db(1, "leftover"), stack="shop")
    run(stage)
    assert not exists(stage, "db")
    assert "would be a second instance of service 'leftover'" in stack_update(stage).message


@pytest.mark.parametrize("mounts", [(DATA,), ()], ids=["named", "anonymous"])
@pytest.mark.parametrize("is_ordered", [False, True])
def test_rollback_of_a_rename_stops_a_writer_that_publishes_a_port(
    stage: Stage, mounts: tuple[Mount, ...], is_ordered: bool
) -> None:
    if not mounts:
        with_retained_volume(stage, 1)
    old = db(1, mounts=mounts, ports=PORT, update=OPT_IN)
    deploy(stage, old, service("web"))
    [before] = running(stage, "db")
    edges = (after("web", "second", Condition.HEALTHY),) if is_ordered else ()
    services = (replace(old, name="second"), service("web", CRASHING))
    stage.deploy(shop(*services, dependencies=edges), prune=True)
    for _ in range(60):
        stage.advance(2.0)
        stage.work(workers(stage))
        assert len(running(stage, "db", "second")) <= 1
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    [task] = running(stage, "db")
    assert (task.node_id, task.volumes) == (before.node_id, before.volumes)


def test_rollback_stops_a_new_service_before_it_returns_its_storage(stage: Stage) -> None:
    deploy(stage, db(1, ports=PORT, update=OPT_IN), service("web"))
    services = (db(1, mounts=()), db(1, "second", ports=PORT, update=OPT_IN))
    edge = after("web", "second", Condition.HEALTHY)
    stage.deploy(shop(*services, service("web", CRASHING), dependencies=(edge,)))
    for _ in range(60):
        stage.advance(2.0)
        stage.work(workers(stage))
        writers = [task for task in running(stage, "db") if task.revision != 2]
        assert len(writers + running(stage, "second")) <= 1
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED


def test_a_retained_service_does_not_supersede_one_that_publishes_another_port(
    stage: Stage,
) -> None:
    web = service("web", ports=(Port(target=80, published=80),))
    deploy(stage, db(1, ports=PORT), web)
    deploy(stage, db(CRASHING, ports=PORT), prune=True)
    assert running(stage, "web")
    assert {spec.name for spec in stage.stack().spec.services} == {"db", "web"}
