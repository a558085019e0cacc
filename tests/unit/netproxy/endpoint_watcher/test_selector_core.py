"""Tests for manager selection and failover."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.address import KnownManagers
from skep.netproxy.endpoint_watcher.core.selector import (
    FIRST_BACKOFF_S,
    LONGEST_BACKOFF_S,
    SILENCE_LIMIT_S,
    CloseStream,
    DeadlineReached,
    Dial,
    Effect,
    Event,
    FrameReceived,
    ManagerSelector,
    SetDeadline,
    StreamFailed,
)


class Driver:
    def __init__(self, *managers: str, seed: int = 0) -> None:
        self.core = ManagerSelector(KnownManagers(managers or ("m1",)), random.Random(seed))

    def __call__(self, event: Event) -> list[Effect]:
        return self.core.step(event)


def backoff_delay(effects: list[Effect], now: float) -> float:
    [leave, deadline] = effects
    assert isinstance(leave, CloseStream)
    assert isinstance(deadline, SetDeadline)
    return deadline.at - now


def test_connects_immediately() -> None:
    assert Driver()(DeadlineReached(10.0)) == [Dial(1, "m1"), SetDeadline(10.0 + SILENCE_LIMIT_S)]


def test_fails_over_after_a_jittered_delay() -> None:
    driver = Driver("m1", "m2", "m3")
    [first, _] = driver(DeadlineReached(10.0))
    assert isinstance(first, Dial)
    delay_s = backoff_delay(driver(StreamFailed(11.0, 1, "gone")), 11.0)
    assert FIRST_BACKOFF_S / 2 <= delay_s <= FIRST_BACKOFF_S
    assert driver(DeadlineReached(11.0)) == [SetDeadline(11.0 + delay_s)]  # too early
    [second, _] = driver(DeadlineReached(11.0 + delay_s))
    assert isinstance(second, Dial)
    assert second.number == 2
    assert second.address != first.address


def test_delay_grows_and_resets_after_a_useful_message() -> None:
    driver = Driver("m1", "m2")
    driver(DeadlineReached(0.0))
    delays = []
    for number in range(1, 12):
        delays.append(backoff_delay(driver(StreamFailed(0.0, number, "refused")), 0.0))
        driver(DeadlineReached(100.0))
    for attempt, delay_s in enumerate(delays):
        longest_s = min(FIRST_BACKOFF_S * 2**attempt, LONGEST_BACKOFF_S)
        assert longest_s / 2 <= delay_s <= longest_s
    driver(FrameReceived(100.0, 12))
    assert backoff_delay(driver(StreamFailed(101.0, 12, "gone")), 101.0) <= FIRST_BACKOFF_S


def test_idle_stream_is_closed_unless_a_frame_arrives_before_the_deadline() -> None:
    driver = Driver("m1", "m2")
    driver(DeadlineReached(0.0))
    driver(FrameReceived(4.0, 1))
    assert driver(DeadlineReached(6.0)) == [SetDeadline(10.0)]
    [leave, wait] = driver(DeadlineReached(10.0))
    assert leave == CloseStream(1, "no frame received for 6.0 s")
    assert isinstance(wait, SetDeadline)


def test_failed_stream_is_closed() -> None:
    driver = Driver("m1", "m2")
    driver(DeadlineReached(0.0))
    [leave, _] = driver(StreamFailed(1.0, 1, "a gap"))
    assert leave == CloseStream(1, "a gap")


@pytest.mark.parametrize("event", [StreamFailed(3.0, 1, "x"), FrameReceived(3.0, 1)])
def test_events_of_earlier_streams_are_ignored(event: Event) -> None:
    driver = Driver("m1", "m2")
    driver(DeadlineReached(0.0))
    driver(StreamFailed(1.0, 1, "gone"))
    assert driver(event) == []
    driver(DeadlineReached(2.0))
    assert driver(event) == []


def test_first_choice_is_spread_over_all_managers() -> None:
    first = set()
    for seed in range(50):
        [dial, _] = Driver("m1", "m2", "m3", seed=seed)(DeadlineReached(0.0))
        assert isinstance(dial, Dial)
        first.add(dial.address)
    assert first == {"m1", "m2", "m3"}


@given(st.lists(st.sampled_from(["frame", "failed", "deadline"]), max_size=60), st.integers())
def test_there_is_always_a_next_deadline(names: list[str], seed: int) -> None:
    """No order of events leaves the selector without a timer."""
    driver = Driver("m1", "m2", seed=seed)
    now, deadline = 0.0, 0.0
    effects = driver(DeadlineReached(now))
    for name in names:
        now += 0.5
        for effect in effects:
            if isinstance(effect, SetDeadline):
                deadline = effect.at
        number = driver.core.number
        match name:
            case "frame":
                effects = driver(FrameReceived(now, number))
            case "failed":
                effects = driver(StreamFailed(now, number, ""))
            case _:
                now = max(now, deadline)
                effects = driver(DeadlineReached(now))
                assert any(isinstance(effect, SetDeadline) for effect in effects)


def test_follows_announced_managers_and_falls_back_to_the_configured_ones() -> None:
    driver = Driver("m1")
    driver(DeadlineReached(0.0))
    driver(FrameReceived(1.0, 1, ("m4", "m5")))
    now, tried = 1.0, []
    for number in range(1, 12):
        now += backoff_delay(driver(StreamFailed(now, number, "gone")), now)
        [dial, _] = driver(DeadlineReached(now))
        assert isinstance(dial, Dial)
        tried.append(dial.address)
    assert "m1" not in tried[:1]
    assert set(tried) == {"m1", "m4", "m5"}


def test_earlier_stream_does_not_change_the_managers() -> None:
    driver = Driver("m1")
    driver(DeadlineReached(0.0))
    [_, deadline] = driver(StreamFailed(1.0, 1, "gone"))
    assert isinstance(deadline, SetDeadline)
    assert driver(FrameReceived(1.0, 1, ("m4",))) == []
    [dial, _] = driver(DeadlineReached(deadline.at))
    assert isinstance(dial, Dial)
    assert dial.address == "m1"
