"""Tests for the task state machine, checking the full list of effects for each event."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, NetworkId, replace
from skep.domain.messages.session import ORPHANED, Assignment
from skep.domain.rows.objects import Attachment
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, IllegalTransition, TaskState
from skep.domain.spec.service import HealthCheck, HttpRoute
from skep.domain.tasktext import reveal
from skep.explain.conditions import describe_status
from skep.worker.core.calls import MAX_ATTEMPTS
from skep.worker.core.events import (
    Call,
    CallSucceeded,
    DrainProgressed,
    ForgetTask,
    LogTransition,
    ScheduleCall,
    StartCall,
)
from skep.worker.core.final_status import summarize_output
from skep.worker.core.stopping import DRAIN_DEADLINE_S, DRAIN_WINDOW_S, RECHECK_PERIOD_S
from skep.worker.engine.core.causes import describe_timeout
from skep.worker.engine.protocol import ExistingState, ExistingTask, Exit, Healthy, Started
from tests.unit.worker.core.drivers import T1, Driver, S, running_task, transitions
from tests.unit.worker.fakes import HEALTH, assignment
from tests.unit.worker.play import at, existing

# ----------------------------------------------------------------------------------- startup


def test_an_assigned_task_is_accepted_and_prepared() -> None:
    task = Driver(assignment())
    assert task.begin() == [
        *transitions("assigned", S.ASSIGNED, S.ACCEPTED, S.PREPARING),
        task.call(Call.PREPARE),
    ]


def test_a_prepared_task_is_started() -> None:
    task = Driver(assignment())
    task.begin()
    assert task.done(Call.PREPARE) == [
        *transitions("prepared", S.PREPARING, S.READY),
        *transitions("start requested", S.READY, S.STARTING),
        task.call(Call.START),
    ]


def test_prepare_progress_becomes_status_message() -> None:
    task = Driver(assignment())
    task.begin()
    counter = task.status.counter
    assert task.reported(Call.PREPARE, "pulling web: 34 % of 120 MB") == []
    assert describe_status(task.status) == "pulling web: 34 % of 120 MB"
    assert (task.status.state, task.status.counter) == (S.PREPARING, counter + 1)


def test_progress_after_the_preparation_is_ignored() -> None:
    task = Driver(assignment())
    task.begin()
    task.done(Call.PREPARE)
    before = task.status
    task.reported(Call.PREPARE, "pulling web: 100 %")
    assert task.status == before


def test_progress_of_a_task_that_is_being_stopped_is_ignored() -> None:
    task = Driver(assignment())
    task.begin()
    task.want(DesiredState.SHUTDOWN)
    before = task.status
    task.reported(Call.PREPARE, "pulling web: 50 %")
    assert task.status == before


def test_task_without_health_check_is_running_once_started() -> None:
    task = Driver(assignment())
    task.begin()
    task.done(Call.PREPARE)
    assert task.started(pid=7) == [
        task.call(Call.WAIT),
        *transitions("started", S.STARTING, S.RUNNING),
    ]
    assert task.status.pid == 7


@pytest.mark.parametrize("health", [None, HEALTH])
def test_status_includes_container_id(health: HealthCheck | None) -> None:
    """The ID is also recorded for a container that was started before the agent."""
    task = running_task(health=health)
    assert task.status.container_id == b""
    started = Started(pid=101, started_at_ns=0, container_id=b"c1")
    engine_task = ExistingTask(task_id=T1, engine="docker", started=started)
    task = Driver(task.machine.assignment, S.RUNNING, counter=task.status.counter)
    task.begin(existing=engine_task)
    assert (task.status.container_id, task.status.state) == (b"c1", S.RUNNING)
    task.ended(0, 2.0)
    assert task.status.container_id == b"c1"


def test_task_with_desired_state_ready_is_not_started() -> None:
    task = Driver(assignment(desired=DesiredState.READY))
    task.begin()
    assert task.done(Call.PREPARE) == transitions("prepared", S.PREPARING, S.READY)
    effects = task.want(DesiredState.RUNNING)
    assert effects == [*transitions("start requested", S.READY, S.STARTING), task.call(Call.START)]


def test_the_desired_state_never_goes_backward() -> None:
    task = running_task()
    assert task.want(DesiredState.READY) == []
    assert task.machine.desired is DesiredState.RUNNING


def test_each_status_change_increments_counter() -> None:
    task = Driver(assignment(), counter=40)
    task.begin()
    assert task.status.counter == 42
    task.done(Call.PREPARE)
    task.started()
    assert task.status.counter == 45


# ---------------------------------------------------------------------------------- failures


def test_task_that_cannot_be_prepared_is_rejected() -> None:
    task = Driver(assignment())
    task.begin()
    # The task may be partially prepared, so it is cleaned up first.
    assert task.failed(Call.PREPARE, "no such user") == [task.call(Call.STOP)]
    assert task.done(Call.STOP) == transitions("can't be prepared here", S.PREPARING, S.REJECTED)
    assert task.status.error == "no such user"


def test_task_that_cannot_start_fails_after_it_is_stopped() -> None:
    task = Driver(assignment())
    task.begin()
    task.done(Call.PREPARE)
    assert task.failed(Call.START, "no such program") == [task.call(Call.STOP)]
    assert task.done(Call.STOP) == transitions("broken", S.STARTING, S.FAILED)
    assert task.status.error == "no such program"


def test_temporary_errors_are_retried_up_to_limit() -> None:
    task = Driver(assignment())
    task.begin()
    now = 0.0
    delays, reported = [], []
    for _ in range(MAX_ATTEMPTS - 1):
        effects = task.failed(Call.PREPARE, "busy", now, is_retryable=True)
        [retry] = effects
        assert isinstance(retry, ScheduleCall)
        delays.append(retry.due - now)
        now = retry.due
        assert task.due(Call.PREPARE, now) == [task.call(Call.PREPARE)]
        reported.append(task.status)
    # The error is reported immediately, and only once.
    assert {(status.state, describe_status(status)) for status in reported} == {
        (S.PREPARING, "busy")
    }
    assert len({status.counter for status in reported}) == 1
    assert delays == [0.5, 1.0, 2.0, 4.0, 8.0]
    task.failed(Call.PREPARE, "busy", now, is_retryable=True)
    task.done(Call.STOP)
    assert task.status.state is S.REJECTED
    assert task.status.error == "busy (tried 6 times)"


def test_success_resets_backoff() -> None:
    task = Driver(assignment())
    task.begin()
    task.failed(Call.PREPARE, "busy", is_retryable=True)
    task.due(Call.PREPARE, 0.5)
    task.done(Call.PREPARE, 0.5)
    effects = task.failed(Call.START, "busy", 0.5, is_retryable=True)
    assert effects == [ScheduleCall(Call.START, T1, 1.0)]


def test_a_replaced_timer_has_no_effect() -> None:
    task = Driver(assignment())
    task.begin()
    task.failed(Call.PREPARE, "busy", is_retryable=True)
    assert task.due(Call.PREPARE, 0.4) == []
    assert task.due(Call.START, 9.0) == []
    assert task.due(Call.PREPARE, 0.5) == [task.call(Call.PREPARE)]
    assert task.due(Call.PREPARE, 0.6) == []


def test_stop_is_retried_until_it_succeeds() -> None:
    task = running_task()
    task.want(DesiredState.SHUTDOWN)
    now = 0.0
    for _ in range(20):
        [retry] = task.failed(Call.STOP, "the engine is away", now)
        assert isinstance(retry, ScheduleCall)
        assert retry.due - now <= 30.0
        now = retry.due
        assert task.due(Call.STOP, now) == [task.call(Call.STOP)]
    task.ended(143, now)
    task.done(Call.STOP, now)
    assert task.status.state is S.SHUTDOWN


# ------------------------------------------------------------------------------- termination


@pytest.mark.parametrize(
    ("code", "reason", "state", "error"),
    [
        (0, "", S.COMPLETE, ""),
        (3, "", S.FAILED, "task: non-zero exit (3)"),
        (137, "", S.FAILED, "task: non-zero exit (137): killed by signal 9 (SIGKILL)"),
        (137, "out of memory", S.FAILED, "task: non-zero exit (137): out of memory"),
        (127, "no go", S.FAILED, "task: non-zero exit (127): no go"),
    ],
)
def test_task_that_exits_on_its_own_gets_final_state(
    code: int, reason: str, state: TaskState, error: str
) -> None:
    task = running_task()
    assert task.ended(code, reason=reason) == transitions("process exited", S.RUNNING, state)
    assert (reveal(task.status.error), task.status.exit_code, task.status.pid) == (
        error,
        code,
        None,
    )


def test_externally_stopped_task_fails() -> None:
    task, reason = running_task(), "the Docker engine sent it SIGTERM"
    exit_ = Exit(exit_code=0, finished_at_ns=0, reason=reason, is_interrupted=True)
    task.machine.step(at(0.0), CallSucceeded(T1, Call.WAIT, exit_))
    assert (task.status.state, reveal(task.status.error)) == (S.FAILED, f"exit code 0: {reason}")


@pytest.mark.parametrize("code", [0, 1, 143])
def test_requested_stop_is_shutdown_for_any_exit_code(code: int) -> None:
    task = running_task()
    assert task.want(DesiredState.SHUTDOWN) == [task.call(Call.STOP)]
    assert task.ended(code) == []
    assert task.done(Call.STOP) == transitions("stopped", S.RUNNING, S.SHUTDOWN)
    assert task.status.exit_code == code


@pytest.mark.parametrize(
    ("code", "now", "is_forced"),
    [(0, 110.0, False), (143, 110.0, False), (137, 110.0, True), (137, 101.0, False)],
)
def test_status_message_reports_forced_kill(code: int, now: float, is_forced: bool) -> None:
    task = running_task()
    task.want(DesiredState.SHUTDOWN, 100.0)
    task.ended(code, now)
    task.done(Call.STOP, now)
    assert task.status.reason is (TaskReason.KILLED if is_forced else TaskReason.STOPPED)
    assert task.status.error == ""


def test_stop_in_progress_picks_up_new_stop_policy() -> None:
    task = running_task()
    old, run = task.machine.assignment, task.machine.assignment.spec.task.run

    def with_grace(grace_ns: int) -> Assignment:
        spec = replace(old.spec.task, run=replace(run, stop_grace_ns=grace_ns))
        return replace(old, spec=replace(old.spec, task=spec))

    assert task.machine.assign(at(1.0), with_grace(1)) == []
    assert task.want(DesiredState.SHUTDOWN) == [StartCall(Call.STOP, task.machine.assignment)]
    stopping = task.machine.assignment.task
    assert task.machine.assign(at(2.0), with_grace(9)) == [
        StartCall(Call.STOP, replace(with_grace(9), task=stopping))
    ]
    assert task.machine.assign(at(3.0), with_grace(9)) == []
    without_spec = replace(with_grace(0), task=replace(stopping, revision=ORPHANED))
    assert task.machine.assign(at(4.0), without_spec) == []


def test_the_stop_may_return_before_the_wait() -> None:
    task = running_task()
    task.want(DesiredState.SHUTDOWN)
    assert task.done(Call.STOP) == []
    assert task.ended(143) == transitions("stopped", S.RUNNING, S.SHUTDOWN)


def test_a_task_that_never_started_is_shut_down_at_once() -> None:
    task = Driver(assignment(desired=DesiredState.SHUTDOWN))
    assert task.begin() == transitions("stop requested", S.ASSIGNED, S.SHUTDOWN)


def test_stop_cancels_prepare_in_progress() -> None:
    task = Driver(assignment())
    task.begin()
    assert task.want(DesiredState.SHUTDOWN) == [task.call(Call.STOP)]
    assert task.failed(Call.PREPARE, "too late", is_retryable=True) == []
    assert task.done(Call.STOP) == transitions("stop requested", S.PREPARING, S.SHUTDOWN)


def test_task_that_starts_while_stopping_reports_exit_code() -> None:
    task = Driver(assignment())
    task.begin()
    task.done(Call.PREPARE)
    task.want(DesiredState.SHUTDOWN)
    assert task.started() == [task.call(Call.WAIT)]
    assert task.done(Call.STOP) == []
    task.ended(143)
    assert (task.status.state, task.status.exit_code) == (S.SHUTDOWN, 143)


def test_finished_task_is_removed_after_final_status_is_acknowledged() -> None:
    task = running_task()
    task.want(DesiredState.SHUTDOWN)
    task.ended(143)
    task.done(Call.STOP)
    assert task.want(DesiredState.REMOVE) == []
    assert task.acknowledge() == [task.call(Call.REMOVE)]
    assert task.done(Call.REMOVE) == [ForgetTask(T1)]
    assert task.machine.is_forgotten


def test_an_unassigned_task_is_stopped_and_removed() -> None:
    task = running_task(is_published=True)
    assert task.drop() == [task.call(Call.STOP)]
    task.ended(143)
    assert task.done(Call.STOP) == [
        *transitions("stopped", S.RUNNING, S.SHUTDOWN),
        task.call(Call.REMOVE),
    ]


def test_an_unstarted_task_is_removed_as_well() -> None:
    task = Driver(assignment(desired=DesiredState.READY))
    task.begin()
    task.done(Call.PREPARE)
    # The task may be attached to networks, and its addresses are reused once it has finished.
    assert task.drop() == [task.call(Call.STOP)]
    assert task.done(Call.STOP) == [
        *transitions("stop requested", S.READY, S.SHUTDOWN),
        task.call(Call.REMOVE),
    ]
    assert describe_status(task.status) == "never started"


# --------------------------------------------------------------------------------- draining


def test_published_task_is_stopped_after_requests_drain() -> None:
    task = running_task(is_published=True)
    assert task.want(DesiredState.SHUTDOWN, 10.0) == [
        ScheduleCall(Call.DRAIN, T1, 10.0 + DRAIN_DEADLINE_S)
    ]
    # Requests in flight get a short time to arrive.
    window_end = 10.4 + DRAIN_WINDOW_S
    assert task.drain(10.4) == [ScheduleCall(Call.DRAIN, T1, window_end)]
    assert task.drain(10.5) == []
    assert task.due(Call.DRAIN, window_end) == [
        task.call(Call.DRAIN),
        ScheduleCall(Call.STOP, T1, window_end + 10.0),
    ]
    assert task.done(Call.DRAIN) == [task.call(Call.STOP)]
    assert task.due(Call.STOP, window_end + 10.0) == []


def test_the_drain_timeout_limits_the_wait_for_requests() -> None:
    assigned = assignment(is_published=True)
    run = replace(assigned.spec.task.run, drain_timeout_ns=3 * SECOND_NS)
    spec = replace(assigned.spec, task=replace(assigned.spec.task, run=run))
    task = Driver(replace(assigned, spec=spec))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    task.drain(9.0)
    # The task is already drained.
    assert task.want(DesiredState.SHUTDOWN, 10.0) == [ScheduleCall(Call.DRAIN, T1, 10.0)]
    assert task.due(Call.DRAIN, 10.0)[-1] == ScheduleCall(Call.STOP, T1, 13.0)
    assert task.due(Call.STOP, 13.0) == [task.call(Call.STOP)]


def test_updated_drain_timeout_counts_from_start_of_wait() -> None:
    task = running_task(is_published=True)
    old = task.machine.assignment
    run = replace(old.spec.task.run, drain_timeout_ns=3 * SECOND_NS)
    latest = replace(old, spec=replace(old.spec, task=replace(old.spec.task, run=run)))
    task.drain(9.0)
    task.want(DesiredState.SHUTDOWN, 10.0)
    task.due(Call.DRAIN, 10.0)
    assert task.machine.assign(at(12.0), latest) == [ScheduleCall(Call.STOP, T1, 13.0)]


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_idle_routed_task_waits_for_the_routers_until_its_timeout(*, is_confirmed: bool) -> None:
    task = running_task(is_published=True)
    assigned = task.machine.assignment
    spec = replace(assigned.spec, routes=(HttpRoute(host="example.org", port=80),))
    task.machine.assignment = replace(assigned, spec=spec)
    task.want(DesiredState.SHUTDOWN, 0.0)
    now, timeout_at = DRAIN_DEADLINE_S, DRAIN_DEADLINE_S + 10.0
    assert task.due(Call.DRAIN, now)[-1] == ScheduleCall(Call.STOP, T1, timeout_at)
    assert task.done(Call.DRAIN, now) == [ScheduleCall(Call.DRAIN, T1, now + RECHECK_PERIOD_S)]
    if is_confirmed:
        task.drain(now)
        assert task.due(Call.DRAIN, now + DRAIN_WINDOW_S) == [task.call(Call.DRAIN)]
        assert task.done(Call.DRAIN) == [task.call(Call.STOP)]
    else:
        assert task.due(Call.STOP, timeout_at) == [task.call(Call.STOP)]


def test_drain_that_ends_as_it_times_out_does_not_cancel_the_stop() -> None:
    task = running_task(is_published=True)
    assigned = task.machine.assignment
    spec = replace(assigned.spec, routes=(HttpRoute(host="example.org", port=80),))
    task.machine.assignment = replace(assigned, spec=spec)
    task.want(DesiredState.SHUTDOWN, 0.0)
    task.due(Call.DRAIN, DRAIN_DEADLINE_S)
    timeout_at = DRAIN_DEADLINE_S + 10.0
    assert task.due(Call.STOP, timeout_at) == [task.call(Call.STOP)]
    assert task.done(Call.DRAIN, timeout_at) == []


def test_stop_policy_changes_while_an_owner_awaits_its_dependents_after_a_drain() -> None:
    task = running_task(is_published=True)
    task.machine.group.has_live_dependents = lambda: True
    task.want(DesiredState.SHUTDOWN, 0.0)
    task.due(Call.DRAIN, DRAIN_DEADLINE_S)
    timeout_at = DRAIN_DEADLINE_S + 10.0
    assert task.due(Call.STOP, timeout_at) == []
    assigned = task.machine.assignment
    run = replace(assigned.spec.task.run, stop_grace_ns=SECOND_NS)
    spec = replace(assigned.spec, task=replace(assigned.spec.task, run=run))
    task.machine.assign(at(timeout_at + 1.0), replace(assigned, spec=spec))
    task.machine.group.has_live_dependents = lambda: False
    assert task.machine.resume_stop(at(timeout_at + 2.0)) == [task.call(Call.STOP)]


@pytest.mark.parametrize(("becomes_idle", "reported"), [(True, 0), (False, 2)])
def test_final_status_has_the_connections_that_stayed_busy(
    *, becomes_idle: bool, reported: int
) -> None:
    task = running_task(is_published=True)
    task.drain(9.0)
    task.want(DesiredState.SHUTDOWN, 10.0)
    task.due(Call.DRAIN, 10.0)
    for count in (5, 2):
        assert task.machine.step(at(11.0), DrainProgressed(T1, count)) == []
    stop = task.done(Call.DRAIN) if becomes_idle else task.due(Call.STOP, 20.0)
    assert stop == [task.call(Call.STOP)]
    task.ended(0)
    task.done(Call.STOP)
    assert (task.status.state, task.status.busy_connections) == (S.SHUTDOWN, reported)


def test_without_a_netproxy_a_task_is_stopped_at_once() -> None:
    task = running_task(is_published=True)
    task.drain(9.0)
    task.want(DesiredState.SHUTDOWN, 10.0)
    task.due(Call.DRAIN, 10.0)
    assert task.failed(Call.DRAIN, "no netproxy") == [task.call(Call.STOP)]
    assert task.status.state is S.RUNNING


def test_task_that_exits_while_waiting_for_requests_is_shut_down() -> None:
    task = running_task(is_published=True)
    task.drain(9.0)
    task.want(DesiredState.SHUTDOWN, 10.0)
    task.due(Call.DRAIN, 10.0)
    assert task.ended(0) == transitions("stopped", S.RUNNING, S.SHUTDOWN)
    assert task.done(Call.DRAIN) == []


def test_task_on_network_is_drained_without_published_port() -> None:
    """Clients reach the task through DNS names and virtual IPs."""
    assigned = assignment()
    attached = (Attachment(network_id=NetworkId("app"), address="10.0.0.3"),)
    task = Driver(replace(assigned, task=replace(assigned.task, attachments=attached)))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    assert task.want(DesiredState.SHUTDOWN, 10.0) == [
        ScheduleCall(Call.DRAIN, T1, 10.0 + DRAIN_DEADLINE_S)
    ]


def test_an_unacknowledged_drain_ends_at_its_deadline() -> None:
    task = running_task(is_published=True)
    task.want(DesiredState.SHUTDOWN, 10.0)
    assert task.due(Call.DRAIN, 10.0 + DRAIN_DEADLINE_S)[0] == task.call(Call.DRAIN)
    assert task.drain(20.0) == []


def test_published_task_that_was_never_healthy_is_stopped_immediately() -> None:
    task = Driver(assignment(health=HEALTH, is_published=True))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    assert task.want(DesiredState.SHUTDOWN) == [task.call(Call.STOP)]


def test_task_that_exits_while_draining_is_shut_down() -> None:
    task = running_task(is_published=True)
    task.want(DesiredState.SHUTDOWN)
    assert task.ended(0) == transitions("stopped", S.RUNNING, S.SHUTDOWN)
    assert task.due(Call.STOP, 5.0) == []


# ----------------------------------------------------------------------------------- health


def test_task_is_running_only_once_healthy() -> None:
    task = Driver(assignment(health=HEALTH))
    task.begin()
    task.done(Call.PREPARE)
    assert task.started(10.0) == [task.call(Call.WAIT), ScheduleCall(Call.PROBE, T1, 10.1)]
    assert task.status.state is S.STARTING
    assert task.due(Call.PROBE, 11.0) == [task.call(Call.PROBE)]
    assert task.record_result(None, 11.5) == [
        *transitions("healthy", S.STARTING, S.RUNNING),
        ScheduleCall(Call.PROBE, T1, 12.5),
    ]
    assert task.status.pid == 101


def test_a_task_that_has_lost_its_volumes_fails_with_the_reason() -> None:
    task = running_task()
    assert task.machine.fail(at(2.0), "its storage is gone") == [task.call(Call.STOP)]
    assert task.machine.fail(at(2.0), "again") == []
    task.ended(0)
    assert task.done(Call.STOP) == transitions("can't go on", S.RUNNING, S.FAILED)
    assert task.status.error == "its storage is gone"


def test_consecutive_probe_failures_fail_task() -> None:
    task = running_task(health=HEALTH)
    assert task.record_result("refused", 2.0) == [ScheduleCall(Call.PROBE, T1, 3.0)]
    assert task.status.is_healthy
    assert describe_status(task.status) == "healthy"
    assert task.record_result("Traceback:\n  refused   again\n\n", 3.0) == [task.call(Call.STOP)]
    assert not task.status.is_healthy
    assert describe_status(task.status) == "unhealthy: refused again"
    assert task.status.state is S.RUNNING
    task.ended(143)
    assert task.done(Call.STOP) == transitions("unhealthy", S.RUNNING, S.FAILED)
    assert task.status.error == "unhealthy: refused again"
    assert task.status.exit_code == 143


@pytest.mark.parametrize(
    ("output", "line"),
    [
        ("", ""),
        (" \n ", ""),
        ("refused", "refused"),
        ("Traceback\n  File x\nURLError: refused\n", "URLError: refused"),
        (describe_timeout(3, "trying\nstill  trying"), "timed out after 3 s: still trying"),
        ("timed out after 3 s: trying", "timed out after 3 s: trying"),
        ("a\n" + "x" * 201, "x" * 199 + "…"),
        ("x" * 200, "x" * 200),
    ],
)
def test_health_check_output_is_shortened_to_one_line(output: str, line: str) -> None:
    assert summarize_output(output) == line


def test_a_task_that_never_becomes_healthy_fails_as_well() -> None:
    task = Driver(assignment(health=HEALTH))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    for now in (0.5, 1.0):
        task.due(Call.PROBE, now)
        effects = task.record_result("no", now)
    assert effects == [ScheduleCall(Call.PROBE, T1, 2.0)]
    task.due(Call.PROBE, 2.0)
    assert task.record_result("no", 2.0) == [task.call(Call.STOP)]
    task.ended(143)
    assert task.done(Call.STOP) == transitions("unhealthy", S.STARTING, S.FAILED)


def test_slow_start_reports_probe_failure_during_start_period() -> None:
    """The failure is reported only once, because each report is written to the managers' store."""
    task = Driver(assignment(health=replace(HEALTH, interval_ns=600 * SECOND_NS)))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    messages = []
    for now in (0.5, 9.9, 10.0, 40.0):
        task.due(Call.PROBE, now)
        task.record_result(f"refused at {now}", now)
        messages.append(describe_status(task.status))
    failing = "health check failing: refused at 10.0"
    assert messages == ["starting", "starting", failing, failing]
    task.record_result(None, 41.0)
    assert (task.status.state, describe_status(task.status)) == (S.RUNNING, "healthy")


