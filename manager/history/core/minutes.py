"""Collects readings until their minute is over, and packs them.

A minute of a series is an array of its points: for each of the twelve moments all of its measures,
and not a number where there was no reading.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from skep.domain.messages.history import MEASURES, STEP_S, Moment, Subject

MINUTE_S = 60
POINTS = MINUTE_S // STEP_S
# Nodes report every ten seconds.
LATE_S = 30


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

    def take(self, node: str, moments: Iterable[Moment]) -> None:
        """Take in the moments of a node."""
        for moment in moments:
            minute_s, place = moment.at_s // MINUTE_S * MINUTE_S, moment.at_s % MINUTE_S // STEP_S
            for reading in moment.readings:
                width = len(MEASURES[reading.subject])
                if len(reading.values) != width:
                    continue  # Of another release.
                series = Series(reading.subject, node, reading.service, reading.name)
                points = self._points.get((minute_s, series))
                if points is None:
                    points = self._points[minute_s, series] = empty(width)
                points[place * width : (place + 1) * width] = array("f", reading.values)

    def over(self, now_s: int) -> list[Minute]:
        """The minutes that are over, without which this goes on."""
        ended = [key for key in self._points if key[0] + MINUTE_S + LATE_S <= now_s]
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
