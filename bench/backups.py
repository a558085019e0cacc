"""Compare a backup and a restore of 2 GB with restic run by hand, using the same S3 server.

A backup is timed from the start of the command until the node has saved the snapshot, which
excludes verification. A first backup includes creating the repository on both sides. A restore goes
into a new volume, so no service restarts. Skep syncs the restored files, and restic does not, so
restic is measured both with and without a final `sync`.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from bench.report import Effort, Row, paired, run, skipped, with_max_ratio
from tests.support.local_cluster import LocalCluster, local_cluster
from tests.support.s3 import S3Server, s3_server

FILE_BYTES = 1_000_000
DEADLINE_S = 1800.0
POLL_S = 0.02
FIRST, NEXT = "first backup", "next backup, 1% of the files changed"
SYNCED, UNSYNCED = "restore, restic followed by sync", "restore, restic without sync"
MAX_RATIOS = {FIRST: 1.2, NEXT: 1.2, SYNCED: 1.2, UNSYNCED: None}


class Trial:
    """One volume, with a new repository for each side. Methods return durations in seconds."""

    def __init__(self, cluster: LocalCluster, s3: S3Server, directory: Path) -> None:
        self._cluster, self._s3, self._directory = cluster, s3, directory
        service = {
            "command": ["sleep", "infinity"],
            "volumes": ["data:/srv/data"],
            "x-backup": {"destination": "s3"},
        }
        file = directory / "stack.yml"
        file.write_text(json.dumps({"services": {"app": service}, "volumes": {"data": {}}}))
        cluster.environ.update(s3.manager.environ)
        self._skep("backup", "destination", "set", "s3", s3.url("skep"), "--shared-credentials")
        self._skep("stack", "deploy", "-c", str(file), "bench")
        [self._volume] = cluster.home.glob("**/volumes/bench_data")

    def measure(self, file_count: int) -> Iterator[tuple[str, float, float]]:
        """Yield each metric with the durations of Skep and restic."""
        self._write(file_count)
        by_hand_s = self._restic("init") + self._restic("backup", ".")
        yield FIRST, self._back_up(), by_hand_s
        self._write(file_count // 100)
        yield NEXT, self._back_up(), self._restic("backup", ".")
        by_hand_s = self._restic("restore", "latest", f"--target={self._directory}/restored")
        sync_s = _sync()
        shutil.rmtree(self._directory / "restored")
        _sync()
        started = time.monotonic()
        self._skep("backup", "restore", "bench_data", "--to", "bench_copy", "-y")
        restore_s = time.monotonic() - started
        [copy] = self._cluster.home.glob("**/volumes/bench_copy")
        subprocess.run(("diff", "-r", self._volume, copy), check=True)
        yield SYNCED, restore_s, by_hand_s + sync_s
        yield UNSYNCED, restore_s, by_hand_s

    def _write(self, file_count: int) -> None:
        for number in range(file_count):
            (self._volume / str(number)).write_bytes(os.urandom(FILE_BYTES))

    def _back_up(self) -> float:
        logs = list(self._cluster.home.glob("*/logs/*.log"))

        def count_saved() -> int:
            return sum(log.read_bytes().count(b"action=save-files result=done") for log in logs)

        _sync()
        before, started = count_saved(), time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            command = pool.submit(self._skep, "backup", "run", "bench")
            while count_saved() == before and not command.done():
                wait((command,), POLL_S)
            duration_s = time.monotonic() - started
            command.result()
        return duration_s

    def _restic(self, *arguments: str) -> float:
        environment = {
            **os.environ,
            **self._s3.manager.environ,
            "RESTIC_REPOSITORY": self._s3.url("by-hand"),
            "RESTIC_PASSWORD": "password",
            "RESTIC_CACHE_DIR": str(self._directory / "cache"),
        }
        _sync()
        started = time.monotonic()
        subprocess.check_output(("restic", *arguments), cwd=self._volume, env=environment)
        return time.monotonic() - started

    def _skep(self, *words: str) -> None:
        self._cluster.skep(*words, within_s=DEADLINE_S)


def _sync() -> float:
    started = time.monotonic()
    os.sync()
    return time.monotonic() - started


def measure(effort: Effort) -> Iterator[Row]:
    """Run each trial on a new cluster, and report the medians."""
    if os.geteuid() != 0 or not shutil.which("restic"):
        yield skipped("backups", "requires root and restic")
        return
    trials, file_count = effort.select((3, 2000), (1, 2000), (1, 2))
    ours, theirs = defaultdict(list), defaultdict(list)
    for _ in range(trials):
        with (
            tempfile.TemporaryDirectory() as name,
            s3_server(Path(name, "s3")) as s3,
            local_cluster(Path(name, "skep"), "--managers=1", "--workers=1", stack=None) as cluster,
        ):
            for metric, skep_s, restic_s in Trial(cluster, s3, Path(name)).measure(file_count):
                ours[metric].append(skep_s)
                theirs[metric].append(restic_s)
    for metric, maximum in MAX_RATIOS.items():
        row = paired(Row(metric, "s", None, "restic"), ours[metric], theirs[metric])
        yield with_max_ratio(row, maximum)


def main() -> None:
    """Run the benchmark and print its results."""
    run("backups", "compare backups and restores with restic run by hand", measure)


if __name__ == "__main__":
    main()
