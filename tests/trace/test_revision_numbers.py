"""A stack and its services share one sequence of numbers, and the history tells what happened."""

from __future__ import annotations

from functools import partial

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import StackServicesRequest, UpdateServiceRequest
from skep.domain.spec.order import Condition
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.errors import CallError
from skep.explain.canary import describe_release
from skep.explain.changelog import list_releases
from skep.explain.releases import describe_outcome
from skep.manager.api.control.core.lifecycle import restart_stack
from skep.manager.api.control.core.services import update_service
from skep.manager.workloads.resources.core import stack_revisions
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from tests.trace.support.canaries import MANUAL, abort, cluster, promote, wait, web
from tests.trace.support.stacks import CRASHING, after, db, service, workers
from tests.trace.support.stage import Stage

API = service("api", 1)


def stack(*services: ServiceSpec, is_ordered: bool = False) -> StackSpec:
    order = (after("front", "web", Condition.STARTED),) if is_ordered else ()
    return StackSpec(name="shop", services=services, dependencies=order)


def deployed(*specs: StackSpec, **options: bool) -> Stage:
    stage = cluster()
    for spec in specs:
        stage.deploy(spec, **options)
        wait(stage)
    return stage


def history(stage: Stage) -> list[str]:
    """Return the history after the first revision, oldest first."""
    tables, row = stage.store.tables, stage.stack()
    revisions = stack_revisions.list_stack_history(tables, row, revisions_of(tables, row))
    releases = list_releases(revisions, stack_revisions.list_stack_service_history(tables, row))
    return [f"{r.number} {describe_outcome(r.outcome)}: {r.changes}" for r in releases[-2::-1]]


def numbers(stage: Stage, *names: str) -> list[int]:
    return [stage.service(name).revision for name in names]


def test_changes_outside_a_deploy_take_the_next_number() -> None:
    stage = deployed(stack(API, service("db", 1)), stack(API, service("db", 2)))
    stage.update(service("api", 2))
    wait(stage)
    request = StackServicesRequest(request_id="r", ref="shop")
    stage.store.commit(lambda tx: restart_stack(tx, request))
    wait(stage)
    stage.roll_back("db", 1)
    wait(stage)
    stage.deploy(stack(API, service("db", 1)))
    assert history(stage) == [
        "2 superseded: db: entrypoint",
        "3 superseded: api: entrypoint",
        "4 rolled back: api: restarted; db: restarted",
        "5 superseded: db: entrypoint, force (rollback to 1)",
        "6 in progress: api: entrypoint",
    ]


def test_number_of_a_removed_service_is_not_reused() -> None:
    spec = stack(API, service("db", 1))
    stage = deployed(spec)
    stage.update(service("db", 2))
    stage.remove("db")
    wait(stage)
    stage.deploy(spec)
    wait(stage)
    assert (numbers(stage, "api", "db"), history(stage)) == ([1, 3], ["3 current: db added"])


def test_service_keeps_ten_revisions_however_far_apart_their_numbers_are() -> None:
    stage = deployed(stack(API, service("db", 1)))
    for release in range(2, 13):
        stage.update(service("db", release))
        stage.update(service("api", release))
    wait(stage)
    rows = stage.store.tables.revisions_of(stage.service("db").id)
    assert {row.number for row in rows} >= set(range(4, 23, 2))


def test_late_service_has_the_number_of_its_deploy() -> None:
    stage = deployed(*(stack(API, web(n), service("front", n), is_ordered=True) for n in (1, 2)))
    stage.update(service("api", 2))
    wait(stage)
    assert history(stage) == [
        "2 awaiting promotion: web: entrypoint; front: entrypoint (not applied)",
        "3 current: api: entrypoint",
    ]
    promote(stage)
    wait(stage)
    assert numbers(stage, "api", "web", "front") == [3, 2, 2]
    assert history(stage)[0] == "2 current: web: entrypoint; front: entrypoint"


def test_abort_is_one_rollback_and_a_retry_is_a_new_release() -> None:
    specs = [stack(web(n), service("front", n), is_ordered=True) for n in (1, 2)]
    stage = deployed(*specs)
    abort(stage)
    wait(stage)
    assert history(stage) == [
        "2 aborted: web: entrypoint; front: entrypoint (not applied)",
        "3 current: automatic rollback to 1; web: entrypoint",
    ]
    stage.deploy(specs[1])
    wait(stage)
    stage.update(web(2, replace(MANUAL, share=50)))
    wait(stage)
    assert {task.revision for task in stage.tasks() if task.is_wanted} == {1, 4}
    assert describe_release(stage.service()) == "revision 4 receives 50% of requests"
    with pytest.raises(CallError, match="is releasing revision 4, not 2"):
        promote(stage, 2)
    promote(stage, 4)


