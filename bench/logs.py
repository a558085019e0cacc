"""Search 1 GB of retained logs for a rare string, compared with `zcat | grep` on the same text.

The logs are those of 100 tasks: access logs, JSON records and stack traces. They are searched in
this process, next to a timer that shows how late the event loop runs, and then with `skep logs` on
a local cluster. Both sides read from the page cache.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import re
import resource
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, cast

from bench.report import Effort, Row, at_most, paired, run, with_max_ratio
from skep.domain.base import ServiceId, TaskId
from skep.domain.logs import LogFilter, LogOrigin
from skep.domain.messages.logs import LogLine, LogStream
from skep.runtime.env import real_env
from skep.worker.engine.protocol import LogChunk
from skep.worker.logs.adapters.directory import LogDirectory
from skep.worker.logs.store import FileLogStore
from tests.support.local_cluster import LocalCluster, eventually, get, local_cluster

SERVICE = "app"
# Its first character is common, as in any search for an ID.
NEEDLE = "e7c1-deadlock"
# The DFA for this pattern does not fit in memory, so RE2 falls back to its slowest engine.
EXPENSIVE = r"[0-9a-m].{200}[^ ]{100}\x00"
MAX_RATIO = 1.5
MAX_DELAY_MS = 50
TICK_S = 0.002
PEER = "zcat | grep"
PATHS = ("/api/v1/orders", "/api/v1/users", "/static/app.js", "/healthz", "/cart/items", "/search")
AGENTS = ("Mozilla/5.0 (X11; Linux x86_64) Firefox/128.0", "curl/8.5.0", "okhttp/4.12.0")
MESSAGES = ("request completed", "cache miss", "payment authorized", "retrying upstream call")


def generate_text(rng: Random, at_ns: int) -> str:
    """Return a log line."""
    bits, second = rng.getrandbits(128), at_ns // 10**9
    stamp = f"{second // 3600 % 24:02}:{second // 60 % 60:02}:{second % 60:02}"
    path = PATHS[bits % len(PATHS)]
    if (kind := (bits >> 8) % 100) < 55:
        return (
            f"10.0.{bits >> 16 & 3}.{bits >> 24 & 63} - - [12/Mar/2026:{stamp} +0000] "
            f'"GET {path}/{bits >> 32 & 1023} HTTP/1.1" {200 if kind else 502} '
            f'{bits >> 44 & 4095} "-" "{AGENTS[(bits >> 56) % len(AGENTS)]}"'
        )
    if kind < 95:
        return (
            f'{{"time":"2026-03-12T{stamp}.{at_ns // 10**6 % 1000:03}Z","level":"info",'
            f'"msg":"{MESSAGES[bits >> 16 & 3]}","path":"{path}","request_id":"{bits >> 80:012x}",'
            f'"duration_ms":{bits >> 24 & 255}}}'
        )
    return f"\tat com.example.shop.OrderService.process(OrderService.java:{bits >> 16 & 127})"


class TaskOutput:
    """An engine's reader of a generated log, which has one needle. The text also goes to `copy`."""

    position = ""

    def __init__(self, number: int, size_bytes: int, copy: Callable[[bytes], object]) -> None:
        self._rng = Random(number)
        self._at_ns = time.time_ns() - (1000 - number) * 60 * 10**9
        self._remaining_bytes = size_bytes
        self._copy = copy

    async def read(self) -> LogChunk:
        """Return the next lines."""
        lines = []
        is_end = self._remaining_bytes <= 0
        for _ in range(1 if is_end else 300):
            self._at_ns += self._rng.getrandbits(20)
            text = f"ERROR {NEEDLE}" if is_end else generate_text(self._rng, self._at_ns)
            lines.append(LogLine(time_ns=self._at_ns, stream=LogStream.STDOUT, text=text.encode()))
        data = b"".join([line.text + b"\n" for line in lines])
        self._copy(data)
        self._remaining_bytes -= len(data)
        return LogChunk(lines=tuple(lines), is_end=is_end)

    async def more(self) -> None:
        """Return at once."""

    def close(self) -> None:
        """Do nothing."""


