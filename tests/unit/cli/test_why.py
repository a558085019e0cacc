"""Tests for the diagnoses of `skep why`."""

from __future__ import annotations

import json
from typing import Any

import pytest

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.messages.control import ServiceView
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import Availability, Node, NodeDescription, NodeRole, NodeState
from skep.domain.rows.objects import Revision, Service, Task, TaskStatus
from skep.domain.rows.outages import NodeOutage, OutageStage
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    Placement,
    Platform,
    Port,
    Protocol,
    Resources,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.explain.advice import as_advice
from skep.explain.services import DiagnosisInput, explain, lines
from skep.explain.slots import diagnose_slot
from skep.manager.workloads.resources.core.status import with_phase
from skep.netproxy.relay.adapters.reserved_ports import PORT_IN_USE, PORT_KEPT
from tests.support.inprocess.shell import Shell
from tests.support.problems import cause_of, problem

S = 10**9
NOW = 1000 * S


def node(name: str, **fields: object) -> Node:
    values = {"updated_at_ns": NOW - 300 * S, "state": NodeState.READY, **fields}
    return Node(
        id=NodeId(f"{name}-id"),
        name=name,
        role=NodeRole.WORKER,
        description=NodeDescription(hostname=name),
        **values,  # type: ignore[arg-type]
    )


W1, W2 = node("w1"), node("w2")
SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))), replicas=1)
WEB = Service(id=ServiceId("web-id"), name="web", spec=SPEC, revision=4, task_revision=4, ports=())


def task(slot: int = 1, age_s: int = 100, **fields: Any) -> Task:
    """Return a task that by default runs the current spec on w1. `status` is a dict of fields."""
    created_at_ns = NOW - age_s * S
    status = {"state": TaskState.RUNNING, "since_ns": created_at_ns, **fields.pop("status", {})}
    if reason := status.get("error") or status.get("message"):
        status["cause"] = cause_of(reason, is_started=status["state"] is not TaskState.REJECTED)
    row = {
        "revision": 4,
        "node_id": W1.id,
        "created_at_ns": created_at_ns,
        "updated_at_ns": created_at_ns,
        **fields,
    }
    return Task(
        id=TaskId(f"task{slot}-{age_s:03}-xyz"),
        service_id=WEB.id,
        service_name="web",
        slot=slot,
        status=TaskStatus(**status),
        **row,
    )


def failed(age_s: int, **fields: Any) -> Task:
    status = {
        "state": TaskState.FAILED,
        "error": "exit code 3",
        "exit_code": 3,
        "since_ns": NOW - (age_s - 1) * S,
    }
    values = {
        "finished_at_ns": NOW - (age_s - 1) * S,
        "desired_state": DesiredState.SHUTDOWN,
        **fields,
    }
    return task(age_s=age_s, status=status, **values)


PENDING = {"state": TaskState.PENDING, "message": "waiting for a node"}


def pending(reason: str) -> Task:
    return task(node_id=None, status={**PENDING, "error": reason})


def diagnose(
    tasks: list[Task],
    service: Service = WEB,
    *,
    nodes: tuple[Node, ...] = (W1, W2),
    problems: tuple[str, ...] = (),
    revisions: tuple[Revision, ...] = (),
) -> list[str]:
    """Return the summary, then one line per finding with its advice after "->"."""
    healthy = [t for t in tasks if t.status.state is TaskState.RUNNING and t.status.is_healthy]
    desired = service.spec.replicas
    view = ServiceView(
        service=service,
        running=len(healthy),
        desired=desired,
        is_converged=len(healthy) == desired == len(tasks) and not problems,
        problems=tuple(map(problem, problems)),
    )
    view = with_phase(view)
    diagnosis_input = DiagnosisInput(
        view=view, tasks=tasks, nodes=nodes, revisions=revisions, now_ns=NOW
    )
    diagnosis = explain(diagnosis_input)
    assert diagnosis.is_healthy == all(
        "% full" in finding.message for finding in diagnosis.findings
    )
    output = [f"{diagnosis.service}: {diagnosis.summary}"]
    for item in diagnosis.findings:
        output.append(
            f"{item.subject}: {item.message}" + (f" -> {item.advice}" if item.advice else "")
        )
    return output


# -------------------------------------------------------------------------------- slots


def test_healthy_service_is_one_line() -> None:
    assert diagnose([task()]) == ["web: 1 of 1 running, revision 4; converged"]
    completed = UpdateStatus(
        state=UpdateState.COMPLETED,
        revision=4,
        base_revision=3,
        policy=UpdatePolicy(),
        started_at_ns=NOW - 200 * S,
        finished_at_ns=NOW - 180 * S,
    )
    assert diagnose([task()], replace(WEB, update=completed)) == [
        "web: 1 of 1 running, revision 4, updated 3 min ago; converged"
    ]
    assert diagnose([], replace(WEB, spec=replace(SPEC, replicas=0))) == [
        "web: scaled to 0, revision 4; converged"
    ]


LOGS = "check the logs: skep service logs web"
FORCE = f"to run it again: skep restart service/web; {LOGS}"


