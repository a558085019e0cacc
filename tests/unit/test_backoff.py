"""Tests for exponential backoff."""

import pytest

from skep.runtime.backoff import backoff_delay, next_delay

DAY_S = 24 * 3600


def test_delay_doubles_up_to_the_maximum() -> None:
    delays = [backoff_delay(retries, 0.5, 5.0) for retries in range(6)]
    assert delays == [0.5, 1.0, 2.0, 4.0, 5.0, 5.0]


def test_negative_retry_count_yields_the_initial_delay() -> None:
    assert backoff_delay(-3, 0.5, 5.0) == 0.5


def test_maximum_also_caps_the_initial_delay() -> None:
    assert backoff_delay(0, 9.0, 5.0) == 5.0


@pytest.mark.parametrize("retries", [1023, 1024, 1100, 10**6, 10**400])
def test_large_retry_count_does_not_overflow(retries: int) -> None:
    assert backoff_delay(retries, 0.05, 1.0) == 1.0


@pytest.mark.slow
def test_both_functions_agree_throughout_a_day_long_outage() -> None:
    elapsed_s, retries, delay_s = 0.0, 0, 0.05
    while elapsed_s < DAY_S:
        assert backoff_delay(retries, 0.05, 1.0) == delay_s
        elapsed_s += delay_s
        retries += 1
        delay_s = next_delay(delay_s, 1.0)
    assert delay_s == 1.0


def test_minimum_follows_an_immediate_retry() -> None:
    assert next_delay(0.0, 1.0, minimum=0.05) == 0.05
    assert next_delay(0.05, 1.0, minimum=0.05) == 0.1


def test_custom_growth_factor() -> None:
    assert next_delay(2.0, 10.0, factor=1.5) == 3.0
    assert next_delay(8.0, 10.0, factor=1.5) == 10.0
