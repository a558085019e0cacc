"""Benchmarks can still measure each of their rows, or say what this machine lacks."""

from __future__ import annotations

import signal
import subprocess
import sys

import msgspec
import pytest

from bench.report import Row
from tests.support.forked import ROOT

# The others take minutes of processor time together: `make bench ARGS=--once` runs all.
NAMES = (
    *("schedule", "storage", "steady", "swarm", "swarm.growth"),
    *("net", "changes", "dns", "cli", "dockerapi"),
)


@pytest.mark.parametrize("name", NAMES)
def test_every_row_can_be_measured(name: str) -> None:
    command = (sys.executable, "-m", f"bench.{name}", "--once", "--json")
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            said, errors = process.communicate()
        except BaseException:
            # So that it takes its engines and clusters with it.
            process.send_signal(signal.SIGINT)
            process.communicate()
            raise
    assert process.returncode == 0, errors + said
    rows = [msgspec.json.decode(line, type=Row) for line in said.splitlines()]
    assert rows, "it has measured nothing"
    if lacking := [row.note for row in rows if row.skep is None]:
        pytest.skip("; ".join(lacking))
