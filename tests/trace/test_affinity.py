"""Traces of services that must or prefer to run with, or away from, other services."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import CreateServiceRequest, DeployStackRequest
from skep.domain.messages.oneoffs import StartOneOffRequest
from skep.domain.releases import with_steps
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.order import Condition
from skep.domain.spec.service import (
    DOCKER,
    AffinityRule,
    FailureAction,
    Placement,
    Resources,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError
from skep.manager.api.control.core import services, stacks
from skep.manager.api.control.core.lifecycle import restart_stack, start_stack, stop_stack
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.rebalance.core.planner import Planner
from skep.manager.workloads.authorization.core.writes import check_writes
from skep.manager.workloads.resources.core.affinity import list_broken_rules
from skep.manager.workloads.resources.core.drains import list_drain_warnings
from skep.manager.workloads.resources.core.replica_capacity import CapacitySearch
from skep.manager.workloads.stacks.core.oneoffs import start_one_off
from tests.support.affinity import (
    different,
    list_one_sided,
    list_rules,
    list_violations,
    returns_to_data,
    same,
)
from tests.trace.support import moves
from tests.trace.support.moves import run_until
from tests.trace.support.stacks import ONCE, after, request, service
from tests.trace.support.stage import Stage

START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST, monitor_ns=0)
STOP_FIRST = UpdatePolicy(order=UpdateOrder.STOP_FIRST, monitor_ns=0)


class Shop(Stage):
    """A cluster with one stack, in which every placement is checked against the rules."""

    def __init__(self, nodes: int = 3) -> None:
        super().__init__()
        for number in range(1, nodes + 1):
            self.register(f"n{number}")

    def _committed(self, changes: list[Change]) -> None:
        super()._committed(changes)
        view = self.store.tables
        for change in changes:
            task, old = change.row, change.old
            if (
                isinstance(task, Task)
                and task.node_id
                and isinstance(old, Task)
                and not old.node_id
                and not returns_to_data(view, task, changes)
            ):
                violations = list(list_violations(view, task, list_one_sided(list_rules(view))))
                assert not violations, violations

    def release(self, *specs: ServiceSpec, order: Sequence[str] = (), **options: Any) -> None:
        """Deploy the services and let them settle. Each in `order` depends on the previous one."""
        needs = tuple(after(b, a, Condition.HEALTHY) for a, b in itertools.pairwise(order))
        self.deploy(
            with_steps(StackSpec(name="shop", services=specs, dependencies=needs)), **options
        )
        self.wait()

    def wait(self, rounds: int = 4) -> None:
        """Let time pass until everything has settled."""
        for _ in range(rounds):
            self.run()
            self.advance(6)
        self.run()

    def live(self, name: str) -> list[Task]:
        """Return the running tasks of a service."""
        running = (t for t in self.tasks(name) if t.status.state is TaskState.RUNNING)
        return [task for task in running if task.is_wanted and self.can_report(task.node_id or "")]

    def on(self, name: str) -> list[str]:
        """Return the node of each running task of a service."""
        return sorted(task.node_id or "" for task in self.live(name))

    def why(self, name: str) -> str:
        """Return the errors of a service's unschedulable tasks."""
        waiting = (task for task in self.tasks(name) if task.is_wanted and not task.node_id)
        return " ".join(str(task.status.error) for task in waiting)

    def broken(self, name: str) -> str:
        """Return the report of a service's rules that no longer hold."""
        return " ".join(list_broken_rules(self.store.tables, self.service(name)))

    def take_advice(self, name: str) -> None:
        """Run the restart that the report of a broken rule suggests, which must repair it."""
        request(self, restart_stack, self.broken(name).split("skep restart service/")[1])
        self.wait()
        assert not self.broken(name)

    @property
    def is_deployed(self) -> bool:
        """Whether the stack's last update has completed."""
        update = self.stack().update
        return update is not None and update.state is UpdateState.COMPLETED


@pytest.fixture
def shop() -> Shop:
    return Shop()


