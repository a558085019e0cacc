"""`skep service stats`: what services use, now and in the time before."""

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
from skep.domain.messages.history import GetHistoryResponse, HistoryOf
from skep.explain import curves
from skep.explain.text import printable
from skep.listing.fields import Field, Fields

HOUR_S, QUARTER_S, MINUTE_S = 3600, 900, 60
# The steps of the newest points, and the time for which they are shown of a new service.
FINEST_S, NEW_S = 5, 300
# As wide as a curve may be, beside numbers and names.
WIDTH, SHORT_WIDTH = 60, 20


class _Row(NamedTuple):
    """A service, what it uses at present, and its processors before."""

    name: str
    measures: dict[str, Sequence[float]]
    before: Sequence[float]


@session.on_cluster
async def stats(cluster: Cluster, options: ServiceStatsOptions) -> None:
    """Show one service in detail, or a line for each."""
    since_s = int(options.since_s)
    step_s = _step(since_s)
    names = []
    if options.refs:
        found = [await cluster.services.get(ref, is_stale=options.stale) for ref in options.refs]
        names = [view.service.name for view in found]
    elif options.stack:
        views = await cluster.services.list(stack=options.stack, is_stale=options.stale)
        names = [view.service.name for view in views]
    if len(names) == 1 and options.format == "table" and not options.quiet:
        await _detail(cluster, names[0], since_s, step_s, is_stale=options.stale)
        return
    answer = await cluster.history.get(
        HistoryOf.SERVICES, *names, since_s=since_s, step_s=step_s, is_stale=options.stale
    )
    if options.format in ("json", "yaml"):
        shown = msgspec.to_builtins(answer)
        shown["curves"] = [_without_gaps(each) for each in shown["curves"]]
        output.write(shown, shape=options.format)
        return
    now = await cluster.history.get(
        HistoryOf.SERVICES, *names, since_s=15, step_s=5, is_stale=options.stale
    )
    before = curves.by_name(answer.curves)
    rows = [
        _Row(name, measures, before.get(name, {}).get("cpu", ()))
        for name, measures in curves.by_name(now.curves).items()
    ]
    rows.sort(key=lambda row: _rank(row, options.sort))
    show(rows, _fields(), options, key="name")


def _without_gaps(curve: dict[str, object]) -> dict[str, object]:
    """JSON has no numbers that are none."""
    points = curve["points"]
    assert isinstance(points, list | tuple)
    return curve | {"points": [None if each != each else each for each in points]}


def _step(since_s: int) -> int:
    if since_s <= 0 or since_s > 14 * 24 * HOUR_S:
        raise Failure("--since: there is a history of 14 days", Exit.USAGE)
    if since_s > HOUR_S:
        return max(1, since_s // WIDTH // QUARTER_S) * QUARTER_S
    return MINUTE_S if since_s >= MINUTE_S * WIDTH // 2 else FINEST_S


def _rank(row: _Row, by: str) -> tuple[float, str]:
    value = 0.0 if by == "name" else curves.present(row.measures[by]) or 0.0
    return -value, row.name


def _fields() -> Fields[_Row]:
    def now(measure: str, title: str) -> Field[_Row]:
        return Field(
            measure,
            title,
            lambda row: curves.present(row.measures[measure]),
            lambda value: curves.amount(measure, value),
        )

    return (
        Field("name", "NAME", lambda row: row.name),
        now("cpu", "CPU"),
        Field("curve", "CPU BEFORE", lambda row: curves.bars(row.before, SHORT_WIDTH)),
        now("memory", "MEMORY"),
        now("received", "RECEIVED"),
        now("sent", "SENT"),
        now("read", "READ"),
        now("written", "WRITTEN"),
    )


async def _detail(
    cluster: Cluster, name: str, since_s: int, step_s: int, *, is_stale: bool
) -> None:
    async def read() -> list[GetHistoryResponse]:
        return [
            await cluster.history.get(of, name, since_s=since_s, step_s=step_s, is_stale=is_stale)
            for of in (HistoryOf.SERVICES, HistoryOf.PORTS, HistoryOf.HOSTS)
        ]

    own, *others = await read()
    if not own.curves and step_s > FINEST_S:
        # Of a new service, no whole step is known yet.
        since_s, step_s = NEW_S, FINEST_S
        own, *others = await read()
    first, last = (
        own.first_s,
        own.first_s
        + step_s * max((len(curve.points) for curve in own.curves), default=since_s // step_s),
    )
    print(f"{name}, {_clock(first)} to {_clock(last)}")
    if not own.curves:
        print("nothing was measured; figures begin some 10 seconds after the start of a task")
    for title, measures in (
        ("", curves.by_name(own.curves).get(name, {})),
        *((of, each) for answer in others for of, each in curves.by_name(answer.curves).items()),
    ):
        if title:
            print(printable(title))
        for measure, points in measures.items():
            value = curves.amount(measure, curves.present(points))
            known = [each for each in points if each == each]
            top = curves.amount(measure, max(known, default=None))
            if any(known) or measure in ("cpu", "memory"):
                line = curves.bars(points, WIDTH)
                print(f"  {curves.NAMES[measure]:<12} {value:>12}  {line}  up to {top}")
    for mark in own.marks:
        where = f" on {mark.node}" if mark.node else ""
        print(printable(f"  {_clock(mark.at_s)} {mark.what}{where}: {mark.text}"))


def _clock(at_s: int) -> str:
    is_old = time.time() - at_s > 20 * HOUR_S
    return time.strftime("%d %b %H:%M" if is_old else "%H:%M", time.localtime(at_s))
