"""Report benchmark results, one row per metric, as a table or as JSON lines."""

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
# Exit status when a target is missed. Python uses 1 for uncaught exceptions.
MISSED = 3

T = TypeVar("T")


class Effort(enum.Enum):
    """How thoroughly to measure: a full run, a quick estimate, or a smoke test of each row."""

    FULL = enum.auto()
    QUICK = enum.auto()
    ONCE = enum.auto()

    def select(self, full: T, quick: T, once: T) -> T:
        """Return the argument that corresponds to this effort level."""
        return {Effort.FULL: full, Effort.QUICK: quick, Effort.ONCE: once}[self]

    def cluster_flags(self, workers: int = 1) -> tuple[str, ...]:
        """Return the flags that size a local cluster. `ONCE` uses the minimum size."""
        return self.select((), (), ("--managers", "1", "--workers", str(workers)))


@dataclass(frozen=True)
class Recorded:
    """A previously recorded result of a peer, with a note on its version, machine and date."""

    value: float
    note: str


@dataclass(frozen=True)
class Row:
    """One benchmark result."""

    metric: str
    unit: str
    skep: float | None
    """Skep's value, or None if it could not be measured. `note` then gives the reason."""
    peer_name: str = "-"
    """Name of the peer. "recorded" marks a value from an earlier run: `note` gives its source, and
    no ratio is computed.
    """
    peer: float | None = None
    aim: str = "-"
    """The target, such as "<= 2x", or "-" if there is none."""
    is_ok: bool | None = None
    """Whether the target was met, or None if there is no target."""
    note: str = ""
    median_ratio: float | None = None
    """Median ratio of paired measurements, which varies less than the ratio of medians. Set only if
    Skep and the peer were measured alternately.
    """

    @property
    def is_broken(self) -> bool:
        """Whether the measurement failed, as opposed to being skipped."""
        return self.skep is None and self.is_ok is False

    @property
    def ratio(self) -> float | None:
        """Ratio to the peer's value from the same run."""
        if self.median_ratio is not None:
            return self.median_ratio
        if not self.peer or self.skep is None or self.peer_name == RECORDED:
            return None
        return self.skep / self.peer


def at_most(
    metric: str, unit: str, value: float, limit: float, peer: Recorded | None = None
) -> Row:
    """Return a row with an upper limit, and optionally a peer's recorded value for reference."""
    row = Row(metric, unit, value, aim=f"<= {limit:g}", is_ok=value <= limit)
    if peer is not None:
        row = replace(row, peer_name=RECORDED, peer=peer.value, note=peer.note)
    return row


def against(metric: str, unit: str, value: float, peer: tuple[str, float], limit: float) -> Row:
    """Return a row with a peer's (name, value) from this run and a maximum ratio."""
    is_ok = value <= limit * peer[1]
    return Row(metric, unit, value, peer[0], peer[1], aim=f"<= {limit:g}x", is_ok=is_ok)


def paired(row: Row, values: Sequence[float], peers: Sequence[float]) -> Row:
    """Return the row with the medians and the median ratio of paired measurements."""
    ratios = [ours / theirs for ours, theirs in zip(values, peers, strict=True)]
    summary = f"ratios: {spread(ratios)}"
    return replace(
        row,
        skep=statistics.median(values),
        peer=statistics.median(peers),
        median_ratio=statistics.median(ratios),
        note=f"{summary}; {row.note}" if row.note else summary,
    )


def with_min_ratio(row: Row, minimum: float | None) -> Row:
    """Return the row with a lower limit for its ratio, or unchanged if the limit is None."""
    if minimum is None or row.ratio is None:
        return row
    return replace(row, aim=f">= {minimum:g}x", is_ok=row.ratio >= minimum)


def with_max_ratio(row: Row, maximum: float | None) -> Row:
    """Return the row with an upper limit for its ratio, or unchanged if the limit is None."""
    if maximum is None or row.ratio is None:
        return row
    return replace(row, aim=f"<= {maximum:.3g}x", is_ok=row.ratio <= maximum)


