"""Real restic against the REST server of the `nodes` destination."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from skep.restic.errors import Failure, ResticError
from skep.restic.runner import Restic
from tests.backups.node import stream
from tests.unit.worker.backup_store import SHOP, StoreNode, run


def test_worker_with_the_password_cannot_delete_backups(tmp_path: Path) -> None:
    async def test(node: StoreNode) -> None:
        async with node.open(SHOP, "") as as_manager, node.open(SHOP) as as_worker:
            manager, worker = Restic(as_manager.repository), Restic(as_worker.repository)
            assert await manager.init()
            saved = await worker.save_stream(stream(os.urandom(300_000)), "dump")
            with pytest.raises(ResticError) as error:
                await worker.forget([saved.snapshot_id])
            assert error.value.failure is Failure.DENIED
            await manager.unlock(remove_all=True)
            with pytest.raises(ResticError) as error:
                await worker.save_stream(stream(os.urandom(300_000)), "dump")
            assert error.value.failure is Failure.FULL
            assert await manager.read_back(saved.snapshot_id) == 300_000
            await manager.forget([saved.snapshot_id])
            assert json.loads(await as_manager.read("data/")) == []

    run(tmp_path, test)
