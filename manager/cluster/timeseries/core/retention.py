"""Retention periods, resolutions, queries and the storage interface for time series."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from skep.domain.messages.history import Annotation, HistoryScope, Subject
from skep.manager.cluster.timeseries.core.minutes import Block, SeriesKey

HOUR_S = 3600
QUARTER_S = 900
RETENTION_S = 14 * 24 * HOUR_S
"""Retention of the 15-minute averages. Finer resolutions are retained for an hour."""
ANNOTATIONS_LIMIT = 2000
"""Maximum number of annotations in a response."""
SUBJECTS: Mapping[HistoryScope, Subject] = {
    HistoryScope.STACKS: Subject.TASK,
    HistoryScope.SERVICES: Subject.TASK,
    HistoryScope.TASKS: Subject.TASK,
    HistoryScope.NODES: Subject.NODE,
    HistoryScope.PORTS: Subject.PORT,
    HistoryScope.HOSTS: Subject.HOST,
    HistoryScope.PROTOCOLS: Subject.PROTOCOL,
    HistoryScope.REVISIONS: Subject.REVISION,
    HistoryScope.FAILURES: Subject.FAILURE,
}

Table = dict[str, list[list[float]]]
"""The points of each measure, keyed by object name."""


def series_name(scope: HistoryScope, series: SeriesKey) -> str:
    """Return the name under which a series is reported in the given scope."""
    match scope:
        case HistoryScope.SERVICES:
            return series.service
        case HistoryScope.TASKS:
            return f"{series.service}.{series.name}"
        case HistoryScope.NODES:
            return series.node
        case HistoryScope.PORTS:
            return f"{series.service}:{series.name}"
        case HistoryScope.REVISIONS:
            return f"{series.service} revision {series.name}"
    return series.name


class RangeQuery(NamedTuple):
    """A query for `steps` points, `step_s` apart, starting at `first_at_s`.

    It covers the objects in `names`, or all objects in the scope if `names` is empty.
    """

    scope: HistoryScope
    names: tuple[str, ...]
    first_at_s: int
    steps: int
    step_s: int


class TimeSeriesStorage(Protocol):
    """Persistent storage for time series. Methods raise OSError on failure."""

    async def open(self) -> None:
        """Open the storage, creating it if necessary."""

    async def write(self, minutes: Sequence[Block], marks: Sequence[Annotation]) -> None:
        """Write per-minute samples and annotations."""

    async def downsample(self, now_s: int) -> None:
        """Write the last hour's 15-minute averages and delete expired data."""

    async def fit(self, query: RangeQuery, recent: Sequence[Block]) -> RangeQuery | None:
        """Return the query with the shortest step that is within the limits, if there is one."""

    async def read(self, query: RangeQuery, recent: Sequence[Block]) -> Table:
        """Run a range query, including the `recent` minutes that are not written yet."""

    async def marks(self, since_s: int, names: Sequence[str]) -> tuple[Annotation, ...]:
        """Return the latest annotations of these services and nodes, or of all, oldest first."""

    async def close(self) -> None:
        """Close the storage."""
