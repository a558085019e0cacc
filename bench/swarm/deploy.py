"""Measure the first deploy of a stack with volumes, on 100 simulated workers and real managers.

Before such a deploy, the leader asks every node for the volumes. With `--beside COMMIT`, a second
cluster runs that commit, and the deploys alternate between the two. Tasks start instantly, so the
ratios are higher than they would be with containers.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from bench.machine import ROOT, checked_out
from bench.report import Effort, Row, paired, percentile, run, with_max_ratio
from bench.swarm.board import TaskTracker
from bench.swarm.processes import Size, Swarm, leader_of, pinned
from skep import stackfile
from skep.client.cluster import Cluster, connect
from skep.domain.spec.service import StackSpec
from tests.support.managers import Managers

# An earlier commit runs a copy of this file, so it may use only what that commit has.
FILE = "bench/swarm/deploy.py"
WORKERS, ROUNDS, DATABASES, REPLICAS = 100, 15, 3, 100
POLL_S = 0.002
MAX_RATIO = 1.1
METRICS = {
    "command": "skep deploy, until it exits",
    "running": "from the request until all tasks run",
    "leader": "from the request until all tasks run: leader CPU time",
}
Result = dict[str, float]


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", help="an earlier commit to compare with")
    parser.add_argument("--serve", type=int, help=argparse.SUPPRESS)
    args = parser.parse_known_args()[0]
    if args.serve:
        asyncio.run(_serve(args.serve))
    else:
        text = "measure the first deploy of a stack with volumes"
        run("swarm.deploy", text, partial(measure, args.beside), parser)


def measure(commit: str | None, effort: Effort) -> Iterator[Row]:
    """Deploy new stacks, alternating with the earlier commit if one is specified."""
    with contextlib.ExitStack() as stack:
        sources = [ROOT]
        if commit is not None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            sources.append(checked_out(commit, directory))
            shutil.copy(ROOT / FILE, directory / FILE)
        workers = effort.select(WORKERS, WORKERS, 3)
        clusters = [stack.enter_context(_start(source, workers)) for source in sources]
        # The first round imports modules and compiles them.
        rounds = [
            [_request_round(cluster) for cluster in clusters]
            for _ in range(1 + effort.select(ROUNDS, 5, 1))
        ][1:]
    for key, metric in METRICS.items():
        ours, *theirs = (
            [1000 * result[key] for result in side] for side in zip(*rounds, strict=True)
        )
        row = Row(metric, "ms", percentile(ours, 0.5), peer_name=commit or "-")
        row = paired(row, ours, theirs[0]) if theirs else row
        yield with_max_ratio(row, MAX_RATIO if key == "command" else None)


def _start(source: Path, workers: int) -> subprocess.Popen[str]:
    """Start a cluster from a source tree. It stops when its input is closed."""
    return subprocess.Popen(
        (sys.executable, "-m", "bench.swarm.deploy", "--serve", str(workers)),
        cwd=source,
        env=os.environ | {"PYTHONPATH": str(source)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def _request_round(cluster: subprocess.Popen[str]) -> Result:
    assert cluster.stdout is not None
    print(file=cluster.stdin, flush=True)
    result: Result = json.loads(cluster.stdout.readline())
    return result


async def _serve(workers: int) -> None:
    """Run a cluster, and measure one round for each line of input."""
    size = Size(managers=3, workers=workers, services=0, tasks=0, rolled=0, lost=0, clients=0)
    with (
        tempfile.TemporaryDirectory() as name,
        Managers(Path(name), size.managers, [pinned(0)] * size.managers) as managers,
        contextlib.closing(Swarm(size, Path(name), managers)) as swarm,
    ):
        swarm.wait_started()
        await swarm.wait_for_sessions(0)
        async with connect(managers.addresses, identity=managers.admin) as cluster:
            number = 0
            while await asyncio.to_thread(sys.stdin.readline):
                number += 1
                result = await _time_request(cluster, managers, _read_stack(name, f"a{number}"))
                result["command"] = await _time_command(managers, _write_stack(name, f"b{number}"))
                for stack in (f"a{number}", f"b{number}"):
                    await cluster.stacks.remove(stack)
                while await cluster.services.list():  # noqa: ASYNC110 - polls another process
                    await asyncio.sleep(0.1)
                print(json.dumps(result), flush=True)


def _write_stack(directory: str, name: str) -> Path:
    """Write a stack of databases, each with a volume, and a web service with many replicas."""
    keys = [f"db{number}" for number in range(DATABASES)]
    services: dict[str, object] = {
        key: {"command": ["serve"], "volumes": [f"{key}:/srv/data"]} for key in keys
    }
    services["web"] = {"command": ["serve"], "deploy": {"replicas": REPLICAS}}
    file = Path(directory, f"{name}.yaml")
    top = {"name": name, "x-engine": "process", "volumes": {key: {} for key in keys}}
    file.write_text(json.dumps(top | {"services": services}))
    return file


def _read_stack(directory: str, name: str) -> StackSpec:
    text = stackfile.StackText(name, _write_stack(directory, name).read_text())
    return stackfile.read([text], stackfile.ReadOptions({})).spec


async def _time_request(cluster: Cluster, managers: Managers, spec: StackSpec) -> Result:
    pid, board = managers.pid(await leader_of(cluster)), TaskTracker(cluster)
    async with board.watching():
        await cluster.info()
        started_s, used_s = time.perf_counter(), _read_cpu_s(pid)
        await cluster.stacks.deploy(spec)
        while board.running() < DATABASES + REPLICAS:  # noqa: ASYNC110 - the watch has no event
            await asyncio.sleep(POLL_S)
        return {"running": time.perf_counter() - started_s, "leader": _read_cpu_s(pid) - used_s}


async def _time_command(managers: Managers, file: Path) -> float:
    environ = {"SKEP_IDENTITY": managers.admin, "SKEP_ADDRESS": ",".join(managers.addresses)}
    started_s = time.perf_counter()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "skep.cli.main", "deploy", "--quiet", "-c", str(file)),
        env=os.environ | environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    return time.perf_counter() - started_s


def _read_cpu_s(pid: int) -> float:
    """Return a process's CPU time, with a finer resolution than the ticks in its `stat` file."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


if __name__ == "__main__":
    main()
