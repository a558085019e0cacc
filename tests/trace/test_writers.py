"""No path to a higher replica count gives single-writer storage a second writer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.service import ServiceMode, ServiceSpec
from skep.domain.spec.storage import Mount
from skep.errors import CallError, Rejected
from skep.manager.orchestration.services.revisions import spec_of
from tests.trace.support.events import stage
from tests.trace.support.stacks import DATA, START_FIRST, UNPULLABLE, db, deploy, run, scale, shop
from tests.trace.support.stage import Stage
from tests.trace.support.storage import BIND, NFS, PER_SLOT, STORAGE, with_retained_volume

__all__ = ["stage"]

Path = Callable[[Stage, ServiceSpec], object]


def remove(stage: Stage) -> None:
    stage.remove_stack()
    run(stage)


def by_scaling(stage: Stage, _: ServiceSpec) -> None:
    scale(stage, 2, "db")


def from_zero(stage: Stage, _: ServiceSpec) -> None:
    scale(stage, 0, "db")
    run(stage)
    scale(stage, 2, "db")


def by_deploying(stage: Stage, spec: ServiceSpec) -> None:
    stage.deploy(shop(spec))


def by_partial_deploy(stage: Stage, spec: ServiceSpec) -> None:
    stage.deploy(shop(spec), partial=True)


def by_renaming(stage: Stage, spec: ServiceSpec) -> None:
    stage.deploy(shop(replace(spec, name="postgres")), prune=True)


def by_recreating(stage: Stage, spec: ServiceSpec) -> None:
    remove(stage)
    stage.deploy(shop(spec))


def by_recreating_at_zero(stage: Stage, spec: ServiceSpec) -> None:
    remove(stage)
    stage.deploy(shop(replace(spec, replicas=0)))
    scale(stage, 2, "db")


def during_removal(stage: Stage, spec: ServiceSpec) -> None:
    stage.remove("db")
    stage.create(replace(spec, name="postgres"))


def as_global_service(stage: Stage, spec: ServiceSpec) -> None:
    by_recreating(stage, replace(spec, replicas=1, mode=ServiceMode.GLOBAL))


def as_job(stage: Stage, spec: ServiceSpec) -> None:
    by_recreating(stage, replace(spec, name="job", mode=ServiceMode.REPLICATED_JOB))


def after_mounting_nothing(stage: Stage, spec: ServiceSpec) -> None:
    deploy(stage, db(1, mounts=(), replicas=2))
    stage.deploy(shop(spec))


PATHS = (
    *(by_scaling, from_zero, by_deploying, by_partial_deploy, by_renaming, by_recreating),
    *(by_recreating_at_zero, during_removal, as_global_service, as_job, after_mounting_nothing),
)


@pytest.mark.parametrize("kind", STORAGE)
@pytest.mark.parametrize("path", PATHS)
def test_single_writer_gets_no_second_one(stage: Stage, path: Path, kind: str) -> None:
    deploy(stage, db(1, mounts=(STORAGE[kind],)))
    with pytest.raises(CallError, match="/data is single-writer storage"):
        path(stage, db(1, mounts=(STORAGE[kind],), replicas=2))


@pytest.mark.parametrize("path", PATHS)
def test_several_writers_from_the_start_keep_working(stage: Stage, path: Path) -> None:
    deploy(stage, db(1, replicas=2))
    scale(stage, 1, "db")
    run(stage)
    path(stage, db(1, replicas=2))


def test_stack_with_single_and_several_writers_can_be_deployed_again(stage: Stage) -> None:
    for _ in range(2):
        deploy(stage, db(1), db(1, "worker", replicas=3))
        remove(stage)


@pytest.mark.parametrize("is_scaled_first", [False, True])
def test_file_that_declares_one_replica_makes_a_single_writer(
    stage: Stage, *, is_scaled_first: bool
) -> None:
    deploy(stage, db(1, replicas=2))
    if is_scaled_first:
        scale(stage, 1, "db")
    deploy(stage, db(1))
    with pytest.raises(CallError, match="single-writer"):
        deploy(stage, db(1, replicas=2))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (BIND, replace(BIND, source="/srv")),
        (DATA, replace(DATA, is_movable=True)),
        (NFS, replace(NFS, source="data-{{.Task.Slot}}")),
    ],
)
def test_same_files_under_another_mount_are_protected(
    stage: Stage, before: Mount, after: Mount
) -> None:
    deploy(stage, db(1, mounts=(before,)))
    with pytest.raises(CallError, match="single-writer"):
        deploy(stage, db(1, mounts=(after,), replicas=2))


def test_anonymous_volume_gets_no_replica_that_would_not_see_it(stage: Stage) -> None:
    with_retained_volume(stage, 1)
    with pytest.raises(CallError, match="x-scratch-volumes"):
        scale(stage, 2, "db")
    deploy(stage, db(1, mounts=(), replicas=2, scratch_volumes=True))


def test_job_is_judged_by_its_concurrency(stage: Stage) -> None:
    job = db(1, mode=ServiceMode.REPLICATED_JOB, replicas=5, max_concurrent=1)
    deploy(stage, job)
    with pytest.raises(CallError, match=r"5 tasks at once.*remove the job and create it again"):
        deploy(stage, replace(job, max_concurrent=None))
    by_recreating(stage, replace(job, max_concurrent=None))


def test_autoscaler_range_counts_even_at_one_replica(stage: Stage) -> None:
    autoscale = AutoscaleSpec(max_replicas=2, cpu_percent=70)
    with pytest.raises(Rejected, match="cannot run up to 2 replicas"):
        deploy(stage, db(1, autoscale=autoscale))
    deploy(stage, db(1, mounts=(PER_SLOT,), autoscale=autoscale))


REMEDIES: list[dict[str, Any]] = [
    {"update": START_FIRST},
    {"mounts": (PER_SLOT,)},
    {"mounts": (replace(DATA, subpath="{{.Task.Slot}}"),)},
    {"mounts": (replace(DATA, is_read_only=True),)},
]


@pytest.mark.parametrize("remedy", REMEDIES)
def test_undoing_a_remedy_returns_to_one_writer(stage: Stage, remedy: dict[str, Any]) -> None:
    deploy(stage, db(1))
    deploy(stage, db(1, replicas=3, **remedy))
    with pytest.raises(CallError, match="single-writer"):
        stage.deploy(shop(db(1), preserve_replicas=("db",)))
    assert stage.roll_back("db").spec.replicas == 1


def test_paused_update_adds_no_replica_of_the_single_writer(stage: Stage) -> None:
    stage.create(db(1))
    run(stage)
    stage.update(db(UNPULLABLE, mounts=(PER_SLOT,)))
    run(stage)
    update = stage.service("db").update
    assert update is not None
    assert update.state is UpdateState.PAUSED
    scale(stage, 3, "db")
    run(stage)
    specs = {
        t.slot: spec_of(stage.store.tables, t.service_id, t.revision) for t in stage.tasks("db")
    }
    assert [spec and spec.task.run.mounts for spec in (specs[2], specs[3])] == [(PER_SLOT,)] * 2


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (DATA, [replace(DATA, source="new")], "stays in volume data on n"),
        (DATA, [PER_SLOT], "mount data at /data again"),
        (DATA, [BIND], "mount data at /data again"),
        (DATA, [replace(DATA, subpath="a")], "mount data at /data again"),
        (DATA, [replace(DATA, target="/other")], "mount data at /data again"),
        (DATA, [NFS], "stays in volume data on n"),
        (DATA, [], "mount data at /data again"),
        (BIND, [replace(DATA, source="new", target="/other")], "stays in /srv/pg on n"),
        (STORAGE["shared"], [BIND], "stays in volume data;"),
        (NFS, [BIND], "with its previous options"),
        (DATA, [replace(DATA, is_read_only=True)], ""),
        (replace(DATA, source="data-1"), [PER_SLOT], ""),
    ],
)
def test_plan_names_the_data_that_is_left_behind(
    stage: Stage, before: Mount, after: list[Mount], expected: str
) -> None:
    deploy(stage, db(1, mounts=(before,)))
    notes = stage.plan(shop(db(1, mounts=tuple(after)))).data_notes
    assert [expected in note for note in notes] == ([True] if expected else [])


def test_data_left_behind_by_another_service_is_named(stage: Stage) -> None:
    deploy(stage, db(1))
    moved = db(1, mounts=(replace(DATA, source="new"),))
    [note] = stage.plan(shop(replace(moved, name="postgres")), prune=True).data_notes
    assert "postgres will start without its data at /data, which stays in volume data" in note
    remove(stage)
    [note] = stage.plan(shop(moved)).data_notes
    assert "left in volume data on n" in note
    assert not stage.plan(shop(db(1))).data_notes


def test_anonymous_volume_that_is_left_behind_is_named(stage: Stage) -> None:
    with_retained_volume(stage, 1)
    [note] = stage.plan(shop(db(1))).data_notes
    assert "stays in volume retained on n2" in note


def test_a_service_that_started_with_one_member_is_a_single_writer(stage: Stage) -> None:
    spec = with_value(db(1, has_members=True), "task.placement.max_replicas_per_node", 1)
    stage.deploy(shop(spec))
    run(stage)
    unspread = with_value(replace(spec, replicas=2), "task.placement.max_replicas_per_node", None)
    with pytest.raises(CallError, match="single-writer storage"):
        stage.deploy(shop(unspread))
    stage.deploy(shop(replace(spec, replicas=2)))
