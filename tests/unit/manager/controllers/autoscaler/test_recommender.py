"""Tests of the rules that turn load into a replica count."""

from __future__ import annotations

import itertools

import pytest

from bench import autoscale as bench
from bench.report import Effort
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.manager.controllers.autoscaler.core.recommender import (
    PERIOD_S,
    Metric,
    Recommender,
    Sample,
)
from skep.manager.controllers.autoscaler.core.samples import sum_cpu


def rate(total: float, *, is_complete: bool = True) -> Sample:
    return Sample(Metric.REQUESTS, total, 70.0, is_complete)


class Scaled:
    """A service that follows the recommendations."""

    def __init__(self, replicas: int) -> None:
        self.replicas = replicas
        self._recommender = Recommender(AutoscaleSpec(max_replicas=50))
        self._clock = itertools.count(0.0, PERIOD_S)

    def run(self, seconds: float, *samples: Sample, ready: int = 0) -> int:
        for _ in range(int(seconds / PERIOD_S)):
            self.replicas, _ = self._recommender.recommend(
                next(self._clock), samples, current=self.replicas, ready=ready or self.replicas
            )
        return self.replicas


@pytest.mark.parametrize(("total", "expected"), [(300, 4), (320, 5), (400, 8), (1400, 20)])
def test_tolerance_and_surge(total: float, expected: int) -> None:
    assert Scaled(4).run(5, rate(total)) == expected


def test_starting_replicas_count_toward_a_surge() -> None:
    service = Scaled(3)
    assert service.run(120, rate(300), ready=3) == 6
    assert service.run(5, rate(600)) == 12


def test_queue_does_not_surge() -> None:
    assert Scaled(4).run(5, Sample(Metric.QUEUE, 60, 10)) == 6


def test_scales_down_to_the_highest_need_of_the_delay() -> None:
    service = Scaled(8)
    assert service.run(100, rate(300)) == 8
    assert service.run(200, rate(0)) == 8
    assert service.run(10, rate(0)) == 5
    assert service.run(130, rate(0)) == 1


def test_gap_in_any_metric_pauses_the_delay() -> None:
    service, idle = Scaled(8), Sample(Metric.CPU, 0.0, 0.5)
    assert service.run(200, idle, rate(0)) == 8
    assert service.run(3600, idle, rate(0, is_complete=False)) == 8
    assert service.run(100, idle, rate(0)) == 8
    assert service.run(10, idle, rate(0)) == 1


def test_gap_does_not_dilute_the_average() -> None:
    service = Scaled(8)
    service.run(300, rate(0))
    service.run(60, rate(0, is_complete=False))
    assert service.run(10, rate(550)) == 8


def test_partial_data_can_scale_up() -> None:
    assert Scaled(4).run(5, rate(340, is_complete=False)) == 5


def test_manual_count_lasts_until_the_load_disagrees() -> None:
    service = Scaled(8)
    service.run(60, rate(100))
    service.replicas = 2
    assert service.run(600, rate(100)) == 2
    service.replicas = 9
    assert service.run(300, rate(100)) == 9
    assert service.run(10, rate(100)) == 2


def test_startup_cpu_counts_no_more_than_a_warm_task() -> None:
    assert sum_cpu([0.25, 0.75], [4.0, 0.25]) == 1.75
    assert sum_cpu([], [4.0]) == 0


def test_load_step_is_served_better_than_by_the_hpa() -> None:
    skep = bench.average(bench.PATTERNS["step"], bench.Skep, Effort.QUICK)
    hpa = bench.average(bench.PATTERNS["step"], bench.Hpa, Effort.QUICK)
    assert skep.unserved <= 0.6 * hpa.unserved
    assert skep.cost <= 1.05 * hpa.cost
