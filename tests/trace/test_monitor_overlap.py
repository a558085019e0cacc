"""Traces of deploys in which a service may start while its dependencies are still monitored."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest

from skep.client.errors import Superseded
from skep.client.wait import StackWaiter, is_finishing
from skep.domain import stackstatus
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import StackVerdict, StackView
from skep.domain.rows.objects import Service
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.hooks import Hook
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    FailureAction,
    Port,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.events import stage
from tests.trace.support.stacks import HEALTH_CHECK, ONCE, after, commands, exists, stack_update
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]

Options = dict[str, Any]

NAMES = ("api", "web", "proxy")
STORAGE = {"mounts": (Mount(kind=MountKind.VOLUME, source="data", target="/data"),)}
UNMARKED = {"health": None, "restart": RestartPolicy(may_complete=True)}
JOB = {"health": None, "restart": ONCE, "mode": ServiceMode.REPLICATED_JOB}
PAUSE = {"update": UpdatePolicy(failure_action=FailureAction.PAUSE)}
SLOW = {"update": UpdatePolicy(monitor_ns=60 * SECOND_NS)}


def build(name: str, release: int, options: Options) -> ServiceSpec:
    return spec(name, **{"command": ("serve", str(release)), "health": HEALTH_CHECK, **options})


def chain(release: int, names: tuple[str, ...] = NAMES, **options: Options) -> StackSpec:
    """Return a stack in which each service depends on the previous one."""
    return StackSpec(
        name="shop",
        services=tuple(build(name, release, options.get(name, {})) for name in names),
        dependencies=tuple(after(name, on, Condition.STARTED) for on, name in pairwise(names)),
    )


def pass_time(stage: Stage, seconds: int) -> None:
    for _ in range(seconds):
        stage.advance(1.0)
        stage.run()


def deploy_first(stage: Stage, stack: StackSpec, *, exiting: str = "") -> None:
    stage.deploy(stack)
    stage.run()
    if exiting:
        stage.report(stage.tasks(exiting)[-1], TaskState.COMPLETE)
    pass_time(stage, 3)
    assert stack_update(stage).state is UpdateState.COMPLETED


def deploy(stage: Stage, stack: StackSpec, **options: Any) -> None:
    stage.deploy(stack, **options)
    stage.run()


def list_waiting(stage: Stage) -> list[str]:
    return [change.name for change in stack_update(stage).services if change.is_waiting]


def list_releases(stage: Stage) -> list[set[str]]:
    return [commands(stage, name) for name in NAMES]


@pytest.mark.parametrize(
    "options",
    [{}, {"health": None}, UNMARKED, {"restart": ONCE}, {"mode": ServiceMode.GLOBAL}],
    ids=["checked", "unchecked", "unmarked worker", "never restarted", "global"],
)
def test_a_chain_takes_one_monitor_period(stage: Stage, options: Options) -> None:
    deploy_first(stage, chain(1, web=options))
    deploy(stage, chain(2, web=options))
    assert list_releases(stage) == [{"2"}] * 3
    pass_time(stage, 4)
    assert stack_update(stage).state is UpdateState.UPDATING
    pass_time(stage, 1)
    assert stack_update(stage).state is UpdateState.COMPLETED


def test_a_dependent_waits_until_every_slot_is_updated(stage: Stage) -> None:
    delayed = {"replicas": 2, "update": UpdatePolicy(delay_ns=2 * SECOND_NS)}
    deploy_first(stage, chain(1, api=delayed))
    deploy(stage, chain(2, api=delayed))
    assert list_releases(stage) == [{"1", "2"}, {"1"}, {"1"}]
    pass_time(stage, 2)
    assert list_releases(stage) == [{"2"}] * 3


def test_completion_and_pruning_wait_for_the_longest_monitor_period(stage: Stage) -> None:
    deploy_first(stage, chain(1, (*NAMES, "old"), api=SLOW))
    deploy(stage, chain(2, api=SLOW), prune=True)
    pass_time(stage, 59)
    assert (stack_update(stage).state, commands(stage, "old")) == (UpdateState.UPDATING, {"1"})
    pass_time(stage, 1)
    assert (stack_update(stage).state, exists(stage, "old")) == (UpdateState.COMPLETED, False)


@pytest.mark.parametrize(
    ("options", "exiting"),
    [
        (JOB, "proxy"),
        (UNMARKED, "proxy"),
        ({"health": None, "restart": ONCE}, "proxy"),
        (STORAGE, ""),
        ({"pre_start": (Hook(command=("migrate",), is_per_replica=True),)}, ""),
    ],
    ids=["job", "one-shot", "never restarted one-shot", "storage", "pre_start"],
)
def test_an_irreversible_step_waits_for_indirect_dependencies(
    stage: Stage, options: Options, exiting: str
) -> None:
    deploy_first(stage, chain(1, api=SLOW, proxy=options), exiting=exiting)
    deploy(stage, chain(2, api=SLOW, proxy=options))
    pass_time(stage, 59)
    assert stage.service("web").is_updated
    assert [change.message for change in stack_update(stage).services if change.is_waiting] == [
        "waiting for the monitor period of api to end"
    ]
    pass_time(stage, 1)
    assert list_waiting(stage) == []


@pytest.mark.parametrize("names", [NAMES, ("auth", *NAMES)], ids=["starting", "waiting"])
@pytest.mark.parametrize(
    ("options", "exiting"), [(JOB, "proxy"), (STORAGE, "")], ids=["job", "storage"]
)
def test_an_irreversible_step_waits_behind_an_unchanged_service(
    stage: Stage, names: tuple[str, ...], options: Options, exiting: str
) -> None:
    deploy_first(stage, chain(1, names, api=SLOW, proxy=options), exiting=exiting)
    unchanged = {"command": ("serve", "1")}
    deploy(stage, chain(2, names, api=SLOW, web=unchanged, proxy=options))
    pass_time(stage, 59)
    assert list_waiting(stage) == ["proxy"]
    pass_time(stage, 1)
    assert list_waiting(stage) == []


def test_a_service_without_tasks_waits_because_its_image_may_have_a_volume(stage: Stage) -> None:
    deploy_first(stage, chain(1, proxy={"replicas": 0}))
    deploy(stage, chain(2))
    assert list_waiting(stage) == ["proxy"]


@pytest.mark.parametrize("stack", [chain(2, (*NAMES, "new")), chain(2, proxy=STORAGE)])
def test_a_new_service_and_new_storage_wait(stage: Stage, stack: StackSpec) -> None:
    deploy_first(stage, chain(1))
    deploy(stage, stack)
    assert list_waiting(stage) == [stack.services[-1].name]


@pytest.mark.parametrize(
    ("options", "flags"),
    [
        ({}, {"keep_on_failure": True}),
        ({"api": PAUSE}, {}),
        ({"proxy": PAUSE}, {}),
        ({"api": {"update": UpdatePolicy(failure_action=FailureAction.CONTINUE)}}, {}),
        ({"api": STORAGE}, {}),
        ({"api": {"canary": CanaryPolicy(strategy=UpdateStrategy.BLUE_GREEN)}}, {}),
    ],
    ids=["keep", "pause", "another service pauses", "continue", "storage", "blue-green"],
)
def test_nothing_overlaps_unless_a_rollback_would_follow(
    stage: Stage, options: dict[str, Options], flags: Options
) -> None:
    deploy_first(stage, chain(1, NAMES, **options))
    deploy(stage, chain(2, NAMES, **options), **flags)
    pass_time(stage, 4)
    assert "2" in commands(stage, "api")
    assert list_waiting(stage) == ["web", "proxy"]


def test_an_optional_dependency_does_not_overlap(stage: Stage) -> None:
    optional = (after("web", "api", Condition.HEALTHY, is_required=False),)
    deploy_first(stage, replace(chain(1), dependencies=optional))
    deploy(stage, replace(chain(2), dependencies=optional))
    assert list_waiting(stage) == ["web"]


def test_a_later_deploy_does_not_wait_for_the_monitor_period_of_another(stage: Stage) -> None:
    deploy_first(stage, chain(1))
    api, web, proxy = build("api", 2, {}), build("web", 1, {}), build("proxy", 1, {})
    deploy(stage, replace(chain(1), services=(api, web, proxy)))
    deploy(stage, chain(2))
    assert list_releases(stage) == [{"2"}] * 3


def test_a_deploy_with_a_handover_does_not_overlap(stage: Stage) -> None:
    port = {"ports": (Port(target=80, published=8080),)}
    deploy_first(stage, chain(1, proxy=port))
    deploy(stage, chain(2, ("api", "web", "edge"), edge=port), prune=True)
    assert list_waiting(stage) == ["web", "edge"]


def test_nothing_overlaps_before_a_deploy_has_completed(stage: Stage) -> None:
    deploy(stage, chain(1))
    assert stage.stack().complete_revision == 0
    stage.advance(0.1)
    deploy(stage, chain(2))
    assert list_waiting(stage) == ["web", "proxy"]


def fail_api(stage: Stage, **options: Options) -> None:
    """Let the new task of api exit once its dependents run the new release."""
    deploy_first(stage, chain(1, NAMES, **options))
    deploy(stage, chain(2, NAMES, **options))
    pass_time(stage, 2)
    assert list_releases(stage) == [{"2"}] * 3
    stage.fail("api.1")
    stage.settle()


def run_without(stage: Stage, name: str) -> None:
    """Let time pass while the tasks of one service make no progress."""
    for _ in range(5):
        stage.work(lambda task, state: None if task.service_name == name else state)
        stage.advance(0.5)


@pytest.mark.parametrize("order", UpdateOrder)
def test_a_late_failure_restores_the_dependents_in_order(stage: Stage, order: UpdateOrder) -> None:
    fail_api(stage, web={"rollback": UpdatePolicy(order=order)})
    run_without(stage, "api")
    stage.lead()
    run_without(stage, "api")
    assert list_releases(stage) == [set(), {"2"}, {"2"}]
    run_without(stage, "web")
    assert list_releases(stage) == [{"1"}, {"2"}, {"2"}]
    pass_time(stage, 8)
    assert list_releases(stage) == [{"1"}] * 3
    assert (stack_update(stage).state, stack_update(stage).failed) == (
        UpdateState.ROLLBACK_COMPLETED,
        "api",
    )


def test_a_dependent_that_has_crashed_too_starts_after_its_dependency(stage: Stage) -> None:
    fail_api(stage, web={"restart": RestartPolicy(delay_ns=0)})
    stage.fail("web.1")
    run_without(stage, "api")
    assert commands(stage, "web") == set()
    pass_time(stage, 8)
    assert list_releases(stage) == [{"1"}] * 3


def test_dependents_are_restored_even_if_their_dependency_cannot_be(stage: Stage) -> None:
    fail_api(stage)
    stage.fail("api.1")
    run_without(stage, "api")
    assert stack_update(stage).state is UpdateState.ROLLBACK_PAUSED
    assert stackstatus.evaluate(stage.stack(), ()).verdict is StackVerdict.PAUSED
    assert list_releases(stage) == [set(), {"1"}, {"1"}]


def test_a_failed_dependent_is_restored_without_waiting(stage: Stage) -> None:
    deploy_first(stage, chain(1))
    deploy(stage, chain(2))
    stage.fail("proxy.1")
    run_without(stage, "api")
    assert list_releases(stage) == [{"2"}, {"1"}, {"1"}]


def test_a_failed_dependent_waits_for_a_dependency_that_is_down(stage: Stage) -> None:
    """A crash may take a dependent down, whose failure may be reported first."""
    deploy_first(stage, chain(1))
    deploy(stage, chain(2))
    web, api = stage.task("web.1"), stage.task("api.1")
    stage.report(web, TaskState.FAILED)
    while not stack_update(stage).failed:
        assert stage.step("orchestrator")
    stage.report(api, TaskState.FAILED)
    run_without(stage, "api")
    assert stack_update(stage).failed == "web"
    assert list_releases(stage) == [set(), set(), {"2"}]
    pass_time(stage, 8)
    assert list_releases(stage) == [{"1"}] * 3


def read_view(stage: Stage) -> StackView:
    tables = stage.store.tables
    views = tuple(service_view(tables, row) for row in tables.all(Service))
    return stackstatus.evaluate(stage.stack(), views)


def test_a_client_polls_faster_only_in_the_last_moments_of_a_deploy(stage: Stage) -> None:
    stage.deploy(chain(1))
    assert not is_finishing(read_view(stage))
    stage.run()
    assert is_finishing(read_view(stage))
    pass_time(stage, 1)
    assert not is_finishing(read_view(stage))
    deploy(stage, chain(2))
    assert not is_finishing(read_view(stage))


@pytest.mark.parametrize("is_hotfix", [False, True])
def test_a_deploy_does_not_succeed_once_a_user_has_rolled_a_service_back(
    stage: Stage, is_hotfix: bool
) -> None:
    deploy_first(stage, chain(1, api=SLOW))
    deploy(stage, chain(2, api=SLOW))
    waiter = StackWaiter(0.0, stage.stack().revision)
    assert not waiter.is_done(read_view(stage), 0.0)
    pass_time(stage, 6)
    if is_hotfix:
        stage.update(build("web", 3, {}))
        pass_time(stage, 6)
    stage.roll_back("web")
    pass_time(stage, 60)
    if is_hotfix:
        assert waiter.is_done(read_view(stage), 60.0)
    else:
        with pytest.raises(Superseded, match="web was rolled back"):
            waiter.is_done(read_view(stage), 60.0)
