"""Every benchmark still measures each of its rows, or reports what this machine is missing."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest

from bench.__main__ import NAMES
from bench.report import Row
from tests.support import forked

CLEAN_UP_S = 120.0


# One trial of the switchover builds images and a cluster of four machines.
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", NAMES)
def test_every_row_can_be_measured(name: str, tmp_path: Path) -> None:
    output = tmp_path / "output"
    with output.open("wb") as file:
        process = forked.start((sys.executable, "-m", f"bench.{name}", "--once", "--json"), file)
    try:
        status = process.wait()
    except BaseException:
        # SIGINT lets the benchmark clean up its engines and clusters.
        process.send_signal(signal.SIGINT)
        process.wait(CLEAN_UP_S)
        raise
    text = output.read_text()
    assert status == 0, text
    lines = (line for line in text.splitlines() if line.startswith('{"metric"'))
    rows = [msgspec.json.decode(line, type=Row) for line in lines]
    assert rows, f"no rows were measured: {text}"
    if skip_reasons := [row.note for row in rows if row.skep is None]:
        pytest.skip("; ".join(dict.fromkeys(skip_reasons)))


def test_interrupted_benchmark_removes_its_cluster() -> None:
    command = (sys.executable, "-m", "bench.rollout", "--once", "--json")
    # Socket paths must be short, and pytest's temporary directories are not.
    with tempfile.TemporaryDirectory() as directory:
        with subprocess.Popen(
            command,
            cwd=forked.ROOT,
            env={**os.environ, "TMPDIR": directory},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            process_group=0,
        ) as process:
            assert process.stdout is not None
            first = process.stdout.readline()
            assert find_processes_using(directory), first + process.stdout.read()
            os.killpg(process.pid, signal.SIGINT)
            process.communicate()
        assert process.returncode != 0
        assert find_processes_using(directory) == []


def find_processes_using(folder: str) -> list[bytes]:
    """Return the command lines that mention a directory."""
    command_lines = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            command_lines.append(path.read_bytes())
    return [line for line in command_lines if f"{folder}/".encode() in line]
