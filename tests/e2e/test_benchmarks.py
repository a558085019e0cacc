"""Benchmarks can still measure each of their rows, or say what this machine lacks."""

from __future__ import annotations

import signal
import sys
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
