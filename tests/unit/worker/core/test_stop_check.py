"""Tests for a task's safe-to-stop check, driven through the task state machine."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.options.option import with_value
from skep.domain.rows.stop_checks import StopCheckRequest, StopCheckResult
from skep.domain.spec.service import HealthCheck
from skep.worker.core.events import Call, CallFailed, CallSucceeded, StartCall
from tests.unit.worker.core.drivers import T1, Member
from tests.unit.worker.play import at

CHECK = HealthCheck(test=("CMD", "safe"), interval_ns=2 * SECOND_NS)


class CheckedMember(Member):
    """A running task that receives requests for its safe-to-stop check."""

    def request(self, number: int | None) -> None:
        request = StopCheckRequest(
            number=number or 0, revision=2, requested_at_ns=0, waiting_at_ns=0
        )
        old = self.machine.assignment
        task = replace(old.task, stop_check=None if number is None else request)
        spec = with_value(old.spec, "task.run.safe_to_stop", CHECK)
        self.machine.assign(at(self.now), replace(old, task=task, spec=spec))

    def start_check(self) -> bool:
        """Let the next run become due, and return whether it starts."""
        if (due := self.machine._calls.due.get(Call.STOP_PROBE)) is None:
            return False
        self.now = max(self.now, due)
        expected = StartCall(Call.STOP_PROBE, self.machine.assignment, CHECK)
        return self.due(Call.STOP_PROBE, self.now) == [expected]

    def finish_check(self, output: str | None) -> None:
        self.machine.step(at(self.now), CallSucceeded(T1, Call.STOP_PROBE, output))


def test_check_is_repeated_until_it_passes_and_rarely_writes_a_status() -> None:
    task = CheckedMember()
    assert not task.start_check()
    task.request(1)
    counter = task.status.counter
    for number in range(10):
        assert task.start_check()
        task.finish_check(f"yellow for {number} s")
    assert task.status.stop_check == StopCheckResult(number=1, message="yellow for 0 s")
    assert task.status.counter == counter + 1
    assert task.start_check()
    task.finish_check(None)
    passed = StopCheckResult(number=1, is_safe=True, elapsed_ns=20 * SECOND_NS)
    task.request(1)
    assert (task.status.stop_check, task.start_check()) == (passed, False)


def test_run_does_not_count_for_a_later_request() -> None:
    task = CheckedMember()
    task.request(1)
    assert task.start_check()
    task.request(2)
    task.finish_check(None)
    assert task.status.stop_check is None
    assert task.start_check()
    task.finish_check(None)
    assert task.status.stop_check == StopCheckResult(number=2, is_safe=True)


def test_check_that_cannot_run_does_not_pass_and_ends_with_its_request() -> None:
    task = CheckedMember()
    task.request(1)
    assert task.start_check()
    task.machine.step(at(task.now), CallFailed(T1, Call.STOP_PROBE, "no engine", True))
    result = StopCheckResult(number=1, message="could not be started: no engine")
    assert task.status.stop_check == result
    task.request(None)
    assert not task.start_check()
