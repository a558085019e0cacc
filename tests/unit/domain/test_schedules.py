"""Tests for cron schedules, which follow the rules of Debian's cron for DST changes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.spec.schedules import check_schedule, check_zone, next_run, next_run_ns
from skep.errors import Rejected
from tests.support.conformance import load_cases

REFERENCE_CASES = load_cases("cron")
DUE = [case for case in REFERENCE_CASES if "runs" in case]
REJECTED = [case for case in REFERENCE_CASES if "runs" not in case]


def name_of(case: dict[str, Any]) -> str:
    return str(case["name"])


def validate(cron: str, zone: str) -> None:
    check_schedule(cron)
    check_zone(zone)


def test_all_reference_cases_are_loaded() -> None:
    assert (len(DUE), len(REJECTED)) == (84, 35)


@pytest.mark.host
@pytest.mark.parametrize("case", DUE, ids=name_of)
def test_next_runs_match_reference(case: dict[str, Any]) -> None:
    validate(case["cron"], case["zone"])
    for time in (case["after"], *case["runs"]):
        written = datetime.fromisoformat(time)
        if written.astimezone(ZoneInfo(case["zone"])).utcoffset() != written.utcoffset():
            pytest.skip(
                f"the UTC offset of {case['zone']} at {time} has changed since the case was "
                "recorded"
            )
    after = datetime.fromisoformat(case["after"])
    at_ns = int(after.timestamp()) * 1_000_000_000 + after.microsecond * 1000
    for expected in case["runs"]:
        run_ns = next_run_ns(case["cron"], case["zone"], at_ns)
        assert run_ns is not None
        assert datetime.fromtimestamp(run_ns // 1_000_000_000, UTC).isoformat() == (
            datetime.fromisoformat(expected).astimezone(UTC).isoformat()
        )
        at_ns = run_ns


@pytest.mark.parametrize("case", REJECTED, ids=name_of)
def test_invalid_reference_case_is_rejected(case: dict[str, Any]) -> None:
    with pytest.raises(Rejected):
        validate(case["cron"], case["zone"])


@pytest.mark.parametrize(
    ("cron", "message"),
    [
        ("0 22-2 * * *", "range 22-2 is reversed; use 22-23,0-2"),
        ("0 0 * * fri-mon", "range fri-mon is reversed; use 5-7,1"),
        ("0 0 * * sat-sun", "range sat-sun is reversed; use 6-7"),
        ("0 0 * nov-feb *", "range nov-feb is reversed; use 11-12,1-2"),
        (
            "0 0 * * 1#6",
            "invalid value 1#6 for days of the week: must consist of the digits 0 to 9",
        ),
        ("0 0 L/2 * *", "invalid value L/2 for days: must consist of the digits 0 to 9"),
        ("0 0 * * fril", "fril: names must have three letters, such as fri"),
        ("@every 5m", "@every is not supported; use */5 * * * * for every 5 minutes"),
        ("1," * 200, "must be at most 200 characters"),
        (
            f"{'9' * 50} * * * *",
            f"invalid value {'9' * 50} for minutes: must consist of the digits 0 to 9",
        ),
    ],
)
def test_error_suggests_valid_syntax(cron: str, message: str) -> None:
    with pytest.raises(Rejected) as caught:
        check_schedule(cron)
    assert str(caught.value) == message


@pytest.mark.parametrize("zone", ["Europe", "right/UTC", "posix/UTC", "zone.tab", "+01:00", "/etc"])
def test_invalid_time_zone_is_rejected(zone: str) -> None:
    with pytest.raises(Rejected):
        check_zone(zone)


# DST transitions: by an hour, by half an hour, at 2:45, at midnight, and by two hours.
CHANGES = [
    ("Europe/Berlin", "2026-03-29T01:00Z"),
    ("Europe/Berlin", "2026-10-25T01:00Z"),
    ("Australia/Lord_Howe", "2026-10-03T15:30Z"),
    ("Australia/Lord_Howe", "2026-04-04T15:00Z"),
    ("Pacific/Chatham", "2026-09-26T14:00Z"),
    ("Pacific/Chatham", "2026-04-04T14:00Z"),
    ("America/Havana", "2025-03-09T05:00Z"),
    ("America/Havana", "2025-11-02T05:00Z"),
    ("Antarctica/Troll", "2026-03-29T01:00Z"),
    ("Antarctica/Troll", "2026-10-25T01:00Z"),
]
MINUTES = st.sampled_from(["*", "*/7", "*/30", "0", "15", "45", "0,40", "10-50/20"])
HOURS = st.sampled_from(["*", "*/2", "0", "1", "2", "3", "1-4", "23,2"])


def reference_next_run(cron: str, zone: str, after: datetime) -> datetime:
    """Find the next run by checking every minute. Slow, but simple."""
    zone_info = ZoneInfo(zone)

    def matches(wall: datetime) -> bool:
        return next(CronSim(cron, wall - timedelta(seconds=1))) == wall

    has_wildcard = any(field.startswith("*") for field in cron.split()[:2])
    at = after.replace(second=0)
    while True:
        at += timedelta(minutes=1)
        wall = at.astimezone(zone_info).replace(tzinfo=None, fold=0)
        before = (at - timedelta(minutes=1)).astimezone(zone_info).replace(tzinfo=None, fold=0)
        if has_wildcard:
            if matches(wall):
                return at
        elif wall > before:
            is_first = not at.astimezone(zone_info).fold
            skipped = (wall - before) // timedelta(minutes=1)
            elapsed = [before + timedelta(minutes=number + 1) for number in range(skipped)]
            if is_first and any(matches(time) for time in elapsed):
                return at


@pytest.mark.slow
@given(st.sampled_from(CHANGES), MINUTES, HOURS, st.integers(-240, 240))
def test_dst_transitions_match_reference(
    change: tuple[str, str], minute: str, hour: str, start: int
) -> None:
    zone, change_at = change
    cron = f"{minute} {hour} * * *"
    after = datetime.fromisoformat(change_at) + timedelta(minutes=start)
    assert next_run(cron, zone, after) == reference_next_run(cron, zone, after)


WORDS = st.text("0123456789*/,-#LWHh?@ sunmojajfri", max_size=24)


@pytest.mark.slow
@given(WORDS | st.builds(" ".join, st.lists(st.text("0123*/,-#L", min_size=1), min_size=5)))
def test_arbitrary_text_is_rejected_or_has_a_next_run(text: str) -> None:
    try:
        check_schedule(text)
    except Rejected:
        return
    assert next_run(text, "UTC", datetime(2026, 1, 1, tzinfo=UTC)) is not None
