"""Default rollbacks restore what was fully released, and leave other releases alone."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.cli.views.convergence import next_steps
from skep.client import RolledBack, UpdatePaused
from skep.client.wait import StackWaiter
from skep.domain.base import replace
from skep.domain.messages.control import (
    AbortServiceRequest,
    DeployStackRequest,
    PromoteServiceRequest,
    UpdateServiceRequest,
)
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Network, Service
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    NetworkSpec,
    NetworkUse,
    Port,
    ServiceSpec,
    UpdatePolicy,
)
from skep.errors import CallError
from skep.explain.stacks import suggest_rollback
from skep.manager.api.control.core.canary import abort_service, promote_service
from skep.manager.api.control.core.lifecycle import take_down_stack
from skep.manager.api.control.core.services import update_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.orchestration.services.group_rules import list_waiting
from skep.manager.workloads.resources.core.stack_revisions import list_stack_history
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.stacks.core.releases import records
from skep.manager.workloads.stacks.core.releases.records import read_report
from tests.trace.support.canaries import MANUAL
from tests.trace.support.events import stage
from tests.trace.support.stacks import (
    CRASHING,
    DATA,
    START_FIRST,
    TRIO,
    UNPULLABLE,
    after,
    commands,
    crash,
    db,
    deploy,
    exists,
    history,
    job,
    roll_back,
    run,
    service,
    shop,
    specified,
    stack_update,
)
from tests.trace.support.stage import Stage
from tests.trace.support.users import call, operate

__all__ = ["stage"]

CONTAINER: dict[str, Any] = {"engine": DOCKER, "image": "app"}
LABEL = (("team", "blue"),)
BACK = (NetworkSpec(name="back"),)
ALIASED = (NetworkUse(network="back", aliases=("pool",)),)
NEEDS_API = (after("web", "api", Condition.HEALTHY),)


def api(version: int, name: str = "api", **changes: Any) -> ServiceSpec:
    return service(name, version, canary=MANUAL, **changes)


def web(version: int, **changes: Any) -> ServiceSpec:
    return service("web", version, **changes)


def abort(stage: Stage, name: str = "api") -> None:
    stage.store.commit(lambda tx: abort_service(tx, AbortServiceRequest(request_id="r", ref=name)))
    run(stage)


def promote(stage: Stage, name: str = "api") -> None:
    request = PromoteServiceRequest(request_id="r", ref=name)
    stage.store.commit(lambda tx: promote_service(tx, request))
    run(stage)


def take_down(stage: Stage) -> None:
    operate(stage, take_down_stack)
    run(stage)


def outcomes(stage: Stage) -> str:
    rows = list_stack_history(stage.store.tables, stage.stack(), history(stage))
    return " ".join(row.outcome.value for row in reversed(rows) if row.outcome)


def serving(stage: Stage, *names: str) -> list[str]:
    """Return the versions that serve, such as "1+2" for a canary, for api and web by default."""
    return ["+".join(sorted(commands(stage, name))) for name in names or ("api", "web")]


@pytest.fixture
def undecided(stage: Stage) -> Stage:
    """Return a stage on which revision 2, a canary of api, awaits promotion."""
    deploy(stage, api(1), web(1))
    deploy(stage, api(2), web(1))
    assert stack_update(stage).awaiting_promotion == ("api",)
    return stage


# The last fully released version


@pytest.mark.parametrize("fix", [3, 14])
def test_rollback_skips_canaries_that_were_never_promoted(undecided: Stage, fix: int) -> None:
    for version in range(3, fix + 1):
        undecided.deploy(shop(api(version), web(1)))
    run(undecided)
    promote(undecided)
    roll_back(undecided)
    assert serving(undecided) == ["1", "1"]
    assert history(undecided)[0].note == "rollback to 1"
    assert outcomes(undecided).endswith("never_promoted rolled_back current")
    with pytest.raises(CallError, match="no earlier release"):
        roll_back(undecided)


@pytest.mark.parametrize("ending", ["aborted", "replaced", "undone", "pruned", "down"])
def test_explicit_target_cannot_release_a_canary(undecided: Stage, ending: str) -> None:
    deploy(undecided, api(2), web(3))
    if ending == "replaced":
        deploy(undecided, api(4), web(3))
    elif ending == "undone":
        roll_back(undecided, 1)
    elif ending == "pruned":
        deploy(undecided, web(3), prune=True)
    else:
        abort(undecided)
    if ending == "down":
        take_down(undecided)
    for number in (2, 3):
        with pytest.raises(CallError, match="version of api that was aborted, or is not known"):
            roll_back(undecided, number)
    roll_back(undecided, 1)
    assert serving(undecided) == ["1", "1"]


def test_rollback_of_a_stack_that_is_down_does_not_release_its_canary(undecided: Stage) -> None:
    deploy(undecided, api(2), web(3))
    take_down(undecided)
    with pytest.raises(CallError, match="version of api"):
        roll_back(undecided, 3)
    roll_back(undecided)
    assert serving(undecided) == ["1", "1"]


def test_rollback_of_a_stack_that_is_down_does_not_apply_a_waiting_change(stage: Stage) -> None:
    for version, hotfix in ((1, 1), (2, 1), (2, 3)):
        deploy(stage, api(version), web(version), service("mail", hotfix), dependencies=NEEDS_API)
    take_down(stage)
    roll_back(stage)
    assert serving(stage, "api", "web", "mail") == ["1", "1", "1"]


@pytest.mark.parametrize(
    "policy", [{}, {"canary": MANUAL, "update": START_FIRST}], ids=["rolling", "canary"]
)
def test_rollback_of_a_stack_that_is_down_gives_storage_no_second_writer(
    stage: Stage, policy: dict[str, Any]
) -> None:
    deploy(stage, api(1), web(1), db(1, **policy))
    order = (after("db", "api", Condition.HEALTHY), after("new", "api", Condition.HEALTHY))
    moved = db(2, mounts=(), **policy), db(2, "new")
    for hotfix in (1, 2):
        deploy(stage, api(2), web(hotfix), *moved, dependencies=order)
    take_down(stage)
    with pytest.raises(CallError, match=r"new has taken over the storage of db.*--to 1$"):
        roll_back(stage)
    roll_back(stage, 1)
    assert specified(stage) == {"api": 1, "web": 1, "db": 1}


@pytest.mark.parametrize("is_redeployed", [False, True])
def test_withdrawn_version_does_not_return_after_down(stage: Stage, is_redeployed: bool) -> None:
    for version in (1, 2):
        deploy(stage, service("api", version), web(version), watch_ns=0)
    stage.roll_back("web")
    take_down(stage)
    if is_redeployed:
        deploy(stage, service("api", 3), web(3))
    roll_back(stage)
    assert serving(stage) == ["2" if is_redeployed else "1", "1"]
    assert all(row.predecessor for row in stage.store.tables.releases_of(stage.stack().id))


@pytest.mark.parametrize("to", [0, 2])
def test_rollback_that_down_cuts_short_stays_in_effect(stage: Stage, to: int) -> None:
    for first, second in ((1, 1), (2, 1), (2, 3)):
        deploy(stage, service("api", first), web(second), watch_ns=0)
    target: dict[str, Any] = {"rollback_to": to} if to else {"undo_from": 3}
    stage.deploy(history(stage)[1].spec, rollback=True, **target)
    take_down(stage)
    roll_back(stage)
    assert serving(stage) == ["1", "1"]


def test_down_adds_no_row_for_each_service_of_an_unfinished_deploy(stage: Stage) -> None:
    """For a large stack, the next deploy could not delete them in one command."""
    deploy(stage, service("api", 1), web(1))
    stage.deploy(shop(service("api", 2), web(2)))
    take_down(stage)
    assert [row.number for row in stage.store.tables.releases_of(stage.stack().id)] == [2]


def test_rollback_of_a_stack_that_is_down_keeps_an_earlier_hotfix(stage: Stage) -> None:
    deploy(stage, service("api"), web(1))
    for spec in (web(2), service("api", 3)):
        stage.update(spec)
        run(stage)
    for expected in ("2", "1"):
        take_down(stage)
        roll_back(stage)
        assert serving(stage) == ["1", expected]


@pytest.mark.parametrize("ending", ["aborted", "replaced", "retired"])
def test_service_rollback_cannot_release_a_canary(stage: Stage, ending: str) -> None:
    stage.create(api(1, ports=(Port(target=80, published=80),)))
    run(stage)
    stage.update(api(2, ports=(Port(target=80, published=81),)))
    run(stage)
    if ending == "retired":
        stage.create(web(1, ports=(Port(target=80, published=80),)))
    if ending == "replaced":
        stage.update(api(3, ports=(Port(target=80, published=81),)))
    else:
        abort(stage)
    if ending == "retired":
        stage.remove("web")
        stage.roll_back("api")
    with pytest.raises(CallError, match="revision 2 of service 'api' was aborted, or is not known"):
        stage.roll_back("api", 2)


def test_service_rollback_restores_any_promoted_version(undecided: Stage) -> None:
    promote(undecided)
    deploy(undecided, api(3), web(1))
    promote(undecided)
    for number in (1, 2, 3):
        assert undecided.roll_back("api", number).spec == api(number)
        run(undecided)


def test_explicit_target_restores_a_canary_that_was_promoted_later(undecided: Stage) -> None:
    deploy(undecided, api(2), web(3))
    promote(undecided)
    deploy(undecided, api(4), web(4))
    promote(undecided)
    roll_back(undecided, 3)
    assert serving(undecided) == ["2", "3"]


def test_withdrawn_version_returns_only_with_its_own_revision(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, service("api"), web(version))
    stage.roll_back("web")
    for version in (4, 5):
        stage.deploy(shop(service("api", version)), partial=True)
        run(stage)
    with pytest.raises(CallError, match="version of web that had already been rolled back"):
        roll_back(stage, 4)
    roll_back(stage)
    assert serving(stage) == ["4", "1"]
    roll_back(stage, 2)
    assert serving(stage) == ["1", "2"]


def test_rollback_of_a_fix_keeps_a_hotfix_from_before_it(undecided: Stage) -> None:
    deploy(undecided, api(2), web(3))
    deploy(undecided, api(4), web(3))
    promote(undecided)
    roll_back(undecided)
    assert serving(undecided) == ["1", "3"]
    assert history(undecided)[0].note == "rollback to 1, keeping the later changes to web"
    roll_back(undecided)
    assert serving(undecided) == ["1", "1"]


def test_abort_ends_a_canary_of_the_version_that_its_release_started_from(stage: Stage) -> None:
    deploy(stage, api(1), web(1))
    stage.deploy(shop(api(2), web(2)))
    run(stage, stalled=["web"])
    request = PromoteServiceRequest(request_id="r", ref="api")
    stage.store.commit(lambda tx: promote_service(tx, request))
    run(stage, stalled=["web"])
    deploy(stage, api(1, labels=LABEL), web(3))
    abort(stage)
    assert serving(stage) == ["2", "1"]


def test_explicit_target_restores_the_whole_revision(undecided: Stage) -> None:
    promote(undecided)
    deploy(undecided, api(3), web(3))
    promote(undecided)
    undecided.update(web(4))
    roll_back(undecided, to=2)
    assert serving(undecided) == ["2", "1"]


def test_rollback_skips_a_canary_that_a_service_update_replaced(undecided: Stage) -> None:
    undecided.update(api(3))
    run(undecided)
    promote(undecided)
    deploy(undecided, api(4), web(1))
    promote(undecided)
    roll_back(undecided)
    assert serving(undecided) == ["3", "1"]


@pytest.mark.parametrize("is_promoted", [False, True])
def test_rollback_restores_the_released_version_of_a_removed_service(
    undecided: Stage, is_promoted: bool
) -> None:
    if is_promoted:
        promote(undecided)
    undecided.remove("api")
    run(undecided)
    deploy(undecided, api(3), web(1))
    roll_back(undecided)
    assert serving(undecided) == ["2" if is_promoted else "1", "1"]


def test_rollback_undoes_a_hotfix_that_a_deploy_has_only_adopted(stage: Stage) -> None:
    deploy(stage, web(1))
    stage.update(web(2))
    run(stage)
    deploy(stage, web(2))
    roll_back(stage)
    assert serving(stage, "web") == ["1"]


def test_rollback_of_an_adopted_service_rollback_skips_the_abandoned_version(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, web(version))
    stage.roll_back("web")
    run(stage)
    deploy(stage, web(1))
    with pytest.raises(CallError):
        roll_back(stage)
    assert serving(stage, "web") == ["1"]


@pytest.mark.parametrize("to", [0, 1])
def test_service_rollback_does_not_restore_what_the_stack_has_undone(stage: Stage, to: int) -> None:
    for version in (1, 2):
        deploy(stage, service("api", version), web(version), dependencies=NEEDS_API)
    roll_back(stage, to)
    for name in ("api", "web"):
        with pytest.raises(CallError, match="no previous spec"):
            stage.roll_back(name)
    assert stage.roll_back("web", 2).spec == web(2)


def test_rollback_skips_a_canary_that_a_docker_client_replaced(stage: Stage) -> None:
    stage.create(api(1), stack="shop")
    for version in (2, 3):
        run(stage, 40)
        request = UpdateServiceRequest(request_id="r", ref="api", spec=api(version), stack="shop")
        stage.store.commit(lambda tx, sent=request: update_service(tx, sent, stage.env.ids.new_id))  # type: ignore[misc]
    run(stage)
    promote(stage)
    roll_back(stage)
    assert (serving(stage, "api"), history(stage)[0].restores) == (["1"], 1)


@pytest.mark.parametrize("was_down", [False, True])
def test_return_to_an_undone_release_of_an_earlier_version_can_be_undone(
    stage: Stage, was_down: bool
) -> None:
    deploy(stage, web(1))
    deploy(stage, web(2))
    if was_down:
        take_down(stage)
    deploy(stage, web(1))
    undone = stage.service("web").revision
    roll_back(stage)
    stage.roll_back("web", undone)
    run(stage)
    assert serving(stage, "web") == ["1"]
    roll_back(stage)
    assert serving(stage, "web") == ["2"]


def test_service_rollback_never_restores_a_paused_update(stage: Stage) -> None:
    policy = UpdatePolicy(failure_action=FailureAction.PAUSE)
    stage.create(web(1, update=policy))
    for version in (CRASHING, 3):
        run(stage)
        stage.update(web(version, update=policy))
    run(stage)
    assert stage.roll_back("web").spec == web(1, update=policy)
    run(stage)
    stage.update(web(CRASHING, update=policy))
    run(stage)
    stage.roll_back("web")
    with pytest.raises(CallError, match="no previous spec"):
        stage.roll_back("web")


def test_service_rollback_does_not_fail_a_later_deploy_of_another_service(stage: Stage) -> None:
    for first, second in ((1, 1), (1, 2), (3, 2)):
        deploy(stage, service("api", first), web(second))
    stage.roll_back("web")
    run(stage)
    stage.deploy(shop(service("api", 5)), partial=True)
    run(stage)
    roll_back(stage)
    assert serving(stage) == ["3", "1"]


# Undoing one of several deploys


@pytest.mark.parametrize("hotfix", [3, 14])
def test_abort_keeps_hotfixes(undecided: Stage, hotfix: int) -> None:
    for version in range(3, hotfix + 1):
        undecided.deploy(shop(web(version)), partial=True)
        run(undecided, 10)
    abort(undecided)
    assert serving(undecided) == ["1", str(hotfix)]
    assert specified(undecided) == {"api": 1, "web": hotfix}
    expected = "rolled back to revision 1, keeping the later changes to web, because the release"
    assert expected in stack_update(undecided).message
    assert outcomes(undecided).startswith("superseded aborted superseded")


def test_abort_is_not_called_a_failure_and_names_the_other_services(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, api(version), web(version))
    abort(stage)
    message = str(stack_update(stage).message)
    assert message.startswith("rolled back to revision 1 because the release of api was aborted by")
    assert message.endswith("; this also undoes the deploy's changes to web")


def test_rollback_removes_a_service_that_one_deploy_added_and_the_next_changed(
    stage: Stage,
) -> None:
    deploy(stage, web(1))
    stage.deploy(shop(web(2), service("extra", 1)))
    run(stage, stalled=("web",))
    deploy(stage, web(CRASHING), service("extra", 2))
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert outcomes(stage) == "superseded replaced rolled_back current"
    assert serving(stage, "web") == ["1"]
    assert not exists(stage, "extra")


@pytest.mark.parametrize("has_unreleased", [False, True])
@pytest.mark.parametrize(("web_version", "version"), [(CRASHING, 3), (3, CRASHING)])
def test_rollback_restores_a_service_that_one_deploy_adopted_and_the_next_changed(
    stage: Stage, web_version: int, version: int, has_unreleased: bool
) -> None:
    deploy(stage, web(1), service("extra", 1))
    stage.deploy(shop(web(1)))
    if has_unreleased:
        request = UpdateServiceRequest(request_id="r", ref="extra", spec=service("extra", 9))
        stage.store.commit(lambda tx: update_service(tx, request, stage.env.ids.new_id))
        run(stage, stalled=("extra",))
    stage.deploy(shop(web(2), service("extra", 2)))
    run(stage, stalled=("web",))
    deploy(stage, web(web_version), service("extra", version))
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert serving(stage, "web", "extra") == ["1", "1"]


def test_failed_deploy_leaves_an_earlier_canary_and_hotfix_alone(undecided: Stage) -> None:
    deploy(undecided, api(2), web(3))
    deploy(undecided, api(2), web(CRASHING))
    assert serving(undecided) == ["1+2", "3"]
    assert stack_update(undecided).awaiting_promotion == ("api",)
    assert outcomes(undecided).startswith("superseded awaiting_promotion")
    tables = undecided.store.tables
    view = read_report(tables, undecided.stack(), 4).evaluate(
        [service_view(tables, row) for row in tables.all(Service)]
    )
    with pytest.raises(RolledBack, match="rolled back to revision 3 because web failed"):
        StackWaiter(0.0, revision=4).is_done(view, 0.0)
    promote(undecided)
    watch = undecided.stack().active_watch
    assert watch is not None
    assert "api" in watch.services


def test_canaries_of_different_deploys_are_decided_separately(stage: Stage) -> None:
    for first, second in ((1, 1), (2, 1), (2, 3)):
        deploy(stage, api(first), api(second, "web"))
    abort(stage)
    assert serving(stage) == ["1", "1+3"]
    deploy(stage, api(2), api(3, "web"))
    abort(stage, "web")
    assert serving(stage) == ["1+2", "1"]


def test_hotfix_does_not_wait_for_the_canary_of_its_dependency(stage: Stage) -> None:
    for first, second in ((1, 1), (2, 1), (2, 3)):
        deploy(stage, api(first), web(second), dependencies=NEEDS_API)
    assert serving(stage) == ["1+2", "3"]
    abort(stage)
    assert serving(stage) == ["1", "3"]


@pytest.mark.parametrize("is_deploy", [False, True])
@pytest.mark.parametrize(("decide", "expected"), [(promote, ["2", "3"]), (abort, ["1", "1"])])
def test_hotfix_of_a_waiting_service_joins_its_release(
    stage: Stage, is_deploy: bool, decide: Callable[[Stage], None], expected: list[str]
) -> None:
    for version in (1, 2):
        deploy(stage, api(version), web(version), dependencies=NEEDS_API)
    if is_deploy:
        request = DeployStackRequest(
            request_id="r", spec=shop(api(2), web(3), dependencies=NEEDS_API)
        )
        notes = call(stage, deploy_stack, request).spec_notes
    else:
        notes = stage.update(web(3)).notes
    assert "revision 2 has not finished web" in notes[0]
    run(stage)
    decide(stage)
    assert serving(stage) == expected


def test_deploy_waits_for_the_pending_migration_of_another_release(stage: Stage) -> None:
    deploy(stage, service("db"), job(), web(1), dependencies=TRIO)
    for version in (1, 2):
        stage.deploy(shop(service("db", 2), job(2), web(version), dependencies=TRIO))
        run(stage, 10, stalled=["db"])
    assert serving(stage, "web") == ["1"]
    run(stage)
    assert serving(stage, "db", "web") == ["2", "2"]


def test_manual_rollback_of_a_hotfix_releases_nothing_that_waits(stage: Stage) -> None:
    for version, worker in ((1, 1), (2, 1), (2, 3)):
        services = (api(version), web(version), service("worker", worker))
        deploy(stage, *services, dependencies=NEEDS_API)
    view = read_report(stage.store.tables, stage.stack()).evaluate(())
    assert suggest_rollback(view) == (1, "restore all of revision 1, without any later changes")
    roll_back(stage)
    assert serving(stage, "api", "web", "worker") == ["1+2", "1", "1"]
    abort(stage)
    assert specified(stage) == {"api": 1, "web": 1, "worker": 1}


def test_watch_undoes_only_the_deploy_that_crashes(undecided: Stage) -> None:
    deploy(undecided, api(2), web(3))
    promote(undecided)
    crash(undecided, "api.1")
    assert serving(undecided) == ["1", "3"]


@pytest.mark.parametrize("is_deploy", [False, True])
def test_abort_restores_the_whole_spec_but_keeps_scaling(undecided: Stage, is_deploy: bool) -> None:
    for later in (api(2, labels=LABEL), api(2, labels=LABEL, replicas=2)):
        if is_deploy:
            deploy(undecided, later, web(1))
        else:
            undecided.update(later)
    abort(undecided)
    assert undecided.service("api").spec == api(1, replicas=2)


def test_abort_does_not_undo_a_deploy_that_adopted_the_canary(stage: Stage) -> None:
    deploy(stage, api(1), web(1))
    stage.update(api(2))
    deploy(stage, api(2), web(3))
    abort(stage)
    assert serving(stage) == ["1", "3"]
    roll_back(stage)
    assert serving(stage) == ["1", "1"]


def test_abort_keeps_added_renamed_and_shared_objects(stage: Stage) -> None:
    ports, back = (Port(target=80, published=8080),), (NetworkUse(network="back"),)
    networks = (NetworkSpec(name="back"),)
    deploy(stage, api(1), web(1, ports=ports, **CONTAINER))
    deploy(
        stage,
        api(2, networks=back),
        web(1, ports=ports, **CONTAINER),
        service("job"),
        networks=networks,
    )
    site = service("site", ports=ports, networks=back, **CONTAINER)
    deploy(stage, api(2, networks=back), site, service("job"), networks=networks, prune=True)
    assert not exists(stage, "web")
    abort(stage)
    assert specified(stage) == {"api": 1, "site": 1}
    assert not exists(stage, "job")
    assert stage.store.tables.named(Network, "back") is not None


def test_rollback_undoes_a_service_update_but_not_a_restart(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, service("api", version), web(version))
    for spec in (web(2, env=LABEL), with_value(service("api", 2), "task.force_update", 1)):
        stage.update(spec)
        run(stage)
    task = stage.task("api.1")
    roll_back(stage)
    assert (stage.service("web").spec, stage.task("api.1")) == (web(2), task)
    roll_back(stage)
    assert serving(stage) == ["1", "1"]


@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_hotfix_commits_the_finished_version_that_it_replaces(
    stage: Stage, is_automatic: bool
) -> None:
    for version in (1, 2):
        deploy(stage, api(version), web(version))
    deploy(stage, api(2), api(3, "web") if is_automatic else web(3))
    abort(stage)
    if is_automatic:
        abort(stage, "web")
    else:
        roll_back(stage)
    assert serving(stage) == ["1", "2"]
    roll_back(stage)
    assert serving(stage) == ["1", "1"]


@pytest.mark.parametrize("partial", [False, True])
def test_hotfix_leaves_a_pending_rename_to_its_deploy(stage: Stage, partial: bool) -> None:
    ports = (Port(target=80, published=8080),)
    old, new = (service(name, ports=ports, **CONTAINER) for name in ("old", "new"))
    deploy(stage, api(1), web(1), old)
    deploy(stage, api(2), web(1), new, prune=True)
    stage.deploy(shop(web(3)) if partial else shop(api(2), web(3), new), partial=partial)
    run(stage)
    assert outcomes(stage) == "superseded awaiting_promotion current"
    promote(stage)
    assert not exists(stage, "old")
    assert outcomes(stage) == "superseded superseded current"
    assert [(row.removed, row.skipped) for row in history(stage)[:2]] == [((), ()), (("old",), ())]


# Conflicts between releases


def test_abort_stops_if_a_later_service_needs_an_added_one(undecided: Stage) -> None:
    deploy(undecided, api(3), web(1), service("cache"))
    needs = (after("web", "cache", Condition.STARTED),)
    deploy(undecided, api(3), web(4), service("cache"), dependencies=needs)
    abort(undecided)
    assert serving(undecided, "api", "web", "cache") == ["1", "4", "1"]
    assert "web depends on cache" in stack_update(undecided).message


def test_rollback_undoes_a_promotion_that_followed_a_hotfix(undecided: Stage) -> None:
    deploy(undecided, api(2), web(3))
    promote(undecided)
    for expected in (["1", "3"], ["1", "1"]):
        roll_back(undecided)
        assert serving(undecided) == expected


def test_abort_does_not_restore_a_writer_whose_storage_a_later_service_has(stage: Stage) -> None:
    deploy(stage, api(1), db(1))
    deploy(stage, api(2), db(1, mounts=()))
    deploy(stage, api(2), db(1, mounts=()), db(1, "postgres"))
    abort(stage)
    assert not stage.service("db").spec.task.run.mounts
    assert "postgres has taken over the storage of db" in stack_update(stage).message


def test_shared_alias_does_not_hide_that_storage_was_taken(stage: Stage) -> None:
    first, second = (db(1, name, networks=ALIASED) for name in ("db", "postgres"))
    bare = db(1, mounts=(), networks=ALIASED)
    deploy(stage, api(1), first, networks=BACK)
    deploy(stage, api(2), bare, networks=BACK)
    deploy(stage, api(2), bare, second, networks=BACK)
    abort(stage)
    assert not stage.service("db").spec.task.run.mounts
    assert "postgres has taken over the storage of db" in stack_update(stage).message


def test_alias_that_is_still_shared_does_not_prevent_a_rollback(stage: Stage) -> None:
    deploy(stage, service("api", networks=ALIASED), web(1), networks=BACK)
    ports = (Port(target=80, published=8080),)
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    failing = web(CRASHING, networks=ALIASED, ports=ports, update=policy)
    for spec in (web(2, networks=ALIASED), failing):
        stage.update(spec)
        run(stage)
    status = stage.service("web").update
    assert status is not None
    assert status.state is UpdateState.ROLLBACK_COMPLETED, status.message


def start_rollback(stage: Stage, stalled: str, **target: int) -> None:
    """Roll back to revision 1, which does not complete because a service is stalled."""
    stage.deploy(history(stage)[-1].spec, prune=True, rollback=True, **target)
    run(stage, 4, stalled=[stalled])
    assert stack_update(stage).state is UpdateState.UPDATING


@pytest.mark.parametrize("target", [{"undo_from": 2}, {"rollback_to": 1}])
def test_failed_deploy_does_not_bring_back_what_a_user_is_rolling_back(
    stage: Stage, target: dict[str, int]
) -> None:
    deploy(stage, web(1, replicas=2))
    stage.deploy(shop(web(2, replicas=2)))
    run(stage, 2)
    assert stack_update(stage).state is UpdateState.UPDATING
    start_rollback(stage, "web", **target)
    deploy(stage, web(CRASHING, replicas=2))
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert specified(stage) == {"web": 1}


@pytest.mark.parametrize("is_deployed", [True, False])
@pytest.mark.parametrize("target", [{"undo_from": 3}, {"rollback_to": 1}])
def test_failure_during_the_rollback_of_a_rename_leaves_one_writer(
    stage: Stage, target: dict[str, int], is_deployed: bool
) -> None:
    deploy(stage, db(1))
    stage.set_availability(stage.task("db.1").node_id or "", Availability.DRAIN)
    deploy(stage, db(2))
    stage.deploy(shop(db(2, "postgres")), prune=True)
    start_rollback(stage, "db", **target)
    for node in ("n1", "n2"):
        stage.set_availability(node, Availability.ACTIVE)
    if is_deployed:
        stage.deploy(shop(db(UNPULLABLE)), prune=True)
    else:
        stage.settle()
        stage.fail("db.1")
    run(stage)
    assert not exists(stage, "postgres")
    assert specified(stage) == {"db": 1}


def test_failed_deploy_keeps_a_service_that_it_has_adopted_unchanged(stage: Stage) -> None:
    deploy(stage, web(1), service("worker", 1))
    deploy(stage, web(2))
    deploy(stage, web(CRASHING), service("worker", 1))
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert serving(stage, "web", "worker") == ["2", "1"]


def test_failed_deploy_keeps_an_adopted_service_whose_removal_was_rolled_back(stage: Stage) -> None:
    deploy(stage, web(1), service("worker", 1))
    deploy(stage, web(CRASHING), prune=True)
    deploy(stage, web(2))
    deploy(stage, web(CRASHING), service("worker", 2))
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert serving(stage, "web", "worker") == ["2", "1"]


@pytest.mark.parametrize("version", [1, 2])
def test_declaring_a_service_again_replaces_the_release_that_prunes_it(
    stage: Stage, version: int
) -> None:
    deploy(stage, api(1), web(1), service("worker", 1))
    deploy(stage, api(2), web(1), prune=True)
    deploy(stage, api(2), web(CRASHING), service("worker", version))
    assert serving(stage, "worker") == ["1"]
    assert specified(stage) == {"api": 1, "web": 1, "worker": 1}


def test_service_that_awaits_pruning_changes_only_through_a_deploy(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, api(1), service("worker", version))
    deploy(stage, api(2), prune=True)
    rejection = "revision 3 is removing service 'worker'; to keep"
    with pytest.raises(CallError, match=rejection):
        stage.update(service("worker", 3))
    with pytest.raises(CallError, match=rejection):
        stage.roll_back("worker")
    deploy(stage, api(2), service("worker", 3))
    assert serving(stage, "worker") == ["3"]


def test_update_of_a_service_that_a_rollback_was_removing_is_undone_by_removing_it(
    stage: Stage,
) -> None:
    deploy(stage, web(1))
    deploy(stage, web(2), service("worker", 1))
    stack = stage.stack()
    stage.deploy(stack.spec, prune=True, rollback=True, undo_from=stack.revision)
    stage.update(service("worker", 2))
    run(stage)
    assert serving(stage, "worker") == ["2"]
    roll_back(stage)
    assert not exists(stage, "worker")


def test_service_that_a_rollback_is_renaming_cannot_be_updated(stage: Stage) -> None:
    deploy(stage, db(1))
    deploy(stage, db(2, "pg"), prune=True)
    stack = stage.stack()
    stage.deploy(stack.spec, prune=True, rollback=True, undo_from=stack.revision)
    run(stage, 10, stalled=("db",))
    for name in ("pg", "db"):
        with pytest.raises(CallError, match=f"'{name}' is part of an unfinished handover"):
            stage.update(db(3, name))
    deploy(stage, db(3, "pg"), prune=True)
    assert serving(stage, "pg") == ["3"]
    assert not exists(stage, "db")


def test_fix_of_a_paused_rollback_keeps_its_pending_restart(stage: Stage) -> None:
    restarts = (after("web", "db", Condition.HEALTHY, is_restarted=True),)
    for version in (1, 2):
        deploy(stage, db(version), web(1), dependencies=restarts)
    stack = stage.stack()
    stage.deploy(stack.spec, rollback=True, keep_on_failure=True, undo_from=stack.revision)
    run(stage, 700, stalled=("db",))
    assert stack_update(stage).state.is_paused
    before = {task.id for task in stage.tasks("web")}
    stage.update(db(1, labels=LABEL))
    run(stage, 60)
    assert {task.id for task in stage.tasks("web") if task.is_wanted} - before


def test_deploy_is_not_paused_once_all_of_its_services_have_changed_again(stage: Stage) -> None:
    deploy(stage, db(1))
    deploy(stage, db(CRASHING))
    stage.roll_back("db")
    run(stage)
    stage.update(db(4))
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED
    roll_back(stage)
    assert serving(stage, "db") == ["1"]
    assert not stack_update(stage).state.is_paused


@pytest.mark.parametrize("undo", [roll_back, abort])
@pytest.mark.parametrize(("names", "count"), [("ba", 3), ("b", 20)])
def test_unfinished_renames_are_neither_released_nor_retained(
    stage: Stage, names: str, count: int, undo: Callable[[Stage], None]
) -> None:
    settings: dict[str, Any] = {**CONTAINER, "ports": (Port(target=80, published=80),)}
    deploy(stage, service("a", 1, **settings), api(1))
    for index in range(count):
        renamed = service(names[index % len(names)], 100 + index, **settings)
        stage.deploy(shop(renamed, api(100 + index)), prune=True)
        run(stage, 2, stalled=list(names))
    assert len(history(stage)) < 20
    undo(stage)
    assert specified(stage) == {"a": 1, "api": 1}


def test_deploy_without_prune_cannot_keep_a_withdrawn_successor_on_the_port(stage: Stage) -> None:
    settings: dict[str, Any] = {**CONTAINER, "ports": (Port(target=80, published=80),)}
    old, new = service("old", 1, **settings), service("new", 2, **settings)
    deploy(stage, old, web(1))
    for specs in ((new, web(1)), (old, web(CRASHING))):
        stage.deploy(shop(*specs), prune=True, keep_on_failure=True)
        run(stage, 10, stalled=["new"])
    assert stack_update(stage).state is UpdateState.PAUSED
    deploy(stage, old, web(2))
    assert not exists(stage, "new")


def test_rollback_ignores_the_failed_run_of_a_job_that_was_about_to_be_pruned(stage: Stage) -> None:
    deploy(stage, api(1), job())
    stage.run_job("migrate")
    stage.run()
    stage.report(stage.tasks("migrate")[-1], TaskState.FAILED, "exit 1")
    deploy(stage, api(2), prune=True)
    roll_back(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_partial_rollback_keeps_a_removed_peer_of_a_retained_service(stage: Stage) -> None:
    backup, edges = db(1, "backup", image="backup"), (after("backup", "web", Condition.HEALTHY),)
    deploy(stage, db(1), web(1), backup, dependencies=edges)
    stage.remove("backup")
    run(stage)
    deploy(stage, db(2), web(CRASHING), backup, dependencies=edges)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert {spec.name for spec in stage.stack().spec.services} == {"db", "web", "backup"}


def test_abort_ignores_the_former_storage_of_a_service_that_is_retained(stage: Stage) -> None:
    moved = db(2, mounts=(replace(DATA, source="other"),))
    deploy(stage, api(1), db(1))
    deploy(stage, api(2), moved)
    deploy(stage, api(2), moved, db(1, "legacy"))
    abort(stage)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert specified(stage) == {"api": 1, "db": 2, "legacy": 1}


def test_an_earlier_rollback_does_not_fail_a_change_that_was_withdrawn(stage: Stage) -> None:
    def release(api_version: int, web_version: int) -> None:
        stage.deploy(shop(service("api", api_version), web(web_version), dependencies=NEEDS_API))

    for version in (1, CRASHING):
        release(1, version)
        run(stage)
    for version in (3, 1):
        release(2, version)
        run(stage, 2, stalled=("api",))
    run(stage)
    assert stack_update(stage).state is UpdateState.COMPLETED, stack_update(stage).message
    assert [row.number for row in history(stage) if row.is_automatic] == [3]
    assert serving(stage) == ["2", "1"]


def test_rollback_is_rejected_after_another_deploy(undecided: Stage) -> None:
    with pytest.raises(CallError, match="has changed since this rollback was planned"):
        undecided.deploy(undecided.stack().spec, rollback=True, undo_from=1)


def test_abort_leaves_a_database_to_its_later_release(stage: Stage) -> None:
    deploy(stage, api(1), db(1), web(1))
    deploy(stage, api(2), db(2), web(1))
    deploy(stage, api(2), db(2, env=LABEL), web(3))
    abort(stage)
    assert specified(stage) == {"api": 1, "db": 2, "web": 3}
    assert stage.service("db").spec.task.run.env == LABEL


def test_paused_hotfix_does_not_hide_the_waiting_changes_of_a_canary(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, api(version), web(version), service("worker"), dependencies=NEEDS_API)
    stage.deploy(shop(service("worker", CRASHING)), partial=True, keep_on_failure=True)
    run(stage)
    assert list_waiting(stage.stack()) == {"web": web(2)}
    reported = records.read_report(stage.store.tables, stage.stack()).stack.update
    assert reported is not None
    assert (reported.state, reported.failed) == (UpdateState.PAUSED, "worker")


def test_deploy_fails_if_an_earlier_release_of_its_specs_is_rolled_back_first(stage: Stage) -> None:
    deploy(stage, service("api", 1), web(1))
    for version in (1, 2):
        stage.deploy(shop(service("api", CRASHING), web(version)))
    run(stage, stalled=["web"])
    run(stage)
    assert serving(stage) == ["1", "2"]
    tables = stage.store.tables
    services = [service_view(tables, row) for row in tables.all(Service)]
    view = records.read_report(tables, stage.stack(), 3).evaluate(services)
    with pytest.raises(RolledBack, match="api failed"):
        StackWaiter(0.0, revision=3).is_done(view, 0.0)


def test_release_continues_after_a_service_to_restart_has_left_the_stack(stage: Stage) -> None:
    restarts = (after("web", "api", Condition.HEALTHY, is_restarted=True),)
    for version in (1, 2):
        deploy(stage, api(version), web(1), dependencies=restarts)
    deploy(stage, api(2))
    promote(stage)
    assert serving(stage) == ["2", "1"]
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_failed_service_does_not_return_alone_to_storage_that_it_gave_away(stage: Stage) -> None:
    deploy(stage, db(1, "app"))
    stage.deploy(shop(db(2, "app", mounts=()), db(2)))
    while not commands(stage, "db"):
        run(stage, 2)
    stage.fail("app.1")
    run(stage)
    assert commands(stage, "db") == {"2"}
    assert stage.service("app").spec.task.run.mounts == ()


def test_downgrade_of_an_update_needs_a_confirmation_while_the_stack_is_down(stage: Stage) -> None:
    for version in (1, 2):
        deploy(stage, db(1), web(version))
    stage.update(db(2))
    run(stage)
    take_down(stage)
    with pytest.raises(CallError, match="use force"):
        stage.deploy(shop(), rollback=True, undo_from=2, reject_downgrade=True)


def test_update_of_another_service_does_not_resume_a_deploy(stage: Stage) -> None:
    names = ("api", "web", "worker")
    order = (*NEEDS_API, after("worker", "api", Condition.HEALTHY))
    deploy(stage, *map(service, names), dependencies=order)
    stage.deploy(shop(*(service(name, 2) for name in names), dependencies=order))
    stage.roll_back("api")
    run(stage)
    stage.update(service("worker", 3))
    run(stage)
    assert serving(stage, *names) == ["1", "1", "3"]
    assert stack_update(stage).state is UpdateState.PAUSED


def test_nothing_waits_for_a_job_that_a_rollback_has_restored(stage: Stage) -> None:
    order = (after("web", "migrate", Condition.COMPLETED, is_restarted=True),)
    for version in (1, 2):
        deploy(stage, job(version), web(1), dependencies=order)
    stage.update(job(2, force_update=1))
    roll_back(stage, to=1)
    assert stack_update(stage).state is UpdateState.COMPLETED
    deploy(stage, job(1), web(2), dependencies=order)
    assert serving(stage, "web") == ["2"]


def test_return_of_storage_that_a_successor_has_used_needs_a_confirmation(stage: Stage) -> None:
    deploy(stage, db(1, "app"))
    deploy(stage, db(1, "app", mounts=()), db(2))
    with pytest.raises(CallError, match="use force"):
        stage.deploy(shop(), prune=True, rollback=True, undo_from=2, reject_downgrade=True)


def test_hotfix_succeeds_after_another_service_was_rolled_back_alone(stage: Stage) -> None:
    deploy(stage, service("api", 1), web(1))
    for version in (2, CRASHING):
        stage.update(web(version, update=UpdatePolicy(failure_action=FailureAction.ROLLBACK)))
        run(stage)
    stage.deploy(shop(service("api", 2)), partial=True)
    run(stage)
    tables, stack = stage.store.tables, stage.stack()
    services = [service_view(tables, row) for row in tables.all(Service)]
    view = read_report(tables, stack, stack.revision).evaluate(services)
    assert StackWaiter(0.0, revision=stack.revision).is_done(view, 60.0)


def test_failed_manual_rollback_suggests_no_command_that_is_rejected(stage: Stage) -> None:
    for version in (CRASHING, 2):
        deploy(stage, web(version))
    roll_back(stage, to=1)
    view = service_view(stage.store.tables, stage.service("web"))
    with pytest.raises(CallError, match="no previous spec"):
        stage.roll_back("web")
    assert "skep service rollback web" not in dict(next_steps(UpdatePaused("", ()), view))


def test_retained_service_does_not_return_to_storage_that_it_gave_away(stage: Stage) -> None:
    deploy(stage, db(1, "app"), web(1))
    stage.deploy(shop(db(2, "app"), web(2)))
    run(stage, stalled=["web"])
    stage.deploy(shop(db(3, "app", mounts=()), db(3), web(CRASHING)))
    run(stage, stalled=["web"])
    run(stage)
    assert serving(stage, "app", "db", "web") == ["3", "3", "1"]


def test_successor_waits_for_a_writer_that_is_pruned_during_their_handover(stage: Stage) -> None:
    deploy(stage, db(1, "app"))
    stage.deploy(shop(db(2, "app", mounts=()), db(2)))
    stage.deploy(shop(db(2)), prune=True)
    run(stage, stalled=["app"])
    assert not commands(stage, "db")
    run(stage)
    assert (serving(stage, "db"), exists(stage, "app")) == (["2"], False)


def test_rollback_does_not_wait_for_a_job_whose_run_was_replaced(stage: Stage) -> None:
    deploy(stage, job(1), web(1))
    stage.update(job(2))
    deploy(stage, job(3), web(CRASHING))
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED


def test_rollback_does_not_restore_two_writers_of_the_same_storage(stage: Stage) -> None:
    deploy(stage, db(1, "app"), db(1, mounts=()), web(1))
    stage.deploy(shop(db(2, "app", mounts=()), db(2), web(2)))
    run(stage, stalled=["web"])
    deploy(stage, db(2, "app", mounts=()), web(CRASHING), prune=True)
    assert serving(stage, "app", "db", "web") == ["2", "2", "1"]


@pytest.mark.parametrize("is_watched", [False, True])
def test_deploy_that_only_resets_a_count_commits_nothing(stage: Stage, is_watched: bool) -> None:
    deploy(stage, api(1), web(1))
    deploy(stage, api(2), web(2))
    if is_watched:
        promote(stage)
    stage.update(web(2, replicas=2))
    run(stage)
    deploy(stage, api(2), web(2))
    assert stage.service().spec.replicas == 1
    if is_watched:
        crash(stage)
    else:
        abort(stage)
    assert serving(stage) == ["1", "1"]