def app(
    name: str, *rules: AffinityRule, at: str = "", gib: int = 0, v: int = 1, **changes: Any
) -> ServiceSpec:
    """Return a service, optionally with a constraint such as "==n1" and a memory reservation."""
    placement = Placement(
        affinity=rules,
        constraints=(f"node.id{at}",) if at else (),
        max_replicas_per_node=changes.pop("per_node", None),
    )
    if changes.pop("data", False):
        changes["mounts"] = (Mount(kind=MountKind.VOLUME, source=f"{name}-data", target="/data"),)
    reservations = Resources(memory_bytes=gib << 30 or None)
    return service(name, v, placement=placement, reservations=reservations, **changes)


ORDERS = pytest.mark.parametrize("order", [(), ("web", "db"), ("db", "web")], ids=str)


# ------------------------------------------------------------------------------ first deploy


@ORDERS
@pytest.mark.parametrize(("web_at", "db_at"), [("==n3", ""), ("", "==n3")])
def test_services_meet_on_the_only_node_that_suits_both(
    shop: Shop, order: Sequence[str], web_at: str, db_at: str
) -> None:
    web = app("web", same("db"), at=web_at, data=True)
    shop.release(web, app("db", at=db_at, data=True), order=order)
    assert shop.on("web") == shop.on("db") == ["n3"]
    assert len(shop.tasks("web")) == len(shop.tasks("db")) == 1


@ORDERS
def test_the_first_service_leaves_capacity_for_the_second(shop: Shop, order: Sequence[str]) -> None:
    shop.create(app("other", at="==n1", gib=3))
    shop.create(app("idle", at="!=n1", replicas=4))
    shop.wait(1)
    shop.release(app("web", same("db"), gib=2, replicas=2), app("db", gib=3), order=order)
    assert shop.on("web") == shop.on("db") * 2 == ["n2", "n2"]


@ORDERS
def test_a_target_joins_the_data_of_its_follower(shop: Shop, order: Sequence[str]) -> None:
    shop.release(app("web", at="==n3", data=True))
    shop.remove_stack()
    shop.wait()
    shop.release(app("web", same("db"), data=True), app("db", data=True), order=order)
    assert shop.on("web") == shop.on("db") == ["n3"]


@ORDERS
def test_a_rival_leaves_the_node_that_the_other_needs(shop: Shop, order: Sequence[str]) -> None:
    shop.release(app("web", different("db"), replicas=3), app("db", at="==n1"), order=order)
    assert (shop.on("web"), shop.on("db")) == (["n2", "n2", "n3"], ["n1"])
    assert len(shop.tasks("web")) == 3


@pytest.mark.parametrize("names", list(itertools.permutations("abc"))[::2], ids="".join)
def test_a_cycle_of_followers_spreads_and_moves_together(names: Sequence[str]) -> None:
    shop, targets = Shop(4), {"a": "b", "b": "c", "c": "a"}
    shop.release(*(app(name, same(targets[name]), replicas=3, per_node=1) for name in names))
    assert shop.on("a") == shop.on("b") == shop.on("c") == ["n1", "n2", "n3"]
    shop.set_availability("n1", Availability.DRAIN)
    shop.wait()
    assert shop.on("a") == shop.on("b") == shop.on("c") == ["n2", "n3", "n4"]


@ORDERS
def test_preferences_are_met_if_possible_and_never_block(shop: Shop, order: Sequence[str]) -> None:
    near, far = same("db", required=False), different("db", required=False)
    specs = app("web", near, gib=5, replicas=2), app("db", at="==n3"), app("far", far, replicas=4)
    shop.release(*specs, order=order)
    assert (shop.on("web"), shop.on("far")) == (["n1", "n3"], ["n1", "n1", "n2", "n2"])


@pytest.mark.parametrize("changes", [{"at": "==nowhere"}, {"gib": 100}], ids=str)
def test_a_follower_waits_for_an_unschedulable_target(shop: Shop, changes: dict[str, Any]) -> None:
    shop.release(app("web", same("db")), app("db", **changes))
    assert shop.why("web") == (
        "no suitable node (x-affinity rule 'web must run on the same node as db' not satisfied on "
        "3 nodes)"
    )
    shop.update(app("db", at="==n2"))
    shop.wait()
    assert shop.on("web") == ["n2"]


# --------------------------------------------------------------------------------- followers


