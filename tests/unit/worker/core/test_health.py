"""Tests for health check timing and verdicts."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.spec.service import HealthCheck
from skep.worker.core.health import HealthTracker, Verdict

CHECK = HealthCheck(
    test=("CMD", "check"),
    interval_ns=30 * SECOND_NS,
    timeout_ns=5 * SECOND_NS,
    retries=3,
    start_period_ns=10 * SECOND_NS,
    start_interval_ns=SECOND_NS,
)
H, U, BAD = Verdict.HEALTHY, Verdict.UNDECIDED, Verdict.UNHEALTHY


def probes(health: HealthTracker, *probes: tuple[float, str | None]) -> list[Verdict]:
    """Run probes given as (start time, failure message) pairs and return their verdicts."""
    verdicts = []
    for started_at, failure in probes:
        health.record_start(started_at)
        verdicts.append(health.record_result(failure, started_at))
    return verdicts


def new_health() -> HealthTracker:
    return HealthTracker(CHECK, 100.0, is_known_healthy=False)


def test_failures_within_the_start_period_do_not_count() -> None:
    health = new_health()
    assert probes(health, *((101.0 + n, "no") for n in range(9))) == [U] * 9
    assert probes(health, (130.0, "no"), (160.0, "no"), (190.0, "no")) == [U, U, BAD]


def test_probe_started_within_start_period_does_not_count() -> None:
    health = new_health()
    # The probe runs until its timeout, which is after the start period ends.
    assert probes(health, (109.9, "timed out after 5 s")) == [U]
    assert probes(health, (115.0, "no"), (145.0, "no")) == [U, U]


def test_first_success_ends_start_period() -> None:
    health = new_health()
    assert health.delay_s(101.0) == 0.5
    assert probes(health, (101.0, None)) == [H]
    assert health.delay_s(101.5) == 30.0
    assert probes(health, (102.0, "no"), (103.0, "no"), (104.0, "no")) == [U, U, BAD]


def test_a_success_resets_earlier_failures() -> None:
    health = HealthTracker(CHECK, 0.0, is_known_healthy=True)
    run = ((1.0, "no"), (2.0, "no"), (3.0, None), (4.0, "no"), (5.0, "no"), (6.0, "no"))
    assert probes(health, *run) == [U, U, H, U, U, BAD]


def test_start_interval_applies_only_during_start_period() -> None:
    health = new_health()
    assert [health.delay_s(now) for now in (101.0, 109.9, 110.0)] == [0.5, 1.0, 10.0]
    adopted = HealthTracker(CHECK, 100.0, is_known_healthy=True)
    assert adopted.delay_s(101.0) == 30.0


SLOW = HealthCheck(test=("CMD", "check"), interval_ns=600 * SECOND_NS, retries=1)


def test_first_probes_run_early_despite_long_interval() -> None:
    health, now, probe_times = HealthTracker(SLOW, 0.0, is_known_healthy=False), 0.0, []
    while now < 150.0:
        now += health.delay_s(now)
        assert probes(health, (now, "not up yet")) == [U]
        probe_times.append(now)
    early = [0.1, 0.2, 0.3, 0.45, 0.68, 1.01, 1.52, 2.28]
    late = [4.56, 9.11, 18.23, 36.45, 66.45, 96.45, 126.45, 156.45]
    assert probe_times == pytest.approx([*early, *late], abs=0.01)
    assert probes(health, (now, None)) == [H]
    assert health.delay_s(now) == 600.0


def test_task_becomes_unhealthy_no_earlier_than_in_docker() -> None:
    health = HealthTracker(SLOW, 0.0, is_known_healthy=False)
    assert probes(health, (599.9, "no"), (600.0, "no")) == [U, BAD]


@pytest.mark.parametrize("start_period_s", [0, 5, 1200])
def test_long_start_interval_does_not_delay_first_probe(start_period_s: int) -> None:
    slow = replace(
        SLOW, start_interval_ns=600 * SECOND_NS, start_period_ns=start_period_s * SECOND_NS
    )
    assert HealthTracker(slow, 0.0, is_known_healthy=False).delay_s(0.0) == 0.1


def test_short_interval_applies_from_first_probe() -> None:
    quick = replace(SLOW, interval_ns=SECOND_NS // 20)
    assert HealthTracker(quick, 0.0, is_known_healthy=False).delay_s(0.0) == 0.05


def test_startup_time_doubles_after_each_consecutive_failure() -> None:
    check = replace(CHECK, interval_ns=SECOND_NS, start_period_ns=0, retries=2)

    def unhealthy_at(failures: int) -> float:
        health = HealthTracker(check, 0.0, is_known_healthy=False, failures=failures)
        return next(at + 0.5 for at in range(10**6) if probes(health, (at + 0.5, "no")) == [BAD])

    assert [unhealthy_at(failures) for failures in range(5)] == [2.5, 5.5, 11.5, 23.5, 47.5]
    assert unhealthy_at(10**6) == 299.5
    # After the first success, the normal retry limit applies.
    health = HealthTracker(check, 0.0, is_known_healthy=False, failures=5)
    assert probes(health, (0.5, None), (1.5, "no"), (2.5, "no")) == [H, U, BAD]


def test_checks_must_fail_for_the_minimum_period_without_interruption() -> None:
    health = HealthTracker(CHECK, 0.0, is_known_healthy=True, min_failing_s=60.0)
    assert probes(health, *((10.0 * n, "no") for n in range(6)), (60.0, None)) == [U] * 6 + [H]
    assert probes(health, *((70.0 + 10 * n, "no") for n in range(7))) == [U] * 6 + [BAD]


def test_one_long_check_does_not_replace_the_retries() -> None:
    health = HealthTracker(CHECK, 0.0, is_known_healthy=True, min_failing_s=60.0)
    assert health.record_result("timed out", 600.0) is U


def test_delay_of_first_check_runs_from_the_start_of_the_process() -> None:
    health = HealthTracker(CHECK, 0.0, is_known_healthy=False)
    assert [health.first_delay_s(now) for now in (0.0, 0.05, 0.5, 60.0)] == [0.1, 0.05, 0.0, 30.0]
    assert HealthTracker(CHECK, 0.0, is_known_healthy=True).first_delay_s(0.5) == 30.0
