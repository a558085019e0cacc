"""Limits the cost of a query by choosing a longer step, before any of its data is read."""

from __future__ import annotations

import math
from collections.abc import Iterator

from skep.domain.messages.history import MEASURES, STEP_S
from skep.errors import Rejected, invalid_field
from skep.manager.cluster.timeseries.core.minutes import MINUTE_S
from skep.manager.cluster.timeseries.core.retention import HOUR_S, QUARTER_S, SUBJECTS, RangeQuery

# A point takes 9 bytes in a response, and about ten times as much while the response is built.
POINTS_LIMIT = 250_000
# Either number of rows takes about a second to read. A raw row holds a minute of samples.
RAW_ROWS_LIMIT, AVERAGE_ROWS_LIMIT = 25_000, 500_000
_STEPS_S = (2 * STEP_S, 3 * STEP_S, 6 * STEP_S, MINUTE_S, 2 * MINUTE_S, 5 * MINUTE_S, QUARTER_S)
_LONG_STEPS_S = tuple(hours * HOUR_S for hours in (1, 2, 6, 24))


def list_candidates(query: RangeQuery) -> Iterator[RangeQuery]:
    """Yield a query, and then queries for the same range with ever longer steps."""
    yield query
    span_s = query.steps * query.step_s
    for step_s in (*_STEPS_S, *_LONG_STEPS_S):
        if step_s > query.step_s:
            steps = math.ceil(span_s / step_s)
            first_at_s = ((query.first_at_s + span_s) // step_s - steps) * step_s
            yield query._replace(first_at_s=first_at_s, steps=steps, step_s=step_s)


def get_rows_limit(query: RangeQuery) -> int:
    """Return the number of rows that a query may read."""
    return RAW_ROWS_LIMIT if query.step_s < MINUTE_S else AVERAGE_ROWS_LIMIT


def get_names_limit(query: RangeQuery) -> int:
    """Return the number of objects that the result of a query may have."""
    return POINTS_LIMIT // (query.steps * len(MEASURES[SUBJECTS[query.scope]]))


def too_large_error() -> Rejected:
    """Return the error for a query that exceeds the limits with every step."""
    return invalid_field(
        "names", "the query selects too much data; select fewer objects or a shorter range"
    )
