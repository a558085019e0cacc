"""Resource usage for tests that display it. Scripted agents report none."""

from __future__ import annotations

from skep.domain.messages.history import GetHistoryRequest, GetHistoryResponse, HistoryScope, Series

MEASURES = ("cpu", "memory", "received", "sent", "read", "written")


def constant_usage(request: GetHistoryRequest, value: float, *services: str) -> GetHistoryResponse:
    """Return a time series response in which every metric of these services is `value`."""
    points = (value,) * (request.since_s // request.step_s)
    measures = MEASURES if request.scope is HistoryScope.SERVICES else ()
    series = tuple(
        Series(name=name, measure=measure, points=points)
        for name in services
        for measure in measures
    )
    return GetHistoryResponse(first_at_s=0, step_s=request.step_s, series=series)