def test_exit_before_healthy_fails_for_any_exit_code() -> None:
    task = Driver(assignment(health=HEALTH))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    task.ended(0)
    assert task.status.state is S.FAILED
    assert task.status.error == "exited before becoming healthy: exit code 0"


def test_permanent_probe_error_counts_as_failed_probe() -> None:
    task = running_task(health=HEALTH)
    task.failed(Call.PROBE, "no such program", 2.0)
    task.failed(Call.PROBE, "no such program", 3.0)
    task.ended(143)
    task.done(Call.STOP)
    assert task.status.error == "unhealthy: no such program"


def test_health_check_none_disables_probes() -> None:
    none = HealthCheck(test=("NONE",))
    task = Driver(assignment(health=none))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    assert task.status.state is S.RUNNING


# --------------------------------------------------------------------------------- adoption


def test_running_task_is_adopted_unchanged() -> None:
    task = Driver(assignment(), S.RUNNING, counter=5)
    task.machine.status = replace(task.status, pid=101)
    assert task.begin(50.0, existing("t1", ExistingState.RUNNING)) == [task.call(Call.WAIT)]
    assert (task.status.counter, task.status.pid) == (5, 101)


def test_probes_continue_after_healthy_task_is_adopted() -> None:
    task = Driver(assignment(health=HEALTH), S.RUNNING)
    task.machine.status = replace(task.status, pid=101)
    effects = task.begin(50.0, existing("t1", ExistingState.RUNNING))
    assert effects == [task.call(Call.WAIT), ScheduleCall(Call.PROBE, T1, 51.0)]
    assert task.status.start_bound_ns == 0


