"""`skep service stats`: current and historical resource usage of services."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.service import ServiceStatsOptions
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.messages.history import GetHistoryResponse, HistoryScope
from skep.explain import series as curves
from skep.explain.text import printable
from skep.listing.fields import Field, Fields

HOUR_S, QUARTER_S, MINUTE_S = 3600, 900, 60
# The finest resolution, and the time range shown for a new service.
FINEST_S, NEW_S = 5, 300
# Maximum chart widths, which leave space for names and values.
WIDTH, SHORT_WIDTH = 60, 20


class _Row(NamedTuple):
    """A table row: a service with its current resource usage and CPU history."""

    name: str
    measures: dict[str, Sequence[float]]
    cpu_history: Sequence[float]


@session.on_cluster
async def stats(cluster: Cluster, options: ServiceStatsOptions) -> None:
    """Display one service in detail, or a summary line for each service."""
    since_s = int(options.since_s)
    step_s = _step(since_s)
    names = []
    if options.refs:
        named = [await cluster.services.get(ref, allow_stale=options.stale) for ref in options.refs]
        names = [view.service.name for view in named]
    elif options.stack:
        views = await cluster.services.list(stack=options.stack, allow_stale=options.stale)
        names = [view.service.name for view in views]
    if len(names) == 1 and options.format == "table" and not options.quiet:
        await _detail(cluster, names[0], since_s, step_s, allow_stale=options.stale)
        return
    response = await cluster.history.get(
        HistoryScope.SERVICES, *names, since_s=since_s, step_s=step_s, allow_stale=options.stale
    )
    if options.format in ("json", "yaml"):
        document = msgspec.to_builtins(response)
        document["series"] = [_without_gaps(series) for series in document["series"]]
        output.write(document, shape=options.format)
        return
    current = await cluster.history.get(
        HistoryScope.SERVICES, *names, since_s=15, step_s=5, allow_stale=options.stale
    )
    history = curves.group_by_name(response.series)
    rows = [
        _Row(name, measures, history.get(name, {}).get("cpu", ()))
        for name, measures in curves.group_by_name(current.series).items()
    ]
    rows.sort(key=lambda row: _rank(row, options.sort))
    show(rows, _fields(), options, key="name")


def _without_gaps(curve: dict[str, object]) -> dict[str, object]:
    """Replace NaN points with None, because JSON cannot represent NaN."""
    points = curve["points"]
    assert isinstance(points, list | tuple)
    return curve | {"points": [None if point != point else point for point in points]}


def _step(since_s: int) -> int:
    if since_s <= 0 or since_s > 14 * 24 * HOUR_S:
        raise Failure("invalid --since: must be greater than 0 and at most 14 days", Exit.USAGE)
    if since_s > HOUR_S:
        return max(1, since_s // WIDTH // QUARTER_S) * QUARTER_S
    return MINUTE_S if since_s >= MINUTE_S * WIDTH // 2 else FINEST_S


def _rank(row: _Row, by: str) -> tuple[float, str]:
    value = 0.0 if by == "name" else curves.current_value(row.measures[by]) or 0.0
    return -value, row.name


def _fields() -> Fields[_Row]:
    def current(measure: str, title: str) -> Field[_Row]:
        return Field(
            measure,
            title,
            lambda row: curves.current_value(row.measures[measure]),
            lambda value: curves.format_value(measure, value),
        )

    return (
        Field("name", "NAME", lambda row: row.name),
        current("cpu", "CPU"),
        Field("curve", "CPU BEFORE", lambda row: curves.sparkline(row.cpu_history, SHORT_WIDTH)),
        current("memory", "MEMORY"),
        current("received", "RECEIVED"),
        current("sent", "SENT"),
        current("read", "READ"),
        current("written", "WRITTEN"),
    )


async def _detail(
    cluster: Cluster, name: str, since_s: int, step_s: int, *, allow_stale: bool
) -> None:
    async def get(kind: HistoryScope) -> GetHistoryResponse:
        return await cluster.history.get(
            kind, name, since_s=since_s, step_s=step_s, allow_stale=allow_stale
        )

    async def read() -> list[GetHistoryResponse]:
        kinds = (HistoryScope.SERVICES, HistoryScope.PORTS, HistoryScope.HOSTS)
        responses = [await get(kind) for kind in kinds]
        protocols = await get(HistoryScope.PROTOCOLS)
        if curves.has_other_protocols(protocols.series):
            responses.append(protocols)
        responses.append(await get(HistoryScope.REVISIONS))
        return responses

    usage, *traffic = await read()
    if not usage.series and step_s > FINEST_S:
        # A new service does not have a complete interval yet.
        since_s, step_s = NEW_S, FINEST_S
        usage, *traffic = await read()
    first, last = (
        usage.first_at_s,
        usage.first_at_s
        + step_s * max((len(curve.points) for curve in usage.series), default=since_s // step_s),
    )
    print(f"{name}, {_clock(first)} to {_clock(last)}")
    if not usage.series:
        print("no metrics yet; they are available about 10 seconds after a task starts")
    for title, measures in (
        ("", curves.group_by_name(usage.series).get(name, {})),
        *(
            (label, values)
            for response in traffic
            for label, values in curves.group_by_name(response.series).items()
        ),
    ):
        if title:
            print(printable(title))
        for measure, points in measures.items():
            value = curves.format_value(measure, curves.current_value(points))
            samples = [values for values in points if values == values]
            peak = curves.format_value(measure, max(samples, default=None))
            if any(samples) or measure in ("cpu", "memory", "requests"):
                line = curves.sparkline(points, WIDTH)
                print(f"  {curves.NAMES[measure]:<12} {value:>12}  {line}  max {peak}")
    for mark in usage.annotations:
        location = f" on {mark.node}" if mark.node else ""
        print(printable(f"  {_clock(mark.at_s)} {mark.kind}{location}: {mark.text}"))


def _clock(at_s: int) -> str:
    is_old = time.time() - at_s > 20 * HOUR_S
    return time.strftime("%d %b %H:%M" if is_old else "%H:%M", time.localtime(at_s))