@dataclass(frozen=True)
class Corpus:
    """The same logs in a store and in a gzip file."""

    directory: Path
    service_id: ServiceId
    task_count: int

    def open_store(self) -> FileLogStore:
        """Return a store that has not read its directory yet."""
        env = real_env("bench", cast(Any, None), cast(Any, None))
        return FileLogStore(env, LogDirectory(self.directory / "retained-logs", 0))

    async def write(self, size_bytes: int) -> int:
        """Generate the logs, and return the space that they take in the store."""
        store = self.open_store()
        with gzip.open(self.directory / "logs.gz", "wb", compresslevel=6) as copy:
            for number in range(self.task_count):
                origin = LogOrigin(
                    task_id=TaskId(f"{number:025}"),
                    task_name=f"{SERVICE}.1",
                    service_id=self.service_id,
                    service_name=SERVICE,
                    revision=1,
                )
                output = TaskOutput(number, size_bytes // self.task_count, copy.write)
                await store.retain(origin, output)
        return sum(log.size_bytes for log in await store.list_logs([self.service_id]))

    def grep(self) -> int:
        """Search the gzip file, and return the number of matches."""
        command = ("sh", "-c", f"zcat logs.gz | LC_ALL=C grep -F {NEEDLE}")
        result = subprocess.run(command, cwd=self.directory, capture_output=True, check=True)
        return result.stdout.count(b"\n")

    async def search(self, pattern: str, delays_s: list[float], limit_s: float = 600) -> int:
        """Search the store, record the event loop's delays, and return the number of matches."""
        store, count = self.open_store(), 0
        ticker = asyncio.create_task(_tick(delays_s))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                for log in await store.list_logs([self.service_id]):
                    reader = await store.open(log.origin.task_id, LogFilter(pattern=pattern))
                    while not (chunk := await reader.read()).is_end:
                        count += len(chunk.lines)
        ticker.cancel()
        return count


async def _tick(delays_s: list[float]) -> None:
    while True:
        due_at = time.monotonic() + TICK_S
        await asyncio.sleep(TICK_S)
        delays_s.append(time.monotonic() - due_at)


def _time(search: Callable[[], int], expected: int) -> tuple[float, float]:
    """Return the elapsed time and the CPU time of a search, including that of child processes."""

    def read_clocks() -> tuple[float, float]:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.monotonic(), time.process_time() + children.ru_utime + children.ru_stime

    before, count, after = read_clocks(), search(), read_clocks()
    assert count == expected, f"found {count} of {expected} lines"
    return after[0] - before[0], after[1] - before[1]


def compare(corpus: Corpus, name: str, search: Callable[[], int], trials: int) -> list[Row]:
    """Alternate between a search and the baseline. Return the rows for elapsed and CPU time."""
    ours, theirs = [], []
    for _ in range(trials):
        theirs.append(_time(corpus.grep, corpus.task_count))
        ours.append(_time(search, corpus.task_count))
    elapsed, cpu = (
        paired(Row(metric, "s", None, PEER), [t[n] for t in ours], [t[n] for t in theirs])
        for n, metric in enumerate((name, f"{name}, CPU time"))
    )
    return [with_max_ratio(elapsed, MAX_RATIO), cpu]


def measure_store(corpus: Corpus, size_bytes: int, effort: Effort) -> Iterator[Row]:
    """Generate the logs, and search them in this process."""
    stored_bytes = asyncio.run(corpus.write(size_bytes))
    gzip_mb = (corpus.directory / "logs.gz").stat().st_size / 1e6
    yield Row(
        f"{size_bytes / 1e6:,.0f} MB of text on disk", "MB", stored_bytes / 1e6, "gzip", gzip_mb
    )
    rare, every, expensive = list[float](), list[float](), list[float]()
    trials, limit_s = effort.select((5, 3.0), (3, 1.0), (1, 0.05))
    name = "search in the store"
    yield from compare(corpus, name, lambda: asyncio.run(corpus.search(NEEDLE, rare)), trials)
    asyncio.run(corpus.search(".", every, limit_s))
    asyncio.run(corpus.search(EXPENSIVE, expensive, limit_s))
    for case, delays_s in ("rare string", rare), ("all match", every), ("worst pattern", expensive):
        longest_ms = 1000 * max(delays_s, default=0)
        yield at_most(f"longest delay of the event loop, {case}", "ms", longest_ms, MAX_DELAY_MS)


def measure_cluster(cluster: LocalCluster, corpus: Corpus, trials: int) -> Iterator[Row]:
    """Give the logs to the cluster's only worker, and search them with the CLI."""
    # The leader only searches the nodes from which a task of the service was removed.
    cluster.skep("service", "scale", f"{SERVICE}=2")
    cluster.skep("service", "scale", f"{SERVICE}=1")
    eventually(lambda: len(cluster.tasks(SERVICE)) == 1, within_s=60, what="a task is removed")
    names = [row["name"] for row in cluster.processes() if row["kind"] == "agent"]
    (agent_directory,) = (path.parent for path in cluster.home.glob("**/agent/.lock"))
    cluster.kill(*names)
    (corpus.directory / "retained-logs").rename(agent_directory / "retained-logs")
    cluster.start(*names)

    def search() -> int:
        return cluster.run("logs", "--grep", NEEDLE, SERVICE).stdout.count(NEEDLE)

    eventually(lambda: search() == corpus.task_count, within_s=120, what="all logs are found")
    stalls = _count_stalls(cluster)
    yield compare(corpus, "skep logs --grep", search, trials)[0]
    yield at_most("stalls of the agent's event loop", "", _count_stalls(cluster) - stalls, 0)


def _count_stalls(cluster: LocalCluster) -> float:
    (address,) = (row["metrics"] for row in cluster.processes() if row["kind"] == "agent")
    host, _, port = address.rpartition(":")
    _, page = get(host, int(port), path="/metrics")
    (count,) = re.findall(r"^skep_loop_stalls_total (\S+)", page, re.MULTILINE)
    return float(count)


def measure(effort: Effort) -> Iterator[Row]:
    """Measure the store, and then a cluster. The smoke test has no cluster."""
    size_bytes, task_count = effort.select((10**9, 100), (10**8, 10), (10**6, 2))
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        if effort is Effort.ONCE:
            yield from measure_store(
                Corpus(directory, ServiceId("s"), task_count), size_bytes, effort
            )
            return
        flags = ("--managers", "1", "--workers", "1")
        with local_cluster(directory / "home", *flags, stack=None) as cluster:
            cluster.skep("service", "create", "--name", SERVICE, "--", "sleep", "infinity")
            corpus = Corpus(directory, cluster.sdk.services.get(SERVICE).service.id, task_count)
            yield from measure_store(corpus, size_bytes, effort)
            yield from measure_cluster(cluster, corpus, effort.select(5, 3, 1))


def main() -> None:
    """Run the benchmark."""
    run("logs", __doc__, measure)


if __name__ == "__main__":
    main()