@pytest.mark.parametrize(
    ("tasks", "expected"),
    [
        pytest.param(
            [
                failed(20),
                failed(10),
                task(
                    age_s=9,
                    attempt=7,
                    desired_state=DesiredState.READY,
                    start_at_ns=NOW + 4 * S,
                    status={"state": TaskState.READY},
                ),
            ],
            "back-off: restarting in 4 s; failed 7 times, the last 2 within 19 s, last error: "
            f"exit code 3 -> {LOGS}",
            id="crash loop",
        ),
        pytest.param(
            [failed(5, desired_state=DesiredState.RUNNING)],
            f"exited 4 s ago (exit code 3) and will be replaced; failed once -> {LOGS}",
            id="just crashed",
        ),
        pytest.param(
            [failed(9), task(age_s=3, attempt=1, status={"state": TaskState.STARTING})],
            "task task1-003-xy on w1 has been starting for 3 s; failed once, last error: exit "
            f"code 3 -> {LOGS}",
            id="restarting",
        ),
        pytest.param(
            [failed(9, revision=3), task(age_s=3, status={"state": TaskState.PREPARING})],
            "task task1-003-xy on w1 has been preparing for 3 s",
            id="failure of an earlier revision",
        ),
        pytest.param(
            [
                task(
                    age_s=3,
                    status={"state": TaskState.PREPARING, "message": "networks: no netproxy"},
                )
            ],
            "task task1-003-xy on w1 has been preparing for 3 s: networks: no netproxy",
            id="preparation is blocked",
        ),
        pytest.param([failed(9, slot=1)], (
            f"failed 8 s ago: exit code 3; not restarting because of the restart policy -> {FORCE}"
        ), id="not restarted"),
        pytest.param(
            [task(status={"is_healthy": False})],
            "task task1-100-xy on w1 failed its health check (running for 100 s) and is being "
            f"replaced -> {LOGS}",
            id="unhealthy",
        ),
        pytest.param(
            [
                task(age_s=90, desired_state=DesiredState.SHUTDOWN, updated_at_ns=NOW - 5 * S),
                task(
                    age_s=5,
                    node_id=W2.id,
                    desired_state=DesiredState.READY,
                    status={"state": TaskState.READY},
                ),
            ],
            "waiting for task task1-090-xy on w1 to stop: stopping for 5 s (drain timeout 10 s, "
            "then stop grace period 10 s) -> if the task ignores its stop signal, lower "
            "--stop-grace-period; if its connections are never idle, lower --drain-timeout",
            id="waiting for the old task to stop",
        ),
        pytest.param(
            [
                task(age_s=90, revision=3),
                task(
                    age_s=5,
                    node_id=None,
                    desired_state=DesiredState.READY,
                    status={**PENDING, "error": "no suitable node (2 nodes not available)"},
                ),
            ],
            "task task1-090-xy on w1 is still running; its replacement is pending for 5 s: no "
            "suitable node (2 nodes not available) -> start the nodes that are down, or "
            "reactivate drained or paused nodes",
            id="replacement is unschedulable",
        ),
        pytest.param(
            [
                task(age_s=90, revision=3),
                task(
                    age_s=5,
                    desired_state=DesiredState.READY,
                    status={"state": TaskState.PREPARING, "message": "pulling web:2: 40 %"},
                ),
            ],
            "task task1-005-xy on w1 has been preparing for 5 s: pulling web:2: 40 %; task "
            "task1-090-xy on w1 is still running",
            id="replacement is preparing",
        ),
        pytest.param(
            [
                task(age_s=90),
                task(
                    age_s=5,
                    desired_state=DesiredState.READY,
                    status={"state": TaskState.PREPARING, "message": "pulling web:2: 40 %"},
                ),
            ],
            "task task1-005-xy on w1 has been preparing for 5 s: pulling web:2: 40 %; task "
            "task1-090-xy on w1 is still running",
            id="restart is preparing",
        ),
        pytest.param(
            [
                task(age_s=90, revision=3),
                task(
                    age_s=5,
                    desired_state=DesiredState.READY,
                    status={"state": TaskState.READY, "message": "prepared"},
                ),
            ],
            "task task1-005-xy on w1 is ready and starts when the update reaches this slot; task "
            "task1-090-xy on w1 keeps running until then",
            id="replacement is ready",
        ),
        pytest.param(
            [task(desired_state=DesiredState.SHUTDOWN)],
            "task task1-100-xy on w1 is stopping and will be replaced",
            id="stopping",
        ),
        pytest.param(
            [task(revision=3)],
            "still on revision 3: waiting to be updated",
            id="not yet updated",
        ),
        pytest.param(
            [task(node_id=None, status={"state": TaskState.NEW})],
            "waiting for address and port allocation for 100 s: not processed by the managers yet",
            id="new",
        ),
        pytest.param(
            [pending("")], "pending for 100 s: waiting for a node", id="pending"
        ),
    ],
)  # fmt: skip
def test_unhealthy_slot(tasks: list[Task], expected: str) -> None:
    # The problem marks the service as unhealthy even if its task is running.
    _, *findings = diagnose(tasks, problems=("web.1: something",))
    assert findings == [f"web.1: {expected}"]


GLOBAL_WEB = replace(WEB, spec=replace(SPEC, mode=ServiceMode.GLOBAL))


