"""The rules of health tests, one by one."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.spec.service import HealthCheck
from skep.worker.core.health import Health, Verdict

CHECK = HealthCheck(
    test=("CMD", "check"),
    interval_ns=30 * SECOND_NS,
    timeout_ns=5 * SECOND_NS,
    retries=3,
    start_period_ns=10 * SECOND_NS,
    start_interval_ns=SECOND_NS,
)
H, U, BAD = Verdict.HEALTHY, Verdict.UNDECIDED, Verdict.UNHEALTHY


def probes(health: Health, *probes: tuple[float, str | None]) -> list[Verdict]:
    """Run probes that begin at these times, with these results."""
    found = []
    for began_at, complaint in probes:
        health.began(began_at)
        found.append(health.probed(complaint))
    return found


def fresh() -> Health:
    return Health(CHECK, 100.0, is_known_healthy=False)


def test_failures_within_the_start_period_do_not_count() -> None:
    health = fresh()
    assert probes(health, *((101.0 + n, "no") for n in range(9))) == [U] * 9
    assert probes(health, (130.0, "no"), (160.0, "no"), (190.0, "no")) == [U, U, BAD]


def test_a_test_that_began_within_the_start_period_does_not_count_whenever_it_ends() -> None:
    health = fresh()
    # It took its whole timeout, until after the period.
    assert probes(health, (109.9, "timed out after 5 s")) == [U]
    assert probes(health, (115.0, "no"), (145.0, "no")) == [U, U]


def test_after_the_first_success_the_start_period_is_over() -> None:
    health = fresh()
    assert health.delay_s(101.0) == 1.0
    assert probes(health, (101.0, None)) == [H]
    assert health.delay_s(101.5) == 30.0
    assert probes(health, (102.0, "no"), (103.0, "no"), (104.0, "no")) == [U, U, BAD]


def test_a_success_resets_earlier_failures() -> None:
    health = Health(CHECK, 0.0, is_known_healthy=True)
    run = ((1.0, "no"), (2.0, "no"), (3.0, None), (4.0, "no"), (5.0, "no"), (6.0, "no"))
    assert probes(health, *run) == [U, U, H, U, U, BAD]


def test_the_start_interval_is_for_the_start_period_only() -> None:
    health = fresh()
    assert [health.delay_s(now) for now in (101.0, 109.9, 110.0)] == [1.0, 1.0, 10.0]
    adopted = Health(CHECK, 100.0, is_known_healthy=True)
    assert adopted.delay_s(101.0) == 30.0


SLOW = HealthCheck(test=("CMD", "check"), interval_ns=600 * SECOND_NS, retries=1)


def test_the_first_test_comes_soon_after_the_start_however_long_the_interval() -> None:
    health, now, begun = Health(SLOW, 0.0, is_known_healthy=False), 0.0, []
    while now < 150.0:
        now += health.delay_s(now)
        assert probes(health, (now, "not up yet")) == [U]
        begun.append(now)
    assert begun == [0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 62.0, 92.0, 122.0, 152.0]
    assert probes(health, (now, None)) == [H]
    assert health.delay_s(now) == 600.0


def test_an_unhealthy_task_has_as_much_time_as_with_docker() -> None:
    health = Health(SLOW, 0.0, is_known_healthy=False)
    assert probes(health, (599.9, "no"), (600.0, "no")) == [U, BAD]


@pytest.mark.parametrize("start_period_s", [0, 5, 1200])
def test_a_long_start_interval_puts_off_no_first_test(start_period_s: int) -> None:
    slow = replace(
        SLOW, start_interval_ns=600 * SECOND_NS, start_period_ns=start_period_s * SECOND_NS
    )
    assert Health(slow, 0.0, is_known_healthy=False).delay_s(0.0) == 0.5


def test_a_short_interval_is_kept_from_the_start() -> None:
    quick = replace(SLOW, interval_ns=SECOND_NS // 10)
    assert Health(quick, 0.0, is_known_healthy=False).delay_s(0.0) == 0.1


def test_after_failures_in_a_row_each_task_has_twice_as_long_to_start() -> None:
    check = replace(CHECK, interval_ns=SECOND_NS, start_period_ns=0, retries=2)

    def ends_at(failures: int) -> float:
        health = Health(check, 0.0, is_known_healthy=False, failures=failures)
        return next(at + 0.5 for at in range(10**6) if probes(health, (at + 0.5, "no")) == [BAD])

    assert [ends_at(failures) for failures in range(5)] == [2.5, 5.5, 11.5, 23.5, 47.5]
    assert ends_at(10**6) == 299.5
    # Once it was healthy, it has as long as any other.
    health = Health(check, 0.0, is_known_healthy=False, failures=5)
    assert probes(health, (0.5, None), (1.5, "no"), (2.5, "no")) == [H, U, BAD]
