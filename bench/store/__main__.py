"""Compare Skep's store with etcd, side by side on this machine.

Both run three members on loopback with fsync enabled. The same lightweight client calls their gRPC
APIs, creating configs in Skep and putting keys in etcd. Both sync each object to disk on a majority
before they respond. They run alternately, each time with a new database, and each ratio is the
median over pairs of consecutive runs.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from bench.report import (
    Effort,
    Row,
    at_most,
    paired,
    percentile,
    run,
    seconds,
    skipped,
    spread,
    with_min_ratio,
)
from bench.store import inside, load
from bench.store.etcd import etcd
from bench.store.load import Load
from bench.store.members import Members, running
from bench.store.ours import skep
from skep.errors import Retryable

SIZES = {"200 B": 200, "2 KB": 2000}
CLIENTS = (1, 16, 256)
MAX_CLIENTS = max(CLIENTS)
PEER = "etcd"
WRITE_CLIENTS = (1, 16)
FAIL_OVER_S = 1.0
OBJECTS_PER_S = 30_000

READ, INSIDE, STREAM = "read", "inside", "stream"
Case = tuple[str, int | str]
"""A measurement key: the object size or the operation, and the number of clients."""
Results = dict[Case, Load]

T = TypeVar("T")


def main() -> None:
    """Run the benchmark and print its results."""
    run("store", "compare the store with etcd", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Measure throughput in rounds, then run the individually timed measurements."""
    rounds, span_s = effort.select((5, 1.0), (1, 0.4), (1, 0.01))
    ours, in_process, peers = [], [], []
    for _ in range(rounds):
        ours.append(_run_in_temp_dir(lambda folder: _round(skep(folder), span_s)))
        in_process.append(_run_in_temp_dir(lambda folder: _inside(folder, span_s)))
        peers.append(_run_in_temp_dir(lambda folder: _round(etcd(folder), span_s)))
    pairs, turn_s = effort.select((20, 0.25), (5, 0.25), (1, 0.01))
    yield from _run_in_temp_dir(lambda folder: _compare_write_latency(folder, pairs, turn_s))
    yield from _write_rows(ours, peers)
    yield from _read_rows(ours, peers)
    yield from _inside_rows(in_process, peers)
    yield from _run_in_temp_dir(lambda folder: _fail_over(folder, effort.select(20, 5, 1)))
    wakeups = _run_in_temp_dir(
        lambda folder: inside.measure_wakeups(folder, effort.select(10.0, 2.0, 0.1))
    )
    yield at_most("Raft timer wakeups of an idle manager", "1/s", wakeups, 20)


def _run_in_temp_dir(work: Callable[[Path], Coroutine[Any, Any, T]]) -> T:
    """Run in a temporary directory. Retries once, because a busy machine can cause an election."""
    for is_last in (False, True):
        with tempfile.TemporaryDirectory() as directory:
            try:
                return asyncio.run(work(Path(directory)))
            except (AssertionError, Retryable) as error:
                if is_last:
                    raise
                print(f"retrying after error: {error}", file=sys.stderr)
    raise AssertionError("unreachable")


# --------------------------------------------------------------------------------- measuring


async def _round(members: Members | None, span_s: float) -> Results:
    """Measure all rates of one system. Return an empty result if it is not installed."""
    if members is None:
        return {}
    results: Results = {}
    async with running(members):
        # Warm up connections, caches and the first files.
        await load.write(members, SIZES["200 B"], max(CLIENTS), span_s / 2)
        for size, size_bytes in SIZES.items():
            for clients in CLIENTS:
                results[size, clients] = await load.write(members, size_bytes, clients, span_s)
            if members.api.name != PEER:
                results[size, STREAM] = await load.write_stream(
                    members, size_bytes, MAX_CLIENTS, span_s
                )
        for clients in (1, MAX_CLIENTS):
            results[READ, clients] = await load.read(members, clients, span_s)
        if members.api.name != PEER:
            results[READ, STREAM] = await load.read_stream(members, MAX_CLIENTS, span_s)
    return results


async def _compare_write_latency(directory: Path, pairs: int, span_s: float) -> list[Row]:
    """Alternate short write bursts between both systems, as machine speed varies quickly."""
    peer = etcd(directory)
    if peer is None:
        return [skipped("paired writes", f"{PEER} is not installed")]
    rows = []
    async with running(skep(directory)) as members, running(peer):
        for clients in WRITE_CLIENTS:
            times: dict[str, list[float]] = {members.api.name: [], PEER: []}
            bare = []
            for _ in range(1 + pairs):
                for system in (members, peer):
                    written = await load.write(system, SIZES["200 B"], clients, span_s)
                    times[system.api.name].append(_p50(written))
                bare.append(_p50(await load.status(members, clients, span_s)))
            row = Row(f"write, concurrency {clients}, {pairs} pairs: p50", "ms", None, PEER)
            # The first pair is a warm-up.
            ours, theirs = (system[1:] for system in times.values())
            rows.append(paired(row, ours, theirs))
            name = f"in-memory read, concurrency {clients}: p50"
            rows.append(paired(Row(name, "ms", None, f"{PEER} write"), bare[1:], theirs))
    return rows


