"""Compares Skep's database with etcd's, on this machine and at the same time.

Both have three members on loopback with fsync enabled, and the same lightweight client calls their
gRPC APIs: Skep creates configs, etcd puts keys. Both write each object to a majority's disks before
they answer. They take turns, each with a new database, and a ratio is the median of the neighbours'
ratios.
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
    with_least_ratio,
)
from bench.storage import growth
from bench.store import inside, load
from bench.store.etcd import etcd
from bench.store.load import Load
from bench.store.members import Members, running
from bench.store.ours import skep
from skep.errors import Retryable

SIZES = {"200 B": 200, "2 KB": 2000}
CLIENTS = (1, 16, 256)
CROWD = max(CLIENTS)
PEER = "etcd"
WRITE_CLIENTS = (1, 16)
FAIL_OVER_S = 1.0
OBJECTS_PER_S = 30_000

READ, INSIDE, STREAM = "read", "inside", "stream"
Case = tuple[str, int | str]
"""What was measured: the size of objects or the operation, and the number of clients."""
Found = dict[Case, Load]

T = TypeVar("T")


def main() -> None:
    """Measure and print."""
    run("store", "the database beside etcd's", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Rounds of all rates, then everything that is timed separately."""
    rounds, span_s = effort.of((5, 1.0), (1, 0.4), (1, 0.01))
    ours, alone, peers = [], [], []
    for _ in range(rounds):
        ours.append(_in_folder(lambda folder: _round(skep(folder), span_s)))
        alone.append(_in_folder(lambda folder: _inside(folder, span_s)))
        peers.append(_in_folder(lambda folder: _round(etcd(folder), span_s)))
    pairs, turn_s = effort.of((20, 0.25), (5, 0.25), (1, 0.01))
    yield from _in_folder(lambda folder: _in_turns(folder, pairs, turn_s))
    yield from _write_rows(ours, peers)
    yield from _read_rows(ours, peers)
    yield from _inside_rows(alone, peers)
    yield from _in_folder(lambda folder: _fail_over(folder, effort.of(20, 5, 1)))
    woken = _in_folder(lambda folder: inside.wakes(folder, effort.of(10.0, 2.0, 0.1)))
    yield at_most("an idle manager is woken by its engine's timer", "1/s", woken, 20)
    if effort is not Effort.ONCE:  # `bench.storage` shows this one.
        yield _in_folder(lambda folder: growth(folder, effort))


def _in_folder(work: Callable[[Path], Coroutine[Any, Any, T]]) -> T:
    """Run in a temporary folder; repeated once if a busy machine has caused an election."""
    for is_last in (False, True):
        with tempfile.TemporaryDirectory() as folder:
            try:
                return asyncio.run(work(Path(folder)))
            except (AssertionError, Retryable) as error:
                if is_last:
                    raise
                print(f"once more, since {error}", file=sys.stderr)
    raise AssertionError("returned or raised before")


# --------------------------------------------------------------------------------- measuring


async def _round(members: Members | None, span_s: float) -> Found:
    """All rates of one system; nothing if it isn't installed."""
    if members is None:
        return {}
    found: Found = {}
    async with running(members):
        # Warm up connections, caches and the first files.
        await load.write(members, SIZES["200 B"], max(CLIENTS), span_s / 2)
        for size, size_bytes in SIZES.items():
            for clients in CLIENTS:
                found[size, clients] = await load.write(members, size_bytes, clients, span_s)
            if members.api.name != PEER:
                found[size, STREAM] = await load.write_stream(members, size_bytes, CROWD, span_s)
        for clients in (1, CROWD):
            found[READ, clients] = await load.read(members, clients, span_s)
        if members.api.name != PEER:
            found[READ, STREAM] = await load.read_stream(members, CROWD, span_s)
    return found


async def _in_turns(folder: Path, pairs: int, span_s: float) -> list[Row]:
    """Both systems run, and write in short turns: a machine's speed changes within seconds."""
    peer = etcd(folder)
    if peer is None:
        return [skipped("writes in turns", f"{PEER} is not installed")]
    rows = []
    async with running(skep(folder)) as members, running(peer):
        for clients in WRITE_CLIENTS:
            times: dict[str, list[float]] = {members.api.name: [], PEER: []}
            bare = []
            for _ in range(1 + pairs):
                for each in (members, peer):
                    written = await load.write(each, SIZES["200 B"], clients, span_s)
                    times[each.api.name].append(_p50(written))
                bare.append(_p50(await load.status(members, clients, span_s)))
            row = Row(f"write, {clients} at a time, {pairs} pairs: p50", "ms", None, PEER)
            # The first pair warms up.
            ours, theirs = (each[1:] for each in times.values())
            rows.append(paired(row, ours, theirs))
            name = f"call that only reads memory, {clients} at a time: p50"
            rows.append(paired(Row(name, "ms", None, f"{PEER}'s write"), bare[1:], theirs))
    return rows


