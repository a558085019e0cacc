"""Permissions, limits and the readers of releases, while a stack has several or large ones."""

from __future__ import annotations

import hashlib
from typing import Any

import pytest

from skep.domain.base import encode, pairs, replace
from skep.domain.messages.control import (
    AbortServiceRequest,
    DeployStackRequest,
    UpdateServiceRequest,
)
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import DOCKER, FailureAction, ServiceSpec, StackSpec, UpdatePolicy
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError
from skep.manager.api.control.core import lifecycle
from skep.manager.api.control.core.canary import abort_service
from skep.manager.api.control.core.services import update_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.controllers.notifications.core import workloads
from skep.manager.database.store.core import command
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.derived import find_derived, list_derived
from skep.manager.orchestration.services.revisions import REVISION_HISTORY_LIMIT
from skep.manager.workloads.images.core.running import keep_images
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.releases import records
from tests.trace.support.canaries import cluster, promote, web
from tests.trace.support.stacks import CRASHING, after, commands, roll_back, run, shop, stack_update
from tests.trace.support.stage import Stage
from tests.trace.support.users import ANNA, ROOT, app, call, deploy, mount, operate
from tests.unit.manager.api.control.memorystore import MemoryStore

pytestmark = pytest.mark.slow

HOST = (Mount(kind=MountKind.BIND, source="/srv", target="/host", is_read_only=True),)
PAUSE = UpdatePolicy(failure_action=FailureAction.PAUSE)


def site(version: int, api: ServiceSpec, **front: Any) -> StackSpec:
    """Return a stack in which front waits for the canary of web, and api is independent."""
    canary = web(version, engine=DOCKER, image=f"web:{version}", replicas=2)
    order = (after("front", "web", Condition.STARTED),)
    return shop(canary, app("front", version, **front), api, dependencies=order)


def deployed(*specs: StackSpec) -> Stage:
    stage = cluster()
    for spec in specs:
        deploy(stage, ROOT, spec)
        run(stage)
    return stage


def with_hotfix(api: ServiceSpec) -> Stage:
    return deployed(site(1, app("api")), site(2, app("api")), site(2, api))


def test_deployer_can_abort_a_release_that_changed_an_admins_service() -> None:
    stage = deployed(site(1, app("api", mounts=HOST)), site(2, app("api", 2)))
    call(stage, abort_service, AbortServiceRequest(request_id="r", ref="web"), ANNA)
    run(stage)
    assert commands(stage, "web") == commands(stage, "api") == {"1"}
    assert stage.service("front").revision == 1
    assert stack_update(stage).is_aborted


def test_count_of_a_change_that_waits_in_an_admins_release_is_subject_to_the_quota() -> None:
    stage = deployed(site(1, app("api")), site(2, app("api")))
    anna = replace(ANNA, quota=replace(ANNA.quota, tasks=8))
    deploy(stage, anna, site(2, app("api"), replicas=9))
    promote(stage)
    run(stage, 60)
    assert stage.service("front").spec.replicas == 1
    assert "the limit is 8" in str(stack_update(stage).message)


def test_teardown_keeps_an_update_with_its_author_even_without_quota() -> None:
    stage = deployed(shop(app("api"), app("mail")))
    for spec in (app("api", 2, mounts=mount("data")), app("mail", 2)):
        request = UpdateServiceRequest(request_id="r", ref=spec.name, spec=spec)
        call(stage, update_service, request, ANNA)
        run(stage)
    anna = replace(ANNA, quota=replace(ANNA.quota, data_bytes=1))
    stage.store.commit(lambda tx: tx.update(anna))
    operate(stage, lifecycle.take_down_stack, user=anna)
    run(stage)
    roll_back(stage)
    [row] = stage.store.tables.revisions_of(stage.service("api").id)
    assert row.spec.task.run.mounts
    assert row.principal.user == row.spec_author.user == "anna"


def test_admin_who_restores_a_deployers_update_after_a_teardown_is_not_its_author() -> None:
    stage, annas = deployed(shop(app("api"))), app("api", 2, mounts=mount("data"))
    call(stage, update_service, UpdateServiceRequest(request_id="r", ref="api", spec=annas), ANNA)
    run(stage)
    operate(stage, lifecycle.take_down_stack)
    run(stage)
    deploy(stage, ROOT, shop(app("api", 3)), accept_new_storage=True)
    run(stage)
    roll_back(stage)
    service = stage.service("api")
    row = stage.store.tables.get(Revision, revision_id(service.id, service.revision))
    assert row is not None
    assert row.spec.task.run.mounts
    assert row.principal.user == row.spec_author.user == "anna"


def test_each_release_is_an_operation_with_its_own_outcome() -> None:
    def get_phase(number: int) -> OperationPhase | None:
        operation = find_derived(stage.store.tables, f"{prefix}.{number}")
        return None if operation is None else operation.phase

    stage = with_hotfix(app("api", 2))
    [waiting] = list_derived(stage.store.tables)
    prefix = waiting.id.removesuffix(".2")
    assert (get_phase(2), get_phase(3)) == (waiting.phase, OperationPhase.COMPLETED)
    promote(stage)
    run(stage, 60)
    assert get_phase(2) is OperationPhase.COMPLETED


