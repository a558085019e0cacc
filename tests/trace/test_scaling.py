"""Scaling is independent of releases, and of their history and rollbacks."""

from __future__ import annotations

import pytest

from skep.cli.errors import Exit
from skep.domain.base import replace
from skep.domain.messages.control import RemoveRequest
from skep.domain.options.docker import service_from_docker, service_to_docker
from skep.domain.rows.objects import Volume
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.service import Port, UpdateOrder, UpdatePolicy
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError
from skep.explain.storage import unmounted_volume_notes
from skep.manager.api.dockerapi.core.services import service_object, spec_index
from skep.manager.api.dockerapi.core.specs import current_spec
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.replica_capacity import CapacitySearch
from skep.manager.workloads.resources.core.scaling import apply_decision
from skep.manager.workloads.resources.core.volumes import remove_volume
from tests.trace.support.events import stage
from tests.trace.support.operator import Operator, deployed
from tests.trace.support.stacks import db, deploy, scale
from tests.trace.support.stage import Stage, spec
from tests.trace.support.storage import with_retained_volume

__all__ = ["stage"]

VOLUME = Mount(kind=MountKind.VOLUME, source="db", target="/d")
START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST)
ON_CPU = AutoscaleSpec(max_replicas=5, cpu_percent=70)
FILE = """
    services:
      web: {image: "box:${V:-1}", deploy: {replicas: "${N:-2}"}}
      api: {image: box, command: "sh -c '${C:-sleep 99999}'"}
    """


def state(operator: Operator) -> tuple[str, int]:
    operator.sleep(60)
    return operator.stage.service("s_web").spec.task.run.image, operator.running()["web"]


def test_rollback_after_many_scalings_restores_previous_release(stage: Stage) -> None:
    stage.create(spec(image="good"))
    stage.update(spec(image="bad"))
    for count in range(2, 22):
        scale(stage, count)
        stage.settle()
    assert stage.service().revision == 2
    assert stage.roll_back("web").spec == spec(image="good", replicas=21)


def test_scaling_leaves_nothing_to_roll_back(stage: Stage) -> None:
    stage.create(spec())
    scale(stage, 5)
    with pytest.raises(CallError, match="no previous spec"):
        stage.roll_back("web")


def test_rollback_does_not_multiply_writers_of_a_volume(stage: Stage) -> None:
    stage.create(spec(replicas=1, mounts=(VOLUME,)))
    stage.update(spec(image="stateless"))
    scale(stage, 4)
    assert stage.roll_back("web").spec.replicas == 1


def test_rollback_to_single_writer_restores_its_count(stage: Stage) -> None:
    stage.create(spec(mounts=(VOLUME,)))
    stage.update(spec(image="concurrent", mounts=(VOLUME,), update=START_FIRST, replicas=4))
    assert stage.roll_back("web").spec.replicas == 1


def test_rollback_to_volume_of_image_restores_its_count(stage: Stage) -> None:
    with_retained_volume(stage, 1)
    scale(stage, 1, "db")
    stage.update(db(2, mounts=(), scratch_volumes=True, replicas=4))
    assert stage.roll_back("db").spec.replicas == 1


def test_rollback_does_not_repeat_stop_for_maintenance(stage: Stage) -> None:
    stage.create(spec(mounts=(VOLUME,)))
    scale(stage, 0)
    stage.update(spec(mounts=(replace(VOLUME, source="copy"),)))
    assert stage.roll_back("web").spec.replicas == 1


def test_rollback_keeps_count_with_same_anonymous_volume(stage: Stage) -> None:
    mounts = (replace(VOLUME, source=""),)
    stage.create(db(1, mounts=mounts))
    stage.update(db(2, mounts=mounts))
    scale(stage, 3, "db")
    assert stage.roll_back("db").spec.replicas == 3


def test_docker_api_sees_new_count_and_version(stage: Stage) -> None:
    stage.create(spec())
    index = spec_index(stage.store.tables, stage.service())
    scale(stage, 7)
    assert current_spec(stage.store.tables, stage.service()).replicas == 7
    assert spec_index(stage.store.tables, stage.service()) > index


def test_deploy_applies_count_from_file_without_a_revision() -> None:
    operator = deployed(FILE)
    scale(operator.stage, 5, "s_web")
    scale(operator.stage, 3, "s_api")
    assert operator.deploy() == Exit.OK
    operator.sleep(60)
    assert operator.running() == {"api": 3, "web": 2}
    assert operator.stack.revision == operator.stage.service("s_web").revision == 1


@pytest.mark.parametrize("version", ["1", "2"])
def test_failed_deploy_restores_count_from_before(version: str) -> None:
    operator = deployed(FILE)
    scale(operator.stage, 4, "s_web")
    assert operator.deploy(V=version, N="1", C="exit 1") == Exit.ROLLED_BACK
    assert state(operator) == ("box:1", 4)
    assert operator.deploy(N="3") == Exit.OK


