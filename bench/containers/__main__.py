"""Compare Skep with Docker Swarm. Requires root, Docker (with runc and containerd) and busybox.

Each orchestrator has three nodes, each running dockerd in a network namespace. Both use the same
images, commands and polling interval. If this machine cannot run them, the table shows only Swarm's
recorded results.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from bench.containers import figures
from bench.containers.daemons import DaemonConfig, daemons, load_images, skip_reason
from bench.containers.ours import skep
from bench.containers.side import IMAGE, RELEASES, Side
from bench.containers.swarm import Swarm
from bench.report import Effort, Row, run
from tests.support import netns

NODES = 3


def main() -> None:
    """Run the benchmark and print its results."""
    run("containers", "compare container operations on three nodes with Docker Swarm", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Measure both orchestrators.

    Both stay up throughout, so each measurement includes the other one's idle daemons.
    """
    reason = skip_reason()
    if reason:
        yield from figures.recorded_rows(reason)
        return
    nodes = effort.select(NODES, NODES, 1)
    with (
        tempfile.TemporaryDirectory(prefix="skep-bench-") as directory,
        swarm(Path(directory) / "swarm", nodes) as peer,
        skep(Path(directory) / "skep", nodes) as ours,
    ):
        yield from figures.measure_all(ours, peer, effort)


@contextlib.contextmanager
def swarm(directory: Path, nodes: int) -> Iterator[Side]:
    """Start a swarm with each manager in a separate network namespace."""
    with netns.lab(nodes) as lab:
        configs = [DaemonConfig(node, directory / node, lab.path(node)) for node in lab.nodes]
        with daemons(configs) as running:
            load_images(running, IMAGE, RELEASES)
            peer = Swarm(running)
            peer.bootstrap([lab.address(node) for node in lab.nodes])
            yield peer


if __name__ == "__main__":
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    main()
