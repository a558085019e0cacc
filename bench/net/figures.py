"""Parses the output of load generators, and computes ratios of pairs.

Absolute rates depend on other load on the machine, so none has an aim. Paths are measured in turns,
A B A B, and a result is the median of the ratios of neighbours. The CPU per request is that of
the whole machine, since BPF and the rules work outside of any process: it needs a quiet one.
"""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from bench.report import Row, paired, with_greatest_ratio, with_least_ratio


@dataclass(frozen=True)
class Load:
    """One kind of load: the names of its rate and cost, and their units. `cost` is in
    `cost_unit` per request, of which a second of CPU has `costs_per_s`."""

    name: str
    unit: str
    cost: str
    cost_unit: str
    costs_per_s: float


KEPT = Load("kept-alive requests", "1/s", "CPU per request", "us", 1e6)
NEW = Load("new connections", "1/s", "CPU per connection", "us", 1e6)
BULK = Load("bulk, one stream", "Gbit/s", "CPU per GB", "s", 1.0)
LOADS = (KEPT, NEW, BULK)


@dataclass(frozen=True)
class Reading:
    """One run of a load: requests per second, their number, and the CPU of the whole machine. The
    number counts requests, connections or GB; `errors` describes failures."""

    rate: float
    pieces: float
    cpu_s: float
    errors: str = ""

    @property
    def cpu_s_per_piece(self) -> float:
        """Seconds of CPU per request."""
        return self.cpu_s / self.pieces


@dataclass(frozen=True)
class Aims:
    """The lowest rate and the highest CPU, as multiples of the other path's; None: no aim."""

    rate: float | None = None
    cpu: float | None = None


class BadOutput(Exception):
    """The output of a load generator can't be parsed."""


def parse_wrk(text: str) -> tuple[float, float, str]:
    """Answers per second, their number, and errors. Raises BadOutput."""
    rate = re.search(r"^Requests/sec: +([\d.]+)", text, re.MULTILINE)
    count = re.search(r"^ +(\d+) requests in", text, re.MULTILINE)
    if rate is None or count is None or not int(count[1]):
        raise BadOutput(f"wrk: {text.strip()[-200:] or 'nothing'}")
    wrong = re.findall(r"^ +(Socket errors: .*|Non-2xx.*)$", text, re.MULTILINE)
    return float(rate[1]), float(count[1]), "; ".join(wrong)


def parse_iperf(text: str) -> tuple[float, float, str]:
    """The received Gbit/s and GB. Raises BadOutput."""
    try:
        said = json.loads(text)
        arrived = said["end"]["sum_received"]
        gbit, gigabytes = arrived["bits_per_second"] / 1e9, arrived["bytes"] / 1e9
    except (ValueError, KeyError) as error:
        raise BadOutput(f"iperf3: {text.strip()[-200:] or 'nothing'}") from error
    if not gigabytes:
        raise BadOutput("iperf3: nothing arrived")
    return gbit, gigabytes, ""


Readings = Mapping[Load, Sequence[Reading]]


def compare(
    name: str, ours: Readings, peer: tuple[str, Readings], aims: Mapping[Load, Aims]
) -> Iterator[Row]:
    """A path compared to another one of the same rounds: rates, then CPU."""
    peer_name, theirs = peer
    for load, bounds in aims.items():
        ours_of, theirs_of = ours[load], theirs[load]
        note = _errors((*ours_of, *theirs_of))
        row = Row(f"{name}: {load.name}", load.unit, None, peer_name, note=note)
        row = paired(row, [each.rate for each in ours_of], [each.rate for each in theirs_of])
        yield with_least_ratio(row, bounds.rate)
        costs, others = (
            [load.costs_per_s * each.cpu_s_per_piece for each in which]
            for which in (ours_of, theirs_of)
        )
        row = Row(f"{name}: {load.cost}", load.cost_unit, None, peer_name)
        yield with_greatest_ratio(paired(row, costs, others), bounds.cpu)


def _errors(readings: Iterable[Reading]) -> str:
    return "; ".join(dict.fromkeys(each.errors for each in readings if each.errors))


def percentile_rows(
    name: str, times_s: Sequence[float], share: float, limit_ms: float | None, note: str = ""
) -> Iterator[Row]:
    """The median in ms, and the value that `share` of them don't exceed, with its bound."""
    ranked = sorted(1000 * each for each in times_s)
    yield Row(f"{name}, median of {len(ranked)}", "ms", statistics.median(ranked), note=note)
    high = ranked[min(int(share * len(ranked)), len(ranked) - 1)]
    label = f"{name}, p{100 * share:g}"
    if limit_ms is None:
        yield Row(label, "ms", high)
    else:
        yield Row(label, "ms", high, aim=f"<= {limit_ms:g}", is_ok=high <= limit_ms)