def test_canary_that_was_replaced_was_never_promoted() -> None:
    stage = deployed(*(stack(web(n)) for n in (1, 2, 3)))
    promote(stage)
    wait(stage)
    assert history(stage) == ["2 never promoted: web: entrypoint", "3 current: web: entrypoint"]


def test_canary_stays_undecided_across_a_hotfix() -> None:
    stage = deployed(stack(API, web(1)), stack(API, web(2)), stack(service("api", 2), web(2)))
    assert history(stage) == ["2 awaiting promotion: web: entrypoint", "3 current: api: entrypoint"]
    promote(stage, 3)
    wait(stage)
    assert history(stage) == ["2 superseded: web: entrypoint", "3 current: api: entrypoint"]


def test_share_of_a_canary_is_not_a_release_to_undo() -> None:
    specs = [stack(web(1)), stack(web(2)), stack(web(2, replace(MANUAL, share=50)))]
    stage = deployed(*specs)
    promote(stage)
    wait(stage)
    stage.deploy(specs[1], rollback=True, undo_from=3)
    wait(stage)
    assert history(stage)[0] == "2 rolled back: web: entrypoint"


def test_rollout_that_was_overtaken_was_replaced() -> None:
    stage = deployed(stack(API))
    for release in (2, 3):
        stage.deploy(stack(service("api", release)))
    wait(stage)
    assert history(stage) == ["2 replaced: api: entrypoint", "3 current: api: entrypoint"]


def test_service_is_reported_as_removed_only_when_it_is_pruned() -> None:
    stage = deployed(stack(API, service("db", 1)), stack(API))
    for _ in range(2):
        stage.deploy(stack(API), prune=True)
        wait(stage)
    assert history(stage) == ["2 superseded: db left out (not removed)", "3 current: db removed"]


def test_service_rollback_accepts_a_stack_revision_that_did_not_change_it() -> None:
    releases = ((1, 1), (1, 2), (2, 2))
    stage = deployed(*(stack(service("api", api), service("db", db)) for api, db in releases))
    with pytest.raises(CallError, match="revision 3 of service 'db' is identical to the current"):
        stage.roll_back("db", 3)
    assert stage.roll_back("api", 2).spec == API
    with pytest.raises(CallError, match="'db' has no revision 4; available revisions: 1, 2"):
        stage.roll_back("db", 4)


def test_restoring_the_current_revision_does_not_abandon_it() -> None:
    specs = [stack(service("api", release)) for release in (1, 2)]
    stage = deployed(*specs)
    stage.update(service("api", 3))
    wait(stage)
    stage.deploy(specs[1], rollback=True, rollback_to=2)
    wait(stage)
    assert history(stage) == [
        "2 superseded: api: entrypoint",
        "3 rolled back: api: entrypoint",
        "4 current: rollback to 2; api: entrypoint",
    ]


def test_rollback_that_keeps_a_database_is_partial() -> None:
    stage = deployed(stack(db(1), service("web", 1)))
    order = (after("web", "db", Condition.STARTED),)
    stage.deploy(replace(stack(db(2), service("web", CRASHING)), dependencies=order))
    for _ in range(40):
        stage.settle()
        stage.work(workers(stage))
        stage.advance(2.0)
    assert history(stage) == [
        "2 partially rolled back: db: entrypoint; web: entrypoint",
        "3 current: automatic rollback to 1; not rolled back to protect data: db; web: entrypoint",
    ]


def test_stack_continues_the_numbers_of_the_services_that_it_adopts() -> None:
    stage, labels = cluster(), ((STACK_LABEL, "shop"),)
    stage.create(replace(API, labels=labels))
    for release in (2, 3):
        stage.update(replace(service("api", release), labels=labels))
        wait(stage)
    assert (stage.deploy(stack(API)).revision, numbers(stage, "api")) == (4, [4])


def test_docker_clients_get_the_number_of_the_revision_that_records_them() -> None:
    stage = cluster()
    for spec in (API, service("db", 1)):
        stage.create(spec, "shop")
    wait(stage)
    for name in ("db", "api"):
        request = UpdateServiceRequest(
            request_id="r", ref=name, spec=service(name, 2), stack="shop"
        )
        stage.store.commit(partial(update_service, request=request, new_id=lambda: "id"))
    assert numbers(stage, "api", "db") == [2, 2]
    assert history(stage) == ["2 in progress: by Docker's API; db: entrypoint; api: entrypoint"]