def test_global_service_slots_are_named_after_their_nodes() -> None:
    lost = replace(task(1), pinned_node_id=W1.id, lost_at_ns=NOW)
    unschedulable = replace(pending("no suitable node (insufficient resources on 1 node)"), slot=2)
    nodes = (replace(W1, state=NodeState.DOWN), W2)
    _, *findings = diagnose(
        [lost, replace(unschedulable, pinned_node_id=W2.id)], GLOBAL_WEB, nodes=nodes
    )
    assert findings[0] == "web on w1: node w1 is down; the task resumes when the node reconnects"
    assert findings[1].startswith(
        "web on w2: pending for 100 s: no suitable node (insufficient resources on 1 node) -> "
        "each task reserves nothing: "
    )


def test_global_service_without_eligible_nodes() -> None:
    reason = "no suitable node (scheduling constraints not satisfied on 2 nodes)"
    view = ServiceView(service=GLOBAL_WEB, is_converged=True, problems=(problem(reason),))
    diagnosis = explain(DiagnosisInput(view=view, tasks=(), nodes=(W1, W2), now_ns=NOW))
    assert diagnosis.summary == "no eligible nodes, revision 4; converged, with warnings"
    assert [(finding.subject, finding.message) for finding in diagnosis.findings] == [
        ("service", reason)
    ]


@pytest.mark.parametrize(
    ("state", "exit_code", "policy", "expected"),
    [
        (
            TaskState.COMPLETE,
            0,
            RestartPolicy(condition=RestartCondition.NONE),
            "completed 9 s ago (exit code 0); not restarting: the restart condition is none",
        ),
        (
            TaskState.COMPLETE,
            0,
            RestartPolicy(condition=RestartCondition.ON_FAILURE),
            "completed 9 s ago (exit code 0); not restarting: the restart condition is on-failure",
        ),
        (
            TaskState.FAILED,
            137,
            RestartPolicy(max_attempts=3),
            "failed 9 s ago: exit code 137; not restarting: reached the limit of 3 attempts",
        ),
    ],
)
def test_reason_for_not_restarting(
    state: TaskState, exit_code: int, policy: RestartPolicy, expected: str
) -> None:
    service = replace(WEB, spec=replace(SPEC, task=replace(SPEC.task, restart=policy)))
    last = task(
        desired_state=DesiredState.SHUTDOWN,
        finished_at_ns=NOW - 9 * S,
        status={"state": state, "exit_code": exit_code},
    )
    assert diagnose([last], service)[1] == f"web.1: {expected} -> {FORCE}"


def test_slot_served_by_an_older_task_is_healthy() -> None:
    # A start-first update to revision 5 that was rolled back.
    service = replace(WEB, revision=6)
    nodes = {W1.id: W1, W2.id: W2}
    assert diagnose_slot([task(age_s=90), failed(20, revision=5)], service, nodes, NOW) is None
    # Its replacement on another node is not running yet.
    moving = task(age_s=3, node_id=W2.id, status={"state": TaskState.STARTING})
    assert diagnose_slot([task(age_s=90), moving], WEB, nodes, NOW) is None
    # A problem that the managers report is still shown.
    assert diagnose([task(age_s=90), moving], problems=("web.1: is being moved",))[1:] == [
        "service: web.1: is being moved"
    ]


def test_task_on_an_ineligible_node_waits_for_a_replacement() -> None:
    reason = "no suitable node (scheduling constraints not satisfied on 1 node)"
    finding = diagnose_slot([task(age_s=200), pending(reason)], WEB, {W1.id: W1}, NOW)
    assert finding is not None
    assert finding[0] == (
        f"task task1-200-xy on w1 is still running; its replacement is pending for 100 s: {reason}"
    )


def test_stop_first_is_suggested_if_there_is_no_capacity_for_both_tasks() -> None:
    reason = "no suitable node (insufficient resources on 1 node)"
    for order, is_advised in ((UpdateOrder.START_FIRST, True), (UpdateOrder.STOP_FIRST, False)):
        spec = replace(SPEC, update=UpdatePolicy(order=order))
        service = replace(WEB, spec=spec)
        finding = diagnose_slot([task(age_s=200), pending(reason)], service, {W1.id: W1}, NOW)
        assert finding is not None
        advice = as_advice(finding[1]).render()
        assert ("skep service update web --update-order stop-first" in advice) is is_advised


def test_lost_task_of_an_older_revision_is_not_kept() -> None:
    """It is replaced even if its node returns."""
    reason = "no suitable node (1 node not available for new tasks)"
    lost = task(age_s=200, lost_at_ns=NOW - 150 * S)
    for revision, is_kept in ((WEB.revision, True), (WEB.revision - 1, False)):
        history = [replace(lost, revision=revision), pending(reason)]
        finding = diagnose_slot(history, WEB, {W1.id: W1}, NOW)
        assert finding is not None
        assert ("is kept if its node" in finding[0]) is is_kept


def test_slot_is_diagnosed_by_its_current_task() -> None:
    failed_update = failed(20, revision=5)
    unhealthy = task(age_s=90, status={"is_healthy": False})
    assert diagnose([unhealthy, failed_update])[1].startswith(
        "web.1: task task1-090-xy on w1 failed its health check"
    )
    exited = failed(90)
    assert diagnose([exited, failed_update])[1].startswith(
        "web.1: failed 89 s ago: exit code 3; not restarting"
    )
    rollback = replace(UPDATING, state=UpdateState.ROLLBACK_STARTED, revision=5)
    output = diagnose([exited, failed_update], replace(WEB, revision=6, update=rollback))
    assert output[1].startswith("web.1: exited 89 s ago (exit code 3) and will be replaced")