async def _inside(directory: Path, span_s: float) -> Results:
    async with inside.three_managers(directory) as cluster:
        store = cluster[0].store
        many = inside.TRANSACTIONS_IN_FLIGHT
        return {
            (INSIDE, 1): await inside.write(store, 1, 1, span_s),
            (INSIDE, MAX_CLIENTS): await inside.write(store, MAX_CLIENTS, 1, span_s),
            (INSIDE, STREAM): await inside.write(store, many, inside.PER_TRANSACTION, span_s),
        }


async def _fail_over(directory: Path, trials: int) -> list[Row]:
    """Run both systems, and alternately kill their leaders."""
    peer = etcd(directory)
    times: list[float] = []
    theirs: list[float] = []
    async with running(skep(directory)) as members:
        if peer is None:
            times = [await load.fail_over(members) for _ in range(trials)]
        else:
            async with running(peer):
                for _ in range(trials):
                    times.append(await load.fail_over(members))
                    theirs.append(await load.fail_over(peer))
    rows = list(seconds("leader killed until the next write", times, FAIL_OVER_S))
    if theirs:
        shares = zip(rows, (0.5, 0.9), strict=True)
        rows = [replace(row, peer_name=PEER, peer=percentile(theirs, at)) for row, at in shares]
    return [*rows[:-1], replace(rows[-1], note=spread(times))]


# -------------------------------------------------------------------------------------- rows


def _write_rows(ours: list[Results], peers: list[Results]) -> Iterator[Row]:
    for size in SIZES:
        for clients in CLIENTS:
            case = (size, clients)
            name = f"write of {size}, {clients} client" + ("s" if clients > 1 else "")
            yield _comparison_row(f"{name}: p50", "ms", _p50, (ours, case), (peers, case))
            yield _comparison_row(f"{name}: p99", "ms", _p99, (ours, case), (peers, case))
            yield _comparison_row(f"{name}: rate", "1/s", _rate, (ours, case), (peers, case))
            yield _comparison_row(f"{name}: CPU per 1,000", "s", _cpu, (ours, case), (peers, case))
        name, stream, crowd = (
            f"write of {size}, {MAX_CLIENTS} on one stream",
            (size, STREAM),
            (size, MAX_CLIENTS),
        )
        yield _comparison_row(f"{name}: p50", "ms", _p50, (ours, stream), (peers, crowd))
        yield _comparison_row(f"{name}: p99", "ms", _p99, (ours, stream), (peers, crowd))
        rate = _comparison_row(f"{name}: rate", "1/s", _rate, (ours, stream), (peers, crowd))
        yield with_min_ratio(rate, 1.0)
        yield _comparison_row(f"{name}: CPU per 1,000", "s", _cpu, (ours, stream), (peers, crowd))


def _read_rows(ours: list[Results], peers: list[Results]) -> Iterator[Row]:
    one, crowd = (READ, 1), (READ, MAX_CLIENTS)
    yield _comparison_row("linearizable read, 1 client: p50", "ms", _p50, (ours, one), (peers, one))
    name = f"linearizable reads, {MAX_CLIENTS} clients: rate"
    yield _comparison_row(name, "1/s", _rate, (ours, crowd), (peers, crowd))
    name = f"linearizable reads, {MAX_CLIENTS} on one stream: rate"
    yield _comparison_row(name, "1/s", _rate, (ours, (READ, STREAM)), (peers, crowd))


def _inside_rows(in_process: list[Results], peers: list[Results]) -> Iterator[Row]:
    """Compare in-process Skep writes, without gRPC, with etcd writes over gRPC."""
    one, crowd, many = (INSIDE, 1), (INSIDE, MAX_CLIENTS), (INSIDE, STREAM)
    small = next(iter(SIZES))
    yield _comparison_row(
        "in process, 1 writer: p50", "ms", _p50, (in_process, one), (peers, (small, 1))
    )
    name = f"in process, {MAX_CLIENTS} writers: rate"
    rate = _comparison_row(name, "1/s", _rate, (in_process, crowd), (peers, (small, MAX_CLIENTS)))
    yield with_min_ratio(rate, 1.0)
    values = [inside.PER_TRANSACTION * results[many].rate for results in in_process]
    objects = statistics.median(values)
    yield Row(
        f"in process, objects in transactions of {inside.PER_TRANSACTION}",
        "1/s",
        objects,
        aim=f">= {OBJECTS_PER_S}",
        is_ok=objects >= OBJECTS_PER_S,
        note=spread(values),
    )


Source = tuple[list[Results], Case]
"""The results of all rounds for one system, and the case to select."""


def _comparison_row(
    name: str, unit: str, metric: Callable[[Load], float], ours: Source, peers: Source
) -> Row:
    """Return a row for a metric, paired with the peer's values if there are any."""
    values, theirs = (
        [metric(results[case]) for results in rounds if results] for rounds, case in (ours, peers)
    )
    row = Row(name, unit, statistics.median(values), note=f"{min(values):.3g} to {max(values):.3g}")
    if not theirs:
        return row
    return paired(replace(row, peer_name=PEER, peer=theirs[0]), values, theirs)


def _p50(result: Load) -> float:
    return 1000 * percentile(result.times, 0.50)


def _p99(result: Load) -> float:
    return 1000 * percentile(result.times, 0.99)


def _rate(result: Load) -> float:
    return result.rate


def _cpu(result: Load) -> float:
    """Return the CPU seconds per 1,000 calls, which equals milliseconds per call."""
    return result.cpu_ms


if __name__ == "__main__":
    main()