@pytest.mark.parametrize("is_mutual", [False, True])
@pytest.mark.parametrize("cause", ["drain", "loss"])
def test_tasks_that_lose_their_node_meet_again(shop: Shop, cause: str, is_mutual: bool) -> None:
    rules = (same("web"),) if is_mutual else ()
    shop.release(app("web", same("db"), replicas=2), app("db", *rules))
    if cause == "drain":
        assert not list_drain_warnings(shop.store.tables, [shop.node("n1")])
        shop.set_availability("n1", Availability.DRAIN)
    else:
        shop.kill_node("n1")
    shop.wait()
    assert shop.on("web") == shop.on("db") * 2 == ["n2", "n2"]


def test_a_follower_stays_when_its_target_moves(shop: Shop) -> None:
    web = app("web", same("db"), replicas=2)
    shop.release(web, app("db"))
    before = shop.tasks("web")
    shop.release(web, app("db", at="==n2"))
    assert (shop.tasks("web"), shop.is_deployed) == (before, True)
    assert shop.broken("web") == (
        "x-affinity rule 'web must run on the same node as db' does not hold on node n1; to place "
        "web again: skep restart service/web"
    )
    shop.take_advice("web")
    assert shop.on("web") == ["n2", "n2"]


def test_an_updated_target_goes_to_the_node_that_its_follower_needs(shop: Shop) -> None:
    shop.release(app("db"))
    shop.release(app("db"), app("web", same("db"), at="==n3"))
    assert (shop.on("web"), shop.on("db")) == ([], ["n1"])
    shop.update(app("db", v=2))
    shop.wait()
    assert shop.on("web") == shop.on("db") == ["n3"]


def test_a_follower_returns_to_its_data_and_is_updated_without_its_target(shop: Shop) -> None:
    shop.release(app("web", same("db"), data=True), app("db"))
    for availability in (Availability.DRAIN, Availability.ACTIVE):
        shop.set_availability("n1", availability)
        shop.wait()
    assert (shop.on("web"), shop.on("db")) == (["n1"], ["n2"])
    shop.release(app("web", same("db"), data=True, v=2), app("db"))
    assert [task.revision for task in shop.live("web")] == [2]
    shop.take_advice("web")
    assert shop.on("web") == shop.on("db") == ["n1"]


@pytest.mark.parametrize("state", ["stopped", "zero", "failing", "removed"])
def test_tasks_stay_while_their_target_is_absent(shop: Shop, state: str) -> None:
    shop.release(app("web", same("db")), app("db"))
    (web,) = shop.live("web")
    shop.create(app("other", at="==n1", replicas=3))
    if state == "stopped":
        request(shop, stop_stack, "db")
    elif state == "zero":
        shop.update(app("db", replicas=0))
    elif state == "removed":
        shop.remove("db")
    for _ in range(7 if state == "failing" else 0):
        shop.fail("db.1")
        shop.wait(1)
    shop.wait()
    assert (shop.live("web"), shop.broken("web")) == ([web], "")
    shop.fail("web.1")
    shop.wait()
    assert len(shop.on("web")) == 1
    shop.release(app("web", same("db")), app("db"))
    request(shop, start_stack)
    shop.wait()
    assert shop.on("db") == shop.on("web")
    assert len(shop.tasks("web")) == 2


def test_a_drain_names_the_rule_that_keeps_a_task_from_moving(shop: Shop) -> None:
    shop.release(app("web", same("db")), app("db", data=True))
    assert list_drain_warnings(shop.store.tables, [shop.node("n1")])[-1] == (
        "web.1 cannot run elsewhere: no suitable node (x-affinity rule 'web must run on the same "
        "node as db' not satisfied on 2 nodes; 1 node not available for new tasks)"
    )
    assert not list_drain_warnings(shop.store.tables, [shop.node("n1")], moved={"db-data"})


@pytest.mark.parametrize("owners", [("db",), ("web",), ("db", "web")], ids=str)
def test_a_volume_move_takes_the_partners_along(shop: Shop, owners: Sequence[str]) -> None:
    shop.release(app("web", same("db"), data="web" in owners), app("db", data="db" in owners))
    moves.start(shop, f"{owners[0]}-data", "n3")
    run_until(shop)
    assert shop.on("web") == shop.on("db") == ["n3"]


