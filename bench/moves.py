"""Compare the downtime of `skep volume move` with `volume export` followed by `volume import`.

The downtime lasts from the old task's stop signal to the new task's first instruction. The other
side counts only the two commands, without stopping or starting the service. During the move, 1 % of
the files are rewritten after they have been copied. They keep their size and modification time, so
only the final pass finds them. The nodes share this machine's disk, page cache and CPUs.
"""

from __future__ import annotations

import filecmp
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.report import Effort, Row, paired, run, skipped, with_max_ratio
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.moves import StatefulService

FILE_BYTES = 1_000_000
WITHIN_S = 900.0
METRIC = "downtime of a move"


def time_move(cluster: LocalCluster, db: StatefulService, names: list[str]) -> float:
    """Move the volume to the other node, verify it, and return the downtime in seconds."""
    source = db.node()
    target = db.target if source == db.source else db.source
    old, new = db.directory(source), db.directory(target)
    move = cluster.sdk.moves.start(db.volume, target)
    # rsync copies files in sorted order.
    changed = names[: len(names) // 100]
    eventually((new / names[len(changed)]).exists, WITHIN_S, "the first files are copied")
    for name in changed:
        before = (old / name).stat()
        (old / name).write_bytes(os.urandom(FILE_BYTES))
        os.utime(old / name, ns=(before.st_atime_ns, before.st_mtime_ns))
    cluster.sdk.operations.wait(move.id)
    *_, (_, stopped_at), (_, started_at) = db.read_log()
    filecmp.clear_cache()
    assert filecmp.cmpfiles(old, new, names, shallow=False)[0] == names
    cluster.skep("volume", "rm", db.volume, "--retained", source, "--force")
    return started_at - stopped_at


def time_archive(cluster: LocalCluster, db: StatefulService, archive: Path) -> float:
    """Return the seconds that it takes to export and import the stopped service's volume."""
    cluster.skep("service", "scale", f"{db.name}=0")
    started_at = time.monotonic()
    for command in ("export", "import"):
        cluster.skep("volume", command, db.volume, str(archive), within_s=WITHIN_S)
    took_s = time.monotonic() - started_at
    archive.unlink()
    cluster.skep("service", "scale", f"{db.name}=1")
    return took_s


def measure(effort: Effort) -> Iterator[Row]:
    """Alternate between both methods on the same volume."""
    if os.geteuid():
        yield skipped(METRIC, "requires root")
        return
    count, rounds = effort.select((2000, 3), (2000, 1), (100, 1))
    names = [f"{number:04}" for number in range(count)]
    moves, archives = [], []
    with (
        tempfile.TemporaryDirectory() as directory,
        local_cluster(
            Path(directory, "home"), "--managers=1", "--workers=2", stack=None
        ) as cluster,
    ):
        db = StatefulService(cluster, "db")
        for name in names:
            (db.directory(db.source) / name).write_bytes(os.urandom(FILE_BYTES))
        for _ in range(rounds):
            os.sync()
            moves.append(time_move(cluster, db, names))
            archives.append(time_archive(cluster, db, Path(directory, "volume.tar")))
    row = Row(f"{METRIC}, {count} MB, 1 % changed", "s", None, "backup + restore")
    yield with_max_ratio(paired(row, moves, archives), effort.select(0.3, 0.3, None))


def main() -> None:
    """Run the benchmark."""
    run("moves", __doc__, measure)


if __name__ == "__main__":
    main()
