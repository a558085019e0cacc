"""Tests the order in which the agent starts and stops tasks that share namespaces."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NetworkId, ServiceId, TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.principal import Principal
from skep.domain.rows.objects import Attachment, TaskStatus
from skep.domain.rows.oneoffs import Origin
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import HealthCheck
from skep.worker.core.events import AgentEffect, Call, CallSucceeded, StartCall
from skep.worker.core.state import AgentState
from skep.worker.engine.protocol import ExistingState, ExistingTask, Exit
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import AgentDriver, existing, with_desired_state

CHECK = HealthCheck(test=("CMD", "check"), retries=1)
GRACE_NS = 10 * SECOND_NS


def member(name: str, *owners: str, run: dict[str, Any] | None = None, **modes: Any) -> Assignment:
    """Return the task of a service in stack "shop". Both are named `name`."""
    base = assignment(name, slot=1)
    spec = replace(
        base.spec.task.run, container=ContainerSpec(**modes), stop_grace_ns=GRACE_NS, **run or {}
    )
    return replace(
        base,
        stack="shop",
        task=replace(base.task, service_name=name, owner_task_ids=tuple(map(TaskId, owners))),
        spec=replace(base.spec, name=name, task=replace(base.spec.task, run=spec)),
    )


VPN = member("vpn", ipc="shareable")
CHECKED_VPN = member("vpn", run={"health": CHECK})
APP = member("app", "vpn", network_mode="service:vpn")
TAIL = member("tail", "app", network_mode="service:app")
READER = member("reader", "vpn", ipc="service:vpn")


class Node(AgentDriver):
    """An agent that also records its engine calls."""

    def __init__(self, state: AgentState | None = None) -> None:
        super().__init__(state)
        self.calls: list[StartCall] = []

    def _record_effects(self, effects: list[AgentEffect]) -> None:
        self.calls += [effect for effect in effects if isinstance(effect, StartCall)]
        super()._record_effects(effects)

    def called(self, call: Call) -> list[str]:
        return [effect.assignment.task.id for effect in self.calls if effect.call is call]

    def last(self, call: Call, name: str) -> Assignment:
        calls = (effect.assignment for effect in reversed(self.calls) if effect.call is call)
        return next(called for called in calls if called.task.id == name)

    def grace_ns(self, name: str) -> int:
        return self.last(Call.STOP, name).spec.task.run.stop_grace_ns

    def status(self, name: str) -> TaskStatus:
        machine = self.core.task(TaskId(name))
        assert machine is not None
        return machine.status

    def outcome(self, name: str) -> tuple[TaskState, TaskReason]:
        return self.status(name).state, self.status(name).reason

    def connect(self, *assignments: Assignment) -> Node:
        self.begin()
        self.open_session("s1", 1)
        self.saved()
        self.assign_all(*assignments)
        return self

    def poll(self, name: str) -> None:
        self.now += 1
        self.due(Call.START, name)

    def check(self, name: str, failure: str | None = None) -> None:
        self.now += 60
        self.due(Call.PROBE, name)
        self.record_result(name, failure)

    def finish_stop(self, name: str) -> None:
        self.ended(name, 143)
        self.done(Call.STOP, name)


def running(*members: Assignment) -> Node:
    node = Node().connect()
    for assigned in members:
        node.change(assigned)
        node.done(Call.PREPARE, assigned.task.id)
        node.started(assigned.task.id)
        if assigned.spec.task.run.health:
            node.check(assigned.task.id)
    node.flush()
    node.saved()
    node.calls.clear()
    return node


def stopped(assigned: Assignment) -> Assignment:
    return with_desired_state(assigned, DesiredState.SHUTDOWN)


def found(assigned: Assignment, state: ExistingState) -> ExistingTask:
    task = existing(assigned.task.id, state, exit_code=137)
    return replace(task, owner_task_ids=assigned.task.owner_task_ids)


FOLLOWED = TaskState.SHUTDOWN, TaskReason.OWNER_STOPPED


def test_dependent_is_prepared_in_isolation_and_joins_once_its_owner_is_healthy() -> None:
    node = Node().connect(APP, CHECKED_VPN)
    assert node.last(Call.PREPARE, "app").task.owner_task_ids == ()
    node.done(Call.PREPARE, "app")
    node.done(Call.PREPARE, "vpn")
    node.started("vpn")
    node.poll("app")
    assert node.status("app").message == "waiting for vpn.1 to become healthy"
    node.check("vpn")
    node.poll("app")
    assert node.calls[-1].is_repeated
    assert node.last(Call.PREPARE, "app").task.owner_task_ids == ("vpn",)
    assert node.called(Call.START) == ["vpn"]
    node.done(Call.PREPARE, "app")
    assert node.called(Call.START) == ["vpn", "app"]


def test_dependent_waits_for_post_start_but_not_for_readiness() -> None:
    owner = member("vpn", run={"ready": CHECK, "post_start": (Hook(command=("rules",)),)})
    node = Node().connect(owner)
    node.done(Call.PREPARE, "vpn")
    node.started("vpn")
    node.change(APP)
    node.done(Call.PREPARE, "app")
    assert node.status("app").reason is TaskReason.BLOCKED
    node.done(Call.POST_START, "vpn")
    node.poll("app")
    node.done(Call.PREPARE, "app")
    assert node.status("vpn").state is TaskState.STARTING
    assert node.called(Call.START) == ["vpn", "app"]


def test_dependent_does_not_start_without_its_owner() -> None:
    node = Node().connect(APP)
    node.done(Call.PREPARE, "app")
    node.poll("app")
    assert node.called(Call.START) == []


def test_waiting_dependent_is_shut_down_when_its_owner_fails() -> None:
    node = Node().connect(VPN, APP)
    node.done(Call.PREPARE, "app")
    node.failed(Call.PREPARE, "vpn", "no such image")
    node.done(Call.STOP, "app")
    assert node.outcome("app") == FOLLOWED


def test_owner_is_signaled_and_runs_its_hook_after_its_dependents_have_exited() -> None:
    owner = member("vpn", run={"pre_stop": (Hook(command=("down",)),)})
    node = running(owner, APP, TAIL)
    node.change(stopped(owner))
    assert node.called(Call.STOP) == ["tail"]
    assert node.grace_ns("tail") == GRACE_NS
    node.finish_stop("tail")
    assert (node.called(Call.STOP), node.called(Call.PRE_STOP)) == (["tail", "app"], [])
    node.finish_stop("app")
    node.done(Call.PRE_STOP, "vpn")
    assert node.called(Call.STOP) == ["tail", "app", "vpn"]
    assert node.outcome("app") == node.outcome("tail") == FOLLOWED


def test_dependents_serve_until_their_owner_has_drained() -> None:
    attached = (Attachment(network_id=NetworkId("n"), address="10.0.0.2"),)
    owner = replace(VPN, task=replace(VPN.task, attachments=attached))
    node = running(owner, APP)
    node.change(stopped(owner))
    node.drained("vpn")
    node.now += 1
    node.due(Call.DRAIN, "vpn")
    assert node.called(Call.STOP) == []
    node.done(Call.DRAIN, "vpn")
    assert node.called(Call.STOP) == ["app"]


def test_unhealthy_owner_is_killed_after_its_dependents() -> None:
    node = running(CHECKED_VPN, APP)
    node.check("vpn", "tunnel is down")
    assert node.called(Call.STOP) == ["app"]
    node.finish_stop("app")
    node.finish_stop("vpn")
    assert node.status("vpn").state is TaskState.FAILED
    assert node.outcome("app") == FOLLOWED


def test_exit_of_an_owner_kills_the_dependents_in_its_network_without_a_leader() -> None:
    node = running(VPN, APP, TAIL, READER)
    node.lose_session()
    node.ended("vpn", 1)
    assert [node.grace_ns(name) for name in ("app", "tail", "reader")] == [0, 0, GRACE_NS]


def test_exit_of_an_owner_cuts_a_grace_period_short() -> None:
    node = running(VPN, APP)
    node.change(stopped(APP))
    assert node.grace_ns("app") == GRACE_NS
    node.ended("vpn", 1)
    assert node.grace_ns("app") == 0


@pytest.mark.parametrize(
    ("exit_code", "outcome"), [(137, FOLLOWED), (0, (TaskState.COMPLETE, TaskReason.FINISHED))]
)
def test_exit_that_precedes_the_report_of_its_owner(exit_code: int, outcome: object) -> None:
    node = running(VPN, member("app", "vpn", pid="service:vpn"))
    exit_ = Exit(exit_code=exit_code, finished_at_ns=0, has_lost_owner=True)
    node._step("the kernel kills app", CallSucceeded(TaskId("app"), Call.WAIT, exit_))
    assert node.outcome("app") == outcome


def test_failure_of_a_dependent_leaves_its_owner_alone() -> None:
    node = running(VPN, APP)
    node.ended("app", 1)
    assert node.status("app").state is TaskState.FAILED
    assert node.called(Call.STOP) == []


def test_fenced_owner_shares_its_grace_period_with_its_dependents() -> None:
    spec = replace(VPN.spec.task, stop_after_disconnect_ns=30 * SECOND_NS)
    node = running(replace(VPN, spec=replace(VPN.spec, task=spec)), APP)
    node.silent(30)
    node.silent(31)
    assert set(node.called(Call.STOP)) == {"app"}
    assert node.grace_ns("app") == GRACE_NS // 2
    # The dependent cannot be killed.
    node.now += 5.5
    node.due(Call.STOP, "vpn")
    assert node.grace_ns("vpn") == GRACE_NS // 2


def test_restarted_agent_kills_the_dependent_of_an_owner_that_has_exited() -> None:
    node = Node(running(VPN, APP).disk)
    node.begin(found(APP, ExistingState.RUNNING), found(VPN, ExistingState.ENDED))
    assert (node.called(Call.STOP), node.grace_ns("app")) == (["app"], 0)


def test_restarted_agent_adopts_a_group() -> None:
    node = Node(running(VPN, APP).disk)
    node.begin(found(APP, ExistingState.RUNNING), found(VPN, ExistingState.RUNNING))
    assert node.called(Call.STOP) == []


def test_agent_without_its_state_removes_dependents_first() -> None:
    node = Node()
    node.begin(found(VPN, ExistingState.RUNNING), found(APP, ExistingState.RUNNING))
    node.open_session("s1", 1)
    node.saved()
    node.assign_all()
    assert node.called(Call.STOP) == ["app"]
    node.finish_stop("app")
    assert node.called(Call.STOP) == ["app", "vpn"]


def by_deployer(assigned: Assignment) -> Assignment:
    return replace(assigned, principal=Principal(user="dana"))


@pytest.mark.parametrize(
    ("owner", "dependent", "error"),
    [
        (replace(VPN, stack="bank"), APP, "not in the same stack"),
        (replace(VPN, is_preview=True), APP, "not in the same stack"),
        (replace(VPN, stack=""), by_deployer(replace(APP, stack="")), "not in the same stack"),
        (VPN, member("app", network_mode="service:vpn"), "no task for this slot"),
        (VPN, member("app", "vpn", network_mode="service:db"), "no task for this slot"),
        (member("vpn", network_mode="host"), by_deployer(APP), "an admin must deploy"),
        (
            member("vpn", is_privileged=True),
            by_deployer(member("app", "vpn", pid="service:vpn")),
            "an admin must deploy",
        ),
    ],
)
def test_unsafe_binding_is_rejected(owner: Assignment, dependent: Assignment, error: str) -> None:
    node = running(owner)
    node.change(dependent)
    assert node.last(Call.PREPARE, "app").task.owner_task_ids == ()
    node.done(Call.STOP, "app")
    assert node.status("app").state is TaskState.REJECTED
    assert error in node.status("app").error


def test_deployer_may_join_the_network_of_a_vpn_that_an_admin_has_deployed() -> None:
    node = running(member("vpn", cap_add=("NET_ADMIN",)), by_deployer(APP))
    assert node.status("app").state is TaskState.RUNNING


@pytest.mark.parametrize(("stop_after_ns", "starts"), [(None, ["second"]), (60 * 10**9, [])])
def test_dependent_overlaps_with_its_task_in_another_instance_unless_it_is_fenced(
    stop_after_ns: int | None, starts: list[str]
) -> None:
    new_vpn = replace(VPN, task=replace(VPN.task, id=TaskId("new"), revision=2))
    spec = replace(APP.spec, task=replace(APP.spec.task, stop_after_disconnect_ns=stop_after_ns))
    first = replace(APP, spec=spec)
    task = replace(APP.task, id=TaskId("second"), owner_task_ids=(new_vpn.task.id,))
    node = running(VPN, first, new_vpn)
    node.change(replace(first, task=task))
    node.done(Call.PREPARE, "second")
    assert node.called(Call.START) == starts


def test_attached_run_is_prepared_only_once_it_can_join() -> None:
    origin = Origin(service_id=ServiceId("s1"), service_name="app", is_attached=True)
    node = Node().connect(VPN, replace(APP, task=replace(APP.task, origin=origin)))
    node.done(Call.PREPARE, "vpn")
    assert node.called(Call.PREPARE) == ["vpn"]
    node.started("vpn")
    node.now += 1
    node.due(Call.PREPARE, "app")
    assert node.last(Call.PREPARE, "app").task.owner_task_ids == ("vpn",)


def test_dependent_waits_for_an_owner_that_can_share_its_ipc_namespace() -> None:
    node = running(member("vpn"))
    node.change(READER)
    node.done(Call.PREPARE, "reader")
    assert node.called(Call.START) == []
    assert "to be updated: its IPC namespace is private" in node.status("reader").message


def with_fencing(assigned: Assignment, grace_ns: int = GRACE_NS) -> Assignment:
    run = replace(assigned.spec.task.run, stop_grace_ns=grace_ns)
    spec = replace(assigned.spec.task, run=run, stop_after_disconnect_ns=30 * SECOND_NS)
    return replace(assigned, spec=replace(assigned.spec, task=spec))


def test_new_stop_policy_does_not_extend_fencing() -> None:
    node = running(with_fencing(VPN))
    node.silent(30)
    node.change(with_fencing(VPN, 10 * GRACE_NS))
    assert node.grace_ns("vpn") == GRACE_NS


def test_dependent_of_a_fenced_owner_does_not_start_its_hook() -> None:
    hook = {"pre_stop": (Hook(command=("down",)),)}
    node = running(with_fencing(VPN), member("app", "vpn", run=hook, network_mode="service:vpn"))
    node.silent(30)
    assert (node.called(Call.PRE_STOP), node.called(Call.STOP)) == ([], ["app"])