def test_slot_with_a_failed_update_is_not_reported_as_waiting() -> None:
    completed = replace(UPDATING, state=UpdateState.COMPLETED, failed_slots=(1,))
    assert diagnose([task(revision=3), failed(9)], replace(WEB, update=completed))[1] == (
        f"web.1: still on revision 3: the update failed in this slot -> {LOGS}"
    )


PLACED = TaskSpec(
    run=SPEC.task.run,
    reservations=Resources(cpu_nano=1_500_000_000, memory_bytes=2**31),
    placement=Placement(
        constraints=("node.labels.disk == ssd",),
        max_replicas_per_node=1,
        platforms=(Platform(os="linux"),),
    ),
)


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        (
            "no suitable node (2 nodes not available for new tasks)",
            "start the nodes that are down, or reactivate drained or paused nodes",
        ),
        (
            "no suitable node (insufficient resources on 2 nodes)",
            "each task reserves 1.5 CPUs and 2.0 GiB: lower the reservation, scale down, or add a "
            "node",
        ),
        (
            "no suitable node (engine missing on 2 nodes)",
            "no other node has the 'process' engine",
        ),
        (
            "no suitable node (encrypted networks not supported on 2 nodes)",
            "on nodes without kernel WireGuard support, install wireguard-go and run systemctl "
            "restart skep-netproxy; to see what a node "
            "is missing: skep node inspect NODE --pretty",
        ),
        (
            "no suitable node (scheduling constraints not satisfied on 2 nodes)",
            "change the placement constraints (currently node.labels.disk == ssd), or label a "
            "node: skep node update NODE --label-add KEY=VALUE",
        ),
        (
            "no suitable node (max replicas per node limit exceed; 1 node not available for new "
            "tasks)",
            "start the nodes that are down, or reactivate drained or paused nodes; max replicas "
            "per node is 1: raise the limit, or add a node",
        ),
        (
            "no suitable node (unsupported platform on 2 nodes)",
            "the service supports only these platforms: linux/any",
        ),
        (
            "no suitable node (host-mode port already in use on 2 nodes)",
            "a host-mode port is already in use on the other nodes; it allows only one task per "
            "node",
        ),
    ],
)
def test_every_scheduler_reason_has_advice(reason: str, advice: str) -> None:
    service = replace(WEB, spec=replace(SPEC, task=PLACED))
    _, *findings = diagnose([pending(reason)], service)
    assert findings == [f"web.1: pending for 100 s: {reason} -> {advice}"]


def test_unsatisfiable_constraints_are_named() -> None:
    description = NodeDescription(hostname="w1", engines=("process",))
    constraints = ("node.role == worker", "node.labels.disk == ssd")
    spec = replace(SPEC, task=replace(SPEC.task, placement=Placement(constraints=constraints)))
    reason = "no suitable node (scheduling constraints not satisfied on 1 node)"
    service, nodes = replace(WEB, spec=spec), {W1.id: replace(W1, description=description)}
    finding = diagnose_slot([pending(reason)], service, nodes, NOW)
    assert finding is not None
    assert (
        as_advice(finding[1])
        .render()
        .startswith("no node satisfies node.labels.disk == ssd: change the constraints, or")
    )


def test_task_that_is_not_healthy_yet() -> None:
    run = replace(SPEC.task.run, health=HealthCheck(test=("CMD", "x")))
    service = replace(WEB, spec=replace(SPEC, task=replace(SPEC.task, run=run)))
    _, finding = diagnose([task(age_s=3, status={"state": TaskState.STARTING})], service)
    assert finding == "web.1: task task1-003-xy on w1 started 3 s ago and is not healthy yet"
    failing = {"state": TaskState.STARTING, "message": "health check failing: refused"}
    _, with_message = diagnose([task(age_s=3, status=failing)], service)
    assert with_message == f"{finding}: health check failing: refused"


def test_task_being_removed_is_ignored() -> None:
    removing = task(age_s=3, desired_state=DesiredState.REMOVE, status={"state": TaskState.FAILED})
    view = ServiceView(service=WEB, running=1, desired=1, is_converged=True)
    diagnosis = explain(DiagnosisInput(view=view, tasks=[task(), removing], nodes=[W1], now_ns=NOW))
    assert diagnosis.is_healthy


def test_slots_with_the_same_finding_are_grouped() -> None:
    service = replace(WEB, spec=replace(SPEC, replicas=9))
    waiting = [replace(pending("no suitable node"), slot=slot) for slot in range(1, 9)]
    summary, slots, missing = diagnose(waiting, service)
    assert summary == "web: 0 of 9 running, revision 4; not converged"
    assert slots.startswith("web.1, web.2, web.3, web.4, web.5, web.6 and 2 more: pending for")
    assert missing.startswith(
        "slots: 1 task not created yet -> if this persists, check the manager logs"
    )


def test_long_list_of_findings_is_truncated() -> None:
    service = replace(WEB, spec=replace(SPEC, replicas=20))
    waiting = [replace(pending(f"reason {slot}"), slot=slot) for slot in range(1, 21)]
    output = diagnose(waiting, service)
    assert len(output) == 14
    assert output[-1] == "…: and 8 more -> skep service ps web"


