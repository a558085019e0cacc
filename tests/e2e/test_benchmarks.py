"""Benchmarks can still measure each of their rows, or say what this machine lacks."""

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


@pytest.mark.parametrize("name", NAMES)
def test_every_row_can_be_measured(name: str, tmp_path: Path) -> None:
    output = tmp_path / "output"
    with output.open("wb") as file:
        process = forked.start((sys.executable, "-m", f"bench.{name}", "--once", "--json"), file)
    try:
        status = process.wait()
    except BaseException:
        # So that it takes its engines and clusters with it.
        process.send_signal(signal.SIGINT)
        process.wait(CLEAN_UP_S)
        raise
    said = output.read_text()
    assert status == 0, said
    lines = (line for line in said.splitlines() if line.startswith('{"metric"'))
    rows = [msgspec.json.decode(line, type=Row) for line in lines]
    assert rows, f"it has measured nothing: {said}"
    if lacking := [row.note for row in rows if row.skep is None]:
        pytest.skip("; ".join(dict.fromkeys(lacking)))


def test_one_that_is_interrupted_takes_its_cluster_with_it() -> None:
    command = (sys.executable, "-m", "bench.rollout", "--once", "--json")
    # Paths of sockets must be short, and those of pytest's folders are not.
    with tempfile.TemporaryDirectory() as folder:
        with subprocess.Popen(
            command,
            cwd=forked.ROOT,
            env={**os.environ, "TMPDIR": folder},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            process_group=0,
        ) as process:
            assert process.stdout is not None
            first = process.stdout.readline()
            assert with_folder(folder), first + process.stdout.read()
            os.killpg(process.pid, signal.SIGINT)
            process.communicate()
        assert process.returncode != 0
        assert with_folder(folder) == []


def with_folder(folder: str) -> list[bytes]:
    """The command lines of the processes that name a folder."""
    found = []
    for each in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            found.append(each.read_bytes())
    return [line for line in found if f"{folder}/".encode() in line]
