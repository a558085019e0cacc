"""The output of all benchmarks: one row per figure, as a table or as JSON lines."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import enum
import json
import os
import signal
import statistics
import sys
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TypeVar

from bench import machine
from tests.support import forked

RECORDED = "recorded"
# The exit status if an aim was missed. Python itself ends with 1 after an error.
MISSED = 3

T = TypeVar("T")


class Effort(enum.Enum):
    """How much a benchmark measures: enough for figures; less, for a look; or each row once, which
    only shows that it can still be measured."""

    FULL = enum.auto()
    QUICK = enum.auto()
    ONCE = enum.auto()

    def of(self, full: T, quick: T, once: T) -> T:
        """The one of these that is meant."""
        return {Effort.FULL: full, Effort.QUICK: quick, Effort.ONCE: once}[self]

    def cluster_flags(self, workers: int = 1) -> tuple[str, ...]:
        """The size of a local cluster: the usual one, or for `ONCE` the least that will do."""
        return self.of((), (), ("--managers", "1", "--workers", str(workers)))


@dataclass(frozen=True)
class Recorded:
    """A recorded figure of a peer, with its release, machine and date."""

    value: float
    note: str


@dataclass(frozen=True)
class Row:
    """One figure.

    `is_ok` is None if there is no aim. `skep` is None if the figure could not be measured here, and
    `note` says why. A peer named "recorded" was not measured in this run; `note` has its source,
    and no ratio is computed. `median_ratio` is set if both were measured in turns: the median of
    the neighbours' ratios, which varies less than the ratio of medians.
    """

    metric: str
    unit: str
    skep: float | None
    peer_name: str = "-"
    peer: float | None = None
    aim: str = "-"
    is_ok: bool | None = None
    note: str = ""
    median_ratio: float | None = None

    @property
    def is_broken(self) -> bool:
        """Whether it could have been measured here, and wasn't."""
        return self.skep is None and self.is_ok is False

    @property
    def ratio(self) -> float | None:
        """The ratio to the peer's figure of the same run."""
        if self.median_ratio is not None:
            return self.median_ratio
        if not self.peer or self.skep is None or self.peer_name == RECORDED:
            return None
        return self.skep / self.peer


def at_most(
    metric: str, unit: str, value: float, limit: float, peer: Recorded | None = None
) -> Row:
    """A figure with an upper limit, and a recorded one of a peer for orientation."""
    row = Row(metric, unit, value, aim=f"<= {limit:g}", is_ok=value <= limit)
    if peer is not None:
        row = replace(row, peer_name=RECORDED, peer=peer.value, note=peer.note)
    return row


def against(metric: str, unit: str, value: float, peer: tuple[str, float], limit: float) -> Row:
    """A figure beside a peer's (name, value) of the same run, with a limit for the ratio."""
    is_ok = value <= limit * peer[1]
    return Row(metric, unit, value, peer[0], peer[1], aim=f"<= {limit:g}x", is_ok=is_ok)


def paired(row: Row, values: Sequence[float], peers: Sequence[float]) -> Row:
    """That row with the medians of both, which were measured in turns."""
    ratios = [ours / theirs for ours, theirs in zip(values, peers, strict=True)]
    said = f"ratios: {spread(ratios)}"
    return replace(
        row,
        skep=statistics.median(values),
        peer=statistics.median(peers),
        median_ratio=statistics.median(ratios),
        note=f"{said}; {row.note}" if row.note else said,
    )


def with_least_ratio(row: Row, least: float | None) -> Row:
    """That row with a lower limit for its ratio, if there is one."""
    if least is None or row.ratio is None:
        return row
    return replace(row, aim=f">= {least:g}x", is_ok=row.ratio >= least)


def with_greatest_ratio(row: Row, greatest: float | None) -> Row:
    """That row with an upper limit for its ratio, if there is one."""
    if greatest is None or row.ratio is None:
        return row
    return replace(row, aim=f"<= {greatest:.3g}x", is_ok=row.ratio <= greatest)


