"""Builds the result of a range query."""

from __future__ import annotations

import math
from collections.abc import Sequence

from skep.domain.messages.history import STEP_S
from skep.manager.cluster.timeseries.core.minutes import POINTS
from skep.manager.cluster.timeseries.core.retention import Table


class TableBuilder:
    """Accumulates a result table, summing points with the same name and time."""

    def __init__(self, width: int, first_at_s: int, count: int, step_s: int) -> None:
        self.width = width
        self._steps: dict[str, list[Sequence[float | None]]] = {}
        self._unknown = (None,) * width
        self._first_s, self._count, self._step_s = first_at_s, count, step_s

    def add(self, name: str, index: int, values: Sequence[float | None]) -> None:
        """Add the values for one step. Missing values are None or NaN."""
        if not 0 <= index < self._count:
            return
        steps = self._steps.get(name)
        if steps is None:
            steps = self._steps[name] = [self._unknown] * self._count
        if steps[index] is not self._unknown:
            values = list(map(_sum, steps[index], values))
        steps[index] = values

    def columns(self) -> Table:
        """Return the points of each measure, keyed by name."""
        return {
            name: [
                [math.nan if value is None else value for value in column]
                for column in zip(*steps, strict=True)
            ]
            for name, steps in self._steps.items()
        }

    def add_points(self, name: str, at_s: int, points: Sequence[float]) -> None:
        """Add all data points from one minute."""
        weight = STEP_S / self._step_s
        for number in range(POINTS):
            values = points[number * self.width : (number + 1) * self.width]
            if values[0] == values[0]:
                index = (at_s + number * STEP_S - self._first_s) // self._step_s
                self.add(name, index, [value * weight for value in values])


def _sum(left: float | None, right: float | None) -> float | None:
    """Add two values, ignoring None and NaN."""
    if left is None or math.isnan(left):
        return right
    return left if right is None or math.isnan(right) else left + right
