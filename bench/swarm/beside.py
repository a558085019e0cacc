"""Run a benchmark of this package with an earlier build, and compare the results.

The earlier build runs a copy of this package, so every daemon, simulated worker and client is its
own. The package may therefore use only what both builds have.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from bench.machine import ROOT, checked_out
from bench.report import MISSED, Effort, Row

# This file implements the agent's internal interfaces, so each build retains its own.
ENGINE_FILE = "machine.py"
CLIENT_FILE = "bench/store/http2.py"


def measure_build(
    build: str, module: str, effort: Effort, arguments: Sequence[str]
) -> dict[str, Row]:
    """Run a benchmark with a commit, or with a Git work tree's HEAD. Return its rows by metric."""
    if Path(build).is_dir():
        head = ("git", "-C", build, "rev-parse", "HEAD")
        build = subprocess.check_output(head, text=True).strip()
    with tempfile.TemporaryDirectory() as directory:
        source = checked_out(build, Path(directory, "source"))
        ignore = shutil.ignore_patterns(ENGINE_FILE, "__pycache__")
        shutil.copytree(
            ROOT / "bench/swarm", source / "bench/swarm", ignore=ignore, dirs_exist_ok=True
        )
        shutil.copy(ROOT / CLIENT_FILE, source / CLIENT_FILE)
        flags = effort.select((), ("--quick",), ("--once",))
        rows = {}
        with subprocess.Popen(
            (sys.executable, "-m", module, "--json", *flags, *arguments),
            cwd=source,
            # This process holds the benchmarks' lock in the usual temporary directory.
            env=os.environ | {"PYTHONPATH": str(source), "TMPDIR": directory},
            stdout=subprocess.PIPE,
        ) as process:
            for line in process.stdout or ():
                row = msgspec.json.decode(line, type=Row)
                rows[row.metric] = row
                print(f"{build[:9]}: {row.metric}: {row.skep} {row.unit}", file=sys.stderr)
        if process.returncode not in (0, MISSED):
            raise subprocess.CalledProcessError(process.returncode, process.args)
        return rows


def compare(row: Row, name: str, peer: Row | None) -> Row:
    """Return a row with the value and the note of the same metric from another run."""
    if peer is None:
        return row
    note = "; ".join(filter(None, (row.note, peer.note and f"{name}: {peer.note}")))
    return replace(row, peer_name=name, peer=peer.skep, note=note)
