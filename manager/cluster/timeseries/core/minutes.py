"""Buffers samples and packs them into one-minute blocks.

Each block is a flat array of points for one series: all measures for each of the twelve sample
times, with NaN where there was no sample.
"""

from __future__ import annotations

import math
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from skep.domain.messages.history import (
    MEASURES,
    STEP_S,
    Sample,
    SampleBatch,
    Subject,
)

MINUTE_S = 60
POINTS = MINUTE_S // STEP_S
# Nodes report every ten seconds.
LATE_S = 30
# Maximum number of series that one node can report within `SERIES_PERIOD_S`. Each series costs
# memory, rows on disk, and time in every query. An account gets another series only while more
# are free than it already has.
SERIES_LIMITS: Mapping[Subject, int] = {
    Subject.TASK: 5000,
    Subject.NODE: 1,
    Subject.PORT: 2000,
    Subject.HOST: 2000,
    Subject.PROTOCOL: 2000,
    Subject.REVISION: 1000,
    Subject.FAILURE: 2000,
}
SERIES_PERIOD_S = 3600
# Maximum number of unwritten minutes per node. A series has up to three.
MINUTES_LIMIT = 20_000


class SeriesKey(NamedTuple):
    """Identifies a metrics source on a node. `node` is the node ID. See `Sample`."""

    subject: Subject | str
    node: str
    service: str = ""
    name: str = ""


class Minute(NamedTuple):
    """One minute of data points for a series, starting at `at_s`."""

    series: SeriesKey
    at_s: int
    points: array[float]

    def averages(self) -> list[float]:
        """Return each measure's average over the minute.

        Missing samples count as zero. A measure with no samples at all is NaN.
        """
        width = len(self.points) // POINTS
        sums = [sum(self.points[offset::width]) for offset in range(width)]
        if not math.isnan(sum(sums)):
            return [value / POINTS for value in sums]
        columns = (
            [value for value in self.points[offset::width] if value == value]
            for offset in range(width)
        )
        return [sum(column) / POINTS if column else math.nan for column in columns]


class MinuteBuffer:
    """A buffer of per-minute samples that have not been written to disk yet.

    `find_account` returns the account of a service's name, or "" if it has no limits.
    """

    def __init__(self, find_account: Callable[[str], str] = lambda service: "") -> None:
        self._find_account = find_account
        self._series_by_account: Counter[tuple[str, Subject, str]] = Counter()
        self._points: dict[tuple[int, SeriesKey], array[float]] = {}
        self._minutes_by_node: Counter[str] = Counter()
        self._series: defaultdict[tuple[str, Subject], set[SeriesKey]] = defaultdict(set)
        self._period = 0

    def ingest(self, node: str, batches: Iterable[SampleBatch]) -> tuple[SampleBatch, ...]:
        """Add a node's sample batches, and return them without the dropped samples.

        Samples are dropped if they have another version's format or exceed the node's limits.
        """
        accepted = []
        for batch in batches:
            samples = [sample for sample in batch.samples if self._add(node, batch.at_s, sample)]
            accepted.append(SampleBatch(at_s=batch.at_s, samples=tuple(samples)))
        return tuple(accepted)

    def _add(self, node: str, at_s: int, sample: Sample) -> bool:
        subject, width = sample.subject, len(sample.values)
        if width != len(MEASURES[subject]):
            return False
        series = SeriesKey(subject, node, sample.service, sample.name)
        key, index = (at_s // MINUTE_S * MINUTE_S, series), at_s % MINUTE_S // STEP_S
        points = self._points.get(key)
        if points is None:
            if self._minutes_by_node[node] >= MINUTES_LIMIT or not self._admit(subject, series):
                return False
            self._minutes_by_node[node] += 1
            points = self._points[key] = empty_points(width)
        points[index * width : (index + 1) * width] = array("f", sample.values)
        return True

    def _admit(self, subject: Subject, series: SeriesKey) -> bool:
        """Count a series toward the limits of its node and account. Return whether it fits."""
        known = self._series[series.node, subject]
        if series not in known:
            account = self._find_account(series.service) if series.service else ""
            key = series.node, subject, account
            if SERIES_LIMITS[subject] - len(known) <= self._series_by_account[key]:
                return False
            known.add(series)
            self._series_by_account[key] += bool(account)
        return True

    def pop_complete(self, now_s: int) -> list[Minute]:
        """Remove and return the completed one-minute blocks."""
        if self._period != now_s // SERIES_PERIOD_S:
            self._period = now_s // SERIES_PERIOD_S
            self._series.clear()
            self._series_by_account.clear()
        complete = [key for key in self._points if key[0] + MINUTE_S + LATE_S <= now_s]
        self._minutes_by_node -= Counter(series.node for _, series in complete)
        return [Minute(key[1], key[0], self._points.pop(key)) for key in complete]

    def all(self) -> Iterator[Minute]:
        """Return all buffered one-minute blocks, including incomplete blocks."""
        return (Minute(series, at_s, points) for (at_s, series), points in self._points.items())


def empty_points(width: int) -> array[float]:
    """Return the points array for a minute that has no samples."""
    return array("f", [math.nan]) * (POINTS * width)


def merge_points(old: Sequence[float], new: array[float]) -> array[float]:
    """Merge two sets of points for the same minute. `old` predates a manager restart."""
    if len(old) != len(new):
        return new
    return array("f", [was if now != now else now for was, now in zip(old, new, strict=True)])
