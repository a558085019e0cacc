"""Collects readings until their minute is over, and packs them.

A minute of a series is an array of its points: for each of the twelve moments all of its measures,
and not a number where there was no reading.
"""

from __future__ import annotations

import math
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.messages.history import MEASURES, STEP_S, Moment, Reading, Subject

MINUTE_S = 60
POINTS = MINUTE_S // STEP_S
# Nodes report every ten seconds.
LATE_S = 30
# The series that one node can report within `SERIES_PERIOD_S`. Each costs memory, rows on disk, and
# time in every query.
SERIES_LIMITS: Mapping[Subject, int] = {
    Subject.TASK: 5000,
    Subject.NODE: 1,
    Subject.PORT: 2000,
    Subject.HOST: 1000,
}
SERIES_PERIOD_S = 3600
# The minutes of one node that are not on disk yet. A series has up to three.
MINUTES_LIMIT = 20_000


class Series(NamedTuple):
    """One thing on one node (by its id); see `Reading`."""

    subject: Subject | str
    node: str
    service: str = ""
    name: str = ""


class Minute(NamedTuple):
    """The points of a series in the minute that begins `at_s`."""

    series: Series
    at_s: int
    points: array[float]

    def averages(self) -> list[float]:
        """Each measure on average over the minute. Where there was no reading, nothing was used; a
        measure without any is unknown, and not a number."""
        width = len(self.points) // POINTS
        sums = [sum(self.points[at::width]) for at in range(width)]
        if not math.isnan(sum(sums)):
            return [each / POINTS for each in sums]
        columns = ([each for each in self.points[at::width] if each == each] for at in range(width))
        return [sum(known) / POINTS if known else math.nan for known in columns]


class Minutes:
    """Minutes that aren't on disk yet."""

    def __init__(self) -> None:
        self._points: dict[tuple[int, Series], array[float]] = {}
        self._minutes_by_node: Counter[str] = Counter()
        self._series: defaultdict[tuple[str, Subject], set[Series]] = defaultdict(set)
        self._period = 0

    def take(self, node: str, moments: Iterable[Moment]) -> tuple[Moment, ...]:
        """Take in the moments of a node. Returns them without the readings that were dropped,
        because they are of another release or exceed the node's limits."""
        taken = []
        for moment in moments:
            readings = [item for item in moment.readings if self._add(node, moment.at_s, item)]
            taken.append(replace(moment, readings=tuple(readings)))
        return tuple(taken)

    def _add(self, node: str, at_s: int, reading: Reading) -> bool:
        subject, width = reading.subject, len(reading.values)
        if width != len(MEASURES[subject]):
            return False
        series = Series(subject, node, reading.service, reading.name)
        key, place = (at_s // MINUTE_S * MINUTE_S, series), at_s % MINUTE_S // STEP_S
        points = self._points.get(key)
        if points is None:
            known = self._series[node, subject]
            is_full = len(known) >= SERIES_LIMITS[subject] and series not in known
            if is_full or self._minutes_by_node[node] >= MINUTES_LIMIT:
                return False
            known.add(series)
            self._minutes_by_node[node] += 1
            points = self._points[key] = empty(width)
        points[place * width : (place + 1) * width] = array("f", reading.values)
        return True

    def over(self, now_s: int) -> list[Minute]:
        """The minutes that are over, without which this goes on."""
        if self._period != now_s // SERIES_PERIOD_S:
            self._period = now_s // SERIES_PERIOD_S
            self._series.clear()
        ended = [key for key in self._points if key[0] + MINUTE_S + LATE_S <= now_s]
        self._minutes_by_node -= Counter(series.node for _, series in ended)
        return [Minute(key[1], key[0], self._points.pop(key)) for key in ended]

    def all(self) -> Iterator[Minute]:
        """All minutes, of which some have just begun."""
        return (Minute(series, at_s, points) for (at_s, series), points in self._points.items())


def empty(width: int) -> array[float]:
    """A minute without any reading."""
    return array("f", [math.nan]) * (POINTS * width)


def merged(old: Sequence[float], new: array[float]) -> array[float]:
    """Two parts of one minute. A manager that was started again in it has written the first one."""
    if len(old) != len(new):
        return new
    return array("f", [was if now != now else now for was, now in zip(old, new, strict=True)])