def test_a_volume_move_takes_the_other_followers_of_a_target(shop: Shop) -> None:
    specs = app("api", same("db"), replicas=2), app("db"), app("web", same("db"), data=True)
    shop.release(*specs, order=("api", "db", "web"))
    moves.start(shop, "web-data", "n3")
    run_until(shop)
    assert shop.on("api") + shop.on("db") + shop.on("web") == ["n3"] * 4


def test_a_volume_move_leaves_a_target_that_is_on_both_nodes(shop: Shop) -> None:
    shop.release(app("web", same("db"), data=True), app("db", replicas=3, per_node=1))
    before = shop.tasks("db")
    moves.start(shop, "web-data", "n3")
    run_until(shop)
    assert (shop.on("web"), shop.tasks("db")) == (["n3"], before)


@pytest.mark.parametrize("changes", [{"at": "!=n3"}, {"gib": 5}], ids=str)
def test_a_volume_cannot_move_where_a_follower_cannot(shop: Shop, changes: dict[str, Any]) -> None:
    shop.release(
        app("web", same("db"), **changes), app("db", data=True), app("big", at="==n3", gib=5)
    )
    with pytest.raises(CallError, match=r"web\.1 cannot run on node n3"):
        moves.start(shop, "db-data", "n3")


def test_a_volume_cannot_move_to_a_rival(shop: Shop) -> None:
    shop.release(app("web", different("db"), at="==n2"), app("db", data=True))
    with pytest.raises(CallError, match="'web must run on a different node than db'"):
        moves.start(shop, "db-data", "n2")


def test_rebalancing_and_autoscaling_observe_the_rules(shop: Shop) -> None:
    shop.release(app("web", same("db"), replicas=4), app("db"), app("ha", different("ha")))
    planner = Planner(shop.store.tables, shop.clock.wall())
    assert not any(planner.plan())
    assert {skipped.reason for skipped in planner.skipped} == {"an affinity rule applies to it"}
    search = CapacitySearch(shop.store.tables, shop.service("ha"), 5)
    while not search.is_finished:
        search.fill_next_node()
    assert search.replicas == 3


# ------------------------------------------------------------------------------------ rivals


def test_a_stopping_task_keeps_its_rival_away() -> None:
    shop = Shop(1)
    shop.release(app("web", different("db")), app("db", replicas=0))
    shop.update(app("web", different("db"), replicas=0))
    shop.update(app("db"))
    shop.settle()
    assert "'web must run on a different node than db'" in shop.why("db")
    shop.wait()
    assert shop.on("db") == ["n1"]


@pytest.mark.parametrize("rival", ["web", "db"])
def test_a_new_rule_moves_nothing_until_a_restart(shop: Shop, rival: str) -> None:
    shop.release(app("web", at="==n1", replicas=2), app("db", at="==n1"))
    shop.release(app("web", different(rival), replicas=2), app("db"))
    assert shop.on("web") + shop.on("db") == ["n1"] * 3
    shop.take_advice("web")


def test_a_rival_does_not_keep_a_task_from_its_data(shop: Shop) -> None:
    shop.release(app("web", at="==n1"), app("db", at="==n1", data=True))
    shop.release(app("web"), app("db", different("web"), data=True))
    shop.fail("db.1")
    shop.wait()
    assert shop.on("web") == shop.on("db") == ["n1"]
    shop.take_advice("db")
    assert (shop.on("web"), shop.on("db")) == (["n2"], ["n1"])


def test_a_drain_warns_if_rivals_have_the_other_nodes(shop: Shop) -> None:
    shop.release(app("web", different("db")), app("db", replicas=2))
    (warning,) = list_drain_warnings(shop.store.tables, [shop.node(*shop.on("web"))])
    assert "'web must run on a different node than db'" in warning


def test_an_impossible_rule_stops_nothing(shop: Shop) -> None:
    shop.release(app("web", replicas=3, per_node=1), app("db", replicas=3, per_node=1))
    before = shop.live("web"), shop.live("db")
    shop.update(app("web", different("db"), replicas=3, per_node=1))
    shop.wait()
    assert (shop.live("web"), shop.live("db")) == before
    assert "no other node is possible" in shop.broken("web")


# ----------------------------------------------------------------------------------- updates


