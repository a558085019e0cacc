"""The leader's rules for sleeping and waking, and what nodes may report."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from skep.domain.base import NodeId, TaskId, replace
from skep.domain.checks.service import check_service
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.messages.sleep import ActivityReport, ServiceActivity, TaskActivity
from skep.domain.rows.autoscale import AutoscaleStatus
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Service
from skep.domain.rows.outages import NodeOutage
from skep.domain.rows.sleep import SleepStatus, SleepStep
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.autoscale import AutoscaleSpec, QueueSpec
from skep.domain.spec.service import EndpointMode, ExposedPort, Port, PortMode, Protocol
from skep.errors import Rejected
from skep.explain.state import status_line
from skep.manager.controllers.notifications.core.conditions import State
from skep.manager.controllers.notifications.core.workloads import Workloads
from skep.manager.controllers.sleep.core import steps
from skep.manager.controllers.sleep.core.reports import Reports, combine
from skep.manager.orchestration.endpoints.core.sleep import project_sleep, sanitize_activity
from skep.manager.orchestration.orchestrator.core.reconcile import reconcile
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.workloads.resources.core.quotas import count_of
from skep.manager.workloads.resources.core.status import service_view
from tests.support.domain import minimal_instance
from tests.unit.manager import build
from tests.unit.manager.states import NOW_NS, begin

POLICY = AutoscaleSpec(min_replicas=0, max_replicas=1)
QUEUED = replace(POLICY, queue=QueueSpec(target=1, command=("length",)))
SPEC = build.service_spec(autoscale=POLICY, ports=(Port(target=80, published=80),))
AWAKE = build.service(spec=SPEC, ports=SPEC.ports)
ASLEEP = replace(AWAKE, spec=replace(SPEC, replicas=0))
CONFIRMING = replace(AWAKE, sleep=SleepStatus(step=SleepStep.CONFIRMING, attempt=7))
TASK = build.task(state=TaskState.RUNNING, node_id="n1")
IDLE = TaskActivity(task_id=TASK.id, is_idle=True)
UPDATE = UpdateStatus(
    state=UpdateState.UPDATING, revision=2, base_revision=1, policy=SPEC.update, started_at_ns=0
)


def report(**changes: Any) -> Reports:
    entry = ServiceActivity(service_id=AWAKE.id, tasks=(IDLE,), confirmation=7)
    return Reports({AWAKE.id: [("n1", replace(entry, **changes))]})


def advance(service: Service, reports: Reports, age_s: float = 1.0) -> Service:
    tx = begin(service, TASK)
    steps.advance(tx, service, reports, age_s)
    (changed,) = tx.all(Service)
    return changed


def test_only_the_current_confirmation_counts() -> None:
    assert advance(CONFIRMING, report()).is_sleeping
    assert advance(CONFIRMING, report(confirmation=6)).sleep == CONFIRMING.sleep
    overdue = advance(CONFIRMING, report(confirmation=6), steps.STEP_LIMIT_S + 1)
    assert overdue.sleep == SleepStatus(attempt=7)


@pytest.mark.parametrize(
    "reports",
    [
        report(is_waiting=True),
        report(is_active=True),
        report(cannot_hold=True),
        report(tasks=()),
        report(tasks=(replace(IDLE, is_idle=False),)),
        dataclasses.replace(report(), silent_node="n2"),
    ],
)
def test_activity_or_missing_data_cancels_an_attempt(reports: Reports) -> None:
    service = advance(CONFIRMING, reports)
    assert (service.spec.replicas, service.sleep) == (1, SleepStatus(attempt=7))


@pytest.mark.parametrize("has_data", [False, True])
def test_a_service_with_data_stays_awake_during_an_engine_outage(has_data: bool) -> None:
    node = replace(build.node("n1"), outages=(NodeOutage(component=SPEC.task.engine),))
    task = replace(TASK, volumes=(("/data", "data"),) if has_data else ())
    tx = begin(CONFIRMING, task, node)
    steps.advance(tx, CONFIRMING, report(), 1.0)
    assert [service.is_sleeping for service in tx.all(Service)] == [not has_data]


def test_a_queue_must_be_idle_too() -> None:
    service = replace(CONFIRMING, spec=replace(SPEC, autoscale=QUEUED))
    assert not advance(service, report()).is_sleeping
    service = replace(service, autoscale=AutoscaleStatus(is_queue_idle=True))
    assert advance(service, report()).is_sleeping


def test_stopped_and_held_services_are_not_woken() -> None:
    waiting, stopped = report(is_waiting=True), replace(ASLEEP, is_stopped=True)
    held = replace(ASLEEP, holds=(minimal_instance(ServiceHold),))
    assert [advance(row, waiting).spec.replicas for row in (ASLEEP, stopped, held)] == [1, 0, 0]
    assert project_sleep(stopped) is None
    assert project_sleep(held) is not None


def test_a_rejected_connection_wakes_the_service() -> None:
    for service in (ASLEEP, CONFIRMING):
        assert advance(service, report(has_overflowed=True)).spec.replicas == 1


def test_a_release_waits_for_its_service_to_wake() -> None:
    service = replace(ASLEEP, update=UPDATE)
    assert reconcile(read_snapshot(begin(service), service, now_ns=NOW_NS)).is_empty
    assert advance(service, Reports()).spec.replicas == 1
    assert not advance(replace(CONFIRMING, update=UPDATE), report()).is_sleeping


def test_silent_nodes_matter_unless_they_are_down() -> None:
    description = replace(build.node().description, plane="kernel")
    nodes = [build.node(name, description=description) for name in ("down", "up", "silent")]
    view = begin(replace(nodes[0], state=NodeState.DOWN), *nodes[1:])
    reports = combine(view, [NetproxyProgress(node_id=NodeId("up"), version=3)])
    assert reports == Reports(silent_node="silent")


def test_a_node_reports_only_on_visible_services_and_its_own_tasks() -> None:
    tasks = (IDLE, IDLE, replace(IDLE, task_id=TaskId("unknown")))
    entry = ServiceActivity(service_id=AWAKE.id, is_waiting=True, tasks=tasks)
    view, sent = begin(AWAKE, TASK), ActivityReport(services=(entry, entry))
    assert sanitize_activity(view, NodeId("n1"), sent, bool) == (replace(entry, tasks=(IDLE,)),)
    assert sanitize_activity(view, NodeId("n2"), sent, bool) == (replace(entry, tasks=()),)
    assert sanitize_activity(view, NodeId("n2"), sent, lambda _: False) == ()


def test_a_sleeping_service_is_healthy_and_keeps_its_quota() -> None:
    view = begin(ASLEEP)
    assert service_view(view, ASLEEP).is_converged
    assert status_line(service_view(view, ASLEEP)) == ("good", "Sleeping")
    states = {condition.key: condition.state for condition in Workloads(view, NOW_NS).observe()}
    assert states[f"service/{ASLEEP.id}"] is State.HEALTHY
    assert count_of(view, ASLEEP).tasks == 1


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"endpoint_mode": EndpointMode.DNSRR}, "dnsrr"),
        ({"ports": (Port(target=80, published=80, mode=PortMode.HOST),)}, "host-mode port 80"),
        ({"exposed": (ExposedPort(target=53, protocol=Protocol.UDP),)}, "53/udp"),
        ({"ports": ()}, "nothing could wake"),
    ],
)
def test_services_that_cannot_be_woken_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(Rejected, match=message):
        check_service(replace(SPEC, **changes))
