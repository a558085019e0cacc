"""Compare the installed sizes of the client and of the package with those of an earlier commit.

The client is installed with `uv tool install`. The package is unpacked, and compiled as by its
installation. Sizes on disk count whole blocks.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.footprint.clusters import get_package
from bench.machine import checked_out
from bench.report import Row, against, run

# The last commit in which the client had the daemons' dependencies, and modules had symbols.
BASELINE = "fa98f5384"
CLIENT_LIMIT, SERVER_LIMIT = 0.7, 0.8


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--beside", metavar="COMMIT", default=BASELINE, help="the baseline")
    commit = parser.parse_known_args()[0].beside
    run("sizes", "measure the installed sizes of HEAD", lambda _: measure(commit), parser)


def measure(commit: str) -> Iterator[Row]:
    """Yield the sizes of the last commit, compared with those of `commit`."""
    for measure_part, limit in ((_measure_client, CLIENT_LIMIT), (_measure_server, SERVER_LIMIT)):
        with tempfile.TemporaryDirectory() as new, tempfile.TemporaryDirectory() as old:
            baseline = dict(measure_part(commit, Path(old)))
            for metric, size_mb in measure_part("HEAD", Path(new)):
                yield against(metric, "MB", size_mb, ("before", baseline[metric]), limit)


def _measure_client(commit: str, directory: Path) -> Iterator[tuple[str, float]]:
    tools = directory / "tools"
    install = (Path(sys.executable).with_name("uv"), "tool", "install", "--quiet")
    subprocess.run(
        (*install, "--python", sys.executable, checked_out(commit, directory / "source")),
        env={**os.environ, "UV_TOOL_DIR": str(tools), "UV_TOOL_BIN_DIR": str(tools / "bin")},
        check=True,
    )
    yield from _measure_tree("client", tools)


def _measure_server(commit: str, directory: Path) -> Iterator[tuple[str, float]]:
    tree = directory / "tree"
    subprocess.run(("dpkg-deb", "--extract", get_package(commit, directory), tree), check=True)
    yield from _measure_tree("package", tree)


def _measure_tree(name: str, tree: Path) -> Iterator[tuple[str, float]]:
    files = [path.lstat() for path in tree.rglob("*") if not path.is_dir()]
    yield f"{name}, files", sum(file.st_size for file in files) / 1e6
    # Files that fail to compile are meant for other Python versions.
    subprocess.run((sys.executable, "-m", "compileall", "-qq", "-j", "0", tree), check=False)
    blocks = sum(path.lstat().st_blocks for path in tree.rglob("*"))
    yield f"{name}, on disk with bytecode", blocks * 512 / 1e6


if __name__ == "__main__":
    main()
