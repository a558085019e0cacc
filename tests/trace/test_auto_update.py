"""Traces of automatic image updates."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.identity import Delegation
from skep.domain.messages.control import DeployStackRequest, StackServicesRequest
from skep.domain.options.option import with_value
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.auto_updates import IMAGE_UPDATE
from skep.domain.rows.auto_updates import AutoUpdateState as State
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.image_checks import ImageCheck
from skep.domain.rows.objects import Cluster
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.rows.positions import NewerState, StatePosition
from skep.domain.rows.users import User
from skep.domain.spec.canary import CanaryPolicy, CanaryPromotion, UpdateStrategy
from skep.domain.spec.hooks import Hook
from skep.domain.spec.jobs import Schedule
from skep.domain.spec.order import Condition
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import FailureAction, ServiceMode, StackSpec, UpdatePolicy
from skep.errors import CallError, Rejected
from skep.manager.api.control.core.lifecycle import start_stack, stop_stack, take_down_stack
from skep.manager.controllers.notifications.core.workloads import Workloads
from skep.manager.database.store.core.authors import delegate
from skep.manager.operations.core.claims import on_service
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from tests.trace.support.auto_updates import BAD, MINUTE_NS, OFTEN, UpdateStage, app, digest, shop
from tests.trace.support.stacks import DATA, ONCE, after, exists
from tests.trace.support.users import ANNA, ROOT

RISKY = replace(OFTEN, accept_risk=True)
MIGRATE = (Hook(command=("migrate",)),)
# The stage's clock starts at 22:13:20 UTC.
NIGHTLY = replace(OFTEN, schedule="20 22 * * *")


@pytest.fixture
def stage() -> UpdateStage:
    return UpdateStage()


def apply(stage: UpdateStage, action: Callable[..., object], *names: str) -> None:
    request = StackServicesRequest(request_id="r", ref="shop", services=names)
    stage.store.commit(lambda tx: action(tx, request))
    stage.elapse(10)


def roll_back_stack(stage: UpdateStage, to: int = 0) -> None:
    stack = stage.stack()
    rows = {row.number: row for row in revisions_of(stage.store.tables, stack)}
    options = {"rollback_to": to} if to else {"undo_from": stack.revision}
    stage.deploy(rows[to or stack.revision].spec, rollback=True, prune=True, **options)


def list_alerts(stage: UpdateStage) -> list[str]:
    conditions = Workloads(stage.store.tables, stage.store.wall_ns).observe()
    return [item.title for item in conditions if item.state.value == "failing"]


def update_to(stage: UpdateStage, number: int, index: int = 0) -> None:
    stage.push(number, index)
    stage.elapse()


def test_update_is_a_release_of_the_last_deployer_at_the_scheduled_time(stage: UpdateStage) -> None:
    stage.release(shop(app(auto_update=NIGHTLY), app("worker", auto_update=NIGHTLY)), ANNA)
    stage.push(2)
    stage.elapse(360, 30)
    assert (stage.image(), stage.pending().state) == (1, State.SCHEDULED)
    stage.elapse(40)
    assert (stage.image(), stage.image("worker"), stage.service().auto_update) == (2, 2, None)
    latest = revisions_of(stage.store.tables, stage.stack())[0]
    assert (latest.number, latest.author) == (2, "deployer anna (ImageUpdate of shop)")
    assert latest.message == (
        "automatic update of app:stable from sha256:010000000000 to sha256:020000000000"
    )
    assert stage.stack().complete_revision == 2


def test_adding_the_key_restarts_nothing_and_makes_up_no_earlier_time(stage: UpdateStage) -> None:
    stage.release(shop(app(auto_update=None, pre_start=MIGRATE)))
    stage.push(2)
    stage.elapse(600, 60)
    stage.events()
    stage.release(shop(app(auto_update=replace(NIGHTLY, accept_risk=True), pre_start=MIGRATE)))
    assert stage.events() == ""
    assert (stage.image(), stage.pending().state) == (1, State.SCHEDULED)


@pytest.mark.parametrize("number", [2, BAD])
def test_update_and_its_rollback_keep_all_other_changes(stage: UpdateStage, number: int) -> None:
    others = [app(name, image=f"{name}:1", auto_update=None) for name in ("a", "b", "c")]
    stage.release(shop(app(replicas=2), *others))
    stage.update(replace(app(env=(("A", "manual"),)), replicas=3))
    stage.update(with_value(others[0], "task.run.env", (("B", "manual"),)))
    apply(stage, stop_stack, "b")
    apply(stage, take_down_stack, "c")
    stage.elapse(30)
    before = {name: stage.service(name).spec for name in ("web", "a", "b")}
    update_to(stage, number)
    assert stage.stack().revision > 3
    if number != BAD:
        assert (stage.image(), stage.service().spec.replicas) == (2, 3)
        assert stage.service().spec.task.run.env == (("A", "manual"),)
        roll_back_stack(stage)
        stage.elapse()
    assert {name: stage.service(name).spec for name in before} == before
    assert (stage.service("b").is_stopped, exists(stage, "c")) == (True, False)


def test_steps_run_first_and_scaling_in_the_meantime_is_kept(stage: UpdateStage) -> None:
    steps = (*MIGRATE, Hook(command=("seed",), image="tools:1"))
    spec = shop(app(pre_start=steps, auto_update=RISKY))
    tools = with_value(spec.services[2], "task.run.image_platforms", (("amd64", digest(9)),))
    stage.release(replace(spec, services=(*spec.services[:2], tools)))
    stage.stalled = {"web-pre-start-1"}
    update_to(stage, 2)
    assert (stage.image(), stage.image("web-pre-start-1")) == (1, 2)
    stage.update(replace(stage.service().spec, replicas=4))
    stage.stalled = set()
    stage.elapse(30)
    assert (stage.image(), stage.service().spec.replicas) == (2, 4)
    job = stage.service("web-pre-start-2").job
    assert (len(job.runs if job else ()), stage.image("web-pre-start-2")) == (2, 9)


def fail_rollout(stage: UpdateStage) -> int:
    update_to(stage, BAD)
    return BAD


def undo(action: Callable[[UpdateStage], object]) -> Callable[[UpdateStage], int]:
    def run(stage: UpdateStage) -> int:
        update_to(stage, 2)
        assert stage.image() == 2
        action(stage)
        return 2

    return run


def undo_two_updates(stage: UpdateStage) -> None:
    update_to(stage, 3)
    roll_back_stack(stage, to=1)


@pytest.mark.parametrize(
    "abandon",
    [
        fail_rollout,
        undo(roll_back_stack),
        undo(lambda stage: stage.roll_back("web")),
        undo(undo_two_updates),
    ],
    ids=["automatic", "stack", "service", "skipped"],
)
def test_abandoned_image_is_never_tried_again(
    stage: UpdateStage, abandon: Callable[[UpdateStage], int]
) -> None:
    stage.release(shop(app()))
    number = abandon(stage)
    stage.elapse()
    assert (stage.image(), stage.pending().state) == (1, State.SKIPPED)
    for label in range(12):
        stage.deploy(shop(app(labels=(("n", str(label)),))))
        stage.elapse(5)
    stage.lead()
    update_to(stage, 7)
    revision = stage.stack().revision
    for index in (0, 8):
        update_to(stage, number, index)
        assert (stage.image(), stage.pending().state) == (7, State.SKIPPED)
    assert stage.stack().revision == revision
    [warning] = stage.release(shop(app(image_number=number)))
    assert "web gets an image of app:stable that failed or was rolled back in revision" in warning


def test_image_that_fails_in_a_step_is_not_tried_again(stage: UpdateStage) -> None:
    stage.release(shop(app(pre_start=MIGRATE, auto_update=RISKY)))
    update_to(stage, BAD)
    stage.elapse()
    assert (stage.stack().revision, stage.image(), stage.pending().state) == (3, 1, State.SKIPPED)
    update_to(stage, 2)
    assert stage.image() == 2


def test_watch_rolls_back_an_update_that_crashes_later(stage: UpdateStage) -> None:
    stage.release(shop(app(), watch_ns=4 * MINUTE_NS))
    update_to(stage, 2)
    assert stage.pending().reason == "revision 1 is still being watched for crashes"
    stage.elapse(170)
    for _ in range(3):
        stage.fail("web.1")
        stage.elapse(20)
    stage.elapse(130)
    assert (stage.image(), stage.pending().state) == (1, State.SKIPPED)


def test_another_platform_is_no_update(stage: UpdateStage) -> None:
    stage.release(shop(app()))
    update_to(stage, 1, index=5)
    assert (stage.stack().revision, stage.service().auto_update) == (1, None)


def test_update_waits_for_the_platform_in_use(stage: UpdateStage) -> None:
    stage.release(shop(app()))
    stage.tag = digest(2), (("s390x", digest(2)),)
    stage.elapse()
    assert stage.pending().reason == "the new image is not available for amd64"


def test_tag_must_be_stable(stage: UpdateStage) -> None:
    stage.release(shop(app(auto_update=replace(OFTEN, stable_for_ns=2 * MINUTE_NS))))
    update_to(stage, 2)
    update_to(stage, 3)
    stage.is_checking = False
    stage.elapse()
    assert stage.pending().reason == "the tag has moved too recently (see stable_for)"
    stage.is_checking = True
    stage.elapse(5)
    assert (stage.stack().revision, stage.image()) == (2, 3)


@pytest.mark.parametrize("problem", ["error", "expired", "off", "deployed since"])
def test_check_must_be_current(stage: UpdateStage, problem: str) -> None:
    settings = replace(OFTEN, schedule="0 0 * * *" if problem == "expired" else "20 22 * * *")
    stage.release(shop(app(auto_update=settings)))
    update_to(stage, 2)
    stage.is_checking = False
    [check], [cluster] = stage.store.tables.all(ImageCheck), stage.store.tables.all(Cluster)
    if problem == "error":
        stage.store.commit(lambda tx: tx.update(replace(check, error="timeout")))
    elif problem == "off":
        stage.store.commit(lambda tx: tx.update(replace(cluster, checks_images=False)))
        assert "image checks are off" in stage.release(shop(app(auto_update=settings)))[0]
    elif problem == "deployed since":
        stage.release(shop(app(image_number=3, auto_update=settings)))
    stage.elapse(7200, 300)
    assert stage.image() != 2
    assert stage.pending().reason == "the latest image for web is unknown"
    assert list_alerts(stage) == ["Automatic update of service web has been waiting for a day"]


_Unblock = Callable[[], object]


def pause_cluster(stage: UpdateStage) -> _Unblock:
    stage.store.commit(lambda tx: tx.create(BackupSettings(id=SETTINGS_ID, is_paused=True)))
    return lambda: stage.store.commit(lambda tx: tx.remove(BackupSettings, SETTINGS_ID))


def revert_managers(stage: UpdateStage) -> _Unblock:
    def report(state: NewerState | None) -> None:
        stage.store.commit(lambda tx: tx.update(replace(stage.node("n1"), newer_state=state)))

    report(NewerState(position=StatePosition(epoch_id="lost")))
    return lambda: report(None)


def claim_service(stage: UpdateStage) -> _Unblock:
    claims = (replace(on_service("web"), is_granted=True),)
    row = Operation(id="o", kind=OperationKind.BACKUP, phase=OperationPhase.QUEUED, claims=claims)
    stage.store.commit(lambda tx: tx.create(row))
    return lambda: stage.store.commit(lambda tx: tx.remove(Operation, "o"))


def stop_dependency(stage: UpdateStage) -> _Unblock:
    apply(stage, stop_stack, "db")
    return lambda: apply(stage, start_stack, "db")


def change_other(**changes: Any) -> Callable[[UpdateStage], _Unblock]:
    def run(stage: UpdateStage) -> _Unblock:
        other = app("other", image="other:1", auto_update=None, env=(("A", "1"),), **changes)
        spec = stage.stack().spec
        stage.deploy(replace(spec, services=(*spec.services[:2], other)))
        return lambda: roll_back_stack(stage)

    return run


PAUSE = UpdatePolicy(failure_action=FailureAction.PAUSE)
CANARY = CanaryPolicy(strategy=UpdateStrategy.CANARY, promote=CanaryPromotion.MANUAL)


@pytest.mark.parametrize(
    ("block", "reason"),
    [
        (pause_cluster, "the cluster is paused after a restore or a revert"),
        (revert_managers, "the cluster is paused after a restore or a revert"),
        (claim_service, "an operation is in progress: backup"),
        (stop_dependency, "its dependency db is stopped"),
        (change_other(image_number=BAD, update=PAUSE), "the release of revision 2 is paused"),
        (change_other(canary=CANARY), "the release of other is awaiting approval"),
    ],
)
def test_update_waits_and_is_made_up(
    stage: UpdateStage, block: Callable[[UpdateStage], _Unblock], reason: str
) -> None:
    others = [app(name, image=f"{name}:1", auto_update=None) for name in ("db", "other")]
    order = (after("web", "db", Condition.HEALTHY),)
    stage.release(shop(app(auto_update=NIGHTLY), *others, dependencies=order))
    unblock = block(stage)
    stage.push(2)
    stage.elapse(500, 20)
    assert (stage.image(), stage.pending().state) == (1, State.WAITING)
    assert stage.pending().reason == reason
    unblock()
    stage.elapse(60)
    assert stage.image() == 2


def test_missed_time_can_be_skipped(stage: UpdateStage) -> None:
    stage.release(shop(app(auto_update=replace(NIGHTLY, deadline_ns=MINUTE_NS))))
    resume = pause_cluster(stage)
    stage.push(2)
    stage.elapse(500, 20)
    resume()
    stage.elapse(30)
    assert (stage.image(), stage.pending().state) == (1, State.SCHEDULED)


@pytest.mark.parametrize(
    ("changes", "risk"),
    [
        ({"mounts": (DATA,)}, "has writable storage"),
        ({"pre_start": MIGRATE}, "has pre_start hooks"),
        ({"mode": ServiceMode.REPLICATED_JOB, "restart": ONCE}, "runs to completion"),
        ({"mode": ServiceMode.REPLICATED_JOB, "schedule": Schedule(cron="@daily")}, "is a job"),
        ({"update": PAUSE}, "never rolls back"),
        ({"replicas": 0}, "has no replicas"),
    ],
)
def test_group_without_rollback_is_updated_only_at_accepted_risk(
    stage: UpdateStage, changes: dict[str, Any], risk: str
) -> None:
    [warning] = stage.release(shop(app(), app("db", **changes)))
    assert warning.startswith(f"warning: x-auto-update only notifies for db, web: db {risk}")
    update_to(stage, 2)
    assert (stage.stack().revision, stage.pending().state) == (1, State.NOTIFY_ONLY)
    assert stage.release(shop(app(), app("db", auto_update=RISKY, **changes))) == ()
    stage.elapse()
    assert (stage.image(), stage.image("db")) == (2, 2)


def test_service_is_not_updated_without_its_migration(stage: UpdateStage) -> None:
    job = app("migrate", mode=ServiceMode.REPLICATED_JOB, restart=ONCE, auto_update=None)
    order = (after("web", "migrate", Condition.COMPLETED),)
    [warning] = stage.release(shop(app(auto_update=RISKY), job, dependencies=order))
    assert "migrate runs to completion, and may migrate data" in warning
    update_to(stage, 2)
    assert (stage.image(), stage.pending().state) == (1, State.NOTIFY_ONLY)


def test_services_with_one_tag_are_updated_together_or_not_at_all(stage: UpdateStage) -> None:
    specs = app(), app("idle", auto_update=NIGHTLY), app("other", auto_update=None)
    assert stage.release(shop(*specs)) == (
        "note: automatic updates of app:stable also update other",
    )
    apply(stage, stop_stack, "idle")
    update_to(stage, 2)
    assert [stage.image(spec.name) for spec in specs] == [1, 1, 1]
    assert (stage.service("idle").is_stopped, stage.pending().reason) == (True, "idle is stopped")
    apply(stage, start_stack, "idle")
    stage.elapse()
    assert [stage.image(spec.name) for spec in specs] == [2, 2, 2]


def test_storage_without_the_key_holds_the_tag(stage: UpdateStage) -> None:
    stage.release(shop(app(auto_update=RISKY), app("db", auto_update=None, mounts=(DATA,))))
    update_to(stage, 2)
    assert (stage.image(), stage.image("db"), stage.pending().state) == (1, 1, State.NOTIFY_ONLY)


def test_error_stays_until_another_user_takes_over(stage: UpdateStage) -> None:
    stage.release(shop(app(auto_update=NIGHTLY)), ANNA)
    stage.store.commit(lambda tx: tx.remove(User, "anna"))
    stage.push(2)
    stage.elapse(500, 20)
    status = stage.pending()
    assert (stage.image(), status.error) == (1, "user 'anna' no longer exists")
    assert status.due_at_ns > status.failed_at_ns + 1400 * MINUTE_NS
    title = "Automatic update of service web failed"
    assert list_alerts(stage) == [title]
    stage.release(shop(app()), ROOT)
    stage.elapse()
    assert (stage.image(), stage.service().auto_update, list_alerts(stage)) == (2, None, [])


def test_transaction_rejects_an_update_that_a_deploy_has_overtaken(stage: UpdateStage) -> None:
    stage.release(shop(app()))
    resume = pause_cluster(stage)
    update_to(stage, 2)
    resume()
    stage.deploy(shop(app(env=(("A", "1"),))))
    caller = delegate(CLUSTER_PRINCIPAL, Delegation(action=IMAGE_UPDATE, stack="shop"))
    request = DeployStackRequest(request_id="r", spec=StackSpec(name="shop"), partial=True)
    with pytest.raises(CallError, match="no image update is due"):
        stage.deploy_as(caller, request)


def test_preview_drops_the_key_and_a_standalone_service_cannot_have_it(stage: UpdateStage) -> None:
    spec = StackSpec(name="shop-a", services=(app("shop-a_web"),))
    stack = stage.deploy(spec, preview=PreviewSpec(stack="shop", name="a"), lifetime_ns=MINUTE_NS)
    assert stack.spec.services[0].auto_update is None
    with pytest.raises(Rejected, match="requires a stack"):
        stage.create(app())
