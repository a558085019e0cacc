"""The stages of an outage, and the detection of a stalled agent."""

from __future__ import annotations

from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.outages import OutageStage
from skep.domain.rows.states import TaskState
from skep.worker.core.outages import OutageTracker, StallDetector
from tests.unit.worker.core.drivers import T1, Member


def test_outage_keeps_its_start_and_reason_until_it_ends() -> None:
    tracker = OutageTracker()
    tracker.record_failure("docker", "first", 100.0)
    tracker.record_failure("docker", "second", 104.0)
    outages = [tracker.list_outages(now)[0] for now in (104.0, 105.0, 160.0)]
    assert [(item.stage, item.reason) for item in outages] == [(s, "first") for s in OutageStage]
    assert [tracker.next_stage_at(now) for now in (104.0, 105.0, 160.0)] == [105.0, 160.0, None]
    tracker.record_success("docker")
    assert tracker.list_outages(200.0) == ()


def test_agent_is_stalled_only_if_nothing_was_saved_between_two_checks() -> None:
    detector = StallDetector()
    first, second = (TaskStatus(state=TaskState.RUNNING, counter=n) for n in (1, 2))
    results = [detector.check({T1: saved}, (), None)[1] for saved in (first, second, second)]
    assert results == [(), (), (T1,)]


def test_agent_that_handles_no_message_has_only_stale_tasks() -> None:
    detector, machines = StallDetector(), [Member().machine]
    results = [detector.check({}, machines, count)[1] for count in (None, None, 7, 8, 8)]
    assert results == [(), (), (), (), (T1,)]