@pytest.mark.parametrize("state", [S.ASSIGNED, S.ACCEPTED, S.PREPARING, S.READY, S.STARTING])
def test_task_started_since_last_save_is_adopted(
    state: TaskState,
) -> None:
    task = Driver(assignment(), state)
    effects = task.begin(50.0, existing("t1", ExistingState.RUNNING))
    assert [effect for effect in effects if isinstance(effect, StartCall)] == [task.call(Call.WAIT)]
    assert task.status.state is S.RUNNING


@pytest.mark.parametrize(
    ("desired", "code", "state"),
    [
        (DesiredState.RUNNING, 0, S.COMPLETE),
        (DesiredState.RUNNING, 4, S.FAILED),
        (DesiredState.SHUTDOWN, 4, S.SHUTDOWN),
    ],
)
def test_task_that_exited_while_agent_was_down_gets_final_state(
    desired: DesiredState, code: int, state: TaskState
) -> None:
    task = Driver(assignment(desired=desired), S.RUNNING)
    effects = task.begin(50.0, existing("t1", ExistingState.ENDED, exit_code=code))
    assert [type(effect) for effect in effects] == [LogTransition]
    assert (task.status.state, task.status.exit_code) == (state, code)


@pytest.mark.parametrize("state", [S.STARTING, S.RUNNING])
def test_task_missing_from_engine_is_not_restarted(state: TaskState) -> None:
    task = Driver(assignment(), state)
    assert task.begin() == transitions("lost", state, S.FAILED)
    assert task.status.error == "task not found in the engine"