async def _inside(folder: Path, span_s: float) -> Found:
    async with inside.three(folder) as found:
        store = found[0].store
        many = inside.TRANSACTIONS_UNDER_WAY
        return {
            (INSIDE, 1): await inside.write(store, 1, 1, span_s),
            (INSIDE, CROWD): await inside.write(store, CROWD, 1, span_s),
            (INSIDE, STREAM): await inside.write(store, many, inside.PER_TRANSACTION, span_s),
        }


async def _fail_over(folder: Path, trials: int) -> list[Row]:
    """Both systems run, and lose their leaders in turns."""
    peer = etcd(folder)
    times: list[float] = []
    theirs: list[float] = []
    async with running(skep(folder)) as members:
        if peer is None:
            times = [await load.fail_over(members) for _ in range(trials)]
        else:
            async with running(peer):
                for _ in range(trials):
                    times.append(await load.fail_over(members))
                    theirs.append(await load.fail_over(peer))
    rows = list(seconds("killed leader until the next write", times, FAIL_OVER_S))
    if theirs:
        shares = zip(rows, (0.5, 0.9), strict=True)
        rows = [replace(row, peer_name=PEER, peer=percentile(theirs, at)) for row, at in shares]
    return [*rows[:-1], replace(rows[-1], note=spread(times))]


# -------------------------------------------------------------------------------------- rows


def _write_rows(ours: list[Found], peers: list[Found]) -> Iterator[Row]:
    for size in SIZES:
        for clients in CLIENTS:
            case = (size, clients)
            name = f"write of {size}, {clients} client" + ("s" if clients > 1 else "")
            yield _beside(f"{name}: p50", "ms", _p50, (ours, case), (peers, case))
            yield _beside(f"{name}: p99", "ms", _p99, (ours, case), (peers, case))
            yield _beside(f"{name}: rate", "1/s", _rate, (ours, case), (peers, case))
            yield _beside(f"{name}: CPU of 1,000", "s", _cpu, (ours, case), (peers, case))
        name, stream, crowd = f"write of {size}, {CROWD} on a stream", (size, STREAM), (size, CROWD)
        yield _beside(f"{name}: p50", "ms", _p50, (ours, stream), (peers, crowd))
        yield _beside(f"{name}: p99", "ms", _p99, (ours, stream), (peers, crowd))
        rate = _beside(f"{name}: rate", "1/s", _rate, (ours, stream), (peers, crowd))
        yield with_least_ratio(rate, 1.0)
        yield _beside(f"{name}: CPU of 1,000", "s", _cpu, (ours, stream), (peers, crowd))


def _read_rows(ours: list[Found], peers: list[Found]) -> Iterator[Row]:
    one, crowd = (READ, 1), (READ, CROWD)
    yield _beside("linearizable read, 1 client: p50", "ms", _p50, (ours, one), (peers, one))
    name = f"linearizable reads, {CROWD} clients: rate"
    yield _beside(name, "1/s", _rate, (ours, crowd), (peers, crowd))
    name = f"linearizable reads, {CROWD} on a stream: rate"
    yield _beside(name, "1/s", _rate, (ours, (READ, STREAM)), (peers, crowd))


def _inside_rows(alone: list[Found], peers: list[Found]) -> Iterator[Row]:
    """Without gRPC on this side, and with it on the peer's."""
    one, crowd, many = (INSIDE, 1), (INSIDE, CROWD), (INSIDE, STREAM)
    small = next(iter(SIZES))
    yield _beside("in process, 1 writer: p50", "ms", _p50, (alone, one), (peers, (small, 1)))
    name = f"in process, {CROWD} writers: rate"
    rate = _beside(name, "1/s", _rate, (alone, crowd), (peers, (small, CROWD)))
    yield with_least_ratio(rate, 1.0)
    values = [inside.PER_TRANSACTION * found[many].rate for found in alone]
    objects = statistics.median(values)
    yield Row(
        f"in process, objects in transactions of {inside.PER_TRANSACTION}",
        "1/s",
        objects,
        aim=f">= {OBJECTS_PER_S}",
        is_ok=objects >= OBJECTS_PER_S,
        note=spread(values),
    )


Source = tuple[list[Found], Case]
"""All rounds of a system, and a case."""


def _beside(
    name: str, unit: str, figure: Callable[[Load], float], ours: Source, peers: Source
) -> Row:
    """A figure beside the peer's of the same round, if there is a peer."""
    values, theirs = (
        [figure(found[case]) for found in rounds if found] for rounds, case in (ours, peers)
    )
    row = Row(name, unit, statistics.median(values), note=f"{min(values):.3g} to {max(values):.3g}")
    if not theirs:
        return row
    return paired(replace(row, peer_name=PEER, peer=theirs[0]), values, theirs)


def _p50(of: Load) -> float:
    return 1000 * percentile(of.times, 0.50)


def _p99(of: Load) -> float:
    return 1000 * percentile(of.times, 0.99)


def _rate(of: Load) -> float:
    return of.rate


def _cpu(of: Load) -> float:
    """Milliseconds of one call equal seconds of a thousand calls."""
    return of.cpu_ms


if __name__ == "__main__":
    main()
