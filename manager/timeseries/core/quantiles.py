"""Quantiles of durations that were only counted by steps."""

from __future__ import annotations

import math
from collections.abc import Sequence


def quantile(counts: Sequence[float], bounds: Sequence[float], share: float) -> float:
    """The duration within which this `share` of all was over: with `counts` for each of the rising
    `bounds`, and one for longer ones. Within a step, durations count as evenly spread; for longer
    ones it is the last bound, as in Prometheus. Not a number if there are none."""
    total = sum(counts)
    if not total > 0:
        return math.nan
    wanted, seen, below = share * total, 0.0, 0.0
    for count, bound in zip(counts, bounds, strict=False):
        if count and seen + count >= wanted:
            return below + (bound - below) * (wanted - seen) / count
        seen, below = seen + count, bound
    return bounds[-1]
