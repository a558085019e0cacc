"""`skep service logs` on a real cluster, with and without --follow."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support.local_cluster import (
    ROOT,
    LocalCluster,
    eventually,
    is_alive,
    kill_pid,
    local_cluster,
)

# A numbered line every 50 ms, so that lost and repeated lines are visible.
STACK = """\
name: demo
services:
  count:
    command:
      - sh
      - -c
      - |
        i=0
        while :; do i=$$((i+1)); echo "line $$i"; echo "error $$i" >&2; sleep 0.05; done
    deploy:
      replicas: 2
      restart_policy: {condition: any, delay: 0s}
"""
LINE = re.compile(r"(demo_count\.[0-9]+\.[a-z0-9]{12})@(w[0-9]+) +\| line ([0-9]+)")


class Follower:
    """A running `skep service logs -f`, and its output."""

    def __init__(self, cluster: LocalCluster) -> None:
        words = [sys.executable, "-m", "skep.cli.main", "service", "logs", "-f", "demo_count"]
        self.process = subprocess.Popen(
            words,
            env=cluster.environ,
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.lines: list[str] = []
        self.errors: list[str] = []
        self._readers = [
            threading.Thread(target=into.extend, args=(stream,), daemon=True)
            for stream, into in (
                (self.process.stdout, self.lines),
                (self.process.stderr, self.errors),
            )
        ]
        for reader in self._readers:
            reader.start()

    def stop(self) -> None:
        """Terminate the command and wait for its remaining output."""
        self.process.terminate()
        for reader in self._readers:
            reader.join(10)
        self.process.communicate(timeout=10)

    def numbers(self) -> dict[str, list[int]]:
        """Return each task's line numbers, in output order."""
        by_task: dict[str, list[int]] = {}
        for match in map(LINE.match, tuple(self.lines)):
            if match is not None:
                by_task.setdefault(match[1], []).append(int(match[3]))
        return by_task

    def problems(self) -> list[str]:
        return [line for line in tuple(self.errors) if line.startswith("skep:")]

    def grows(self, task: str, by: int = 20) -> bool:
        """Wait for `by` more lines from a task, and return True."""
        before = len(self.numbers().get(task, ()))
        eventually(
            lambda: len(self.numbers().get(task, ())) >= before + by, 30.0, f"lines of {task}"
        )
        return True


@contextlib.contextmanager
def following(cluster: LocalCluster) -> Iterator[Follower]:
    follower = Follower(cluster)
    try:
        yield follower
    finally:
        follower.stop()


def titles(cluster: LocalCluster) -> list[str]:
    return [f"{task['name']}.{str(task['id'])[:12]}" for task in cluster.running("demo_count")]


def test_logs(tmp_path: Path) -> None:
    stack = tmp_path / "count.yaml"
    stack.write_text(STACK)
    home = tmp_path / "home"
    with local_cluster(home, "--managers", "3", "--workers", "2", stack=stack) as cluster:
        _check_past_logs(cluster)
        with following(cluster) as follower:
            first = titles(cluster)
            assert len(first) == 2
            assert all(follower.grows(title) for title in first)

            cluster.skep("service", "scale", "demo_count=3")
            [third] = set(titles(cluster)) - set(first)
            assert follower.grows(third)

            pid = int(cluster.running("demo_count")[0]["pid"])
            kill_pid(pid)
            eventually(lambda: not is_alive(pid), 10.0)
            [fourth] = eventually(lambda: set(titles(cluster)) - {*first, third}, 20.0)
            assert follower.grows(fourth)

            # Tasks keep writing while the agent is down, and no line is lost.
            cluster.kill("w1.agent")
            cluster.start("w1.agent")
            assert all(follower.grows(title) for title in titles(cluster))

            cluster.kill(cluster.leader())
            assert all(follower.grows(title, 60) for title in titles(cluster))

            for title, numbers in follower.numbers().items():
                assert numbers == list(range(1, len(numbers) + 1)), title
            assert follower.problems() == []
        _check_removed_task(cluster, third)
        _check_warning_for_down_node(cluster)


def _check_past_logs(cluster: LocalCluster) -> None:
    eventually(lambda: "line 30" in cluster.skep("service", "logs", "demo_count"), 20.0)
    result = cluster.run("service", "logs", "-t", "--tail", "10", "demo_count")
    assert result.returncode == 0
    # Ten lines from each of two tasks, about half of them on stderr.
    assert len(result.stdout.splitlines()) + len(result.stderr.splitlines()) == 20
    times = [line.partition(" ")[0] for line in result.stdout.splitlines()]
    assert times == sorted(times)
    assert "| error " in result.stderr
    assert "| error " not in result.stdout
    started_at = time.monotonic()
    recent = cluster.skep("service", "logs", "--raw", "--since", "2s", "count").splitlines()
    # Two tasks each write twenty lines per second, including while the command starts.
    assert 2 <= len(recent) <= 2 * 20 * (2 + time.monotonic() - started_at) + 20


def _check_removed_task(cluster: LocalCluster, title: str) -> None:
    task_id = title.rpartition(".")[2]
    cluster.skep("service", "scale", "--detach", "demo_count=2")

    def is_listed() -> bool:
        tasks = cluster.sdk.tasks.list(service="demo_count", all=True)
        return any(task.id.startswith(task_id) for task in tasks)

    eventually(lambda: not is_listed(), 30.0, f"{title} is removed")
    found = cluster.skep("service", "logs", "--grep", "^line 1?7$", "--revision", "1", "demo")
    assert [line.split()[-1] for line in found.splitlines() if title in line] == ["7", "17"]
    lines = cluster.skep("service", "logs", "--raw", task_id).splitlines()
    assert lines == [f"line {number}" for number in range(1, max(len(lines), 20) + 1)]


def _check_warning_for_down_node(cluster: LocalCluster) -> None:
    def has_status(status: str) -> bool:
        return ("w2", status) in {(node["name"], node["status"]) for node in cluster.nodes()}

    # On a busy machine, the node may be briefly down after the leader change.
    eventually(lambda: has_status("ready"), 30.0, "w2 is ready")
    cluster.kill("w2")
    eventually(lambda: has_status("down"), 30.0, "w2 is down")
    result = cluster.run("service", "logs", "--tail", "1", "demo_count")
    warnings = [line for line in result.stderr.splitlines() if line.startswith("skep: warning: ")]
    assert len(warnings) == 1
    assert re.match(r"skep: warning: node w2 is down: (the )?logs of .* unavailable", warnings[0])
    assert "@w1" in result.stdout + result.stderr
    # The node's task is replaced, so its missing logs are an error only if requested explicitly.
    lost = next(task for task in cluster.tasks("demo_count") if task["node"] == "w2")
    assert cluster.run("service", "logs", str(lost["id"])).returncode == 1