@pytest.mark.parametrize(
    ("state", "is_prepared", "call"),
    [
        (S.PREPARING, False, Call.PREPARE),
        (S.PREPARING, True, Call.PREPARE),
        (S.READY, False, Call.PREPARE),
        (S.STARTING, True, Call.START),
    ],
)
def test_an_interrupted_call_is_repeated(state: TaskState, is_prepared: bool, call: Call) -> None:
    task = Driver(assignment(), state)
    engine_task = existing("t1", ExistingState.PREPARED) if is_prepared else None
    assert task.begin(0.0, engine_task) == [task.call(call)]
    assert task.status.counter == 0


def test_adopted_ready_task_is_started() -> None:
    task = Driver(assignment(), S.READY)
    assert task.begin(0.0, existing("t1", ExistingState.PREPARED)) == [
        *transitions("start requested", S.READY, S.STARTING),
        task.call(Call.START),
    ]


def test_an_interrupted_stop_is_repeated() -> None:
    task = Driver(assignment(desired=DesiredState.SHUTDOWN), S.RUNNING)
    task.machine.status = replace(task.status, pid=101)
    effects = task.begin(0.0, existing("t1", ExistingState.RUNNING))
    assert effects == [task.call(Call.WAIT), task.call(Call.STOP)]


def test_an_unsaved_preparation_is_undone() -> None:
    """The agent may die between the engine's response and the next save."""
    task = Driver(assignment(desired=DesiredState.SHUTDOWN))
    assert task.begin(0.0, existing("t1", ExistingState.PREPARED)) == [task.call(Call.STOP)]
    task.done(Call.STOP)
    assert (task.status.state, describe_status(task.status)) == (S.SHUTDOWN, "never started")