def skipped(metric: str, why: str) -> Row:
    """The row of a measurement that this machine can't run."""
    return Row(metric, "", None, note=f"skipped: {why}")


def failed(metric: str, why: Exception) -> Row:
    """The row of a measurement that could have run here, and failed: that is a missed aim."""
    return Row(metric, "", None, is_ok=False, note=f"failed: {why}")


def seconds(
    name: str, times: Sequence[float], limit: float | None, peer: Recorded | None = None
) -> Iterator[Row]:
    """A figure in seconds: the median of its trials, and the p90 with its limit."""
    p90 = percentile(times, 0.9)
    yield Row(f"{name}, median of {len(times)}", "s", percentile(times, 0.5))
    label = f"{name}, p90"
    yield Row(label, "s", p90) if limit is None else at_most(label, "s", p90, limit, peer)


def percentile(values: Sequence[float], share: float) -> float:
    """The value that `share` (0 to 1) of the values don't exceed."""
    ranked = sorted(values)
    return ranked[min(int(share * len(ranked)), len(ranked) - 1)]


def spread(values: Sequence[float]) -> str:
    """Median and range, for notes."""
    return f"median {statistics.median(values):.3g}, {min(values):.3g} to {max(values):.3g}"


def run(
    name: str,
    text: str,
    measure: Callable[[Effort], Iterable[Row]],
    *options: argparse.ArgumentParser,
) -> None:
    """The command line of one benchmark, with the arguments of the parsers in `options`. Exits
    with MISSED when an aim is."""
    parser = argparse.ArgumentParser(
        prog=f"python -m bench.{name}", description=text, parents=options
    )
    parser.set_defaults(effort=Effort.FULL)
    for effort, text in (
        (Effort.QUICK, "fewer trials: a look, not a figure"),
        (Effort.ONCE, "each row once: only shows that it can still be measured"),
    ):
        flag = f"--{effort.name.lower()}"
        parser.add_argument(flag, dest="effort", action="store_const", const=effort, help=text)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    arguments = parser.parse_args()
    # In the background of a shell it is ignored, and this would be killed before it has cleaned up.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if arguments.effort is not Effort.ONCE:
        os.environ[forked.UNWANTED] = "1"
    rows = measure(arguments.effort)
    if arguments.effort is Effort.ONCE:
        # A single short trial says nothing about aims.
        rows = (row if row.is_broken else replace(row, is_ok=None) for row in rows)
    with contextlib.nullcontext() if arguments.effort is Effort.ONCE else machine.alone():
        is_missed = show(rows, is_json=arguments.json)
    sys.exit(MISSED if is_missed else 0)


def show(rows: Iterable[Row], *, is_json: bool) -> bool:
    """Print the figures as they come. Returns whether an aim was missed."""
    is_missed = False
    if not is_json:
        print(_line("metric", "unit", "skep", "peer_name", "peer", "ratio", "aim", "ok", "note"))
    for row in rows:
        is_missed |= row.is_ok is False
        if is_json:
            print(json.dumps({**asdict(row), "ratio": row.ratio}), flush=True)
        else:
            print(
                _line(
                    row.metric,
                    row.unit,
                    number(row.skep),
                    row.peer_name,
                    number(row.peer),
                    number(row.ratio),
                    row.aim,
                    "-" if row.is_ok is None else ("yes" if row.is_ok else "NO"),
                    row.note,
                ),
                flush=True,
            )
    return is_missed


def in_loop(rows: AsyncGenerator[Row, None]) -> Iterator[Row]:
    """Rows of a benchmark that runs in an event loop, as they come."""

    async def next_row() -> Row | None:
        return await anext(rows, None)

    with asyncio.Runner() as runner:
        try:
            while (row := runner.run(next_row())) is not None:
                yield row
        finally:
            runner.run(rows.aclose())


def _line(*cells: str) -> str:
    widths = (52, 8, 10, 14, 10, 7, 10, 3, 0)
    return "  ".join(f"{cell:<{width}}" for cell, width in zip(cells, widths, strict=True)).rstrip()


def number(value: float | None) -> str:
    """Four digits, all of a larger number, or a dash."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