@pytest.mark.parametrize("version", ["1", "2"])
def test_failed_deploy_keeps_count_set_since(version: str) -> None:
    operator = deployed(FILE)
    operator.deploy(V=version, N="3", C="sleep 3; exit 1", interrupted_after_s=0.5)
    scale(operator.stage, 5, "s_web")
    operator.sleep(60)
    assert state(operator) == ("box:1", 5)


@pytest.mark.parametrize(("scaled", "expected"), [(3, 2), (5, 5)])
def test_stack_rollback_reverts_only_counts_from_file(scaled: int, expected: int) -> None:
    operator = deployed(FILE)
    first = operator.stack.spec
    assert operator.deploy(V="2", N="3") == Exit.OK
    scale(operator.stage, scaled, "s_web")
    operator.stage.deploy(first, rollback=True)
    assert state(operator) == ("box:1", expected)


def test_recreated_service_does_not_get_count_of_removed_one() -> None:
    operator = deployed(FILE)
    scale(operator.stage, 0, "s_api")
    assert operator.deploy(V="2") == Exit.OK
    operator.stage.remove("s_api")
    operator.sleep(10)
    assert operator.deploy(V="2") == Exit.OK
    # A service that waits for a dependency is created from this spec.
    assert {s.name: s.replicas for s in operator.stack.spec.services}["s_api"] == 1


def test_only_manual_scaling_hides_update_status_from_docker(stage: Stage) -> None:
    stage.create(spec(autoscale=ON_CPU))
    stage.update(spec(autoscale=ON_CPU, image="next"))
    for _ in range(3):
        stage.run()
        stage.advance(10)
    stage.store.commit(lambda tx: apply_decision(tx, stage.service(), 2, "load"))
    assert "UpdateStatus" in service_object(stage.store.tables, stage.service())
    scale(stage, 3)
    assert "UpdateStatus" not in service_object(stage.store.tables, stage.service())


@pytest.mark.parametrize("before", ["single", "scaled", "scratch", "removed"])
def test_retained_volume_of_image_prevents_autoscaling(stage: Stage, before: str) -> None:
    with_retained_volume(stage, 1)
    if before == "scaled":
        deploy(stage, db(1, mounts=(), replicas=2, update=START_FIRST))
    elif before == "scratch":
        deploy(stage, db(1, mounts=(), autoscale=ON_CPU, scratch_volumes=True))
    elif before == "removed":
        stage.remove_stack()
        stage.run()
    with pytest.raises(CallError, match="/data is single-writer"):
        deploy(stage, db(1, mounts=(), autoscale=ON_CPU))


@pytest.mark.parametrize(("mounts", "replicas"), [((VOLUME,), 1), ((), 3)])
def test_paused_update_does_not_autoscale_previous_single_writer(
    stage: Stage, mounts: tuple[Mount, ...], replicas: int
) -> None:
    stage.create(spec(mounts=mounts))
    stage.run()
    stage.update(spec(image="stateless", autoscale=ON_CPU))
    stage.settle()
    stage.fail("web.1", TaskState.REJECTED)
    stage.settle()
    update = stage.service().update
    assert update is not None
    assert update.state is UpdateState.PAUSED
    search = CapacitySearch(stage.store.tables, stage.service(), 3)
    while not search.is_finished:
        search.fill_next_node()
    assert search.replicas == replicas
    assert ("single-writer" in search.limit) is bool(mounts)


def test_anonymous_volume_of_sleeping_service_is_in_use(stage: Stage) -> None:
    with_retained_volume(stage, 1)
    to_zero = AutoscaleSpec(min_replicas=0, max_replicas=1)
    declared = db(1, mounts=(), autoscale=to_zero, ports=(Port(target=80, published=80),))
    deploy(stage, declared)
    tx, request = Transaction(stage.store.tables, 0), RemoveRequest(request_id="", ref="retained")
    assert not unmounted_volume_notes([declared], [], tx.all(Volume))
    replaced = db(1, mounts=(replace(VOLUME, target="/data"),), autoscale=to_zero)
    assert unmounted_volume_notes([replaced], [], tx.all(Volume))
    with pytest.raises(CallError, match="which is sleeping"):
        remove_volume(tx, request)
    tx.update(replace(stage.service("db"), is_stopped=True))
    remove_volume(tx, request)


@pytest.mark.parametrize(
    ("stored", "sent", "result"),
    [
        ("", "process:latest", ""),
        ("box", "box:latest", "box"),
        ("docker.io/library/box:1", "box:1", "docker.io/library/box:1"),
        ("box", "box:2", "box:2"),
    ],
)
def test_docker_cli_normalizing_the_image_is_not_a_release(
    stored: str, sent: str, result: str
) -> None:
    current = spec(image=stored)
    body = service_to_docker(replace(current, replicas=7))
    body["TaskTemplate"]["ContainerSpec"]["Image"] = sent
    assert service_from_docker(body, current).task == spec(image=result).task