@pytest.mark.parametrize("update", [START_FIRST, STOP_FIRST], ids=["start-first", "stop-first"])
def test_a_service_with_one_task_on_every_node_is_updated(shop: Shop, update: UpdatePolicy) -> None:
    for version in (1, 2):
        shop.release(app("web", different("web"), replicas=3, v=version, update=update))
    assert shop.is_deployed
    assert shop.on("web") == ["n1", "n2", "n3"]


@pytest.mark.parametrize("update", [UpdatePolicy(), STOP_FIRST], ids=["default", "stop-first"])
@pytest.mark.parametrize("name", ["web", "db"])
def test_an_update_on_a_full_node_stays_there(shop: Shop, name: str, update: UpdatePolicy) -> None:
    specs = {
        "web": app("web", same("db"), gib=4, update=update),
        "db": app("db", gib=4, update=update),
    }
    shop.release(*specs.values())
    old = specs[name]
    shop.release(*(specs | {name: replace(old, task=replace(old.task, force_update=1))}).values())
    assert shop.is_deployed
    assert {task.node_id for task in shop.tasks("web") + shop.tasks("db")} <= {NodeId("n1"), None}


def test_a_start_first_follower_on_a_full_node_fails_with_the_reason(shop: Shop) -> None:
    for version in (1, 2):
        shop.release(app("web", same("db"), gib=4, v=version, update=START_FIRST), app("db", gib=4))
    shop.advance(400)
    shop.wait()
    update = shop.service().update
    assert update is not None
    assert "same node as db' not satisfied on 2 nodes; insufficient resources" in update.reason
    assert [task.revision for task in shop.live("web")] == [1]


@ORDERS
def test_rules_can_be_swapped_and_rolled_back(order: Sequence[str]) -> None:
    shop = Shop(2)
    first = app("web", different("db")), app("db")
    shop.release(*first, order=order)
    shop.release(app("web", v=2), app("db", same("web"), v=2), order=order)
    assert shop.is_deployed
    assert shop.on("web") == shop.on("db")
    shop.release(*first, order=order, rollback=True)
    assert sorted(shop.on("web") + shop.on("db")) == ["n1", "n2"]
    assert [task.revision for task in shop.live("web") + shop.live("db")] == [1, 1]


def test_an_update_that_its_rule_blocks_fails_instead_of_waiting() -> None:
    shop = Shop(1)
    shop.release(app("web"), app("db"))
    before = shop.live("web")
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    shop.update(app("web", different("db"), v=2, update=policy))
    shop.wait(1)
    shop.advance(400)
    shop.wait()
    update = shop.service().update
    assert update is not None
    assert update.state is UpdateState.ROLLBACK_COMPLETED
    assert "x-affinity" in str(update.reason)
    assert shop.live("web") == before


def test_a_canary_stays_with_the_followers_and_away_from_the_rivals(shop: Shop) -> None:
    canary = CanaryPolicy(strategy=UpdateStrategy.CANARY)
    others = app("web", same("db")), app("batch", different("db"), replicas=2)
    for version in (1, 2):
        shop.release(*others, app("db", different("db"), v=version, canary=canary))
    assert shop.on("db") == shop.on("web") * 2
    assert {task.revision for task in shop.live("db")} == {1, 2}


def test_a_plan_counts_on_the_rules_of_the_new_specs(shop: Shop) -> None:
    shop.release(app("web", replicas=3), app("db", replicas=3))
    specs = app("web", different("db"), replicas=3, per_node=1, v=2), app("db", v=2)
    planned = shop.plan(StackSpec(name="shop", services=specs)).services
    assert sum(item.unplaced for item in planned) == 1


# ------------------------------------------------------------------- other kinds of services


def test_a_global_follower_starts_wherever_its_target_runs(shop: Shop) -> None:
    agent = app("agent", same("db"), mode=ServiceMode.GLOBAL)
    shop.release(agent, app("db", replicas=2))
    assert shop.on("agent") == shop.on("db") == ["n1", "n2"]
    shop.release(agent, app("db", replicas=2, at="!=n1"))
    assert shop.on("agent") == ["n1", "n2", "n3"]
    shop.take_advice("agent")
    assert shop.on("agent") == shop.on("db") == ["n2", "n3"]
    request(shop, stop_stack, "db")
    shop.wait()
    assert shop.on("agent") == ["n2", "n3"]