def test_paused_hotfix_does_not_hide_a_waiting_release() -> None:
    stage = with_hotfix(app("api", CRASHING, update=PAUSE))
    assert records.list_open(stage.store.tables, stage.stack().id)[0].status.state.is_paused
    assert [operation.subject for operation in list_derived(stage.store.tables)] == ["shop"]
    with pytest.raises(CallError, match="needs service 'front'"):
        operate(stage, lifecycle.take_down_stack, "front")
    with pytest.raises(CallError, match="awaiting promotion"):
        operate(stage, lifecycle.stop_stack, "front")


def test_failed_hotfix_does_not_make_a_canarys_image_the_running_one() -> None:
    stage = with_hotfix(app("api", CRASHING))
    with pytest.raises(CallError, match="new image for service 'web' has not completed"):
        keep_images(stage.store.tables, stage.stack().spec)


def test_failed_hotfix_is_notified_once_while_a_canary_waits_and_afterward() -> None:
    def list_failures() -> list[str]:
        observer = workloads.Workloads(stage.store.tables, stage.store.wall_ns)
        rows: list[Stack | Service] = [stage.stack(), stage.service("api")]
        conditions = map(observer.observe_release, rows)
        return [item.title for item in conditions if item and "failed" in item.title]

    stage = with_hotfix(app("api", CRASHING))
    assert list_failures() == ["Release of stack shop failed and was rolled back"]
    promote(stage)
    run(stage, 60)
    assert list_failures() == ["Release of stack shop failed and was rolled back"]


def test_paused_update_of_a_removed_service_is_deleted() -> None:
    stage = deployed(shop(app("api"), app("db")))
    stage.update(app("api", CRASHING, update=PAUSE))
    run(stage)
    stage.remove("api")
    run(stage)
    assert records.list_open(stage.store.tables, stage.stack().id) == []


def test_updates_of_another_service_do_not_end_a_watch() -> None:
    stage = deployed(shop(app("api"), app("db")), shop(app("api"), app("db", 2)))
    for number in range(REVISION_HISTORY_LIMIT):
        stage.update(app("api", labels=(("number", str(number)),)))
    assert stage.stack().active_watch is not None


def test_docker_stack_keeps_a_bounded_number_of_whole_deploys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(records, "HISTORY_ROWS_LIMIT", 4)
    stage, names = cluster(), ("a", "b", "c")
    for name in names:
        stage.create(app(name), "shop")
    for version in (2, 3, 4):
        run(stage)
        for name in names:
            spec = app(name, version)
            request = UpdateServiceRequest(request_id="r", ref=name, spec=spec, stack="shop")
            call(stage, update_service, request)
    assert sorted(row.number for row in stage.store.tables.all(Release)) == [3, 3, 3, 4, 4, 4]


def test_release_of_a_large_stack_takes_little_of_a_command() -> None:
    env = pairs({f"KEY_{n}": hashlib.sha256(bytes(n)).hexdigest() for n in range(100)})
    store = MemoryStore()
    for version in (1, 2):
        store.deploy(*(app(f"s{n}", version, env=env) for n in range(35)))
        release = store.release()
        store.complete()
    assert {spec.task.run.env for spec in release.list_specs()} == {env}
    assert command.wire_size(command.encode_row(release)) < command.COMMAND_BYTES_LIMIT // 20


def test_rollback_that_exceeds_a_command_pauses_the_deploy(monkeypatch: pytest.MonkeyPatch) -> None:
    env = pairs({"KEY": "x" * 5000})
    stage = deployed(shop(app("api"), app("db", env=env)))
    deploy(stage, ROOT, shop(app("api", CRASHING), app("db", 2)))
    monkeypatch.setattr(command, "COMMAND_BYTES_LIMIT", 20_000)
    run(stage)
    assert stack_update(stage).state is UpdateState.PAUSED
    assert "too large" in str(stack_update(stage).message)
    assert commands(stage, "api") == {"1"}


def test_rollback_across_the_history_of_a_large_stack_fits_into_a_command() -> None:
    env = pairs({f"KEY_{n}": hashlib.sha256(bytes(n)).hexdigest() for n in range(100)})
    store = MemoryStore()
    for version in range(1, REVISION_HISTORY_LIMIT):
        store.deploy(*(app(f"s{n}", version, env=env) for n in range(20)))
        store.complete()
    [stack], tx = store.tables.all(Stack), Transaction(store.tables, 2**62)
    spec = revisions_of(tx, stack)[-1].spec
    request = DeployStackRequest(request_id="r", spec=spec, rollback=True, rollback_to=1)
    response = encode(deploy_stack(tx, request, str))
    assert len(response) + sum(map(command.wire_size, tx.changes())) < command.COMMAND_BYTES_LIMIT
