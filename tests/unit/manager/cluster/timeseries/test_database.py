"""The on-disk time series database: aggregation, downsampling and retention."""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.messages.history import (
    MEASURES,
    Annotation,
    HistoryScope,
    Sample,
    SampleBatch,
    Subject,
)
from skep.domain.samples import pack_batch
from skep.manager.cluster.timeseries.adapters import database as module
from skep.manager.cluster.timeseries.adapters.database import Database
from skep.manager.cluster.timeseries.core.minutes import (
    LATE_S,
    MINUTE_S,
    Block,
    MinuteBuffer,
    SeriesKey,
)
from skep.manager.cluster.timeseries.core.retention import (
    HOUR_S,
    QUARTER_S,
    RETENTION_S,
    RangeQuery,
)

# Aligned to a 15-minute boundary.
START_S = 1_800_000_000 // QUARTER_S * QUARTER_S
CPU, MEMORY = 0, 1


def task_sample(service: str, slot: str, cpu: float) -> Sample:
    values = (cpu, 100.0, *(0.0,) * (len(MEASURES[Subject.TASK]) - 2))
    return Sample(subject=Subject.TASK, service=service, name=slot, values=values)


def minutes(
    *samples: Sample, node: str = "n1", first_at_s: int = START_S, last_s: int = START_S + MINUTE_S
) -> list[Block]:
    """Return minutes with the same samples every 5 s, from `first_at_s` up to `last_s`."""
    buffer = MinuteBuffer()
    buffer.ingest(
        node,
        (pack_batch(SampleBatch(at_s=at, samples=samples)) for at in range(first_at_s, last_s, 5)),
    )
    return list(buffer.all())


def range_query(
    scope: HistoryScope, *names: str, steps: int = 1, step_s: int = MINUTE_S
) -> RangeQuery:
    return RangeQuery(scope, names, START_S, steps, step_s)


@pytest.fixture
def history(tmp_path: Path) -> Iterator[Database]:
    with closing(Database(tmp_path / "history.db")) as database:
        yield database


def test_tasks_of_a_service_are_summed_across_nodes(history: Database) -> None:
    history.write(minutes(task_sample("web", "1", 0.5), task_sample("web", "2", 0.25)))
    history.write(minutes(task_sample("web", "3", 1.0), task_sample("db", "1", 2.0), node="n2"))
    for step_s, steps in ((MINUTE_S, 1), (5, 12), (30, 2)):
        result = history.read(range_query(HistoryScope.SERVICES, steps=steps, step_s=step_s))
        assert {name: columns[CPU] for name, columns in result.items()} == {
            "web": pytest.approx([1.75] * steps),
            "db": pytest.approx([2.0] * steps),
        }
        assert result["web"][MEMORY] == pytest.approx([300.0] * steps)
    [(name, columns)] = history.read(range_query(HistoryScope.TASKS, "web.3")).items()
    assert name == "web.3"
    assert columns[CPU] == pytest.approx([1.0])


def test_unreported_measure_stays_nan(history: Database) -> None:
    sample = task_sample("web", "1", 0.5)
    index = MEASURES[Subject.TASK].index("received")
    values = (*sample.values[:index], math.nan, *sample.values[index + 1 :])
    history.write(minutes(replace(sample, values=values)))
    for step_s in (MINUTE_S, 5):
        for scope in (HistoryScope.SERVICES, HistoryScope.TASKS):
            [columns] = history.read(range_query(scope, step_s=step_s)).values()
            assert columns[CPU] == pytest.approx([0.5])
            assert math.isnan(columns[index][0])


def test_query_includes_minutes_not_yet_on_disk(history: Database) -> None:
    history.write(minutes(task_sample("web", "1", 1.0)))
    recent = minutes(
        task_sample("web", "1", 3.0), first_at_s=START_S + MINUTE_S, last_s=START_S + 2 * MINUTE_S
    )
    result = history.read(range_query(HistoryScope.SERVICES, "web", steps=3), recent)
    assert result["web"][CPU][:2] == pytest.approx([1.0, 3.0])
    assert math.isnan(result["web"][CPU][2])


def test_minute_split_by_a_restart_is_merged(tmp_path: Path) -> None:
    middle_s = START_S + 30
    with closing(Database(tmp_path / "db")) as database:
        database.write(minutes(task_sample("web", "1", 1.0), last_s=middle_s))
    reopened = Database(tmp_path / "db")
    reopened.write(minutes(task_sample("web", "1", 1.0), first_at_s=middle_s))
    assert reopened.read(range_query(HistoryScope.SERVICES))["web"][CPU] == pytest.approx([1.0])
    points = reopened.read(range_query(HistoryScope.SERVICES, steps=12, step_s=5))["web"][CPU]
    assert points == pytest.approx([1.0] * 12)
    reopened.close()