def test_rollback_is_suggested_for_a_revision_that_was_never_healthy() -> None:
    service = replace(WEB, previous_revision=3)
    (_, finding) = diagnose([failed(9, desired_state=DesiredState.RUNNING)], service)
    assert finding.endswith("; to roll back to revision 3: skep service rollback web")
    was_healthy = failed(9, desired_state=DesiredState.RUNNING, healthy_at_ns=NOW - 8 * S)
    assert "rollback" not in diagnose([was_healthy], service)[1]


# ------------------------------------------------------------------------------- update

POLICY = UpdatePolicy(failure_action=FailureAction.ROLLBACK, max_failure_ratio=0.25)
UPDATING = UpdateStatus(
    state=UpdateState.UPDATING,
    revision=4,
    base_revision=3,
    rollback_revision=5,
    policy=POLICY,
    started_at_ns=NOW - 30 * S,
)


def revision(number: int, image: str) -> Revision:
    spec = replace(SPEC, task=replace(SPEC.task, run=replace(SPEC.task.run, image=image)))
    return Revision(
        id=f"web-id.{number}",
        service_id=WEB.id,
        number=number,
        spec=spec,
        principal=CLUSTER_PRINCIPAL,
    )


PAUSED = {
    "state": UpdateState.PAUSED,
    "finished_at_ns": NOW - 20 * S,
    "reason": "1 of 1 slots failed",
    "failed_slots": (1,),
}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        (
            {},
            "updating to revision 4 (v4) for 30 s (1 at a time, stop-first): 0 of 1 slots updated "
            "and healthy -> if more than 25% of the slots fail, the service rolls back to "
            "revision 3 (v3); to roll back now: skep service rollback web",
        ),
        (
            {"policy": UpdatePolicy(parallelism=0), "failed_slots": (1, 2)},
            "updating to revision 4 (v4) for 30 s (all at once, stop-first): 0 of 1 slots updated "
            "and healthy, slots 1, 2 failed -> if more than 0% of the slots fail, the update "
            "pauses; to roll back now: skep service rollback web",
        ),
        (
            PAUSED,
            "update to revision 4 (v4) paused 20 s ago, slot 1 failed: 1 of 1 slots failed; "
            "manual action required -> to resume: skep service update web; to roll back: skep "
            "service rollback web; or fix the spec and update again",
        ),
        (
            {**PAUSED, "state": UpdateState.ROLLBACK_STARTED},
            "rolling back from revision 4 (v4) to revision 3 (v3) for 30 s, slot 1 failed: 1 of 1 "
            "slots failed -> no action needed; check the logs of the failed revision: skep "
            "service logs web",
        ),
        (
            {**PAUSED, "state": UpdateState.ROLLBACK_PAUSED},
            "rollback from revision 4 to 3 also failed and paused 20 s ago, slot 1 failed: 1 of 1 "
            "slots failed -> fix the spec and update again: skep service update web ...; list the "
            "revisions: skep history service/web",
        ),
        (
            {**PAUSED, "state": UpdateState.ROLLBACK_COMPLETED},
            "the latest update, to revision 4 (v4), failed 20 s ago: 1 of 1 slots failed; rolled "
            "back to revision 3 (v3) -> fix the spec and update again; list the revisions: skep "
            "history service/web; check the logs: skep service logs web",
        ),
    ],
)
def test_update_is_explained(fields: dict[str, object], expected: str) -> None:
    service = replace(WEB, update=replace(UPDATING, **fields))
    if fields.get("state") is UpdateState.ROLLBACK_COMPLETED:
        service = replace(service, revision=5)
    revisions = (revision(4, "v4"), revision(3, "v3"))
    assert diagnose([task()], service, revisions=revisions)[1:] == [f"update: {expected}"]


def test_automatic_rollback_is_a_warning() -> None:
    rolled_back = replace(
        UPDATING,
        state=UpdateState.ROLLBACK_COMPLETED,
        finished_at_ns=NOW - S,
        reason="failure of task web.1: exit 1",
    )
    service = replace(WEB, revision=5, update=rolled_back)
    summary, finding = diagnose([task()], service)
    assert summary == "web: 1 of 1 running, revision 5; converged, with warnings"
    # The reason appears only once.
    assert "failed 1 s ago: failure of task web.1: exit 1; rolled back to" in finding
    # A later change supersedes the rollback.
    assert diagnose([task()], replace(service, revision=6)) == [
        "web: 1 of 1 running, revision 6; converged"
    ]


def test_manual_rollback_is_not_a_warning() -> None:
    rolled_back = replace(
        UPDATING,
        state=UpdateState.ROLLBACK_COMPLETED,
        base_revision=1,
        finished_at_ns=NOW - 180 * S,
        is_requested=True,
    )
    assert diagnose([task()], replace(WEB, revision=5, update=rolled_back)) == [
        "web: 1 of 1 running, revision 5, rolled back to revision 1 3 min ago; converged"
    ]


def test_outdated_task_reports_the_paused_update() -> None:
    service = replace(WEB, update=replace(UPDATING, **PAUSED))
    assert diagnose([task(revision=3)], service)[1] == (
        "web.1: still on revision 3: the update is paused"
    )


# ---------------------------------------------------------------------- ports and nodes


