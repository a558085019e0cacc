"""Tests that all front ends report the same status for a service."""

from __future__ import annotations

import pytest

from skep.cli.errors import Exit, as_failure
from skep.cli.views import convergence
from skep.cli.views.board import State, render
from skep.cli.views.convergence import progress_line
from skep.client.convergence import ServiceWaiter, outcome_of
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import ServiceView, WatchAction, WatchEvent
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.problems import Cause, Phase, Problem, ProblemCode
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import RestartCondition, RestartPolicy, UpdatePolicy
from skep.explain.changes import ClusterSnapshot
from skep.explain.services import DiagnosisInput, explain
from skep.listing.services import FIELDS
from skep.manager.workloads.resources.core.status import service_view, with_phase
from skep.ui.core.viewmodels import build_service
from tests.support.problems import cause_of, problem
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service, service_spec, task

NOW = 10**18
N1 = node()
UP = TaskStatus(state=TaskState.RUNNING)

# The task error for each problem code.
TASK_PROBLEMS = {
    ProblemCode.OTHER: "task: non-zero exit (3)",
    ProblemCode.NO_NODE: "no suitable node (insufficient resources on 1 node)",
    ProblemCode.NOT_STARTED: "bind source /srv does not exist on this node",
    ProblemCode.NO_IMAGE: 'image "lostpixel": registry docker.io has no such image',
    ProblemCode.WRONG_PLATFORM: 'image "web" is built for arm64; this node is amd64',
    ProblemCode.NO_EXECUTABLE: 'executable "nope" not found on this node',
    ProblemCode.NO_IMAGE_EXECUTABLE: 'executable "nope" not found in the image (exit code 127)',
    ProblemCode.NO_HEALTH_EXECUTABLE: "unhealthy: sh: curl: not found",
    ProblemCode.OUT_OF_MEMORY: "out of memory: its limit is 9 bytes (OOM)",
    ProblemCode.OUT_OF_PROCESSES: "can't fork (its limit is 20 processes)",
}
# Problems that a service can have while all its tasks are running.
SERVICE_PROBLEMS = {
    ProblemCode.NO_ADDRESS: Problem(
        cause=Cause(code=ProblemCode.NO_ADDRESS, details=(("network", "back"),))
    ),
    ProblemCode.PORT: problem("n1: port 80: Permission denied"),
    ProblemCode.PORT_HELD: problem("n1: port 80: Address already in use"),
    ProblemCode.PROCESSES_KILLED: Problem(
        cause=Cause(code=ProblemCode.PROCESSES_KILLED, details=(("processes", "2"),)),
        slots=("web.1",),
    ),
}


def failing_task(code: ProblemCode, text: str, slot: int = 2) -> Task:
    """Return a task that has failed with this error, or is waiting for a node."""
    state = TaskState.PENDING if code is ProblemCode.NO_NODE else TaskState.FAILED
    cause = cause_of(text, is_started=code is not ProblemCode.NOT_STARTED)
    assert (cause or Cause()).code is code
    status = TaskStatus(state=state, error=text, cause=cause)
    return task("failing", slot=slot, status=status, created_at_ns=2, node_id=N1.id)


def view_of(web: Service, *tasks: Task) -> ServiceView:
    """Return the view that a manager computes from these rows."""
    return service_view(MemoryStore(N1, web, *tasks).tables, web)


def list_status(view: ServiceView) -> str:
    """Return the service's status in `service ls`."""
    return str(next(field for field in FIELDS if field.title == "STATUS").value(view))


def common_status(view: ServiceView, *tasks: Task) -> str:
    """Return the status, asserting that `service ls`, the web UI and `skep top` agree."""
    status = list_status(view)
    model = build_service(view, list(tasks), "", 0)
    # The web UI has plainer words for two states.
    names = ("Converging", "Failing") if model.look == "bad" else ("Converged", "Healthy")
    assert model.words == status.replace(*names)
    assert status in "\n".join(render(State(title="", now_ns=NOW, views=(view,))))
    return status


def test_every_problem_code_is_covered() -> None:
    # These codes have no remedy. The traces of holds, copies and release watches cover them.
    others = {ProblemCode.HELD, ProblemCode.DATA, ProblemCode.INTERRUPTED}
    # The remedy for an outage belongs to its node, and the tests of outages cover it.
    others |= {ProblemCode.DEGRADED, ProblemCode.ENGINE_UNAVAILABLE}
    # Only groups have this one; see tests/unit/manager/orchestration/endpoints/test_groups.py.
    others.add(ProblemCode.OWNER)
    assert TASK_PROBLEMS.keys() | SERVICE_PROBLEMS.keys() | others == set(ProblemCode)


@pytest.mark.parametrize(("code", "text"), TASK_PROBLEMS.items())
def test_task_problem_is_reported_consistently(code: ProblemCode, text: str) -> None:
    web = service(spec=service_spec(replicas=2), ports=())
    before = task("failing", slot=2, status=UP, created_at_ns=2, node_id=N1.id)
    tasks = task("well", slot=1, status=UP, node_id=N1.id), failing_task(code, text)
    view = view_of(web, *tasks)
    assert [(reported.cause.code, reported.slots) for reported in view.problems] == [
        (code, ("web.2",))
    ]
    assert common_status(view, *tasks) == f"Converging: web.2: {text}"
    assert f"web.2: {text}" in progress_line(view)
    waiter = ServiceWaiter(None, 0.0)
    assert not waiter.is_done((view,), 0.0)
    assert f"web.2: {text}" in str(waiter.timeout_error(9.0))
    assert (
        text
        in explain(DiagnosisInput(view=view, tasks=tasks, nodes=(N1,), now_ns=NOW))
        .findings[0]
        .message
    )
    row = replace(tasks[1], version=9)
    event = ClusterSnapshot([web, before]).apply(
        WatchEvent(version=9, action=WatchAction.UPDATE, task=row)
    )
    assert event is not None
    assert text in event.message
    assert event.is_failure is (code is not ProblemCode.NO_NODE)


