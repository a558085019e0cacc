"""The checks that a node performs before it copies a volume for a move."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from unittest import mock

import pytest

from skep.domain.tasktext import reveal
from skep.worker.volumes.adapters import transfers
from skep.worker.volumes.core.jobs import (
    CheckSource,
    CheckTarget,
    MoveStep,
)
from tests.unit.worker.engine.process.adapters.harness import new_env


@pytest.mark.parametrize("step", [CheckSource(), CheckTarget(0, overwrite=True, no_retain=False)])
def test_volume_that_contains_a_mount_is_not_moved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: MoveStep
) -> None:
    volume = tmp_path.resolve() / "volumes/data"
    (volume / "wal").mkdir(parents=True)
    mounts = {Path("/"): "ext4", volume: "xfs", volume / "wal": "xfs"}
    monkeypatch.setattr("skep.worker.volumes.adapters.backups.staging.list_mounts", lambda: mounts)
    monkeypatch.setattr(transfers, "can_mount", lambda: True)
    monkeypatch.setattr("shutil.which", mock.Mock())

    async def run() -> str:
        node = transfers.VolumeTransfers(new_env(), mock.Mock(), mock.Mock())
        monkeypatch.setattr(node, "_read_size", mock.AsyncMock(return_value=0))
        execution = node.start("data", step, str(volume))
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(execution.close)
            return reveal((await execution.receive()).problem)

    assert f"a file system is mounted at '{volume}/wal'" in asyncio.run(run())