@pytest.mark.parametrize(
    ("port", "advice"),
    [
        (
            Port(target=80, published=8080),
            "publish a different port, such as 8081: skep service update web --publish-rm "
            "8080:80/tcp --publish-add 8081:80/tcp",
        ),
        (
            Port(target=80, published=65535),
            "publish a different port, such as 65534: skep service update web --publish-rm "
            "65535:80/tcp --publish-add 65534:80/tcp",
        ),
    ],
)
def test_port_conflict_advice_is_a_complete_command(port: Port, advice: str) -> None:
    other_port = Port(target=90, published=9090)
    service = replace(WEB, spec=replace(SPEC, ports=(other_port, port)), ports=(other_port, port))
    problem = f"w1: port {port.published} is taken"
    (_, finding) = diagnose([task()], service, problems=(problem,))
    assert finding.endswith(advice)


RETRY_ADVICE = " -> after fixing the cause, retry immediately: skep restart service/web"


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (
            "Skep's runtime is not registered with dockerd: run `skep node setup` on this node",
            RETRY_ADVICE,
        ),
        ('image "web:9": registry docker.io knows no such image', RETRY_ADVICE),
        ("bind source /srv does not exist on this node", RETRY_ADVICE),
        (
            'executable "x" not found in the image (exit code 127)',
            " -> specify an executable that exists in the image: skep service update web -- "
            "COMMAND",
        ),
        ("task: non-zero exit (3)", " -> check the logs: skep service logs web"),
    ],
)
def test_logs_are_suggested_only_if_the_task_ran(error: str, advice: str) -> None:
    state = TaskState.FAILED if "non-zero exit" in error else TaskState.REJECTED
    exited = task(status={"state": state, "error": error})
    finding = diagnose([replace(exited, desired_state=DesiredState.RUNNING)])[1]
    assert finding.endswith(f"and will be replaced; failed once{advice}")


def test_job_retry_advice_uses_detach() -> None:
    status = {"state": TaskState.REJECTED, "error": "bind source /srv does not exist on this node"}
    rejected = replace(task(status=status), desired_state=DesiredState.RUNNING)
    service = replace(WEB, spec=replace(SPEC, mode=ServiceMode.REPLICATED_JOB))
    assert diagnose([rejected], service)[1].endswith(
        "retry immediately: skep restart -d service/web"
    )


NO_EXECUTABLE = 'executable "nope" not found on this node in PATH'


def test_task_that_never_started_gets_a_fix_instead_of_logs() -> None:
    fix = "specify an executable that exists on the nodes: skep service update web -- COMMAND"
    status = {"state": TaskState.REJECTED, "error": NO_EXECUTABLE}
    retrying = task(status=status, desired_state=DesiredState.RUNNING)
    assert diagnose([retrying])[1].endswith(f"-> {fix}")
    stopped = replace(retrying, desired_state=DesiredState.SHUTDOWN)
    assert diagnose([stopped])[1].endswith(f"-> {fix}")
    rolled_back = replace(
        UPDATING, state=UpdateState.ROLLBACK_COMPLETED, cause=cause_of(NO_EXECUTABLE)
    )
    (_, finding) = diagnose([task()], replace(WEB, revision=5, update=rolled_back))
    assert finding.endswith(f"-> {fix}; list the revisions: skep history service/web")
    paused = replace(rolled_back, state=UpdateState.PAUSED)
    assert diagnose([task()], replace(WEB, update=paused))[1].endswith(f"or {fix}")


@pytest.mark.parametrize(
    ("error", "fix"),
    [
        (
            'unhealthy: OCI runtime exec failed: exec: "curl": executable file not found in $PATH',
            "use a health check command that exists in the image: {} --health-cmd LINE",
        ),
        (
            "unhealthy: /bin/sh: curl: not found (exit code 137)",
            "use a health check command that exists in the image: {} --health-cmd LINE",
        ),
        (
            'executable "x" not found in the image (exit code 127)',
            "specify an executable that exists in the image: {} -- COMMAND",
        ),
        (
            "image x has no default command, and",
            "specify an executable that exists in the image: {} -- COMMAND",
        ),
        ('image "x": registry r has no such image', "or use a different image: {} --image IMAGE"),
        (
            'image "x" is built for arm64; this node is amd64',
            "for the nodes' platform: {} --image IMAGE",
        ),
        (
            "out of memory: its limit is 9 bytes (OOM)",
            "raise the memory limit: {} --limit-memory SIZE",
        ),
        ("can't fork (its limit is 20 processes)", "raise the process limit: {} --limit-pids N"),
        ("task: non-zero exit (1)", "check the logs: skep service logs web"),
    ],
)
def test_advice_matches_the_error(error: str, fix: str) -> None:
    retrying = task(status={"state": TaskState.FAILED, "error": error})
    assert diagnose([retrying])[1].endswith(fix.format("skep service update web"))


def test_dns_server_gets_advice_about_port_53() -> None:
    port = Port(target=53, published=53, protocol=Protocol.UDP)
    service = replace(WEB, spec=replace(SPEC, ports=(port,)))
    finding = diagnose([failed(9, desired_state=DesiredState.RUNNING)], service)[1]
    assert finding.endswith("listen on a different port and publish that, such as 53:5353/udp")


def test_ports_that_cannot_be_served() -> None:
    service = replace(WEB, ports=None, spec=replace(SPEC, ports=(Port(target=80),)))
    assert diagnose([task()], service, problems=("w1: port 8080 is taken", "web.1: x"))[1:] == [
        "port on w1: port 8080 is taken -> if another process is using the port, stop it, or "
        "publish a different port",
        "port 80: no published port has been allocated yet",
    ]


