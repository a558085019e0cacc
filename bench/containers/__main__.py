"""`python -m bench.containers`: needs root, Docker (with runc and containerd) and busybox.

Each side has three nodes, each with a dockerd in a network namespace. Images, commands and the
polling interval are the same. Where this machine can't run them, the table shows Swarm's recorded
figures and makes no claim about Skep.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from bench.containers import figures
from bench.containers.daemons import Place, daemons, give_images, why_not
from bench.containers.ours import skep
from bench.containers.side import IMAGE, RELEASES, Side
from bench.containers.swarm import Swarm
from bench.report import Effort, Row, run
from tests.support import netns

NODES = 3


def main() -> None:
    """Measure and print."""
    run("containers", "containers on three nodes, beside Docker Swarm", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Both sides run all the time, so that each measurement includes the other side's idle
    daemons."""
    why = why_not()
    if why:
        yield from figures.recorded(why)
        return
    nodes = effort.of(NODES, NODES, 1)
    with (
        tempfile.TemporaryDirectory(prefix="skep-bench-") as folder,
        swarm(Path(folder) / "swarm", nodes) as peer,
        skep(Path(folder) / "skep", nodes) as ours,
    ):
        yield from figures.measured(ours, peer, effort)


@contextlib.contextmanager
def swarm(folder: Path, nodes: int) -> Iterator[Side]:
    """Managers in namespaces of their own."""
    with netns.lab(nodes) as lab:
        places = [Place(node, folder / node, lab.path(node)) for node in lab.nodes]
        with daemons(places) as made:
            give_images(made, IMAGE, RELEASES)
            peer = Swarm(made)
            peer.found([lab.address(node) for node in lab.nodes])
            yield peer


if __name__ == "__main__":
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    main()
