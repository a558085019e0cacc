"""Packed batches give the same history as separate samples, also together with 0.4.0."""

from __future__ import annotations

import asyncio
import math
import zlib
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from skep.api import codec
from skep.domain.base import replace
from skep.domain.messages.history import (
    MEASURES,
    STEP_S,
    FollowHistoryRequest,
    HistoryReport,
    HistoryReportResponse,
    HistoryScope,
    PackedBatch,
    Sample,
    SampleBatch,
    Subject,
)
from skep.domain.samples import list_services, pack_batch, unpack_batch
from skep.manager.cluster.timeseries.adapters.database import Database
from skep.manager.cluster.timeseries.core.backlog import Backlog
from skep.manager.cluster.timeseries.core.minutes import MINUTE_S, NAME_LIMIT, POINTS, MinuteBuffer
from skep.manager.cluster.timeseries.core.retention import RangeQuery
from skep.runtime.env import real_env
from skep.worker.adapters.recorder import Recorder

START_S, MINUTES = 1_800_000_000, 4
PORT = Sample(subject=Subject.PORT, service="web", name="80", values=(1.0, 2.0, 3.0))
BATCH = SampleBatch(at_s=START_S, samples=(PORT,))
PACKED = pack_batch(BATCH)


@pytest.mark.parametrize("seed", range(10))
def test_queries_return_the_last_sample_of_each_series_and_time(seed: int, tmp_path: Path) -> None:
    rng, buffer, steps = Random(seed), MinuteBuffer(), MINUTES * POINTS
    series = [(subject, name) for subject in (Subject.TASK, Subject.PORT) for name in "123"]
    expected = defaultdict[tuple[Subject, str], dict[int, tuple[float, ...]]](dict)
    current = series
    with closing(Database(tmp_path / "db")) as database:
        for step in range(steps):
            if rng.random() < 0.1:
                current = rng.choices(series, k=rng.randrange(8))
            for _ in range(rng.choice((0, 1, 1, 1, 2))):
                samples = []
                for subject, name in current:
                    values = tuple(float(rng.randrange(100)) for _ in MEASURES[subject])
                    samples.append(Sample(subject=subject, service="web", name=name, values=values))
                    expected[subject, name][step] = values
                batch = SampleBatch(at_s=START_S + step * STEP_S, samples=tuple(samples))
                buffer.ingest("n1", [pack_batch(batch)])
            # Some minutes are written in parts, and the last one is never written.
            if step == steps - POINTS - 1 or (step < steps - POINTS and rng.random() < 0.05):
                database.write(buffer.pop_complete(START_S + 10 * MINUTE_S))
        assert expected
        for (subject, name), samples_by_step in expected.items():
            is_task = subject is Subject.TASK
            scope = HistoryScope.TASKS if is_task else HistoryScope.PORTS
            label = f"web.{name}" if is_task else f"web:{name}"
            for size in (1, POINTS):
                query = RangeQuery(scope, (label,), START_S, steps // size, size * STEP_S)
                for measure, column in enumerate(database.read(query, buffer.all())[label]):
                    sums = defaultdict[int, float](float)
                    for step, values in samples_by_step.items():
                        sums[step // size] += values[measure] / size
                    points = [sums.get(index, math.nan) for index in range(query.steps)]
                    assert column == pytest.approx(points, nan_ok=True)


@pytest.mark.parametrize(
    "batch",
    [
        replace(PACKED, values=PACKED.values[:-1]),
        replace(PACKED, values=PACKED.values * 2),
        replace(PACKED, series=PACKED.series + "port"),
        replace(PACKED, series=PACKED.series + "port\0"),
        replace(PACKED, series=PACKED.series.replace("port", "unknown")),
        replace(PACKED, series=PACKED.series.replace("web", "w" * NAME_LIMIT)),
    ],
)
def test_invalid_batch_is_neither_stored_nor_replicated(batch: PackedBatch) -> None:
    buffer = MinuteBuffer()
    buffer.ingest("n1", [PACKED])
    before = buffer.all()
    for at_s in (START_S, START_S + MINUTE_S):
        assert buffer.ingest("n1", [replace(batch, at_s=at_s)]) == (PackedBatch(at_s=at_s),)
    assert buffer.all() == before


def test_a_name_cannot_affect_other_samples() -> None:
    forged = replace(PORT, service="failure\0web")
    assert pack_batch(replace(BATCH, samples=(forged, PORT))) == PACKED
    named = pack_batch(replace(BATCH, samples=(replace(PORT, service="failure"),)))
    assert list_services(named, Subject.FAILURE) == set()


def test_reports_are_replicated_to_and_from_0_4_0() -> None:
    leader, follower = Backlog("m1"), Backlog("m2")
    leader.add("n1", (PACKED,), now=0.0)
    old = leader.respond(FollowHistoryRequest())
    assert codec.decode(HistoryReport, zlib.decompress(old.reports[0].data)).batches == (BATCH,)
    new = leader.respond(follower.request())
    assert new.reports[0].batches == (PACKED,)
    assert follower.merge(old, now=0.0) == list(new.reports)


@pytest.mark.parametrize("accepts_packed", [False, True])
def test_a_manager_of_either_version_receives_each_batch_once(accepts_packed: bool) -> None:
    received: list[SampleBatch] = []

    class Managers:
        async def call(self, method: str, report: HistoryReport, kind: Any) -> Any:
            received.extend(report.batches)
            if accepts_packed:
                received.extend(map(unpack_batch, report.packed_batches))
            return HistoryReportResponse(accepts_packed=accepts_packed)

    async def report() -> None:
        recorder = Recorder(real_env("n1", None, None), Managers(), None)  # type: ignore[arg-type]
        recorder._batches.append(PACKED)
        await recorder._report()
        await recorder._report()

    asyncio.run(report())
    assert received == [BATCH]
