"""Quantile estimation from histogram buckets."""

from __future__ import annotations

import math
from collections.abc import Sequence


def quantile(counts: Sequence[float], bounds: Sequence[float], fraction: float) -> float:
    """Estimate a quantile from a histogram, as Prometheus does.

    Values are assumed to be evenly distributed within a bucket.

    Args:
        counts: Count for each bucket, followed by the count of values above the last bound.
        bounds: Upper bounds of the buckets, in ascending order.
        fraction: Quantile to compute, between 0 and 1.

    Returns:
        The estimate, capped at the last bound, or NaN if the histogram is empty.
    """
    total = sum(counts)
    if not total > 0:
        return math.nan
    rank, seen, lower_bound = fraction * total, 0.0, 0.0
    for count, bound in zip(counts, bounds, strict=False):
        if count and seen + count >= rank:
            return lower_bound + (bound - lower_bound) * (rank - seen) / count
        seen, lower_bound = seen + count, bound
    return bounds[-1]
