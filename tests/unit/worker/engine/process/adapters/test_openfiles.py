"""Tests for detecting the files that real processes write to."""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.spec.service import HealthCheck
from skep.domain.tasktext import quote
from skep.worker.engine.protocol import Healthy
from tests.unit.worker.engine.process.adapters.harness import Harness, run_with_harness

pytestmark = [pytest.mark.slow, pytest.mark.process]
TASK = "task4711"


@pytest.mark.parametrize(
    ("opening", "is_found"),
    [
        ("exec 5<>db", True),
        # A child in a new session, as in PostgreSQL. It exits with its parent.
        ("setsid sh -c 'exec 5>db; touch ready; exec tail -f --pid=$PPID db' & wait", True),
        ("exec 5>>db", False),
        ("touch db; exec 5<db", False),
        ("exec 5>db; rm db", False),
        (f"exec 5>db-{TASK}", False),
        ("mkfifo db; exec 5<>db", False),
        ("exec 5<>/dev/null", False),
    ],
)
def test_first_healthy_probe_reports_written_file(
    tmp_path: Path, opening: str, is_found: bool
) -> None:
    data = tmp_path / "data"
    data.mkdir()
    line = f"{opening}\ntouch ready; exec sleep 1000"
    waiting = "until test -e ready; do sleep 0.01; done"
    test = HealthCheck(test=("CMD-SHELL", waiting), timeout_ns=20 * SECOND_NS)

    async def body(harness: Harness) -> None:
        await harness.run(TASK, "sh", "-c", line, working_dir=str(data))
        expected = Healthy(written_file=quote(str(data / "db"))) if is_found else None
        assert await harness.engine.probe(TaskId(TASK), test) == expected
        # Open files are scanned only once.
        assert await harness.engine.probe(TaskId(TASK), test) is None

    run_with_harness(tmp_path / "engine", body)


def test_file_that_is_opened_after_the_first_health_check_is_found(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    line = "until test -e go; do sleep 0.01; done; exec 5<>db; touch ready; exec sleep 1000"
    waiting = "touch go; until test -e ready; do sleep 0.01; done"

    async def body(harness: Harness) -> None:
        await harness.run(TASK, "sh", "-c", line, working_dir=str(data))
        healthy = Healthy(written_file=quote(f"{data}/db"))
        for command, expected in (("true", None), (waiting, healthy)):
            check = HealthCheck(test=("CMD-SHELL", command), timeout_ns=20 * SECOND_NS)
            assert await harness.engine.probe(TaskId(TASK), check) == expected

    run_with_harness(tmp_path / "engine", body)