def skipped(metric: str, reason: str) -> Row:
    """Return the row for a measurement that this machine cannot run."""
    return Row(metric, "", None, note=f"skipped: {reason}")


def failed(metric: str, error: Exception) -> Row:
    """Return the row for a measurement that failed. It counts as a missed target."""
    return Row(metric, "", None, is_ok=False, note=f"failed: {error}")


def seconds(
    name: str, times: Sequence[float], limit: float | None, peer: Recorded | None = None
) -> Iterator[Row]:
    """Yield the median and p90 of durations in seconds. The limit applies to the p90."""
    p90 = percentile(times, 0.9)
    yield Row(f"{name}, median of {len(times)}", "s", percentile(times, 0.5))
    label = f"{name}, p90"
    yield Row(label, "s", p90) if limit is None else at_most(label, "s", p90, limit, peer)


def percentile(values: Sequence[float], share: float) -> float:
    """Return the `share` quantile (0 to 1) of the values."""
    ranked = sorted(values)
    return ranked[min(int(share * len(ranked)), len(ranked) - 1)]


def spread(values: Sequence[float]) -> str:
    """Format the median and range of the values for a note."""
    return f"median {statistics.median(values):.3g}, {min(values):.3g} to {max(values):.3g}"


def run(
    name: str,
    text: str,
    measure: Callable[[Effort], Iterable[Row]],
    *options: argparse.ArgumentParser,
) -> None:
    """Parse the command line, run a benchmark and print its results.

    Exits with status `MISSED` if a target is missed.

    Args:
        name: Name of the benchmark's module in `bench`.
        text: Description for `--help`.
        measure: Function that produces the rows.
        options: Parsers with additional arguments.
    """
    parser = argparse.ArgumentParser(
        prog=f"python -m bench.{name}", description=text, parents=options
    )
    parser.set_defaults(effort=Effort.FULL)
    for effort, text in (
        (Effort.QUICK, "run fewer trials, for a rough estimate"),
        (Effort.ONCE, "measure each row once, as a smoke test"),
    ):
        flag = f"--{effort.name.lower()}"
        parser.add_argument(flag, dest="effort", action="store_const", const=effort, help=text)
    parser.add_argument("--json", action="store_true", help="print one JSON object per row")
    arguments = parser.parse_args()
    # Background jobs ignore SIGINT. Restore the handler so that an interrupted run can clean up.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if arguments.effort is not Effort.ONCE:
        os.environ[forked.UNWANTED] = "1"
    rows = measure(arguments.effort)
    if arguments.effort is Effort.ONCE:
        # A single short trial is not enough to evaluate targets.
        rows = (row if row.is_broken else replace(row, is_ok=None) for row in rows)
    with contextlib.nullcontext() if arguments.effort is Effort.ONCE else machine.alone():
        is_missed = show(rows, as_json=arguments.json)
    sys.exit(MISSED if is_missed else 0)


def show(rows: Iterable[Row], *, as_json: bool) -> bool:
    """Print rows as they are produced, and return whether any target was missed."""
    is_missed = False
    if not as_json:
        print(_line("metric", "unit", "skep", "peer_name", "peer", "ratio", "aim", "ok", "note"))
    for row in rows:
        is_missed |= row.is_ok is False
        if as_json:
            print(json.dumps({**asdict(row), "ratio": row.ratio}), flush=True)
        else:
            print(
                _line(
                    row.metric,
                    row.unit,
                    format_number(row.skep),
                    row.peer_name,
                    format_number(row.peer),
                    format_number(row.ratio),
                    row.aim,
                    "-" if row.is_ok is None else ("yes" if row.is_ok else "NO"),
                    row.note,
                ),
                flush=True,
            )
    return is_missed


def iterate_async(rows: AsyncGenerator[Row, None]) -> Iterator[Row]:
    """Run an asynchronous benchmark in an event loop, and yield its rows as they are produced."""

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


def format_number(value: float | None) -> str:
    """Format a value with four significant digits, in full from 1,000 up, or as "-" if None."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
