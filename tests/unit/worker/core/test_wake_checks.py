"""Frequent checks of a waking task must not use up its retries."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.spec.service import HealthCheck
from skep.worker.core.health import WAKE_CHECK_DELAY_S, HealthTracker, Verdict


def test_a_waking_task_may_start_as_slowly_as_any_other() -> None:
    check = HealthCheck(test=("CMD", "check"), interval_ns=5 * SECOND_NS, retries=3)

    def list_failures(wakes_until: float) -> list[float]:
        tracker, times = HealthTracker(check, 0.0, is_known_healthy=False), [0.0]
        tracker.wakes_until = wakes_until
        while True:
            times.append(now := times[-1] + tracker.delay_s(times[-1]))
            tracker.record_start(now)
            if tracker.record_result("refused", now) is Verdict.UNHEALTHY:
                return times

    usual, waking = list_failures(0.0), list_failures(60.0)
    assert usual[-1] <= waking[-1] <= usual[-1] + 5.0
    assert len(waking) >= waking[-1] / WAKE_CHECK_DELAY_S
