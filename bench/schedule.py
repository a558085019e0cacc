"""Measure the time from creating services until every task is assigned to one of 1,000 nodes.

The managers use a real disk. With `--beside COMMIT`, runs alternate with an earlier commit. CPU
time covers only the leader, because the other managers run in separate processes.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from bench.machine import ROOT, checked_out
from bench.report import Effort, Row, at_most, paired, percentile, run
from tests.support.loopback import own_host

# Relative to the source tree: each commit runs its own copy, which matches its Python API.
LEADER = "bench/leader.py"
NODES = 1_000
ROUNDS = 5
PORT = 7411
LIMIT_S = 600.0


@dataclass(frozen=True)
class Case:
    """The size of a scheduling run."""

    services: int
    replicas: int
    managers: int = 1
    is_waiting: bool = False
    """Whether no node satisfies the constraints. Timing then stops when every task is reported as
    unschedulable.
    """
    nodes: int = NODES
    stack_size: int = 0
    """If set, the services are containers, in stacks of this size."""
    is_grouped: bool = False
    """Whether the services of each stack share a network namespace."""

    @property
    def tasks(self) -> int:
        """The number of tasks."""
        return self.services * self.replicas


TEN = Case(10, 1_000)
THIRTY = Case(30, 1_000)
WAITING = Case(1_000, 5, is_waiting=True)
CASES = (TEN, THIRTY, WAITING)
SMALL_CASES = tuple(replace(case, replicas=1, nodes=1) for case in CASES)
GROUPS = {
    "1,000 groups of three": Case(3_000, 1, nodes=100, stack_size=3, is_grouped=True),
    "a group of three with 1,000 replicas": Case(
        3, 1_000, nodes=100, stack_size=3, is_grouped=True
    ),
}


@dataclass(frozen=True)
class Result:
    """One measurement: wall-clock time and the leader's CPU time, in seconds."""

    clock_s: float
    cpu_s: float


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier commit to compare with")
    commit = parser.parse_known_args()[0].beside
    text = "measure the time to schedule the tasks of new services"
    run("schedule", text, partial(measure, commit), parser)


def measure(commit: str | None, effort: Effort) -> Iterator[Row]:
    """Measure all cases, alternating with the earlier commit if one is specified."""
    rounds = effort.select(ROUNDS, 1, 1)
    few, more, nowhere = effort.select(CASES, CASES, SMALL_CASES)
    with ExitStack() as stack:
        earlier = None
        if commit is not None:
            earlier = checked_out(commit, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        ten, ten_before = _alternate(few, earlier, rounds)
        name = "10 services of 1,000 replicas"
        cpu_s = [result.cpu_s for result in ten]
        row = at_most(f"{name}: CPU time", "s", percentile(cpu_s, 0.5), 0.9)
        yield _with_peer(row, cpu_s, [result.cpu_s for result in ten_before], commit)
        clock_s = [result.clock_s for result in ten]
        row = Row(f"{name}: wall-clock time", "s", percentile(clock_s, 0.5))
        yield _with_peer(row, clock_s, [result.clock_s for result in ten_before], commit)
        thirty = [_run_case(ROOT, more).cpu_s / more.tasks for _ in ten]
        row = at_most("30 services: CPU time per task, relative to 10 services", "", 0, 1.2)
        ratios = [many / less.cpu_s * few.tasks for many, less in zip(thirty, ten, strict=True)]
        ratio = percentile(ratios, 0.5)
        yield replace(row, skep=ratio, is_ok=ratio <= 1.2)
        three = [_run_case(ROOT, replace(few, managers=3)).clock_s for _ in ten]
        yield at_most(
            "10 services, three managers: wall-clock time", "s", percentile(three, 0.5), 1.5
        )
        # Earlier commits are too slow in this case to compare.
        waiting = _run_case(ROOT, nowhere)
        yield Row("1,000 unschedulable services of 5 replicas: CPU time", "s", waiting.cpu_s)
    for name, case in GROUPS.items():
        small = replace(case, services=3, replicas=1, nodes=1)
        yield _compare_with_plain(name, effort.select(case, case, small), rounds)


def _compare_with_plain(name: str, case: Case, rounds: int) -> Row:
    """Compare groups with the same services without shared namespaces, in alternating runs."""
    plain = replace(case, is_grouped=False)
    ratios = [_run_case(ROOT, case).cpu_s / _run_case(ROOT, plain).cpu_s for _ in range(rounds)]
    return at_most(f"{name}: CPU time, relative to plain tasks", "", percentile(ratios, 0.5), 2.0)


def _with_peer(row: Row, values: list[float], peers: list[float], commit: str | None) -> Row:
    return row if commit is None else paired(replace(row, peer_name=commit), values, peers)


def _alternate(case: Case, earlier: Path | None, rounds: int) -> tuple[list[Result], list[Result]]:
    ours, theirs = [], []
    for _ in range(rounds):
        ours.append(_run_case(ROOT, case))
        if earlier is not None:
            theirs.append(_run_case(earlier, case))
    return ours, theirs


def _run_case(source: Path, case: Case) -> Result:
    """Run one process per manager, and return the result that the leader prints."""
    env = os.environ | {"PYTHONPATH": str(source), "GRPC_VERBOSITY": "NONE"}
    with tempfile.TemporaryDirectory() as directory:
        params = {
            **{"services": case.services, "replicas": case.replicas, "nodes": case.nodes},
            "is_waiting": case.is_waiting,
            "stack_size": case.stack_size,
            "is_grouped": case.is_grouped,
            "addresses": [f"{own_host()}:{PORT + number}" for number in range(case.managers)],
        }
        # -P keeps bench/ off sys.path, where its modules would shadow other packages.
        command = (sys.executable, "-P", str(source / LEADER), directory)
        read, write = os.pipe()
        started = [
            subprocess.Popen(
                (*command, json.dumps(params | {"number": number})),
                env=env,
                cwd=directory,
                stdout=write,
            )
            for number in range(case.managers)
        ]
        os.close(write)
        try:
            with open(read) as lines:
                line = lines.readline()
        finally:
            for process in started:
                process.kill()
                process.wait()
    assert line, f"no result for {case}"
    return Result(**json.loads(line))


if __name__ == "__main__":
    main()
