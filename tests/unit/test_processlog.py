"""Tests for the log output of processes, including crashes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path


def test_crash_prints_traceback() -> None:
    program = (
        "import os; from skep.runtime.processlog import configure_logging; configure_logging(); "
        "os.abort()"
    )
    result = subprocess.run(
        (sys.executable, "-c", program), capture_output=True, text=True, timeout=60.0, check=False
    )
    assert result.returncode < 0
    assert "Fatal Python error: Aborted" in result.stderr
    assert "most recent call first" in result.stderr


FAILURE = """
import logging
from skep.runtime.processlog import configure_logging
configure_logging()
try:
    1 / 0
except ZeroDivisionError:
    logging.getLogger("skep.part").exception("task=a why=tried")
"""


def capture_log(path: Path, environ: dict[str, str]) -> list[str]:
    """Run a process that logs an exception to `path`, and return the lines."""
    with path.open("w") as log:
        info = os.fstat(log.fileno())
        environ = {name: value.format(info) for name, value in environ.items()}
        subprocess.run(
            (sys.executable, "-c", FAILURE),
            env={**os.environ, **environ},
            stderr=log,
            timeout=60.0,
            check=True,
        )
    return path.read_text().splitlines()


def test_journal_lines_have_priority_and_no_timestamp(tmp_path: Path) -> None:
    lines = capture_log(tmp_path / "log", {"JOURNAL_STREAM": "{0.st_dev}:{0.st_ino}"})
    assert lines[0] == "<3>level=ERROR from=skep.part task=a why=tried"
    assert lines[-1] == "<3>ZeroDivisionError: division by zero"


def test_other_logs_have_timestamps(tmp_path: Path) -> None:
    # A child of a systemd service inherits JOURNAL_STREAM, but may log somewhere else.
    lines = capture_log(tmp_path / "log", {"JOURNAL_STREAM": "1:1"})
    assert lines[0].startswith("at=2")
    assert lines[0].endswith("Z level=ERROR from=skep.part task=a why=tried")
    assert lines[-1] == "ZeroDivisionError: division by zero"
