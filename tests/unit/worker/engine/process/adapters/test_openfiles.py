"""Files that real processes write to."""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.spec.service import HealthCheck
from skep.worker.engine.protocol import Healthy
from tests.unit.worker.engine.process.adapters.workbench import Bench, on_bench

pytestmark = pytest.mark.process
TASK = "task4711"


@pytest.mark.parametrize(
    ("opening", "is_found"),
    [
        ("exec 5<>db", True),
        # A child that leads a session of its own, as PostgreSQL's do. It ends with its parent.
        ("setsid sh -c 'exec 5>db; touch ready; exec tail -f --pid=$PPID db' & wait", True),
        ("exec 5>>db", False),
        ("touch db; exec 5<db", False),
        ("exec 5>db; rm db", False),
        (f"exec 5>db-{TASK}", False),
        ("mkfifo db; exec 5<>db", False),
        ("exec 5<>/dev/null", False),
    ],
)
def test_what_a_healthy_task_writes_to(tmp_path: Path, opening: str, is_found: bool) -> None:
    data = tmp_path / "data"
    data.mkdir()
    line = f"{opening}\ntouch ready; exec sleep 1000"
    waiting = "until test -e ready; do sleep 0.01; done"
    test = HealthCheck(test=("CMD-SHELL", waiting), timeout_ns=20 * SECOND_NS)

    async def body(bench: Bench) -> None:
        await bench.run(TASK, "sh", "-c", line, working_dir=str(data))
        found = Healthy(written_file=str(data / "db")) if is_found else None
        assert await bench.engine.probe(TaskId(TASK), test) == found
        # It looks only once.
        assert await bench.engine.probe(TaskId(TASK), test) is None

    on_bench(tmp_path / "engine", body)
