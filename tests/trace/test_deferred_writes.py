"""Deferred writes that the leader makes for a user are subject to that user's current
permissions.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import StackServicesRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import UpdateState
from skep.domain.rows.users import Quota, User
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    Port,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError, Rejected
from skep.manager.api.control.core.lifecycle import take_down_stack
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import revisions
from skep.manager.workloads.authorization.core import writes
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.releases import records
from tests.trace.support.events import stage
from tests.trace.support.stacks import CRASHING, after, exists, run, shop, stack_update
from tests.trace.support.stage import Stage, run_sync
from tests.trace.support.users import ANNA, FAILED_S, ROOT, app, audited, deploy

__all__ = ["stage"]

PORTS = (Port(target=80, published=8080),)
HOST = Mount(kind=MountKind.BIND, source="/srv/canary", target="/host", is_read_only=True)


def take_down(stage: Stage) -> None:
    request = StackServicesRequest(request_id="r", ref="shop")
    stage.store.commit(lambda tx: take_down_stack(tx, request))


def gated(**changes: Any) -> StackSpec:
    return shop(
        app("db"), app("web", **changes), dependencies=(after("web", "db", Condition.HEALTHY),)
    )


def plant(stage: Stage, spec: ServiceSpec) -> StackSpec:
    """Put a spec into the current revision, and mark the revision as not authorized."""
    stack = stage.stack()
    other_services = (old for old in stack.spec.services if old.name != spec.name)
    planted = replace(stack.spec, services=(*other_services, spec))

    def write(tx: Transaction) -> None:
        row = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
        assert row is not None
        tx.update(replace(row, spec=planted, is_checked=False))

    stage.store.commit(write)
    return planted


def test_rollback_authorizes_job_that_it_only_stores(stage: Stage) -> None:
    job = app("job", mode=ServiceMode.REPLICATED_JOB, mounts=(HOST,))
    with pytest.raises(CallError, match="only admins"):
        deploy(stage, ANNA, shop(app("web"), job), rollback=True)
    deploy(stage, ROOT, shop(app("web"), job), rollback=True)


@pytest.mark.parametrize("user", [ANNA, ROOT])
def test_dependent_is_released_as_author_and_audited(stage: Stage, user: User) -> None:
    deploy(stage, user, gated(mounts=(HOST,) if user is ROOT else ()))
    assert not exists(stage, "web")
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED
    assert audited(stage) == [(f"{user.role.value} {user.id}", "ContinueDeploy", False)]


@pytest.mark.parametrize(
    ("user", "change", "reason"),
    [
        (ANNA, None, "deployer anna has been removed"),
        (ROOT, None, "admin root has been removed"),
        (ANNA, replace(ANNA, quota=Quota(tasks=1)), "but the limit is 1"),
        (ANNA, replace(ANNA, stacks=("bank",)), "is limited to the stacks bank"),
    ],
)
def test_rejected_step_pauses_release(
    stage: Stage, user: User, change: User | None, reason: str
) -> None:
    deploy(stage, user, gated())
    stage.store.commit(lambda tx: tx.update(change) if change else tx.remove(User, user.id))
    run(stage)
    assert (stack_update(stage).state, exists(stage, "web")) == (UpdateState.PAUSED, False)
    assert reason in stack_update(stage).message
    assert audited(stage) == [(f"{user.role.value} {user.id}", "ContinueDeploy", True)]


def test_update_without_author_gets_deployer_permissions(stage: Stage) -> None:
    deploy(stage, ROOT, gated(mounts=(HOST,)))
    [release] = stage.store.tables.all(Release)
    stage.store.commit(lambda tx: records.save(tx, records.with_status(release, author="")))
    run(stage)
    assert (stack_update(stage).state, exists(stage, "web")) == (UpdateState.PAUSED, False)


def _replace_with_bad_release(stage: Stage, user: User) -> None:
    """Prune `old` by giving its port to a service that stops it first, and then fails."""
    policy = UpdatePolicy(order=UpdateOrder.STOP_FIRST)
    deploy(stage, user, shop(app("new", CRASHING, ports=PORTS, update=policy)), prune=True)


def test_rollback_restores_previous_spec_after_author_is_removed(stage: Stage) -> None:
    deploy(stage, ROOT, shop(app("old", ports=PORTS)))
    run(stage)
    _replace_with_bad_release(stage, ANNA)
    run(stage, 4)
    assert not exists(stage, "old")
    stage.store.commit(lambda tx: tx.remove(User, ANNA.id))
    run(stage, FAILED_S)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert stage.service("old").spec.ports == PORTS
    assert set(audited(stage)) == {
        ("deployer anna", action, False) for action in ("ContinueDeploy", "AutomaticRollback")
    }
    history = revisions_of(stage.store.tables, stage.stack())
    assert [row.is_automatic for row in history] == [True, False, False]


@pytest.mark.parametrize("user", [ANNA, ROOT])
def test_rollback_restores_the_spec_that_ran_and_not_the_listed_one(
    stage: Stage, user: User
) -> None:
    deploy(stage, ANNA, shop(app("old", ports=PORTS)))
    run(stage)
    plant(stage, app("old", mounts=(HOST,), ports=PORTS))
    _replace_with_bad_release(stage, user)
    run(stage, FAILED_S)
    assert (stack_update(stage).state, exists(stage, "old")) == (
        UpdateState.ROLLBACK_COMPLETED,
        True,
    )
    assert not stage.service("old").spec.task.run.mounts


def test_admin_rollback_denies_privileges_to_unchecked_job(stage: Stage) -> None:
    deploy(stage, ANNA, shop(app("job", mode=ServiceMode.REPLICATED_JOB)))
    planted = plant(stage, app("job", mode=ServiceMode.REPLICATED_JOB, mounts=(HOST,)))
    with pytest.raises(CallError, match="only admins"):
        deploy(stage, ROOT, planted, rollback=True)


def test_admin_rollback_does_not_recreate_unchecked_job_with_privileges(stage: Stage) -> None:
    deploy(stage, ANNA, shop(app("web")))
    job = app("job", mode=ServiceMode.REPLICATED_JOB, mounts=(HOST,))
    planted = plant(stage, replace(job, schedule=Schedule(cron="@daily")))
    with pytest.raises(CallError, match="only admins"):
        deploy(stage, ROOT, planted, rollback=True)


def test_taking_a_stack_down_frees_its_tasks_until_a_rollback(stage: Stage) -> None:
    anna = replace(ANNA, quota=Quota(tasks=2))
    deploy(stage, anna, gated())
    run(stage)
    take_down(stage)
    run(stage)
    deploy(stage, anna, replace(shop(app("blog")), name="shop2"))
    with pytest.raises(CallError, match="but the limit is 2"):
        deploy(stage, anna, stage.stack().spec, rollback=True)


def test_deployer_cannot_start_privileged_service_that_is_down(stage: Stage) -> None:
    deploy(stage, ROOT, gated(mounts=(HOST,)))
    run(stage)
    take_down(stage)
    run(stage)
    with pytest.raises(CallError, match="read-only for deployer anna"):
        deploy(stage, ANNA, stage.stack().spec, rollback=True)


def test_reconciler_cannot_write_spec_without_author(stage: Stage) -> None:
    deploy(stage, ANNA, shop(app("web")))
    web = stage.store.tables.named(Service, "web")
    changed = replace(web, spec=app("web", mounts=(HOST,)))
    with pytest.raises(AssertionError, match="writing a spec requires an author"):
        run_sync(stage.store.update(lambda tx: tx.update(changed), term=1))


def test_an_unchecked_job_is_recognized_after_its_digest_is_replaced(stage: Stage) -> None:
    deploy(stage, ANNA, shop(app("job", mode=ServiceMode.REPLICATED_JOB)))
    job = partial(app, "job", mode=ServiceMode.REPLICATED_JOB, mounts=(HOST,), image="other")
    plant(stage, job(image_digest=f"sha256:{'a' * 64}"))
    pinned = replace(stage.stack().spec, services=(job(),))
    with pytest.raises(CallError, match="only admins"):
        deploy(stage, ROOT, pinned, rollback=True)


@pytest.mark.parametrize("is_checked", [True, False])
def test_rollback_restores_service_whose_stack_revision_was_pruned(
    stage: Stage, is_checked: bool
) -> None:
    old = partial(app, "old", mounts=(HOST,), ports=PORTS)
    deploy(stage, ROOT, shop(old()))
    run(stage)
    if not is_checked:
        plant(stage, stage.stack().spec.services[0])

    def change(version: int, tx: Transaction) -> None:
        act_for(tx, "admin root")
        current = tx.named(Service, "old")
        assert current is not None
        revisions.change(tx, current, old(version))

    for version in range(20, 33):
        stage.store.commit(partial(change, version))
        run(stage)
    _replace_with_bad_release(stage, ROOT)
    run(stage, FAILED_S)
    assert (stack_update(stage).state, exists(stage, "old")) == (
        UpdateState.ROLLBACK_COMPLETED,
        True,
    )


def _create_in_bank(stage: Stage, name: str) -> ServiceSpec:
    deploy(stage, ROOT, StackSpec(name="bank", services=(app(name, 7),)))
    row: Service = stage.store.tables.named(Service, name)
    return row.spec


def _assert_unchanged(stage: Stage, spec: ServiceSpec) -> None:
    row = stage.store.tables.named(Service, spec.name)
    assert row is not None
    assert (row.spec, row.revision, row.is_removing) == (spec, 1, False)


@pytest.mark.parametrize("user", [ANNA, ROOT])
def test_rollback_keeps_same_named_service_of_another_stack(stage: Stage, user: User) -> None:
    deploy(stage, user, shop(app("db")))
    run(stage)
    failing = replace(gated(), services=(app("db", CRASHING), app("web")))
    deploy(stage, user, failing)
    other = _create_in_bank(stage, "web")
    run(stage, FAILED_S)
    assert stage.store.tables.named(Stack, "shop").update.state is UpdateState.ROLLBACK_COMPLETED
    _assert_unchanged(stage, other)


@pytest.mark.parametrize("user", [ANNA, ROOT])
def test_releasing_dependent_keeps_same_named_service_of_another_stack(
    stage: Stage, user: User
) -> None:
    deploy(stage, user, gated())
    other = _create_in_bank(stage, "web")
    run(stage)
    paused = stage.store.tables.named(Stack, "shop").update
    assert (paused.state, paused.failed) == (UpdateState.PAUSED, "web")
    assert "already exists outside this stack" in paused.message
    _assert_unchanged(stage, other)


def test_step_that_has_become_invalid_pauses(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(_: Transaction) -> None:
        raise Rejected("the secret is not text")

    stage.deploy(gated())
    monkeypatch.setattr(writes, "_check_secret_values", reject)
    run(stage)
    assert stack_update(stage).state is UpdateState.PAUSED
    assert "the secret is not text" in stack_update(stage).message