def test_old_minutes_are_downsampled_to_quarters_and_retained_for_two_weeks(
    history: Database,
) -> None:
    for number in range(15):
        first_at_s = START_S + number * MINUTE_S
        cpu = float(number % 3)
        history.write(
            minutes(
                task_sample("web", "1", cpu), first_at_s=first_at_s, last_s=first_at_s + MINUTE_S
            )
        )
    history.downsample(START_S + QUARTER_S)
    quarter = range_query(HistoryScope.SERVICES, step_s=QUARTER_S)
    assert history.read(quarter)["web"][CPU] == pytest.approx([1.0])
    history.downsample(START_S + 3 * HOUR_S)
    assert history.read(range_query(HistoryScope.SERVICES)) == {}
    assert history.read(quarter)["web"][CPU] == pytest.approx([1.0])
    tasks = history.read(range_query(HistoryScope.TASKS, step_s=QUARTER_S))
    assert tasks["web.1"][CPU] == pytest.approx([1.0])
    history.downsample(START_S + RETENTION_S + HOUR_S)
    assert history.read(quarter) == {}


def test_oversized_database_drops_its_oldest_days(
    history: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = START_S + 10 * 24 * HOUR_S
    for at_s in (START_S, now_s - HOUR_S):
        history.write(
            minutes(task_sample("web", "1", 1.0), first_at_s=at_s, last_s=at_s + MINUTE_S)
        )
        history.downsample(at_s + HOUR_S)
    monkeypatch.setattr(module, "SIZE_LIMIT_BYTES", 1)
    history.downsample(now_s)
    query = RangeQuery(HistoryScope.SERVICES, (), START_S, 960, QUARTER_S)
    points = history.read(query)["web"][CPU]
    assert [index for index, point in enumerate(points) if point == point] == [956]


def test_corrupt_file_is_quarantined(tmp_path: Path) -> None:
    path = tmp_path / "history.db"
    path.write_bytes(b"not a database, and longer than its header" * 100)
    history = Database(path)
    history.write(
        minutes(task_sample("web", "1", 1.0)), [Annotation(at_s=1, kind="crash", text="exit 1")]
    )
    assert history.marks(0) == (Annotation(at_s=1, kind="crash", text="exit 1"),)
    assert (tmp_path / "history.db.damaged").exists()
    history.close()


def test_minute_completes_after_grace_period_for_late_reports() -> None:
    buffer = MinuteBuffer()
    buffer.ingest(
        "n1", [pack_batch(SampleBatch(at_s=START_S, samples=(task_sample("web", "1", 1.0),)))]
    )
    assert buffer.pop_complete(START_S + MINUTE_S + LATE_S - 1) == []
    [minute] = buffer.pop_complete(START_S + MINUTE_S + LATE_S)
    assert list(minute.layout.spans) == [SeriesKey(Subject.TASK, "n1", "web", "1")]
    assert buffer.pop_complete(START_S + HOUR_S) == []


def test_samples_with_a_different_layout_are_ignored() -> None:
    buffer = MinuteBuffer()
    mismatched = Sample(subject=Subject.TASK, service="web", name="1", values=(1.0, 2.0))
    buffer.ingest("n1", [pack_batch(SampleBatch(at_s=START_S, samples=(mismatched,)))])
    assert not list(buffer.all())


def test_averages_treat_missing_samples_as_zero() -> None:
    half = minutes(task_sample("web", "1", 1.0), last_s=START_S + 30)[0]
    assert half.list_averages()[CPU] == pytest.approx(0.5)


def test_late_minute_is_added_to_a_quarter_that_was_already_downsampled(history: Database) -> None:
    for node, now_s in (("n1", START_S + QUARTER_S), ("n2", START_S + 2 * QUARTER_S)):
        history.write(minutes(task_sample("web", "1", 15.0), node=node))
        history.downsample(now_s)
    quarter = range_query(HistoryScope.SERVICES, step_s=QUARTER_S)
    assert history.read(quarter)["web"][CPU] == pytest.approx([2.0])


def test_series_without_a_complete_quarter_survives_downsampling(history: Database) -> None:
    history.write(minutes(task_sample("web", "1", 1.0)))
    history.downsample(START_S + 2 * MINUTE_S)
    assert history.read(range_query(HistoryScope.TASKS))["web.1"][CPU] == pytest.approx([1.0])


def test_last_hour_in_the_tables_of_0_4_0_is_kept(tmp_path: Path) -> None:
    with closing(Database(tmp_path / "db")) as database:
        database.write(minutes(task_sample("web", "1", 1.0)))
    with closing(sqlite3.connect(tmp_path / "db")) as old:
        for table in ("points", "minutes"):
            old.execute(f"CREATE TABLE {table} AS SELECT * FROM recent_{table}")
            old.execute(f"DROP TABLE recent_{table}")
    for _ in range(2):
        with closing(Database(tmp_path / "db")) as database:
            for step_s in (5, MINUTE_S):
                result = database.read(range_query(HistoryScope.SERVICES, step_s=step_s))
                assert result["web"][CPU] == pytest.approx([1.0])
