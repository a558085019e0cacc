"""How the history is kept and asked for: for how long, in which steps, and by which names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from skep.domain.messages.history import HistoryOf, Mark, Subject
from skep.manager.timeseries.core.minutes import Minute, Series

HOUR_S = 3600
QUARTER_S = 900
KEPT_S = 14 * 24 * HOUR_S
"""Steps of a quarter of an hour are kept for so long, and shorter ones for an hour."""
SUBJECTS: Mapping[HistoryOf, Subject] = {
    HistoryOf.STACKS: Subject.TASK,
    HistoryOf.SERVICES: Subject.TASK,
    HistoryOf.TASKS: Subject.TASK,
    HistoryOf.NODES: Subject.NODE,
    HistoryOf.PORTS: Subject.PORT,
    HistoryOf.HOSTS: Subject.HOST,
}

Table = dict[str, list[list[float]]]
"""By the things' names: for each measure, its points."""


def name_of(of: HistoryOf, series: Series) -> str:
    """The name of what a series belongs to."""
    match of:
        case HistoryOf.SERVICES:
            return series.service
        case HistoryOf.TASKS:
            return f"{series.service}.{series.name}"
        case HistoryOf.NODES:
            return series.node
        case HistoryOf.PORTS:
            return f"{series.service}:{series.name}"
    return series.name


class Question(NamedTuple):
    """Asks for a table: `steps` points from `first_s` on, each of `step_s`, of all things or of
    those with these `names`."""

    of: HistoryOf
    names: tuple[str, ...]
    first_s: int
    steps: int
    step_s: int


class HistoryDisk(Protocol):
    """Where the history is kept. Methods raise OSError."""

    async def open(self) -> None:
        """Open it, or begin a new one."""

    async def write(self, minutes: Sequence[Minute], marks: Sequence[Mark]) -> None:
        """Add minutes and marks."""

    async def sum_up(self, now_s: int) -> None:
        """Write the last quarters of an hour, and delete what is too old."""

    async def read(self, question: Question, recent: Sequence[Minute]) -> Table:
        """The answer, with `recent` minutes that aren't written yet."""

    async def marks(self, since_s: int) -> tuple[Mark, ...]:
        """The marks since this time, the oldest first."""

    async def close(self) -> None:
        """Close it."""
