"""Buffers each node's samples in one-minute blocks.

A block keeps the values of each batch as they arrived. They are only separated by series when the
block is written or queried. The points of a series are then a flat array: all measures for each of
the twelve sample times, with NaN where there was no sample.
"""

from __future__ import annotations

import math
import struct
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.messages.history import STEP_S, PackedBatch, Subject
from skep.domain.samples import VALUE_BYTES, PackedSample, join_samples, split_samples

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
# Maximum length of a series' service and name together.
NAME_LIMIT = 300
_MISSING = array("f", [math.nan]).tobytes()


class SeriesKey(NamedTuple):
    """Identifies a metrics source on a node. `node` is the node ID. See `Sample`."""

    subject: Subject | str
    node: str
    service: str = ""
    name: str = ""


class Layout(NamedTuple):
    """The position of each series in the rows of a block. Consecutive blocks share it."""

    spans: Mapping[SeriesKey, slice]
    """The bytes of each series, in ascending order."""
    size_bytes: int = 0
    series: str | None = None
    """The `series` of the batches whose values are a complete row, if there are such batches."""

    def matches(self, batch: PackedBatch) -> bool:
        """Return whether the values of a batch are a complete row."""
        return batch.series == self.series and len(batch.values) == self.size_bytes


_NO_SERIES = Layout({})


class Block(NamedTuple):
    """One minute of a node's samples, starting at `at_s`. It is safe to read in another thread."""

    at_s: int
    node: str
    layout: Layout = _NO_SERIES
    rows: tuple[bytes, ...] = (b"",) * POINTS
    """The values at each sample time. A row omits the series that were added after it."""

    def get_points(self, series: SeriesKey) -> array[float]:
        """Return the points of one series."""
        span = self.layout.spans[series]
        missing = _pad(b"", span.stop - span.start)
        return array("f", b"".join([row[span] or missing for row in self.rows]))

    def list_points(self) -> list[bytes]:
        """Return the points of all series, as 32-bit floats in the order of the layout."""
        sizes = [f"{span.stop - span.start}s" for span in self.layout.spans.values()]
        split = struct.Struct("".join(sizes)).unpack
        rows = [split(_pad(row, self.layout.size_bytes)) for row in self.rows]
        return list(map(b"".join, zip(*rows, strict=True)))

    def list_averages(self) -> list[float]:
        """Return the `average_points` of all series, concatenated in the order of the layout."""
        return _average([array("f", _pad(row, self.layout.size_bytes)) for row in self.rows if row])

    def with_row(self, index: int, row: bytes) -> Block:
        """Return a copy with other values for one sample time."""
        rows = (*self.rows[:index], row, *self.rows[index + 1 :])
        return Block(self.at_s, self.node, self.layout, rows)


