"""Tests for stopping a node's tasks without an agent."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from skep.domain.base import ClusterId, NodeId
from skep.runtime.disk import RealDisk
from skep.worker.agent.state_store import StateStore
from skep.worker.core.state import Change
from tests.unit.worker.engine.process.adapters.harness import (
    DEADLINE_S,
    Harness,
    assignment,
    eventually,
    run_with_harness,
)


async def save(directory: Path, change: Change) -> None:
    disk = RealDisk(directory)
    store = StateStore.open(disk, ClusterId("c1"), NodeId("n1"))
    await store.save(change)
    store.close()
    disk.close()


@pytest.mark.slow
@pytest.mark.process
def test_purge_uses_latest_stop_policy(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        line = (
            "trap 'sleep 0.3; echo saved > $OUT; exit' INT; echo up; while :; do sleep 0.01; done"
        )
        env = (("OUT", str(tmp_path / "database")),)
        await harness.run("t1", "sh", "-c", line, env=env, grace_s=0.01)
        await eventually(lambda: "up" in harness.output("t1"))
        latest = assignment("t1", "sh", stop_signal="SIGINT", grace_s=60.0)
        await save(tmp_path / "agent", Change(assignments=(latest,)))
        purge = [sys.executable, "-m", "skep.worker.purge", str(harness.root)]
        await asyncio.to_thread(
            subprocess.run,
            [*purge, "n1", "c1", str(tmp_path / "agent")],
            check=True,
            timeout=DEADLINE_S,
        )
        assert (tmp_path / "database").read_text() == "saved\n"

    run_with_harness(tmp_path / "tasks", body)
