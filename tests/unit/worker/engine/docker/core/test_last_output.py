"""Tests for explaining a container's exit from its last log lines."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.tasktext import reveal
from skep.worker.engine.docker.core.errors import explain_output
from tests.unit.worker.engine.docker.containers import RECORD

ARCHITECTURE = (
    "the executable is built for another architecture, or is a script without a shebang line such "
    "as #!/bin/sh"
)


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        ("exec /bin/web: exec format error", ARCHITECTURE),
        ("[FATAL tini (7)] exec /bin/web failed: Exec format error", ARCHITECTURE),
        ("sh: write error: No space left on device", "the node's disk or a volume is full"),
        ("sh: can't fork: Resource temporarily unavailable", "its limit is 20 processes"),
        ("RuntimeError: can't start new thread", "its limit is 20 processes"),
        ("java.lang.OutOfMemoryError: unable to create native thread", "its limit is 20 processes"),
        ("fork: retry: Resource temporarily unavailable", "its limit is 20 processes"),
        (
            "BlockingIOError: [Errno 11] Resource temporarily unavailable",
            "its limit is 20 processes",
        ),
    ],
)
def test_latest_matching_line_is_quoted_with_explanation(line: str, meaning: str) -> None:
    explanation = explain_output(["exec format error", line, "bye"], RECORD)
    assert explanation is not None
    assert reveal(explanation.text) == f"{line} ({meaning})"


def test_unrelated_lines_give_no_explanation() -> None:
    assert explain_output([], RECORD) is None
    assert explain_output(["ValueError: no DATABASE_URL", "forked 3 workers"], RECORD) is None


def test_fork_failure_is_not_explained_without_pids_limit() -> None:
    line = "sh: can't fork: Resource temporarily unavailable"
    assert explain_output([line], replace(RECORD, pids=None)) is None
