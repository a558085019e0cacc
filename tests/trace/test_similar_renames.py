"""Anonymous volumes follow the right service when one deploy renames several similar ones."""

from __future__ import annotations

import hashlib

import pytest

from skep.domain.base import replace
from skep.domain.spec.service import ServiceSpec
from skep.errors import CallError
from tests.trace.support.events import stage
from tests.trace.support.stacks import (
    CRASHING,
    OPT_IN,
    db,
    deploy,
    exists,
    roll_back,
    run,
    service,
    shop,
    specified,
)
from tests.trace.support.stage import Stage

__all__ = ["stage"]


def anonymous(name: str, role: str = "") -> ServiceSpec:
    """Return a database spec that keeps its data in the image's anonymous volume."""
    spec = db(1, name, mounts=())
    run = replace(spec.task.run, env=(("ROLE", role),))
    return replace(spec, task=replace(spec.task, run=run))


def report_volume(stage: Stage, name: str, salt: str = "") -> tuple[tuple[str, str], ...]:
    task = stage.task(f"{name}.1")
    volumes = (("/data", hashlib.sha256((name + salt).encode()).hexdigest()),)
    status = replace(task.status, volumes=volumes)
    stage.store.commit(lambda tx: tx.update(replace(task, status=status)))
    stage.settle()
    return volumes


def test_service_with_named_storage_does_not_make_rename_ambiguous(stage: Stage) -> None:
    deploy(stage, anonymous("a"), db(1, "b"))
    volumes = report_volume(stage, "a")
    deploy(stage, anonymous("x"), db(1, "y"), prune=True)
    assert stage.task("x.1").volumes == volumes


@pytest.mark.parametrize("is_gone", [True, False])
def test_rollback_of_a_rename_finds_the_volume_of_a_removed_service(
    stage: Stage, is_gone: bool
) -> None:
    deploy(stage, anonymous("a"))
    volumes, node_id = report_volume(stage, "a"), stage.task("a.1").node_id
    deploy(stage, anonymous("x"), prune=True)
    stage.remove("x")
    if is_gone:
        stage.run()
    roll_back(stage)
    assert (stage.task("a.1").volumes, stage.task("a.1").node_id) == (volumes, node_id)


DOOMED = db(CRASHING, "x", mounts=(), update=OPT_IN)


def test_failed_rename_returns_the_volume_after_another_release_has_ended(stage: Stage) -> None:
    deploy(stage, anonymous("a"), service("web"))
    volumes = report_volume(stage, "a")
    for version in (1, 2):
        stage.deploy(shop(DOOMED, service("web", version)), prune=True)
        run(stage, stalled=("a",))
    run(stage, 400)
    assert specified(stage) == {"a": 1, "web": 2}
    assert stage.task("a.1").volumes == volumes


def test_rename_fails_again_before_its_rollback_has_recreated_the_service(stage: Stage) -> None:
    deploy(stage, anonymous("a"))
    volumes = report_volume(stage, "a")
    stage.deploy(shop(db(2, "a", mounts=(), update=OPT_IN)))
    stage.deploy(shop(DOOMED), prune=True)
    run(stage, 4, stalled=("a",))
    stage.remove("x")
    run(stage, 4, stalled=("a",))
    assert stage.service("a").is_removing
    stage.deploy(shop(DOOMED), prune=True)
    run(stage, 400)
    assert specified(stage) == {"a": 1}
    assert stage.task("a.1").volumes == volumes


def test_rollback_prefers_an_inherited_volume_to_that_of_a_removed_service(stage: Stage) -> None:
    deploy(stage, anonymous("a"))
    volumes = report_volume(stage, "a")
    deploy(stage, anonymous("y"), prune=True)
    deploy(stage, anonymous("y"), anonymous("a", "other"))
    report_volume(stage, "a", "other")
    deploy(stage, anonymous("y"), anonymous("x", "other"), prune=True)
    stage.remove("x")
    stage.run()
    roll_back(stage, to=1)
    assert stage.task("a.1").volumes == volumes


def test_services_with_same_image_are_matched_by_environment(stage: Stage) -> None:
    deploy(stage, anonymous("a", "orders"), anonymous("b", "users"))
    orders, users = report_volume(stage, "a"), report_volume(stage, "b")
    deploy(stage, anonymous("x", "users"), anonymous("y", "orders"), prune=True)
    assert (stage.task("x.1").volumes, stage.task("y.1").volumes) == (users, orders)


@pytest.mark.parametrize("new_names", [("x",), ("x", "y")])
def test_an_ambiguous_rename_is_rejected(stage: Stage, new_names: tuple[str, ...]) -> None:
    deploy(stage, anonymous("a"), anonymous("b"))
    volumes = report_volume(stage, "a")
    report_volume(stage, "b")
    with pytest.raises(CallError, match="rename one service per deploy"):
        deploy(stage, *map(anonymous, new_names), prune=True)
    assert not exists(stage, "x")
    deploy(stage, anonymous("x"), anonymous("b"), prune=True)
    assert stage.task("x.1").volumes == volumes