@pytest.mark.parametrize("reason", [PORT_IN_USE, PORT_KEPT])
def test_advice_assigns_a_host_process_port_to_services(reason: str) -> None:
    assert diagnose([task()], WEB, problems=(f"w1: port 22: {reason}",))[1:] == [
        f"port on w1: port 22: {reason} -> if that process no longer needs the port, assign it to "
        "services: skep node update w1 --label-add skep.service-ports=22; or publish a different "
        "port"
    ]


@pytest.mark.parametrize("state", [TaskState.STARTING, TaskState.FAILED])
def test_advice_assigns_the_ingress_router_ports_to_services(state: TaskState) -> None:
    reason = f"port 80: {PORT_KEPT}; port 443: {PORT_IN_USE}"
    status = {
        "state": state,
        "message": reason,
        "error": reason if state is TaskState.FAILED else "",
    }
    router = replace(WEB, spec=replace(SPEC, mode=ServiceMode.GLOBAL))
    w1 = replace(W1, labels=(("skep.service-ports", "22"),))
    finding = diagnose([task(pinned_node_id=w1.id, status=status)], router, nodes=(w1,))[1]
    what, _, advice = finding.partition(" -> ")
    assert what.startswith("web on w1: ")
    assert reason in what
    assert advice == (
        "if that process no longer needs the port, assign it to services: skep node update w1 "
        "--label-add skep.service-ports=22,80,443; or run the router on other nodes"
    )


DOWN = node("w2", state=NodeState.DOWN, message="silent for 6.1 s")


def test_manager_that_is_down_is_demoted_before_its_removal() -> None:
    waiting = pending("no suitable node (1 node not available for new tasks)")
    finding = diagnose([waiting], nodes=(replace(DOWN, role=NodeRole.MANAGER),))[-1]
    assert finding.endswith("remove it: skep node demote w2 && skep node rm w2")


def test_nodes_are_reported_only_if_they_affect_the_service() -> None:
    drained = node("w1", availability=Availability.DRAIN)
    waiting = pending("no suitable node (2 nodes not available for new tasks)")
    assert diagnose([waiting], nodes=(drained, DOWN, node("m1", runs_tasks=False)))[2:] == [
        "node w1: drained; no tasks can be scheduled on it -> to reactivate it: skep node update "
        "w1 --availability active",
        "node w2: down for 5 min: silent for 6.1 s; no tasks can be scheduled on it -> start the "
        "node, or remove it: skep node rm w2",
    ]
    assert len(diagnose([failed(9)], nodes=(drained, DOWN))) == 2
    assert diagnose([task()], nodes=(W1, DOWN)) == ["web: 1 of 1 running, revision 4; converged"]


def test_recovered_service_shows_its_last_failure() -> None:
    view = ServiceView(service=WEB, running=1, desired=1, is_converged=True)
    tasks = [failed(90), failed(9), task(age_s=5)]
    diagnosis = explain(
        DiagnosisInput(view=view, tasks=tasks, nodes=(W1,), revisions=(), now_ns=NOW)
    )
    assert diagnosis.summary == (
        "1 of 1 running, revision 4; converged; web.1 failed 8 s ago: exit code 3"
    )


@pytest.mark.parametrize(
    ("kills", "limits", "expected"),
    [
        (
            3,
            Resources(memory_bytes=2**30),
            "web.1: the kernel OOM-killed 3 processes, most recently 70 s ago -> raise the memory "
            "limit: skep service update web --limit-memory SIZE",
        ),
        (
            1,
            Resources(),
            "web.1: the kernel OOM-killed 1 process, 70 s ago -> the node ran out of memory: set "
            "memory limits on its services, or move some to other nodes",
        ),
    ],
)
def test_task_that_survived_oom_kills(kills: int, limits: Resources, expected: str) -> None:
    status = {"memory_kills": kills, "memory_killed_at_ns": NOW - 70 * S}
    limited = replace(WEB, spec=replace(SPEC, task=replace(SPEC.task, limits=limits)))
    summary, *findings = diagnose([task(status=status)], limited)
    assert summary == "web: 1 of 1 running, revision 4; converged, with warnings"
    assert findings == [expected]


def test_node_with_an_unresponsive_engine() -> None:
    reason = "the process engine is unavailable (it hangs)"
    outage = NodeOutage(component=SPEC.task.engine, stage=OutageStage.CONFIRMED, reason="it hangs")
    nodes = (replace(W1, outages=(outage,)), W2)
    stopping = task(desired_state=DesiredState.SHUTDOWN)
    ready = {"state": TaskState.READY}
    new = task(age_s=5, node_id=W2.id, desired_state=DesiredState.READY, status=ready)
    assert diagnose([stopping, new], nodes=nodes)[1] == (
        f"web.1: waiting for task task1-100-xy on w1 to stop; {reason}"
    )
    preparing = task(
        age_s=5, status={"state": TaskState.PREPARING, "reason": TaskReason.IN_PROGRESS}
    )
    assert diagnose([preparing], nodes=nodes)[1] == (
        f"web.1: task task1-005-xy on w1 has been preparing for 5 s; {reason}"
    )


