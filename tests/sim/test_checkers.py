"""The checkers accept correct histories that random runs reach only rarely."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import AbortServiceRequest, PromoteServiceRequest, WatchAction
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.messages.session import Assignment
from skep.domain.principal import Principal
from skep.domain.rows.ledger import CopyCondition
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    NetworkSpec,
    NetworkUse,
    ServiceMode,
    UpdateOrder,
    UpdatePolicy,
)
from skep.manager.api.control.core.canary import abort_service, promote_service
from skep.manager.api.control.core.lifecycle import stop_stack
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.workloads.stacks.core.oneoffs import start_one_off
from tests.sim.checkers.cluster import ClusterChecker
from tests.sim.checkers.data import DataChecker, Process
from tests.sim.checkers.instances import InstanceChecker
from tests.sim.checkers.releases import ReleaseChecker, version_of
from tests.sim.checkers.stack_rollbacks import StackRollbackChecker
from tests.sim.checkers.stacks import StackChecker
from tests.sim.checkers.storage import StorageChecker
from tests.sim.checkers.traffic import TrafficChecker
from tests.sim.checkers.updates import UpdateChecker
from tests.sim.cluster.operator_services import with_release
from tests.sim.cluster.volumes import Directory, Mounted
from tests.sim.environment.world import SeedFailed, World, simulate
from tests.support.cdi import gpus, inventory_of, nvidia
from tests.trace.support import rebalancing, stacks
from tests.trace.support.canaries import BLUE_GREEN, MANUAL
from tests.trace.support.events import status_of
from tests.trace.support.groups import app, live, vpn
from tests.trace.support.members import set_status
from tests.trace.support.rebalancing import stage
from tests.trace.support.stacks import CRASHING, after, db, deploy, job, run, service, shop
from tests.trace.support.stage import Stage, run_sync
from tests.trace.support.users import call

__all__ = ["stage"]

NEEDS_API = (after("web", "api", Condition.HEALTHY),)


def start(check: Callable[[Sequence[Change], Tables], None]) -> Stage:
    stage = Stage()
    stage.store.subscribe(lambda changes: check(changes, stage.store.tables))
    stage.register("n1")
    return stage


def test_dependency_fails_later_in_the_command_that_releases_its_dependent() -> None:
    command: list[Change] = []
    stage = start(lambda changes, _: command.extend(changes))
    deploy(stage, service("api"), service("web"), dependencies=NEEDS_API)
    command.clear()
    stage.deploy(shop(service("api"), service("web", 2), dependencies=NEEDS_API))
    released = list(command)
    stage.report(stage.task("api.1"), TaskState.FAILED, "crashed")
    problems: list[str] = []
    StackChecker(problems.append).applied(command, stage.store.tables)
    assert not problems
    StackChecker(problems.append).applied(released, stage.store.tables)
    assert problems == ["web is released before api is healthy"]


def test_second_deploy_in_a_command_adds_a_dependency() -> None:
    command: list[Change] = []
    stage = start(lambda changes, _: command.extend(changes))
    deploy(stage, service("web"))
    command.clear()
    stage.deploy(shop(service("web", 2)))
    stage.deploy(shop(service("api"), service("web", 2), dependencies=NEEDS_API))
    StackChecker(pytest.fail).applied(command, stage.store.tables)


def test_waiting_change_is_applied_and_taken_over_in_one_command() -> None:
    command: list[Change] = []
    stage = start(lambda changes, _: command.extend(changes))

    def send(*versions: int, keep: bool = False) -> None:
        specs = map(service, ("api", "web", "mail"), versions)
        stage.deploy(shop(*specs, dependencies=NEEDS_API), keep_on_failure=keep)

    send(1, 1, 1)
    run(stage)
    send(2, 2, 1)
    send(2, 2, 3)
    command.clear()
    run(stage, 2, stalled=("web",))
    assert stage.service("web").revision == 2
    send(2, 4, 3, keep=True)
    StackChecker(pytest.fail).applied(command, stage.store.tables)


def test_dependent_of_a_job_that_was_restored_without_a_run() -> None:
    stage = start(StackChecker(pytest.fail).applied)
    order = (after("web", "migrate", Condition.COMPLETED),)
    deploy(stage, job(), service("web"), dependencies=order)
    for version in range(2, 12):
        deploy(stage, job(version), service("web", CRASHING), dependencies=order)
    assert stage.service("migrate").latest_run is None
    deploy(stage, job(), service("web", 2), dependencies=order)
    assert stacks.commands(stage, "web") == {"2"}


def test_rollback_takes_a_service_out_of_a_watch_while_its_dependency_is_down() -> None:
    stage = start(StackChecker(pytest.fail).applied)
    for version in (1, CRASHING, 3):
        deploy(stage, service("api"), service("web", version), dependencies=NEEDS_API)
    stage.report(stage.task("api.1"), TaskState.FAILED, "crashed")
    stacks.roll_back(stage, 2)


def test_update_is_released_without_a_slot_that_has_no_node() -> None:
    checker = ReleaseChecker(pytest.fail)
    specs = [with_release(service("web", replicas=2), name) for name in "abc"]
    checker.steps = {version_of(spec): step for step, spec in enumerate(specs)}
    checker.requested = set(checker.steps)
    stage = start(checker.applied)
    deploy(stage, specs[0])
    stage.deploy(shop(specs[1]))
    stage.settle()
    stage.set_availability("n1", Availability.PAUSE)
    run(stage)
    assert stacks.stack_update(stage).state is UpdateState.COMPLETED
    deploy(stage, specs[2])
    stacks.roll_back(stage)
    assert stage.service().spec.task == specs[1].task


def test_version_is_rolled_back_while_a_deploy_that_repeats_it_is_in_flight() -> None:
    checker = ReleaseChecker(pytest.fail)
    good, bad = (with_release(service("web", n), str(n)) for n in (1, CRASHING))
    checker.steps = {version_of(good): 0, version_of(bad): 0}
    checker.requested = set(checker.steps)
    stage = start(checker.applied)
    deploy(stage, good)
    stage.deploy(shop(bad))
    checker.in_flight = {version_of(bad)}
    run(stage)
    assert stage.service().is_rolled_back
    stage.deploy(shop(bad))


def test_canary_is_aborted_while_the_stable_task_of_its_slot_is_down() -> None:
    stage = start(UpdateChecker(pytest.fail, is_calm=True).applied)
    deploy(stage, service("web", canary=MANUAL, rollback=stacks.START_FIRST))
    stable = stage.task("web.1")
    deploy(stage, service("web", 2, canary=MANUAL, rollback=stacks.START_FIRST))
    stage.report(stable, TaskState.FAILED, "crashed")
    stage.settle()
    call(stage, abort_service, AbortServiceRequest(request_id="r", ref="web"))
    run(stage, stalled=("web",))
    assert not stacks.commands(stage, "web")


def test_owner_is_replaced_in_the_command_that_reports_it_unhealthy() -> None:
    stage = Stage(plane="kernel")
    stage.register("n1")
    deploy(stage, vpn(), app())
    stage.set_availability("n1", Availability.DRAIN)
    serving = stage.task("vpn.1")
    set_status(stage, serving, is_healthy=False)
    stage.settle()
    stopped = stage.tasks("vpn")[0]
    assert not stopped.is_wanted
    change = Change(version=1, action=WatchAction.UPDATE, row=stopped, old=serving)
    InstanceChecker(pytest.fail, (), ()).applied([change], stage.store.tables)


def test_last_member_of_a_chain_is_the_first_to_follow_a_removed_task() -> None:
    problems: list[str] = []
    removed: set[str] = set()
    stage = start(InstanceChecker(problems.append, removed, ()).applied)
    deploy(stage, vpn(), app(), app(name="logs", owner="app"))
    removed.add(stage.task("vpn.1").id)
    stage.remove_task("vpn.1")
    run_sync(stage.actors["orchestrator"].reconcile(stage.service("logs").id))
    assert (live(stage, "logs"), problems) == ([], [])


@pytest.mark.parametrize("is_placed_first", [True, False])
def test_node_changes_twice_in_the_command_that_places_a_task(is_placed_first: bool) -> None:
    command: list[Change] = []
    stage = start(lambda changes, _: command.extend(changes))
    stage.settle()
    command.clear()
    stage.create(service("web"))
    stage.settle()
    placement = [change for change in command if isinstance(change.row, Task)]
    command.clear()
    stage.set_availability("n1", Availability.PAUSE)
    if not is_placed_first:
        command.clear()
    stage.label("n1", disk="ssd")

    async def check(world: World) -> None:
        checker = ClusterChecker(world)
        checker.applying("m1", 1, b"")
        checker.applied("m1", 1, [*placement, *command], stage.store.tables)

    with nullcontext() if is_placed_first else pytest.raises(SeedFailed, match="not schedulable"):
        simulate("placement", check, 0)


def test_blue_green_release_is_undone_while_its_old_task_is_moving(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The stage counts a slot's tasks after every command, and not only when it gets a new one.
    monkeypatch.setattr("tests.trace.support.stage.check", lambda *_: None)

    async def check(world: World) -> None:
        checker, commands = ClusterChecker(world), itertools.count(1)

        def apply(changes: Sequence[Change], tables: Tables) -> None:
            index = next(commands)
            checker.applying("m1", index, b"")
            checker.applied("m1", index, changes, tables)

        stage = start(apply)
        deploy(stage, service("web"))
        deploy(stage, service("web", 2, canary=BLUE_GREEN))
        call(stage, promote_service, PromoteServiceRequest(request_id="r", ref="web"))
        stage.register("n2")
        stage.set_availability("n1", Availability.DRAIN)
        stage.settle()
        successor = next(t for t in stage.tasks("web") if (t.revision, t.node_id) == (1, "n2"))
        stack = stage.stack()
        stage.deploy(stack.spec, rollback=True, undo_from=stack.revision)
        stage.report(successor, TaskState.PREPARING)
        run(stage)
        assert [(task.revision, task.node_id) for task in live(stage, "web")] == [(1, "n2")]

    simulate("rollback", check, 0)


def test_task_exits_while_rebalancing_tries_its_replacement(stage: Stage) -> None:
    checker = UpdateChecker(pytest.fail, is_calm=True)
    stage.store.subscribe(lambda changes: checker.applied(changes, stage.store.tables))
    deploy(stage, service("web", replicas=2))
    stage.register("n2")
    rebalancing.start(stage)
    stage.run()
    (new,) = stage.store.tables.tasks_of_node("n2")
    assert new.is_extra
    assert new.is_available
    old = next(task for task in stage.tasks() if task.slot == new.slot and not task.is_extra)
    stage.report(old, TaskState.FAILED, "crashed")
    run(stage)
    assert stacks.count_running(stage, "web") == 2


def test_starting_task_reuses_an_address_while_only_a_canary_without_a_share_is_up() -> None:
    checker = TrafficChecker(pytest.fail)
    stage = start(lambda changes, tables: checker.applied(changes, tables, 0.0, 0))
    stage.create_network(NetworkSpec(name="front"))
    web = partial(
        service, "web", canary=replace(MANUAL, share=0), networks=(NetworkUse(network="front"),)
    )
    stage.create(web(1))
    run(stage)
    old = stage.task("web.1")
    stage.update(web(2))
    run(stage)
    stage.report(old, TaskState.FAILED, "crashed")
    run(stage, stalled=("web",))
    places = {(item.network_id, item.address) for item in old.attachments}
    assert not places.isdisjoint(checker._left_places)
    new = replace(stage.task("web.1"), attachments=old.attachments)
    stage.store.commit(lambda tx: tx.update(new))
    stage.report(new, TaskState.STARTING)
    assert places.isdisjoint(checker._left_places)


def test_job_is_stopped_at_the_deadline_of_a_drain() -> None:
    stage = start(UpdateChecker(pytest.fail, is_calm=True).applied)
    stage.create(job())
    stage.run()
    assert stacks.commands(stage, "migrate")
    stage.set_availability("n1", Availability.DRAIN)
    stage.advance(86_400.0)
    assert not stacks.commands(stage, "migrate")


def test_update_pauses_because_the_storage_of_a_replaced_one_is_taken() -> None:
    stage = start(UpdateChecker(pytest.fail).applied)
    deploy(stage, db(1, mounts=()))
    stage.accepts_new_storage = True
    deploy(stage, db(CRASHING))
    deploy(stage, db(CRASHING, mounts=()), db(2, "heir"))
    assert stacks.stack_update(stage).state is UpdateState.PAUSED


def test_update_completes_without_a_slot_whose_card_was_unplugged() -> None:
    stage = start(UpdateChecker(pytest.fail).applied)
    for name in ("n1", "n2"):
        stage.register(name, inventory=inventory_of(nvidia(1)))
    web = partial(service, "web", engine=DOCKER, image="web", container=gpus(1), replicas=2)
    deploy(stage, web(1))
    first, second = (stage.task(name).node_id or "" for name in ("web.1", "web.2"))
    stage.register(second, inventory=inventory_of())
    stage.deploy(shop(web(2)))
    stage.settle()
    stage.set_availability(first, Availability.PAUSE)
    run(stage)
    assert status_of(stage).state is UpdateState.COMPLETED


def test_global_service_is_updated_after_its_only_node_was_drained_during_a_stop() -> None:
    stage = start(UpdateChecker(pytest.fail).applied)
    deploy(stage, service("web", mode=ServiceMode.GLOBAL))
    stacks.request(stage, stop_stack)
    run(stage)
    stage.set_availability("n1", Availability.DRAIN)
    deploy(stage, service("web", 2, mode=ServiceMode.GLOBAL))
    assert status_of(stage).state is UpdateState.COMPLETED
    stage.set_availability("n1", Availability.ACTIVE)
    run(stage)
    assert stacks.commands(stage, "web") == {"2"}


def test_update_completes_between_the_reports_of_a_dependent_and_its_crashed_owner() -> None:
    stage = start(UpdateChecker(pytest.fail).applied)
    deploy(stage, vpn(replicas=2), app(replicas=2))
    stage.deploy(shop(vpn(replicas=2), app(2, replicas=2)))
    stage.settle()
    while any(task.revision == 1 and not task.is_terminal for task in stage.tasks("app")):
        stage.work(stacks.workers(stage))
        stage.advance(1)
    (starting,) = (task for task in live(stage, "app") if task.healthy_at_ns is None)
    set_status(stage, starting, state=TaskState.SHUTDOWN, reason=TaskReason.OWNER_STOPPED)
    stage.advance(10)
    assert status_of(stage, "app").state is UpdateState.COMPLETED


def test_slot_awaits_its_crashed_owner_after_abandoning_a_successor() -> None:
    checker = UpdateChecker(pytest.fail)
    stage = start(checker.applied)
    deploy(stage, vpn(replicas=2), app(replicas=2))
    stage.deploy(shop(vpn(replicas=2), app(2, replicas=2)))
    stage.settle()
    while len({task.slot for task in stage.tasks("app") if task.revision == 2}) < 2:
        stage.work(stacks.workers(stage))
        stage.advance(1)
    (old,) = (task for task in live(stage, "app") if task.revision == 1)
    set_status(stage, old, state=TaskState.SHUTDOWN, reason=TaskReason.OWNER_STOPPED)
    stage.advance(5)
    tasks = [task for task in stage.tasks("app") if task.slot == old.slot]
    assert [task.is_wanted for task in tasks] == [True, False]
    assert checker._awaits_owner(stage.service("app"), tasks)


def test_rollback_recreates_a_pruned_service_with_the_count_that_a_user_has_set() -> None:
    checker = StackRollbackChecker(pytest.fail)
    stage = start(checker.applied)
    deploy(stage, service("web"), service("worker", replicas=5))
    stacks.scale(stage, 2, "worker")
    stage.deploy(shop(service("web", 2)), prune=True)
    stage.remove("worker")
    run(stage, 400, stalled=["web"])
    assert [spec for _, spec in checker.recreated] == [stage.service("worker").spec]
    assert stage.service("worker").spec.replicas == 2


def test_scale_down_fails_an_update_before_it_removes_a_failed_slot() -> None:
    stage = start(UpdateChecker(pytest.fail).applied)
    policy = UpdatePolicy(parallelism=0, max_failure_ratio=0.5, failure_action=FailureAction.PAUSE)
    web = partial(service, "web", replicas=4, update=policy)
    deploy(stage, web(1))
    stage.deploy(shop(web(CRASHING)))
    for _ in range(2):
        stage.settle()
        for task in stage.tasks("web"):
            if task.is_wanted and task.revision == 2 and task.slot in (1, 3):
                stage.report(task, TaskState.FAILED, "crashed")
    stage.settle()
    assert status_of(stage).failed_slots == (1, 3)
    stacks.scale(stage, 1, "web")
    stage.settle()
    assert (status_of(stage).state, len(status_of(stage).failed_slots)) == (UpdateState.PAUSED, 1)
    assert len({task.slot for task in stage.tasks("web") if task.is_wanted}) == 1


def test_scale_down_makes_an_update_stop_first_after_a_change_that_replaces_no_task() -> None:
    stage = start(UpdateChecker(pytest.fail).applied)
    cache = partial(db, mounts=(replace(stacks.DATA, source=""),), replicas=2)
    deploy(stage, cache(1))
    for spec in (cache(2), cache(3), cache(3, labels=(("team", "data"),))):
        stage.deploy(shop(spec))
        stage.settle()
    stacks.scale(stage, 1, "db")
    run(stage)
    assert stacks.commands(stage, "db") == {"3"}


def test_task_moves_in_the_order_that_was_set_after_it_started() -> None:
    stage = start(UpdateChecker(pytest.fail).applied)
    web = partial(service, "web", replicas=2)
    deploy(stage, web(1, update=UpdatePolicy()))
    deploy(stage, web(1, update=UpdatePolicy(order=UpdateOrder.STOP_FIRST)))
    old = stage.task("web.2")
    stage.register("n2")
    stage.deploy(shop(web(2, update=UpdatePolicy())))
    stage.set_availability("n1", Availability.DRAIN)
    stage.settle()
    stage.report(stage.task("web.2"), TaskState.READY)
    stage.settle()
    (stopped,) = (task for task in stage.tasks("web") if task.id == old.id)
    assert "its successor is ready" in stopped.stop_cause


def test_task_is_created_in_the_command_that_changes_the_update_order() -> None:
    checker = DataChecker(lambda _, text: pytest.fail(text))
    command: list[Change] = []
    stage = start(lambda changes, _: command.extend(changes))
    deploy(stage, db(1, update=stacks.START_FIRST))
    old = stage.task("db.1")
    stage.deploy(shop(db(2, update=stacks.START_FIRST)))
    checker.applied(command, stage.store.tables)
    command.clear()
    stage.settle()
    new = stage.task("db.1")
    stage.deploy(shop(db(3)))
    checker.applied(sorted(command, key=lambda c: isinstance(c.row, Task)), stage.store.tables)

    mounts = [Mounted("data", stacks.DATA, Directory("n1", "data"))]
    first, second = (
        Process("n1", Assignment(task=task, spec=db(1), principal=Principal(user="ann")), mounts)
        for task in (old, new)
    )
    assert new.id != old.id
    checker.started(second, [first])


@pytest.mark.parametrize("commands", list(itertools.product(("", "dump"), repeat=2)))
def test_only_an_explicit_command_may_overlap_with_a_removed_run(commands: tuple[str, str]) -> None:
    violations: list[str] = []
    checker = DataChecker(lambda _, text: violations.append(text))
    stage = start(checker.applied)
    deploy(stage, db(1))
    stacks.scale(stage, 0, "db")
    run(stage)

    def start_run(command: str) -> Process:
        changes = OneOffSpec(command=tuple(command.split()))
        request = StartOneOffRequest(request_id="r", ref="db", spec=changes)
        view = stage.store.commit(lambda tx: start_one_off(tx, request, stage.env.ids.new_id))
        user = Principal(user="ann")
        return Process("n1", Assignment(task=view.task, spec=db(1), principal=user), [mounted])

    mounted = Mounted("data", stacks.DATA, Directory("n1", "data"))
    first = start_run(commands[0])
    stage.remove(first.task.service_name)
    run(stage)
    checker.started(start_run(commands[1]), [first])
    assert (not violations) == any(commands)


def test_service_is_placed_next_to_a_copy_that_was_adopted_for_a_waiting_slot() -> None:
    checker = StorageChecker(pytest.fail)
    stage = start(checker.applied)
    deploy(stage, db(1))
    old = stage.store.tables.named(Volume, "data")
    assert old is not None
    (copy,) = old.ledger.copies
    binding = replace(copy.bindings[0], slot=2)
    adopted = replace(copy, node_id="n2", bindings=(binding,))
    adopted = replace(adopted, condition=CopyCondition.PRESENT, is_adopted=True)
    new = replace(old, ledger=replace(old.ledger, copies=(copy, adopted)))
    task = replace(stage.task("db.1"), id="t", service_name="reader", node_id="n2")
    changes = [
        Change(version=1, action=WatchAction.UPDATE, row=new, old=old),
        Change(version=1, action=WatchAction.CREATE, row=task, old=None),
    ]
    checker.applied(changes, stage.store.tables)
