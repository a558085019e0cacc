"""Measure deploys from Git: the delay after a webhook, and the cost of following 100 stacks.

Gitea serves one private repository for each stack. It shares the machine with the cluster, so its
work counts against the writes. With `--beside COMMIT`, the benchmark instead compares the memory of
idle daemons that use no repository with that of an earlier commit.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import NamedTuple

from bench import machine
from bench.report import Effort, Row, at_most, paired, percentile, run, seconds, with_max_ratio
from skep.domain.messages.git import FollowStackResponse
from skep.domain.rows.git import GitCredentials, GitSpec
from skep.domain.spec.storage import ConfigSpec
from skep.manager.api.webui.polls import INTERVAL_S
from skep.manager.controllers.git.actor import FLUSH_PERIOD_S
from skep.manager.controllers.git.core.schedule import POLL_PERIOD_S
from tests.support.gitea import Gitea, Repository, gitea
from tests.support.local_cluster import LocalCluster, eventually, local_cluster

STACK = "services: {{web: {{user: nobody, command: sleep {}, deploy: {{replicas: 0}}}}}}"
WITHIN_S = 120.0
# Every repository is polled in this time, and the result is stored.
INTERVAL_WITH_POLL_S = POLL_PERIOD_S + FLUSH_PERIOD_S + 10.0
PAUSE_S = 0.02
UNFOLLOWED = "not followed"


class Period(NamedTuple):
    """The latency of writes over several poll intervals, and the usage of the leader."""

    median_ms: float
    p99_ms: float
    cpu_percent: float
    memory_mb: float
    descriptors: float


_ROWS = (
    ("median write", "ms", 1.2),
    ("p99 write", "ms", None),
    ("CPU of the leader and its children (one core)", "%", None),
    ("leader's RSS", "MB", None),
    ("leader's descriptors, peak", "", None),
)


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", help="only compare idle memory with a commit")
    commit = parser.parse_known_args()[0].beside
    rows = measure if commit is None else partial(compare_memory, commit)
    run("git", "measure deploys from Git", rows, parser)


def measure(effort: Effort) -> Iterator[Row]:
    """Measure webhooks with one stack, and then writes with many."""
    with (
        tempfile.TemporaryDirectory() as name,
        gitea(Path(name, "gitea")) as server,
        local_cluster(Path(name, "skep"), "--workers=1", stack=None) as cluster,
    ):
        credentials = GitCredentials(username="git", password=server.create_token().secret)
        yield from _measure_webhooks(cluster, server, credentials, effort)
        yield from _measure_writes(cluster, server, credentials, effort)


def _create_repository(server: Gitea, name: str) -> Repository:
    repository = server.create_repository(name)
    repository.commit({"compose.yaml": STACK.format(0)})
    return repository


def _follow(
    cluster: LocalCluster, server: Gitea, repository: Repository, credentials: GitCredentials
) -> FollowStackResponse:
    spec = GitSpec(url=repository.https_url, ca_certificate=server.ca_certificate)
    git, name = cluster.sdk.git, repository.directory.name
    planned = git.plan(name, spec, credentials=credentials)
    following = git.follow(planned.source, credentials=credentials)
    git.wait(following.source, timeout_s=WITHIN_S)
    return following


@contextlib.contextmanager
def _relay(url: str, arrivals: list[float]) -> Iterator[str]:
    """Yield a URL that records when each webhook arrives, and passes it on to `url`."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            arrivals.append(time.perf_counter())
            body = self.rfile.read(int(self.headers["Content-Length"]))
            signature = {"X-Hub-Signature-256": self.headers["X-Hub-Signature-256"]}
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(urllib.request.Request(url, body, signature)) as response:
                self.send_response_only(response.status)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def _measure_webhooks(
    cluster: LocalCluster, server: Gitea, credentials: GitCredentials, effort: Effort
) -> Iterator[Row]:
    repository, arrivals = _create_repository(server, "hooked"), list[float]()
    following = _follow(cluster, server, repository, credentials)

    def push() -> float:
        """Return the time until a client sees the revision of a new commit."""
        time.sleep(INTERVAL_S)
        count = len(arrivals)
        commit = repository.commit({"compose.yaml": STACK.format(count + 1)})
        eventually(lambda: arrivals[count:], WITHIN_S, "the webhook")
        while cluster.sdk.stacks.history("hooked")[0].git_commit != commit:
            assert time.perf_counter() < arrivals[count] + WITHIN_S, "no release has started"
            time.sleep(PAUSE_S)
        return time.perf_counter() - arrivals[count]

    with _relay(following.webhook_url, arrivals) as url:
        repository.add_webhook(url, following.webhook_secret)
        times = [push() for _ in range(effort.select(20, 5, 1))]
        yield from seconds("webhook until the release starts", times, 3.0)
        firsts = []
        for _ in range(effort.select(3, 1, 1)):
            cluster.kill("m1", "m2", "m3")
            cluster.start("m1", "m2", "m3")
            eventually(cluster.has_leader, WITHIN_S)
            firsts.append(push())
        name = f"first webhook after the managers start, worst of {len(firsts)}"
        yield at_most(name, "s", max(firsts), 3.0)
    cluster.skep("stack", "rm", "hooked")