def test_a_nearly_full_disk_is_named_only_for_services_on_its_node() -> None:
    low = replace(W1.description, disk_warning="the disk of /var/lib/docker is over 80% full")
    nodes = (replace(W1, description=low), W2)
    (finding,) = diagnose([task()], nodes=nodes)[1:]
    assert finding.startswith("node w1: the disk of /var/lib/docker is over 80% full -> free up")
    assert diagnose([task(node_id=W2.id)], nodes=nodes)[1:] == []


def test_a_node_with_a_full_disk() -> None:
    full = replace(W1.description, disk_problem="the disk of /var/lib/skep is full")
    stopping = task(desired_state=DesiredState.SHUTDOWN)
    ready = {"state": TaskState.READY}
    new = task(age_s=5, node_id=W2.id, desired_state=DesiredState.READY, status=ready)
    assert diagnose([stopping, new], nodes=(replace(W1, description=full), W2))[1] == (
        "web.1: waiting for task task1-100-xy on w1 to stop: the node's disk is full"
    )
    [finding] = diagnose([task()], nodes=(replace(W1, description=full), W2))[1:]
    assert finding == (
        "node w1: the disk of /var/lib/skep is full; 1 task affected -> free up disk space; until "
        "then, tasks on this node cannot start or stop"
    )


def test_a_task_on_a_lost_or_drained_node() -> None:
    lost = task(node_id=DOWN.id)
    assert diagnose([lost], nodes=(W1, DOWN))[1:] == [
        "web.1: node w2 is down; the task is being replaced",
        "node w2: down for 5 min: silent for 6.1 s; 1 task affected -> start the node, or remove "
        "it: skep node rm w2",
    ]
    drained = node("w1", availability=Availability.DRAIN)
    assert diagnose([task()], nodes=(drained, W2))[1] == (
        "web.1: node w1 is drained; the task is being moved"
    )
    waits = [
        replace(lost, desired_state=DesiredState.SHUTDOWN),
        task(age_s=5, desired_state=DesiredState.READY, status={"state": TaskState.READY}),
    ]
    assert diagnose(waits, nodes=(W1, DOWN))[1] == (
        "web.1: waiting briefly for task task1-100-xy on w2: the node is down"
    )


def test_replacement_of_a_lost_task() -> None:
    lost = task(node_id=DOWN.id, lost_at_ns=NOW - 20 * S)
    unschedulable = {"state": TaskState.PENDING, "error": "no suitable node (...)"}
    assert diagnose([lost, task(age_s=5, node_id=None, status=unschedulable)], nodes=(W1, DOWN))[
        1
    ] == (
        "web.1: pending for 5 s: no suitable node (...); task task1-100-xy on w2 is kept if its "
        "node reconnects"
    )
    fenced = replace(WEB.spec.task, stop_after_disconnect_ns=30 * S)
    service = replace(WEB, spec=replace(WEB.spec, task=fenced))
    ready = task(age_s=5, desired_state=DesiredState.READY, status={"state": TaskState.READY})
    assert diagnose([lost, ready], service, nodes=(W1, DOWN))[1] == (
        "web.1: waiting for task task1-100-xy on w2 to be fenced, because it must never run "
        "twice: the node was lost 20 s ago and stops the task 30 s after losing contact with the "
        "leader, plus a stop grace period of 10 s -> if the node reconnects before then, the task "
        "is kept"
    )


def test_service_being_removed() -> None:
    assert diagnose([task()], replace(WEB, is_removing=True)) == [
        "web: being removed",
        "removal: waiting for 1 task to stop on w1 -> no action needed: the service is removed "
        "once its tasks have stopped",
    ]


# ------------------------------------------------------------------------ command


@pytest.mark.slow
def test_service_why_command(shell: Shell) -> None:
    shell.skep("service create -q --name web --replicas 2 -- serve")
    assert shell.skep("why service/web") == 0
    assert shell.out == "web: 2 of 2 running, revision 1; converged\n"
    assert shell.skep("why service/web.2") == 0
    assert shell.out == "web: 2 of 2 running, revision 1; converged\n"
    assert shell.skep("why service/web.9") == 1
    shell.cluster.freeze()
    first = shell.cluster.task("web.1")
    shell.cluster.delete(first)
    status = replace(first.status, state=TaskState.PENDING, error="no node\x1b[2J")
    shell.cluster.put(first, status=status)
    assert shell.skep("why service/web") == 0
    assert "web.1  pending for" in shell.out
    assert "\x1b" not in shell.out
    (diagnosis,) = shell.rows("why service/web")
    assert diagnosis["is_healthy"] is False
    assert json.dumps(diagnosis["findings"]).count("no node") == 1


def test_advice_commands_target_the_same_cluster() -> None:
    view = ServiceView(service=WEB, running=0, desired=1)
    diagnosis = explain(
        DiagnosisInput(
            view=view, tasks=[failed(9)], nodes=[W1], now_ns=NOW, cli_flags=" --context a"
        )
    )
    assert diagnosis.findings[0].advice == (
        "to run it again: skep restart service/web --context a; check the logs: skep service logs "
        "web --context a"
    )


def test_advice_is_printed_below_its_finding() -> None:
    view = ServiceView(service=WEB, running=0, desired=1)
    diagnosis = explain(DiagnosisInput(view=view, tasks=[failed(9)], nodes=[W1], now_ns=NOW))
    assert lines(diagnosis)[1:] == [
        "  web.1  failed 8 s ago: exit code 3; not restarting because of the restart policy",
        f"         -> {FORCE}",
    ]