class MinuteBuffer:
    """A buffer of per-minute samples that have not been written to disk yet.

    `find_account` returns the account of a service's name, or "" if it has no limits.
    """

    def __init__(self, find_account: Callable[[str], str] = lambda service: "") -> None:
        self._find_account = find_account
        self._series_by_account: Counter[tuple[str, Subject, str]] = Counter()
        self._blocks: dict[tuple[int, str], Block] = {}
        # Each node's latest layout whose series were all admitted in this period.
        self._layouts: dict[str, Layout] = {}
        self._minutes_by_node: Counter[str] = Counter()
        self._series: defaultdict[tuple[str, Subject], set[SeriesKey]] = defaultdict(set)
        self._period = 0

    def ingest(self, node: str, batches: Iterable[PackedBatch]) -> tuple[PackedBatch, ...]:
        """Add a node's sample batches, and return them without the dropped samples.

        Samples are dropped if their batch is malformed or they exceed the node's limits.
        """
        return tuple([self._add(node, batch) for batch in batches])

    def _add(self, node: str, batch: PackedBatch) -> PackedBatch:
        at_s, index = batch.at_s // MINUTE_S * MINUTE_S, batch.at_s % MINUTE_S // STEP_S
        block = self._blocks.get((at_s, node)) or self._start_block(at_s, node, batch)
        if block.layout.matches(batch):
            # The backlog keeps the batch, so all batches share one copy of the names.
            row, batch = batch.values, replace(batch, series=block.layout.series)
        else:
            layout, samples = self._extend_layout(block, batch)
            values = bytearray(_pad(block.rows[index], layout.size_bytes))
            for series, sample in samples.items():
                values[layout.spans[series]] = sample.values
            row, batch = bytes(values), join_samples(batch.at_s, samples.values())
            if not block.layout.spans:
                layout = self._layouts[node] = layout._replace(series=batch.series)
            block = block._replace(layout=layout)
        if row:
            self._blocks[at_s, node] = block.with_row(index, row)
        return batch

    def _start_block(self, at_s: int, node: str, batch: PackedBatch) -> Block:
        """Return an empty block, with the node's previous layout if the batch still matches it."""
        layout = self._layouts.get(node, _NO_SERIES)
        count = self._minutes_by_node[node] + len(layout.spans)
        if count > MINUTES_LIMIT or not layout.matches(batch):
            return Block(at_s, node)
        self._minutes_by_node[node] = count
        return Block(at_s, node, layout)

    def _extend_layout(
        self, block: Block, batch: PackedBatch
    ) -> tuple[Layout, dict[SeriesKey, PackedSample]]:
        """Return a block's layout with a batch's new series, and the samples that are accepted."""
        node, layout = block.node, block.layout
        samples, added, end = {}, dict[SeriesKey, slice](), layout.size_bytes
        for sample in split_samples(batch):
            series = SeriesKey(sample.subject, node, sample.service, sample.name)
            if series not in layout.spans and series not in added:
                if (
                    len(series.service) + len(series.name) > NAME_LIMIT
                    or self._minutes_by_node[node] >= MINUTES_LIMIT
                    or not self._admit(sample.subject, series)
                ):
                    continue
                self._minutes_by_node[node] += 1
                span = added[series] = slice(end, end + len(sample.values))
                end = span.stop
            samples[series] = sample
        return Layout({**layout.spans, **added}, end) if added else layout, samples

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

    def pop_complete(self, now_s: int) -> list[Block]:
        """Remove and return the completed one-minute blocks."""
        if self._period != now_s // SERIES_PERIOD_S:
            self._period = now_s // SERIES_PERIOD_S
            self._series.clear()
            self._series_by_account.clear()
            self._layouts.clear()
        complete = [key for key in self._blocks if key[0] + MINUTE_S + LATE_S <= now_s]
        blocks = [self._blocks.pop(key) for key in complete]
        counts = Counter[str]()
        for block in blocks:
            counts[block.node] += len(block.layout.spans)
        self._minutes_by_node -= counts
        return blocks

    def all(self) -> tuple[Block, ...]:
        """Return all buffered one-minute blocks, including incomplete blocks."""
        return tuple(self._blocks.values())


def average_points(points: Sequence[float]) -> list[float]:
    """Return each measure's average over the minute, given the points of a series.

    Missing samples count as zero. A measure with no samples at all is NaN.
    """
    width = len(points) // POINTS
    rows = [points[start : start + width] for start in range(0, len(points), width)]
    return _average(rows)


def _average(rows: Sequence[Sequence[float]]) -> list[float]:
    return [
        total / POINTS if (total := sum(column)) == total else _average_known(column)
        for column in zip(*rows, strict=True)
    ]


def _average_known(column: Iterable[float]) -> float:
    known = [value for value in column if value == value]
    return sum(known) / POINTS if known else math.nan


def _pad(row: bytes, size_bytes: int) -> bytes:
    return row + _MISSING * ((size_bytes - len(row)) // VALUE_BYTES)


def merge_points(old: Sequence[float], new: array[float]) -> array[float]:
    """Merge two sets of points for the same minute. `old` predates a manager restart."""
    if len(old) != len(new):
        return new
    return array("f", [was if now != now else now for was, now in zip(old, new, strict=True)])
