"""The history on disk: sums, steps, and what is deleted."""

from __future__ import annotations

import math
from array import array
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.messages.history import (
    MEASURES,
    Annotation,
    HistoryOf,
    Sample,
    SampleBatch,
    Subject,
)
from skep.manager.timeseries.adapters import database as module
from skep.manager.timeseries.adapters.database import Database
from skep.manager.timeseries.core.minutes import LATE_S, MINUTE_S, Minute, MinuteBuffer, SeriesKey
from skep.manager.timeseries.core.retention import HOUR_S, QUARTER_S, RETENTION_S, RangeQuery

# The beginning of a quarter of an hour.
START_S = 1_800_000_000 // QUARTER_S * QUARTER_S
CPU, MEMORY = 0, 1


def reading(service: str, slot: str, cpu: float) -> Sample:
    values = (cpu, 100.0, *(0.0,) * (len(MEASURES[Subject.TASK]) - 2))
    return Sample(subject=Subject.TASK, service=service, name=slot, values=values)


def minutes(
    *readings: Sample, node: str = "n1", first_s: int = START_S, last_s: int = START_S + MINUTE_S
) -> list[Minute]:
    """The same readings at each moment from the first until before the last time."""
    found = MinuteBuffer()
    found.ingest(node, (SampleBatch(at_s=at, samples=readings) for at in range(first_s, last_s, 5)))
    return list(found.all())


def ask(of: HistoryOf, *names: str, steps: int = 1, step_s: int = MINUTE_S) -> RangeQuery:
    return RangeQuery(of, names, START_S, steps, step_s)


@pytest.fixture
def history(tmp_path: Path) -> Database:
    return Database(tmp_path / "history.db")


def test_a_services_tasks_count_together_wherever_they_run(history: Database) -> None:
    history.write(minutes(reading("web", "1", 0.5), reading("web", "2", 0.25)))
    history.write(minutes(reading("web", "3", 1.0), reading("db", "1", 2.0), node="n2"))
    for step_s, steps in ((MINUTE_S, 1), (5, 12), (30, 2)):
        found = history.read(ask(HistoryOf.SERVICES, steps=steps, step_s=step_s))
        assert {name: columns[CPU] for name, columns in found.items()} == {
            "web": pytest.approx([1.75] * steps),
            "db": pytest.approx([2.0] * steps),
        }
        assert found["web"][MEMORY] == pytest.approx([300.0] * steps)
    [(name, columns)] = history.read(ask(HistoryOf.TASKS, "web.3")).items()
    assert name == "web.3"
    assert columns[CPU] == pytest.approx([1.0])


def test_a_measure_that_a_node_does_not_count_stays_unknown(history: Database) -> None:
    known = reading("web", "1", 0.5)
    place = MEASURES[Subject.TASK].index("received")
    values = (*known.values[:place], math.nan, *known.values[place + 1 :])
    history.write(minutes(replace(known, values=values)))
    for step_s in (MINUTE_S, 5):
        for of in (HistoryOf.SERVICES, HistoryOf.TASKS):
            [columns] = history.read(ask(of, step_s=step_s)).values()
            assert columns[CPU] == pytest.approx([0.5])
            assert math.isnan(columns[place][0])


def test_what_is_not_on_disk_yet_counts(history: Database) -> None:
    history.write(minutes(reading("web", "1", 1.0)))
    recent = minutes(
        reading("web", "1", 3.0), first_s=START_S + MINUTE_S, last_s=START_S + 2 * MINUTE_S
    )
    found = history.read(ask(HistoryOf.SERVICES, "web", steps=3), recent)
    assert found["web"][CPU][:2] == pytest.approx([1.0, 3.0])
    assert math.isnan(found["web"][CPU][2])


def test_a_minute_in_which_a_manager_was_started_again_is_one(tmp_path: Path) -> None:
    middle_s = START_S + 30
    Database(tmp_path / "db").write(minutes(reading("web", "1", 1.0), last_s=middle_s))
    again = Database(tmp_path / "db")
    again.write(minutes(reading("web", "1", 1.0), first_s=middle_s))
    assert again.read(ask(HistoryOf.SERVICES))["web"][CPU] == pytest.approx([1.0])
    points = again.read(ask(HistoryOf.SERVICES, steps=12, step_s=5))["web"][CPU]
    assert points == pytest.approx([1.0] * 12)


def test_old_minutes_live_on_as_quarters_and_those_for_two_weeks(history: Database) -> None:
    for number in range(15):
        first_s = START_S + number * MINUTE_S
        cpu = float(number % 3)
        history.write(minutes(reading("web", "1", cpu), first_s=first_s, last_s=first_s + MINUTE_S))
    history.downsample(START_S + QUARTER_S)
    quarter = ask(HistoryOf.SERVICES, step_s=QUARTER_S)
    assert history.read(quarter)["web"][CPU] == pytest.approx([1.0])
    history.downsample(START_S + 3 * HOUR_S)
    assert history.read(ask(HistoryOf.SERVICES)) == {}
    assert history.read(quarter)["web"][CPU] == pytest.approx([1.0])
    tasks = history.read(ask(HistoryOf.TASKS, step_s=QUARTER_S))
    assert tasks["web.1"][CPU] == pytest.approx([1.0])
    history.downsample(START_S + RETENTION_S + HOUR_S)
    assert history.read(quarter) == {}


def test_a_large_history_loses_its_oldest_days(
    history: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = START_S + 10 * 24 * HOUR_S
    for at_s in (START_S, now_s - HOUR_S):
        history.write(minutes(reading("web", "1", 1.0), first_s=at_s, last_s=at_s + MINUTE_S))
        history.downsample(at_s + HOUR_S)
    monkeypatch.setattr(module, "SIZE_LIMIT_BYTES", 1)
    history.downsample(now_s)
    question = RangeQuery(HistoryOf.SERVICES, (), START_S, 960, QUARTER_S)
    points = history.read(question)["web"][CPU]
    assert [place for place, each in enumerate(points) if each == each] == [956]


def test_a_damaged_file_is_set_aside(tmp_path: Path) -> None:
    path = tmp_path / "history.db"
    path.write_bytes(b"not a database, and longer than its header" * 100)
    history = Database(path)
    history.write(
        minutes(reading("web", "1", 1.0)), [Annotation(at_s=1, what="crash", text="exit 1")]
    )
    assert history.marks(0) == (Annotation(at_s=1, what="crash", text="exit 1"),)
    assert (tmp_path / "history.db.damaged").exists()


def test_minutes_end_when_all_nodes_have_reported() -> None:
    found = MinuteBuffer()
    found.ingest("n1", [SampleBatch(at_s=START_S, samples=(reading("web", "1", 1.0),))])
    assert found.pop_complete(START_S + MINUTE_S + LATE_S - 1) == []
    [minute] = found.pop_complete(START_S + MINUTE_S + LATE_S)
    assert minute.series == SeriesKey(Subject.TASK, "n1", "web", "1")
    assert found.pop_complete(START_S + HOUR_S) == []


def test_readings_of_another_release_are_left_out() -> None:
    found = MinuteBuffer()
    odd = Sample(subject=Subject.TASK, service="web", name="1", values=(1.0, 2.0))
    found.ingest("n1", [SampleBatch(at_s=START_S, samples=(odd,))])
    assert not list(found.all())


def test_averages_count_times_without_readings_as_unused() -> None:
    half = minutes(reading("web", "1", 1.0), last_s=START_S + 30)[0]
    assert half.averages()[CPU] == pytest.approx(0.5)
    assert isinstance(half.points, array)