def _measure_writes(
    cluster: LocalCluster, server: Gitea, credentials: GitCredentials, effort: Effort
) -> Iterator[Row]:
    count, rounds = effort.select((100, 2), (100, 1), (2, 1))
    repositories = [_create_repository(server, f"shop{number}") for number in range(count)]
    followed, unfollowed = [], []
    for _ in range(rounds):
        for repository in repositories:
            _follow(cluster, server, repository, credentials)
        followed.append(_observe(cluster, effort))
        for repository in repositories:
            cluster.sdk.git.unfollow(repository.directory.name)
        unfollowed.append(_observe(cluster, effort))
    columns = zip(_ROWS, zip(*followed, strict=True), zip(*unfollowed, strict=True), strict=True)
    for (name, unit, limit), values, peers in columns:
        row = Row(f"{count} followed stacks: {name}", unit, None, UNFOLLOWED)
        yield with_max_ratio(paired(row, values, peers), limit)


def _observe(cluster: LocalCluster, effort: Effort) -> Period:
    """Write for two intervals, and check that each repository is polled in both."""
    sdk, leader = cluster.sdk, cluster.leader()
    pid, times_ms, descriptors = cluster.pid_of(leader), [], 0
    started_at, used_s = time.monotonic(), _read_cpu_s(pid)
    for _ in range(2):
        since_ns = time.time_ns()
        ends_at = time.monotonic() + effort.select(INTERVAL_WITH_POLL_S, INTERVAL_WITH_POLL_S, 0.5)
        while time.monotonic() < ends_at:
            start_time = time.perf_counter()
            sdk.configs.create(ConfigSpec(name="probe", data=b"x"))
            times_ms.append(1000 * (time.perf_counter() - start_time))
            sdk.configs.remove("probe")
            descriptors = max(descriptors, len(os.listdir(f"/proc/{pid}/fd")))
            time.sleep(5 * PAUSE_S)
        late = [source.id for source in sdk.git.list() if (source.polled_at_ns or 0) < since_ns]
        assert effort is Effort.ONCE or not late, f"not polled: {late}"
    assert cluster.leader() == leader, "the leader has changed"
    cpu_percent = 100 * (_read_cpu_s(pid) - used_s) / (time.monotonic() - started_at)
    latencies = statistics.median(times_ms), percentile(times_ms, 0.99)
    return Period(*latencies, cpu_percent, machine.memory_mb(pid)["Rss"], descriptors)


def _read_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and of its children that have exited."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def compare_memory(commit: str, effort: Effort) -> Iterator[Row]:
    """Alternate between local clusters of the working tree and of a commit."""
    with tempfile.TemporaryDirectory() as name:
        trees = (machine.ROOT, machine.checked_out(commit, Path(name)))
        for tree in trees:
            # A process that has to compile its modules keeps more memory.
            command = (sys.executable, "-m", "compileall", "-q", "skep", "manager", "worker")
            subprocess.run((*command, "netproxy"), cwd=tree, check=True)
        rounds, idle_s = effort.select((3, 45.0), (1, 15.0), (1, 0.0))
        pairs = [[_measure_idle(tree, idle_s) for tree in trees] for _ in range(rounds)]
    for process in pairs[0][0]:
        values, peers = ([pair[side][process] for pair in pairs] for side in (0, 1))
        row = Row(f"idle {process}, RSS", "MB", None, commit)
        yield with_max_ratio(paired(row, values, peers), 1.02)


def _measure_idle(tree: Path, idle_s: float) -> dict[str, float]:
    """Return the RSS of each daemon of a cluster that runs the example stack."""
    prefix = ("env", f"--chdir={tree}", f"PYTHONPATH={tree}")
    flags = ("--managers=1", "--workers=1")
    with (
        tempfile.TemporaryDirectory() as home,
        local_cluster(Path(home), *flags, prefix=prefix) as cluster,
    ):
        time.sleep(idle_s)
        return {row["name"]: machine.memory_mb(row["pid"])["Rss"] for row in cluster.processes()}


if __name__ == "__main__":
    main()
