"""Tests for benchmark result rows and their output."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterable

import pytest

from bench import machine
from bench.report import (
    MISSED,
    Effort,
    Recorded,
    Row,
    against,
    at_most,
    failed,
    percentile,
    run,
    seconds,
    skipped,
)

SWARM = Recorded(17.9, "Docker Swarm, another day")


def rows(effort: Effort) -> Iterable[Row]:
    yield at_most("slow", "s", 4.0, 3.0, SWARM)
    yield against("beside", "s", 3.0, ("by hand", 2.0), 2.0)
    yield Row("trials", "", effort.select(20.0, 5.0, 1.0))


def run_benchmark(monkeypatch: pytest.MonkeyPatch, *flags: str) -> int:
    monkeypatch.setattr(sys, "argv", ["bench", *flags])
    monkeypatch.setattr(machine, "alone", contextlib.nullcontext)
    with pytest.raises(SystemExit) as exit_info:
        run("none", "no text", rows)
    assert isinstance(exit_info.value.code, int)
    return exit_info.value.code


def test_json_output(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_benchmark(monkeypatch, "--json", "--quick") == MISSED
    slow, compared, trials = map(json.loads, capsys.readouterr().out.splitlines())
    assert slow == {
        "metric": "slow",
        "unit": "s",
        "skep": 4.0,
        "peer_name": "recorded",
        "peer": 17.9,
        "ratio": None,
        "aim": "<= 3",
        "is_ok": False,
        "note": "Docker Swarm, another day",
        "median_ratio": None,
    }
    assert (compared["peer_name"], compared["ratio"], compared["is_ok"]) == ("by hand", 1.5, True)
    assert (trials["skep"], trials["is_ok"]) == (5.0, None)


def test_once_ignores_targets_but_not_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_benchmark(monkeypatch, "--once") == 0
    unavailable, broken = skipped("a", "no wrk"), failed("b", ValueError("gone"))
    assert (unavailable.is_broken, broken.is_broken) == (False, True)


def test_table_output(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    run_benchmark(monkeypatch)
    head, *lines = capsys.readouterr().out.splitlines()
    columns = ["metric", "unit", "skep", "peer_name", "peer", "ratio", "aim", "ok", "note"]
    assert head.split() == columns
    expected = "slow s 4 recorded 17.9 - <= 3 NO Docker Swarm, another day"
    assert lines[0].split() == expected.split()


def test_seconds_reports_median_and_p90() -> None:
    times = [float(number) for number in range(20)]
    median, p90 = seconds("it", times, 18.0, SWARM)
    assert (median.metric, median.skep, median.is_ok) == ("it, median of 20", 10.0, None)
    assert (p90.metric, p90.skep, p90.is_ok) == ("it, p90", 18.0, True)
    assert (p90.peer, p90.ratio) == (17.9, None)
    assert percentile([3.0], 0.9) == 3.0
