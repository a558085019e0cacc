"""Restart backoff, which applies in addition to the restart policy's delay."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RestartPolicy
from skep.manager.orchestration.orchestrator.core.restart import (
    MAX_BACKOFF_NS,
    QUICK_FAILURE_NS,
    next_start_at_ns,
)
from tests.unit.manager.build import task

NOW_NS = 1_000 * SECOND_NS


def terminated(
    number: int, lived_ns: int | None = None, state: TaskState = TaskState.FAILED
) -> Task:
    """Return attempt `number`, which was healthy for `lived_ns`, or never if that is None."""
    return task(
        f"t{number}",
        status=TaskStatus(state=state),
        attempt=number,
        healthy_at_ns=None if lived_ns is None else NOW_NS - lived_ns,
        finished_at_ns=NOW_NS,
    )


def backoff_s(*chain: Task, delay_ns: int = 0) -> float:
    at_ns = next_start_at_ns(RestartPolicy(delay_ns=delay_ns), chain, NOW_NS)
    return 0.0 if at_ns is None else (at_ns - NOW_NS) / SECOND_NS


def test_quick_failures_back_off_exponentially() -> None:
    chain = [terminated(number) for number in range(12)]
    delays = [backoff_s(*chain[: count + 1]) for count in range(12)]
    assert delays == [0, 0, 0.5, 1, 2, 4, 8, 16, 30, 30, 30, 30]
    assert delays[-1] * SECOND_NS == MAX_BACKOFF_NS


def test_reaped_attempts_still_count() -> None:
    assert backoff_s(*[terminated(number) for number in range(95, 100)]) == 30


def test_long_lived_task_resets_backoff() -> None:
    quick = [terminated(number) for number in range(8)]
    assert backoff_s(*quick, terminated(8, QUICK_FAILURE_NS)) == 0
    assert backoff_s(*quick, terminated(8, QUICK_FAILURE_NS - 1)) == 30
    assert backoff_s(terminated(0, QUICK_FAILURE_NS), terminated(1), terminated(2)) == 0


def test_a_stopped_task_is_not_a_quick_failure() -> None:
    chain = [terminated(0), terminated(1), terminated(2, state=TaskState.SHUTDOWN), terminated(3)]
    assert backoff_s(*chain) == 0


def test_rejected_task_backs_off_from_first_attempt() -> None:
    chain = [terminated(number, state=TaskState.REJECTED) for number in range(7)]
    assert [backoff_s(*chain[: count + 1]) for count in range(7)] == [1, 2, 4, 8, 16, 30, 30]


def test_longer_policy_delay_takes_precedence() -> None:
    assert backoff_s(terminated(0), delay_ns=5 * SECOND_NS) == 5
    assert backoff_s(*[terminated(n) for n in range(9)], delay_ns=5 * SECOND_NS) == 30