def test_process_of_finished_task_is_stopped() -> None:
    task = Driver(assignment(), S.FAILED)
    assert task.begin(0.0, existing("t1", ExistingState.RUNNING)) == [task.call(Call.STOP)]
    assert task.done(Call.STOP) == []


def test_adopted_task_with_problem_is_stopped_and_fails() -> None:
    task = Driver(assignment(), S.RUNNING)
    engine_task = replace(existing("t1", ExistingState.RUNNING), problem="its record is damaged")
    assert task.begin(0.0, engine_task) == [task.call(Call.WAIT), task.call(Call.STOP)]
    task.done(Call.STOP)
    task.machine.step(at(1.0), CallSucceeded(T1, Call.WAIT, Exit(exit_code=0, finished_at_ns=0)))
    assert (task.status.state, task.status.error) == (S.FAILED, "its record is damaged")


def test_illegal_transition_error_includes_history() -> None:
    task = Driver(assignment(), S.NEW)
    with pytest.raises(IllegalTransition) as raised:
        task.begin(0.0, existing("t1", ExistingState.RUNNING))
    assert str(raised.value).splitlines() == [
        "task=t1 from=new to=pending writer=worker",
        "0.000 added existing=running",
    ]


# ------------------------------------------------------- health checks reported by the engine


