"""Tests for the readiness of tasks without a check, driven through the task state machine."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.listening import Listening, ListenPolicy
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RestartCondition, RestartPolicy
from skep.explain.conditions import describe_status
from skep.worker.core.events import Call, CallSucceeded
from skep.worker.engine.protocol import Exit, Started
from tests.unit.worker.core.drivers import OPTIONAL, T1, Driver, Server, find_watch
from tests.unit.worker.fakes import HEALTH, assignment
from tests.unit.worker.play import at

REQUIRED = replace(OPTIONAL, is_required=True)


def test_task_is_starting_until_it_listens() -> None:
    task = Server(OPTIONAL)
    assert (task.summarize(), task.status.is_unready) == ((Listening.AWAITED, False), False)
    task.observe(2.0, listens=False, other="127.0.0.1")
    assert describe_status(task.status) == (
        "not ready: not listening on port 80, except on 127.0.0.1, which clients cannot reach"
    )
    task.observe(20.0, listens=True)
    assert (task.summarize(), describe_status(task.status)) == ((Listening.YES, True), "started")


def test_wait_continues_across_an_agent_restart_and_then_ends() -> None:
    task = Server(OPTIONAL)
    task.observe(2.0, listens=False)
    task.restart_agent(25.0)
    assert task.watch is not None
    assert task.watch.timeout_s == 5.0
    task.observe(30.0, listens=False)
    assert task.summarize() == (Listening.WAIVED, True)
    task.observe(45.0, listens=True)
    assert task.summarize() == (Listening.YES, True)


def test_task_that_must_listen_fails() -> None:
    task = Server(REQUIRED)
    task.observe(30.0, listens=False)
    task.ended(0, 31.0)
    task.done(Call.STOP, 31.0)
    assert (task.status.state, task.status.error) == (
        TaskState.FAILED,
        "after 30 s, still not listening on port 80",
    )


def test_task_without_a_limit_stays_unready() -> None:
    task = Server(replace(REQUIRED, wait_ns=None))
    task.observe(9999.0, listens=False)
    assert task.status.is_unready
    assert task.watch is not None


def test_task_of_a_release_that_does_not_listen_is_not_awaited() -> None:
    assert Server(ListenPolicy(ports=(80,), wait_ns=0)).summarize() == (Listening.WAIVED, True)


def test_task_that_stops_listening_is_unready_until_it_listens_again() -> None:
    task = Server(REQUIRED)
    task.observe(1.0, listens=True)
    task.observe(500.0, listens=False)
    task.restart_agent(600.0)
    assert task.status.is_unready
    assert describe_status(task.status) == "not ready: stopped listening on port 80"
    task.observe(700.0, listens=True)
    assert task.summarize() == (Listening.YES, True)


def test_new_ports_apply_to_a_running_task_without_taking_its_traffic() -> None:
    task = Server(REQUIRED)
    task.observe(1.0, listens=True)
    task.reassign(5.0, replace(OPTIONAL, ports=(81,)))
    task.observe(5.0, listens=True)  # A late result for the old port.
    assert (task.summarize(), task.watch) == ((Listening.YES, True), None)
    task.observe(5.0, listens=False, port=81)
    assert task.summarize() == (Listening.WAIVED, True)


def test_removing_the_last_port_ends_the_wait() -> None:
    task = Server(REQUIRED)
    task.observe(2.0, listens=False)
    task.reassign(5.0, None)
    assert task.summarize() == (Listening.UNKNOWN, True)


@pytest.mark.parametrize(("code", "state"), [(0, TaskState.COMPLETE), (1, TaskState.FAILED)])
def test_exit_code_decides_if_the_task_exits_before_it_listens(code: int, state: TaskState) -> None:
    task = Server(OPTIONAL)
    task.ended(code, 1.0)
    assert task.status.state is state


def test_late_result_does_not_make_an_exited_task_ready() -> None:
    task = Server(OPTIONAL)
    spec = task.machine.assignment.spec
    retried = replace(spec.task, restart=RestartPolicy(condition=RestartCondition.ON_FAILURE))
    task.machine.assignment = replace(
        task.machine.assignment, spec=replace(spec, task=retried, ports=())
    )
    exit_ = Exit(exit_code=1, finished_at_ns=0, is_provisional=True)
    task.machine.step(at(1.0), CallSucceeded(T1, Call.WAIT, exit_))
    task.observe(1.0, listens=True)
    assert (task.status.state, task.status.is_ready) == (TaskState.STARTING, False)


def test_only_a_permanent_failure_to_inspect_the_task_ends_the_wait() -> None:
    task = Server(REQUIRED)
    task.failed(Call.WATCH_PORTS, "too many open files", is_retryable=True)
    assert task.summarize() == (Listening.AWAITED, False)
    assert find_watch(task.due(Call.WATCH_PORTS, 0.5))
    task.failed(Call.WATCH_PORTS, "not permitted", 0.5)
    assert task.summarize() == (Listening.UNKNOWN, True)


def test_health_check_of_the_image_replaces_the_rule() -> None:
    task = Driver(replace(assignment(), listen=REQUIRED))
    task.begin()
    task.done(Call.PREPARE)
    started = Started(pid=101, started_at_ns=at(0.0).wall_ns, health=HEALTH)
    assert not find_watch(task.machine.step(at(0.0), CallSucceeded(T1, Call.START, started)))
    assert task.status.listening is Listening.UNKNOWN


def test_release_waits_for_every_expected_port() -> None:
    policy = replace(REQUIRED, ports=(80, 90, 443), expected_ports=(80, 443), is_release=True)
    task = Server(replace(policy, wait_ns=None))
    assert task.find(9999.0, 80, 90) is Listening.AWAITED
    assert describe_status(task.status) == "not ready: not listening on port 443"
    assert task.find(10000.0, 80, 443) is Listening.YES
    assert (task.find(10001.0, 80), task.status.open_ports) == (Listening.YES, (80,))


def test_port_that_is_not_always_open_does_not_prevent_a_recovery() -> None:
    task = Server(replace(REQUIRED, ports=(80, 443), expected_ports=(80, 443)))
    assert (task.find(29.0, 80), task.find(30.0, 80)) == (Listening.AWAITED, Listening.YES)


def test_only_a_routed_port_makes_a_routed_task_ready() -> None:
    task = Server(replace(REQUIRED, ports=(22, 80, 81), routed_ports=(80, 81)))
    assert task.find(2.0, 22) is Listening.AWAITED
    assert describe_status(task.status) == "not ready: not listening on port 80 or 81"
    assert (task.find(3.0, 22, 81), task.find(4.0, 22)) == (Listening.YES, Listening.STOPPED)


def test_status_of_a_port_range_is_bounded_and_keeps_the_routed_port() -> None:
    ports = tuple(range(1000, 2000))
    task = Server(replace(REQUIRED, ports=ports, routed_ports=(1999,)))
    assert task.find(1.0, *ports) is Listening.YES
    assert task.status.open_ports == (1999, *ports[:63])
    assert task.watch is not None
    assert task.watch.open_ports == ports
