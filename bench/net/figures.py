"""Parse the output of load generators, and compute ratios of paired measurements.

Absolute rates depend on other load on the machine, so they have no targets. Paths are measured
alternately (A B A B), and a result is the median ratio of consecutive measurements. CPU time per
request is measured for the whole machine, because BPF programs and nftables rules run outside any
process. The machine must therefore be idle.
"""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from bench.report import Row, paired, with_max_ratio, with_min_ratio


@dataclass(frozen=True)
class Load:
    """A type of load, with the labels and units of its rate and its CPU cost."""

    name: str
    unit: str
    cost: str
    """Label of the CPU cost metric."""
    cost_unit: str
    costs_per_s: float
    """Number of `cost_unit` in one second of CPU time."""


KEEP_ALIVE = Load("keep-alive requests", "1/s", "CPU per request", "us", 1e6)
NEW = Load("new connections", "1/s", "CPU per connection", "us", 1e6)
BULK = Load("throughput, one stream", "Gbit/s", "CPU per GB", "s", 1.0)
LOADS = (KEEP_ALIVE, NEW, BULK)


@dataclass(frozen=True)
class Sample:
    """The result of one load generator run."""

    rate: float
    """Throughput, in the unit of the load."""
    count: float
    """Number of requests, connections or GB."""
    cpu_s: float
    """CPU time of the whole machine."""
    errors: str = ""
    """Description of any failures."""

    @property
    def cpu_s_per_unit(self) -> float:
        """CPU seconds per request, connection or GB."""
        return self.cpu_s / self.count


@dataclass(frozen=True)
class Aims:
    """Minimum rate and maximum CPU cost, relative to the other path. None means no target."""

    rate: float | None = None
    cpu: float | None = None


class BadOutput(Exception):
    """The output of a load generator can't be parsed."""


def parse_wrk(text: str) -> tuple[float, float, str]:
    """Return the request rate, request count and errors from wrk's output. Raises BadOutput."""
    rate = re.search(r"^Requests/sec: +([\d.]+)", text, re.MULTILINE)
    count = re.search(r"^ +(\d+) requests in", text, re.MULTILINE)
    if rate is None or count is None or not int(count[1]):
        raise BadOutput(f"wrk: {text.strip()[-200:] or 'no output'}")
    errors = re.findall(r"^ +(Socket errors: .*|Non-2xx.*)$", text, re.MULTILINE)
    return float(rate[1]), float(count[1]), "; ".join(errors)


def parse_iperf(text: str) -> tuple[float, float, str]:
    """Return the received Gbit/s and GB from iperf3's output. Raises BadOutput."""
    try:
        report = json.loads(text)
        received = report["end"]["sum_received"]
        gbit, gigabytes = received["bits_per_second"] / 1e9, received["bytes"] / 1e9
    except (ValueError, KeyError) as error:
        raise BadOutput(f"iperf3: {text.strip()[-200:] or 'no output'}") from error
    if not gigabytes:
        raise BadOutput("iperf3: no data received")
    return gbit, gigabytes, ""


Readings = Mapping[Load, Sequence[Sample]]


def compare(
    name: str, ours: Readings, peer: tuple[str, Readings], aims: Mapping[Load, Aims]
) -> Iterator[Row]:
    """Compare two paths from the same rounds. Yield a rate row and a CPU row for each load."""
    peer_name, theirs = peer
    for load, bounds in aims.items():
        our_samples, peer_samples = ours[load], theirs[load]
        note = _errors((*our_samples, *peer_samples))
        row = Row(f"{name}: {load.name}", load.unit, None, peer_name, note=note)
        row = paired(
            row, [sample.rate for sample in our_samples], [sample.rate for sample in peer_samples]
        )
        yield with_min_ratio(row, bounds.rate)
        costs, peer_costs = (
            [load.costs_per_s * sample.cpu_s_per_unit for sample in samples]
            for samples in (our_samples, peer_samples)
        )
        row = Row(f"{name}: {load.cost}", load.cost_unit, None, peer_name)
        yield with_max_ratio(paired(row, costs, peer_costs), bounds.cpu)


def _errors(readings: Iterable[Sample]) -> str:
    return "; ".join(dict.fromkeys(sample.errors for sample in readings if sample.errors))


def percentile_rows(
    name: str, times_s: Sequence[float], share: float, limit_ms: float | None, note: str = ""
) -> Iterator[Row]:
    """Yield the median and the `share` quantile in ms. The limit applies to the quantile."""
    ranked = sorted(1000 * time_s for time_s in times_s)
    yield Row(f"{name}, median of {len(ranked)}", "ms", statistics.median(ranked), note=note)
    high = ranked[min(int(share * len(ranked)), len(ranked) - 1)]
    label = f"{name}, p{100 * share:g}"
    if limit_ms is None:
        yield Row(label, "ms", high)
    else:
        yield Row(label, "ms", high, aim=f"<= {limit_ms:g}", is_ok=high <= limit_ms)