def test_health_check_from_engine_overrides_spec() -> None:
    task = Driver(assignment())
    task.begin()
    task.done(Call.PREPARE)
    reported = Started(pid=101, started_at_ns=at(0.0).wall_ns, health=HEALTH)
    effects = task.machine.step(at(0.0), CallSucceeded(T1, Call.START, reported))
    assert effects == [
        task.call(Call.WAIT),
        ScheduleCall(Call.PROBE, T1, 0.1),
    ]
    assert task.due(Call.PROBE, 1.0) == [StartCall(Call.PROBE, task.machine.assignment, HEALTH)]
    # The managers do not know about this check, so the status reports that it exists and how long
    # it may take.
    assert task.status.start_bound_ns == HEALTH.start_bound_ns > 0
    assert task.record_result(None, 1.0)[:1] == transitions("healthy", S.STARTING, S.RUNNING)
    assert (task.status.start_bound_ns, task.status.has_image_check) == (0, True)


def test_healthy_task_reports_written_file() -> None:
    task = Driver(assignment(health=HEALTH))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    task.due(Call.PROBE, 0.5)
    result = CallSucceeded(T1, Call.PROBE, Healthy(written_file="/srv/db"))
    effects = task.machine.step(at(0.5), result)
    assert effects[:1] == transitions("healthy", S.STARTING, S.RUNNING)
    assert task.status.written_file == "/srv/db"


@pytest.mark.parametrize(("health", "state"), [(None, S.COMPLETE), (HEALTH, S.FAILED)])
def test_adopted_exited_task_fails_only_if_image_has_health_check(
    health: HealthCheck | None, state: TaskState
) -> None:
    task = Driver(assignment(), S.STARTING)
    started = Started(pid=101, started_at_ns=0, health=health)
    ended = Exit(exit_code=0, finished_at_ns=0)
    task.begin(existing=ExistingTask(task_id=T1, engine="process", started=started, exit=ended))
    assert task.status.state is state


def test_temporary_probe_error_is_retried_and_not_counted() -> None:
    task = running_task(health=HEALTH)
    now = 2.0
    for _ in range(10 * HEALTH.retries):
        task.due(Call.PROBE, now)
        assert task.failed(Call.PROBE, "the engine is away", now, is_retryable=True) == [
            ScheduleCall(Call.PROBE, T1, now + 1.0)
        ]
        now += 1.0
    assert task.status.state is S.RUNNING
    # A probe that can never run counts as a failure.
    for _ in range(HEALTH.retries):
        task.due(Call.PROBE, now)
        effects = task.failed(Call.PROBE, "no such test", now)
        now += 1.0
    assert effects == [task.call(Call.STOP)]