def test_a_global_rival_has_its_nodes_first(shop: Shop) -> None:
    web = app("web", different("edge"), replicas=3)
    shop.release(web, app("edge", mode=ServiceMode.GLOBAL, at="!=n3"))
    assert (shop.on("edge"), shop.on("web")) == (["n1", "n2"], ["n3"] * 3)


def test_jobs_and_steps_observe_the_rules(shop: Shop) -> None:
    job = app("dump", same("db"), mode=ServiceMode.REPLICATED_JOB, restart=ONCE)
    web = app("web", same("db"), different("web"), pre_start=(Hook(command=("migrate",)),))
    shop.release(job, web, app("db", at="==n3"))
    assert shop.on("dump") == shop.on("web-pre-start-1") == ["n3"]


def test_a_one_off_run_observes_the_rules_of_its_service(shop: Shop) -> None:
    shop.release(app("web", same("db"), different("web")), app("db", at="==n3"))
    message = StartOneOffRequest(request_id="r", ref="web")
    shop.store.commit(lambda tx: start_one_off(tx, message, shop.env.ids.new_id))
    shop.settle()
    assert [task.node_id for task in shop.store.tables.all(Task) if task.origin] == ["n3"]


def test_the_rule_of_a_member_applies_to_its_group(shop: Shop) -> None:
    joined = ContainerSpec(pid="service:vpn")
    member = app("app", same("db"), engine=DOCKER, image="app", container=joined)
    others = app("rival", different("app"), at="!=n2"), app("vpn", engine=DOCKER, image="vpn")
    shop.release(*others, member, app("db", at="==n1"))
    assert (shop.on("vpn"), shop.on("app"), shop.on("rival")) == (["n1"], ["n1"], ["n3"])
    shop.release(*others, member, app("db", at="==n2"))
    shop.take_advice("app")
    assert shop.on("vpn") == shop.on("app") == ["n2"]


def test_a_rule_has_no_effect_on_another_stack(shop: Shop) -> None:
    shop.deploy(StackSpec(name="bank", services=(app("db", at="==n1"),)))
    shop.wait()
    before = shop.live("db")
    shop.store.on_commit = super(Shop, shop)._committed
    shop.deploy(StackSpec(name="shop", services=(app("web", different("db"), at="==n1"),)))
    shop.wait()
    assert (shop.on("web"), shop.live("db")) == (["n1"], before)


# -------------------------------------------------------------------------------- validation


def check_deploy(shop: Shop, *specs: ServiceSpec, **fields: Any) -> None:
    tx = Transaction(shop.store.tables, shop.clock.wall())
    stack = StackSpec(name="shop", services=specs, **fields)
    stacks.deploy_stack(tx, DeployStackRequest(request_id="r", spec=stack), shop.env.ids.new_id)
    check_writes(tx, None, None)


def test_a_foreign_service_looks_like_one_that_does_not_exist(shop: Shop) -> None:
    shop.deploy(StackSpec(name="bank", services=(app("db"),)))
    for name in ("db", "typo"):
        with pytest.raises(CallError, match=f"service '{name}' not found in this stack; rules"):
            check_deploy(shop, app("web", different(name)))
    check_deploy(shop, app("web", different("debug")), omitted=("debug",))


def test_a_service_outside_a_stack_has_no_rules(shop: Shop) -> None:
    tx = Transaction(shop.store.tables, shop.clock.wall())
    message = CreateServiceRequest(request_id="r", spec=app("web", different("db")))
    services.create_service(tx, message, shop.env.ids.new_id)
    with pytest.raises(CallError, match="is not in a stack"):
        check_writes(tx, None, None)


@pytest.mark.parametrize(("rule", "at"), [(same("db"), "==n2"), (different("db"), "==n1")])
def test_a_rule_that_existing_data_contradicts_is_rejected(
    shop: Shop, rule: AffinityRule, at: str
) -> None:
    db = app("db", at=at, data=True)
    shop.release(app("web", at="==n1", data=True), db)
    with pytest.raises(CallError, match=r"data on node n1.*skep volume move"):
        check_deploy(shop, app("web", rule, data=True), db)
    check_deploy(shop, app("web", replace(rule, is_required=False), data=True), db)