def test_restart_loop_is_reported_consistently_while_a_task_runs() -> None:
    web = service(spec=service_spec(replicas=1), ports=())
    text = "task: non-zero exit (3)"
    failed = replace(failing_task(ProblemCode.OTHER, text), desired_state=DesiredState.SHUTDOWN)
    new = task("new", slot=2, status=UP, created_at_ns=3, node_id=N1.id)
    new = replace(new, attempt=7, steady_after_ns=8 * SECOND_NS, healthy_at_ns=NOW)
    tasks = failed, new
    view = view_of(web, *tasks)
    assert (view.running, view.problems[0].restarts) == (1, 7)
    expected = f"web.2: {text}, restarted 7 times"
    assert common_status(view, *tasks) == f"Converging: {expected}"
    assert expected in progress_line(view)
    waiter = ServiceWaiter(None, 0.0)
    assert not waiter.is_done((view,), 0.0)
    assert expected in str(waiter.timeout_error(9.0))
    [finding] = explain(DiagnosisInput(view=view, tasks=tasks, nodes=(N1,), now_ns=NOW)).findings
    assert "restarted 7 times; task new on n1 has been running for 0.0 s" in finding.message
    assert text in finding.message


@pytest.mark.parametrize(("code", "service_problem"), SERVICE_PROBLEMS.items())
def test_service_problem_is_reported_consistently(
    code: ProblemCode, service_problem: Problem
) -> None:
    web = service(spec=service_spec(replicas=1), ports=())
    tasks = (task("well", status=UP, node_id=N1.id),)
    view = replace(view_of(web, *tasks), is_converged=False, problems=(service_problem,))
    view = with_phase(view)
    status, _, text = common_status(view, *tasks).partition(": ")
    assert (status, view.problems[0].cause.code) == ("Converging", code)
    assert text in progress_line(view)
    findings = explain(DiagnosisInput(view=view, tasks=tasks, nodes=(N1,), now_ns=NOW)).findings
    # A port finding has the node as its subject; the other front ends put it in the text.
    assert text.endswith(findings[0].message)


def test_service_fails_only_when_no_task_is_still_starting() -> None:
    """One replica is running, one will not be restarted, and one is starting."""
    spec = service_spec(replicas=3)
    spec = replace(
        spec, task=replace(spec.task, restart=RestartPolicy(condition=RestartCondition.NONE))
    )
    web = service(spec=spec, ports=())
    failed = replace(failing_task(ProblemCode.OTHER, "exit 3"), desired_state=DesiredState.SHUTDOWN)
    starting = task("starting", TaskState.STARTING, slot=3, node_id=N1.id)
    running = task("well", slot=1, status=UP, node_id=N1.id)
    view = view_of(web, running, failed, starting)
    assert (view.running, view.given_up, view.phase) == (1, 1, Phase.STARTING)
    assert common_status(view) == "Converging: web.2: exit 3"
    assert outcome_of(view, 1) is None
    view = view_of(web, running, failed, replace(starting, status=UP))
    assert view.phase is Phase.GAVE_UP
    assert common_status(view) == "Failed: web.2: exit 3"


def updated(state: UpdateState, revision: int = 1) -> Service:
    update = UpdateStatus(
        state=state,
        revision=1,
        base_revision=1,
        rollback_revision=2,
        policy=UpdatePolicy(),
        started_at_ns=1,
        reason="why",
        message="because",
    )
    return service(ports=(), update=update, revision=revision)


@pytest.mark.parametrize(
    ("web", "phase", "status", "code"),
    [
        (service(ports=()), Phase.CONVERGED, "Converged", Exit.OK),
        (updated(UpdateState.UPDATING), Phase.UPDATING, "Updating", None),
        (updated(UpdateState.PAUSED), Phase.PAUSED, "Update paused: why", Exit.PAUSED),
        (updated(UpdateState.ROLLBACK_STARTED), Phase.ROLLING_BACK, "Rolling back: why", None),
        (
            updated(UpdateState.ROLLBACK_PAUSED),
            Phase.ROLLBACK_PAUSED,
            "Rollback paused: why",
            Exit.PAUSED,
        ),
        (
            updated(UpdateState.ROLLBACK_COMPLETED, revision=2),
            Phase.ROLLED_BACK,
            "Converged, rolled back: why",
            Exit.OK,
        ),
        (service(is_removing=True), Phase.REMOVING, "Removing", Exit.REFUSED),
    ],
)
def test_phase_determines_the_status_and_the_exit_code(
    web: Service, phase: Phase, status: str, code: Exit | None
) -> None:
    view = view_of(web, task("well", status=UP, node_id=N1.id))
    assert view.phase is phase
    assert common_status(view) == status
    outcome = outcome_of(view, web.revision)
    if code is None or outcome is None:
        assert code is None
        assert outcome is None
        return
    failure = None if outcome.error is None else as_failure(outcome.error(outcome.message))
    assert (Exit.OK if failure is None else failure.code) is code


def test_failure_from_which_a_slot_has_recovered_explains_no_later_one() -> None:
    web, failed = service(), failing_task(ProblemCode.OTHER, "exit 3")
    new = task("new", slot=2, status=UP, created_at_ns=3, node_id=N1.id)
    looping = replace(new, steady_after_ns=SECOND_NS)
    assert convergence.failing_task(web, (failed, new), "not listening on routed port 81") is None
    assert convergence.failing_task(web, (failed, new), "web.2 is in a crash loop") == failed
    assert convergence.failing_task(web, (failed, looping), "") == failed
