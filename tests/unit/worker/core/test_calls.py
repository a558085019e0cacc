"""Tests for retries of engine calls."""

from __future__ import annotations

import itertools

from skep.worker.core.calls import MAX_ATTEMPTS, Calls
from skep.worker.core.events import Call


def delays(call: Call, *, is_retryable: bool, count: int) -> list[float | None]:
    calls = Calls()
    return [calls.record_failure(call, is_retryable=is_retryable) for _ in range(count)]


def test_prepare_retries_are_limited() -> None:
    delays_s = delays(Call.PREPARE, is_retryable=True, count=MAX_ATTEMPTS)
    assert delays_s == [0.5, 1.0, 2.0, 4.0, 8.0, None]
    assert delays(Call.START, is_retryable=False, count=1) == [None]


def test_stop_and_remove_are_retried_forever() -> None:
    for call, is_retryable in itertools.product((Call.STOP, Call.REMOVE), (True, False)):
        delays_s = delays(call, is_retryable=is_retryable, count=9)
        assert delays_s == [0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0, 30.0]
    assert None not in delays(Call.WAIT, is_retryable=True, count=20)


def test_a_success_resets_the_failures() -> None:
    calls = Calls()
    calls.record_failure(Call.START, is_retryable=True)
    assert calls.failure_count(Call.START) == 1
    calls.record_success(Call.START)
    assert calls.record_failure(Call.START, is_retryable=True) == 0.5


def test_a_stop_cancels_preparation_and_start() -> None:
    calls = Calls()
    assert calls.start(Call.WAIT)
    assert calls.start(Call.PROBE)
    assert not calls.start(Call.PROBE)
    calls.due = {Call.START: 1.0, Call.STOP: 2.0, Call.REMOVE: 3.0}
    assert calls.start(Call.STOP)
    assert (calls.busy, calls.due) == ({Call.WAIT, Call.STOP}, {Call.REMOVE: 3.0})
    assert not calls.pop_due(Call.REMOVE, 2.9)
    assert calls.pop_due(Call.REMOVE, 3.0)
    assert not calls.pop_due(Call.REMOVE, 3.0)
    calls.finish()
    assert calls.busy == {Call.STOP}
    assert calls.are_pending
