"""Measure a deployer's write latency, and what the cluster's daemons use, while another deployer or
a viewer generates as much load as an account allows.

Each attack gets a new cluster. With `--beside COMMIT`, the attacks are then repeated against an
earlier commit. Everything runs on one machine, with the attacker at the lowest priority.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from bench import report
from bench.machine import checked_out
from bench.neighbours import metrics, nodes, requests, usage
from bench.neighbours.attacker import Attacker
from bench.neighbours.victim import Result, measure_attacks, needs_engine
from bench.report import Row, at_most, run, skipped
from tests.support.netcluster import unavailable_reason

PACKAGE = Path(__file__).resolve().parent
ROOT = PACKAGE.parent.parent
SPAN_S = 60.0
ATTACKS: dict[str, tuple[str, Callable[[Attacker], Coroutine[Any, Any, None]]]] = {
    "usage": ("", usage.attack),
    "requests": ("expensive requests: ", requests.attack),
    "files": ("mounted files: ", nodes.use_memory),
    "probes": ("probes: ", nodes.run_probes),
    "jobs": ("job slots: ", nodes.hold_job_slots),
    "router": ("router series: ", metrics.create_series),
    "history": ("history queries: ", metrics.query_history),
}
"""The row label prefix and the function of each attack."""
PEAKS = {
    "nodes": "peak memory of agents, netproxies and tmpfs",
    "manager": "peak memory of the largest manager",
    "router": "peak size of the router's metrics",
}


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier commit to compare with")
    parser.add_argument("--attack", action="append", choices=ATTACKS, help="run only this attack")
    options = parser.parse_known_args()[0]
    text = "measure write latency while another user generates maximum load"
    run("neighbours", text, partial(measure, options.attack or [*ATTACKS], options.beside), parser)


def measure(kinds: Sequence[str], commit: str | None, effort: report.Effort) -> Iterator[Row]:
    """Measure the current build, then the earlier commit if one is specified."""
    size = effort.select((SPAN_S, 3, 1), (15.0, 3, 1), (0.1, 1, 100))
    trials = {ATTACKS[kind][0]: kind for kind in kinds}
    if effort is report.Effort.ONCE:
        trials = {"all attacks at once: ": ",".join(kinds)}
    for prefix, trial in [*trials.items()]:
        if needs_engine(trial.split(",")) and (reason := unavailable_reason("containers")):
            del trials[prefix]
            yield skipped(f"{prefix}median write, relative to before", reason)
    for prefix, trial in trials.items():
        yield from _rows(prefix, _measure_build(ROOT, trial, *size), with_targets=True)
    if commit is not None:
        with tempfile.TemporaryDirectory() as directory:
            earlier = checked_out(commit, Path(directory))
            shutil.copytree(PACKAGE, earlier / PACKAGE.relative_to(ROOT), dirs_exist_ok=True)
            for prefix, trial in trials.items():
                result = _measure_build(earlier, trial, *size)
                yield from _rows(f"{commit}: {prefix}", result, with_targets=False)


def _rows(name: str, result: Result, *, with_targets: bool) -> Iterator[Row]:
    def limit(metric: str, value: float, maximum: float) -> Row:
        label = f"{name}{metric}"
        return at_most(label, "", value, maximum) if with_targets else Row(label, "", value)

    before, during = result.before, result.during
    yield Row(f"{name}median write before the attack", "ms", 1000 * before.median_s)
    label = f"{name}median write during the attack"
    yield Row(label, "ms", 1000 * during.median_s, note=result.accepted)
    yield Row(f"{name}p90 write during the attack", "ms", 1000 * during.p90_s)
    yield limit("median write, relative to before", during.median_s / before.median_s, 2.0)
    yield limit("elections", result.elections, 0)
    note = f"before: {before.agent_cpu_percent:.3g}"
    yield Row(f"{name}CPU usage of all agents", "%", during.agent_cpu_percent, note=note)
    for key, label in PEAKS.items():
        if during.peaks[key]:
            note = f"before: {before.peaks[key]:.4g}"
            yield Row(f"{name}{label}", "MB", during.peaks[key], note=note)
    if result.missing_steps is not None:
        yield limit("5 s steps without the victim's request data", result.missing_steps, 0)


def _measure_build(source: Path, *args: str | float) -> Result:
    """Measure the source tree in `source`, passing `args` to `measure_attacks`."""
    done = subprocess.run(
        (sys.executable, "-m", "bench.neighbours", "victim", *map(str, args)),
        env={**os.environ, "PYTHONPATH": str(source)},
        cwd=source,
        stdout=subprocess.PIPE,
        check=True,
    )
    return msgspec.json.decode(done.stdout.splitlines()[-1], type=Result)


async def _attack(kinds: str, managers: str, home: str, routers: str, divisor: str) -> None:
    """Run attacks until killed. Print their summaries on one line once all have started."""
    names, summaries = kinds.split(","), list[str]()

    def report_started(summary: str) -> None:
        summaries.append(summary)
        if len(summaries) == len(names):
            _yield_cpu()
            print("; ".join(summaries), flush=True)

    addresses = tuple(managers.split(",")), tuple(routers.split(","))
    attacker = Attacker(
        addresses[0], Path(home), addresses[1], int(divisor), needs_engine(names), report_started
    )
    await asyncio.gather(*(ATTACKS[name][1](attacker) for name in names))


def _yield_cpu() -> None:
    """Use only spare CPU time, as if the attack came from another machine."""
    os.nice(19)
    with contextlib.suppress(OSError):
        os.setsid()
        Path("/proc/self/autogroup").write_text("19")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["victim", kinds, span_s, count, divisor]:
            measured = measure_attacks(kinds.split(","), float(span_s), int(count), int(divisor))
            print(msgspec.json.encode(measured).decode(), flush=True)
        case ["attack", *arguments]:
            asyncio.run(_attack(*arguments))
        case _:
            main()
